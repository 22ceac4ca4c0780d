//! Tests of whole groups, which check Raft's guarantees at every step.

mod failover;
mod faults;
mod harness;
mod leases;
mod membership;
mod one_voter;
mod random;
mod replication;
mod unflushed;
