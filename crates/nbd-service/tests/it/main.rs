//! Tests of the behaviour that all services share.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod panics;
