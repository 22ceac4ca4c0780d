//! The replica service: serves the volumes of a node's shards over NBD, orders mutations through
//! each shard's Raft group, and keeps them on disk.
//!
//! This crate owns the sockets, tasks and threads. Other crates implement the log (`nbd-log`), the
//! store (`nbd-store`), consensus (`nbd-consensus`) and the NBD server (`nbd-front`). A write takes
//! this path:
//!
//! ```text
//!  client ─▶ nbd-front ───────┐
//!                             ├─▶ hosted ─▶ group task ─▶ log_thread ─▶ disk
//!  other ──▶ relay_service ───┘     ▲            │ apply
//!  processes                        └────────────┘      checkpoint_thread ─▶ disk
//! ```
//!
//! | module | purpose |
//! | --- | --- |
//! | [`program`], [`config`] | the process and its settings |
//! | [`app`] | starts and stops all tasks; documents the shutdown order |
//! | `registry`, `running` | the replicas that run on this node now |
//! | `sessions` | serves front ends: in this process (`hosted`) and in others (`relay_service`) |
//! | `group` | the task that owns one replica of a shard, and its handle |
//! | `fairness` | fair shares among volumes and shards, and the token buckets of limits |
//! | `disk` | the log thread, the checkpoint thread, disk space |
//! | [`transport`] | Raft messages between nodes |
//! | `members` | formation, membership changes, leadership transfers, exit of isolated nodes |
//! | `map` | the cluster map: its changes, its file, and the registration of this node |
//! | `placement` | the reports of this node, and the task that runs the planner |
//! | `repair` | resync, scrub, repair of damaged blocks |
//! | `jobs` | the leader's background work: schedules, flattens, redirects, timeouts |
//! | `control_service` | the gRPC service behind the control API |
//! | `history` | events and samples for operators |
//! | `diagnostics` | measurements for health warnings, and the content of support bundles |
//! | `copy_ages` | the ages of backups and standby copies, for health and metrics |
//! | `balancer_reports` | keeps the reports of load balancers for the control API |
//! | `usage` | how full the node is, for the placement of replicas |
//! | `http`, `metrics`, `gauges` | `/health`, `/debug/digest` and the metrics |
//! | `limits` | queue sizes and retry counts |

pub mod app;
mod balancer_reports;
pub mod config;
mod control_service;
mod copy_ages;
mod diagnostics;
mod disk;
mod fairness;
mod gauges;
mod group;
mod history;
mod http;
mod jobs;
mod limits;
mod map;
mod members;
mod metrics;
mod placement;
pub mod program;
mod registry;
mod repair;
mod running;
mod sessions;
#[cfg(test)]
mod tests;
pub mod transport;
mod usage;

pub use app::{Replica, StartError};
pub use config::{Args, Config, InvalidConfig, SnapshotsWhenFull, Tuning};
pub use disk::failure::Failure;
pub use map::joining::JoinSettings;
