//! Tests the load balancer against replica processes: leader discovery, replay and splice modes,
//! limits, draining and takeovers.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod beside;
mod carrying;
#[path = "../../../nbd-replica/tests/interop/cases/command.rs"]
mod command;
mod draining;
mod finding;
mod freed_memory;
mod health;
mod idle;
mod leaving;
mod limits;
mod memory;
mod multi_conn;
mod placement;
mod process;
mod reading;
mod sessions;
mod splicing;
mod succession;
mod successor;
mod support;
mod takeover;
