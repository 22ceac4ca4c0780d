//! The replica service: serves the volumes of a node's shards over NBD, orders mutations through
//! each shard's Raft group, and keeps them on disk.
//!
//! This crate starts a node and manages its replicas. All code that runs for each request is in
//! `nbd-replica-core`, which cannot call this crate.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`program`], [`config`] | the process and its settings |
//! | [`app`] | starts and stops all tasks; documents the shutdown order |
//! | `registry` | the replicas that run on this node now |
//! | `members` | formation, membership changes, leadership transfers, exit of isolated nodes |
//! | `map` | the cluster map: its changes, its file, and the registration of this node |
//! | `placement` | the reports of this node, and the task that runs the planner |
//! | `repair` | resync, scrub, repair of damaged blocks |
//! | `jobs` | the leader's background work: schedules, flattens, redirects, timeouts |
//! | `control_service` | the gRPC service behind the control API |
//! | `cuts` | takes snapshots of several volumes at one instant |
//! | `other_shards` | calls the leaders of other shards, for quotas and cuts |
//! | `history` | events and samples for operators |
//! | `diagnostics` | measurements for health warnings, and the content of support bundles |
//! | `copy_ages` | the ages of backups and standby copies, for health and metrics |
//! | `balancer_reports` | keeps the reports of load balancers for the control API |
//! | `usage` | how full the node is, for the placement of replicas |
//! | `http`, `metrics`, `gauges` | `/health`, `/debug/digest` and the metrics |
//! | `limits` | sizes of reports, and default ages |

pub mod app;
mod balancer_reports;
pub mod config;
mod control_service;
mod copy_ages;
mod cuts;
mod diagnostics;
mod gauges;
mod history;
mod http;
mod jobs;
mod limits;
mod map;
mod members;
mod metrics;
mod other_shards;
mod placement;
pub mod program;
mod registry;
mod repair;
#[cfg(test)]
mod tests;
mod usage;

pub use app::disk_encryption::UnencryptedDisk;
pub use app::missing_disk::{LEFT_FILE, MissingDisk};
pub use app::{Replica, StartError};
pub use config::{Args, Config, InvalidConfig, SnapshotsWhenFull, Tuning};
pub use map::joining::JoinSettings;
pub use nbd_replica_core::disk::failure::Failure;
pub use nbd_replica_core::transport;
pub use registry::ReplicaView;
