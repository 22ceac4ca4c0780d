//! Tests the control API against fake replicas, which inject missing leaders, hangs, lost replies
//! and refusals. `nbd-system` uses real replicas.

#![expect(clippy::unwrap_used, reason = "a helper of a test fails like the test")]

mod access;
mod addresses;
mod console;
mod document;
mod fake;
mod lists;
mod operations;
mod placement;
mod problems;
mod schemathesis;
mod snapshots;
mod splits;
mod volumes;
mod warnings;
