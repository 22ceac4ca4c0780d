//! Tests with several replicas, which check Raft's guarantees at every step.

#[cfg(feature = "planted-faults")]
mod faults;
mod harness;
mod leases;
mod membership;
mod random;
mod replication;
