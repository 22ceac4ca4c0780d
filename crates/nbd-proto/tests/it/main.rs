//! Tests of both directions of the wire protocol.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod fuzz_replay;
mod golden;
mod handshake;
mod seeds;
mod transmission;
