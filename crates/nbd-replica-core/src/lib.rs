//! The data path of a node: all code between a front end and the disk that runs for each request.
//!
//! This crate owns the tasks and threads of that path. Other crates implement the log (`nbd-log`),
//! the store (`nbd-store`), consensus (`nbd-consensus`) and the NBD server (`nbd-front`).
//! `nbd-replica` starts these parts, and adds membership, repair and all other management.
//! A write takes this path:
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
//! | [`running`] | the replicas that run on this node now |
//! | [`sessions`] | serves front ends: in this process (`hosted`) and in others (`relay_service`) |
//! | [`group`] | the task that owns one replica of a shard, and its handle |
//! | [`fairness`] | fair shares among volumes and shards, and the token buckets of limits |
//! | [`disk`] | the log thread, the checkpoint thread, disk space |
//! | [`transport`] | Raft messages between nodes |
//! | [`metrics`](mod@crate::metrics) | records the metrics of these modules |
//! | `limits` | queue sizes and retry counts |

pub mod disk;
pub mod fairness;
pub mod group;
mod limits;
pub mod metrics;
pub mod running;
pub mod sessions;
pub mod transport;
