//! Tests of nodes within one process. `nbd-system` has the tests with processes.

#![expect(clippy::unwrap_used, reason = "a helper of a test fails like the test")]

mod groups;
mod hung_reads;
mod nodes;
mod scrub;
mod space_shares;
