//! Tests the load balancer against replica processes: leader discovery, replay and splice modes,
//! limits, draining and takeovers.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod abandoned_writes;
mod background;
#[path = "../../../nbd-replica/tests/interop/cases/command.rs"]
mod command;
mod detour;
mod discovery;
mod draining;
mod endpoint;
mod freed_memory;
mod health;
mod idle;
mod limits;
mod memory;
mod multi_conn;
mod mutual_tls;
mod placement;
mod process;
mod reading;
mod replay;
mod sessions;
mod snapshots;
mod splicing;
mod successor;
mod support;
mod takeover;
mod tls;
mod writers;
