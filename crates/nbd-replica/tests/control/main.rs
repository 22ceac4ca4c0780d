//! Tests the gRPC calls of the control API against three replica processes.
//!
//! - [`volumes`]: the volume lifecycle, also during a failover.
//! - [`placement`]: volumes that belong to another shard.
//! - [`sessions`]: listing and ending sessions, and their I/O counters.
//! - [`nodes`]: cordons and replica replacement.
//! - [`schedules`]: automatic snapshots, and the disk space of snapshots.
//! - [`support`]: the gRPC client.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

#[path = "../lifecycle/mount.rs"]
mod mount;
mod nodes;
mod placement;
mod schedules;
mod sessions;
mod support;
mod volumes;
