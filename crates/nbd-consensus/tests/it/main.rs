//! Tests of whole groups, which check Raft's guarantees at every step.

#[cfg(feature = "planted-faults")]
mod faults;
mod harness;
mod leases;
mod membership;
mod one_voter;
mod random;
mod replication;
