//! Tests the load balancer against replica processes: leader discovery, replay and splice modes,
//! limits, draining and takeovers.

mod abandoned_writes;
mod background;
mod balance;
mod detour;
mod discovery;
mod draining;
pub(crate) mod endpoint;
mod failovers;
mod freed_memory;
mod health;
mod idle;
mod limits;
mod memory;
mod multi_conn;
mod placement;
mod process;
mod reading;
pub(crate) mod replay;
mod sessions;
mod splicing;
mod successor;
pub(crate) mod support;
mod takeover;
mod writers;
