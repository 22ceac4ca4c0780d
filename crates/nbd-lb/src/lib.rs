//! The load balancer: one address for all volumes, regardless of which nodes lead their shards.
//!
//! Load balancers store nothing on disk. Any number can run side by side, and all map a volume name
//! to the same shard. Like the replicas, they serve NBD with [`nbd_front`]. They track the leaders
//! remotely with a [`Finder`].
//!
//! ```text
//!  NBD client ──▶ nbd-front ═══════ relay (TCP) ════════▶ nbd-replica that leads the shard
//!                     ▲
//!                     │ Route (watch)
//!                  Finder ◀══ShardView (gRPC stream)══ every nbd-replica
//! ```
//!
//! In mode `replay`, the load balancer keeps each request until it is answered. After a leader
//! change, it resumes the session at the new leader and resends the unanswered requests in order.
//! None is applied twice. Without a majority, the client waits and sees neither an error nor a
//! disconnect.
//!
//! In mode `splice`, the kernel copies bytes between the client and the NBD server of a replica,
//! preferably the leader. This mode suits clients that reconnect when their replica fails.
//!
//! - [`config`]: settings, validated before any socket opens.
//! - [`app`]: startup and shutdown, with a table of task lifetimes.
//! - [`takeover`]: replaces a running process without disconnecting clients.
//! - `sockets`: binds or inherits the listening sockets.
//! - `serving`: switches between accepting clients and handing them off.
//! - `report`: tells the nodes that this process runs.
//! - `http`, `metrics`: `/health` and Prometheus metrics.
//! - [`program`]: the entry point and signal handling.

pub mod app;
pub mod config;
mod http;
mod metrics;
pub mod program;
mod report;
mod serving;
mod sockets;
pub mod takeover;

pub use app::{LoadBalancer, StartError};
pub use config::{Args, Config, InvalidConfig, Mode};
pub use nbd_front::{Finder, ShardStatus};
pub use takeover::TakeoverError;
