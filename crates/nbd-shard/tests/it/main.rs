//! Tests of replicas with their real log and store.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod common;
mod replica;
