//! The NBD front end: turns a client's requests into commands at the shard's leader, and returns
//! the replies.
//!
//! Nodes and load balancers both serve NBD with this crate. The crate knows nothing about consensus
//! or storage. It sees a replica in the same process only through [`LocalReplica`].
//!
//! ```text
//!                ┌──────────────────────── nbd-front ────────────────────────┐
//!  NBD client ───┼─▶ listener ─▶ attach ─▶ connection ─▶ SessionClient ─┬────┼─▶ LocalReplica
//!                │                            ▲             ▲           └ relay ═▶ remote leader
//!                │                        ByteBudget        │                │
//!                └──────────────────────────────────────────┼────────────────┘
//!  group task or Finder ──────────────────── Route (watch) ─┘
//! ```
//!
//! To serve NBD, build a [`Front`], give it [shards](ServedShards), and run a [`Listener`]. Each
//! shard's [`ShardClient`] learns the leader from a watch channel of [`Route`]s. A node gets routes
//! from the shard's group, a load balancer from a [`Finder`]. A load balancer may instead
//! [splice](Front::splicing) clients to the NBD servers of replicas.
//!
//! - `nbd`: connections, handshake, requests and replies.
//! - `shard_client`: sends requests to a shard's leader. `route`: the leader's location.
//! - `local`: the interface to a replica in this process.
//! - `attachment`: the events and data that attachments deliver.
//! - `relay_stream`: the socket of a relay, for both ends. `output`: a socket's send queue.
//! - `loopback`: tunes connections within one machine.
//! - `buffer_pool`: reuses the buffers of large reads.
//! - [`finder`]: leader discovery.
//! - `sessions`: the list of attached clients.
//! - `volumes`: automatic creation of volumes.
//! - `budget`, [`limits`], `metrics`, `time`: memory budget, limits, metrics, backoff and clock.

mod attachment;
mod budget;
mod buffer_pool;
pub mod finder;
pub mod limits;
mod local;
mod loopback;
mod metrics;
mod nbd;
mod output;
mod relay_stream;
mod route;
mod sessions;
mod shard_client;
mod time;
mod volumes;

pub use attachment::{
    AttachmentEvent, BudgetShare, QueryData, ReadBuffer, ReadData, ReservedMutation, SpaceGuard,
};
pub use budget::{ByteBudget, BytePermit, ShardBudgets};
pub use buffer_pool::{BufferPool, PooledBuffer, SharedBufferPool};
pub use finder::{Finder, ShardFinder, ShardStatus};
pub use local::{
    AttachRequest, BoxFuture, Described, LocalAttachment, LocalReplica, SnapshotDescription,
    Subject, WriterReport, WriterState,
};
pub use nbd::{
    ConnectionLimit, Front, HandOffController, Listener, MalformedSnapshot, Offer, OfferError,
    OfferKind, PreparedConnection, SESSION_SNAPSHOT_BYTES_MAX, SPLICED_SNAPSHOT_BYTES_MAX,
    Takeover,
};
pub use nbd_rpc::{IdSearch, KnownCluster, ShardCountCheck};
pub use output::Output;
pub use relay_stream::{ReceiveStatus, RelayStream};
pub use route::{GroupStopped, LeaderAddress, NbdAddress, Route, RunError};
pub use sessions::Sessions;
pub use shard_client::{
    ClientInfo, ClusterAccess, NodeChannels, ServedShards, SessionClient, SessionError,
    SessionEvent, ShardClient, Signal, end_earlier_sessions,
};
pub use time::unix_time_ms;
pub use volumes::{InvalidDefaultSize, check_default_size};
