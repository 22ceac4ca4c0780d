//! Tests of the client against servers.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod servers;
