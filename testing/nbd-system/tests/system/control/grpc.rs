//! Tests the gRPC calls of the control API against three replica processes.
//!
//! - [`volumes`]: the volume lifecycle, also during a failover.
//! - [`placement`]: volumes that belong to another shard.
//! - [`sessions`]: listing and ending sessions, and their I/O counters.
//! - [`nodes`]: cordons and replica replacement.
//! - [`support`]: the gRPC client.

mod nodes;
mod placement;
mod sessions;
pub(crate) mod support;
mod volumes;
