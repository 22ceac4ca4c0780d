//! The forwarder in front of real servers. It runs on the thread of its test, where faults are
//! planted.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod clients;
mod failures;
mod support;
