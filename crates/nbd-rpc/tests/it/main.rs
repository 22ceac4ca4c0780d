//! Tests of calls between nodes, and of the compatibility of their protocol.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod calls;
mod compatible;
