//! gRPC between nodes: the code generated from `/proto`, and shared helpers.
//!
//! This crate covers how nodes connect to and identify each other. Other crates implement the
//! services.
//!
//! - [`v1`]: the generated code. `cargo xtask proto` regenerates it.
//! - `client`, `server` and `codec`: what the generated clients and servers do. Their users compile
//!   almost none of tonic's generic code.
//! - [`connect`]: [`channel`], [`server()`] and [`incoming`], with one set of HTTP/2 settings.
//! - [`deliver`] and [`run_inline`]: send Raft messages without copies and without task switches.
//! - [`channels`]: a cache of channels.
//! - [`security`]: mutual TLS for gRPC and relays. [`access`]: who may call what.
//! - [`identity`]: checks of protocol version, cluster, node, directory and replica.
//! - [`known_cluster`]: the cluster ID of this process, and its checks; [`id_search`] learns it.
//! - [`error`]: [`CallRefusal`] for refused calls, and [`reason`] to describe failed calls.
//! - [`mod@conflict`]: calls that conflict with the current state.
//! - [`mod@not_begun`]: calls that a replica did not begin, which are safe to retry.
//! - [`forward`]: calls that a node passes on to the leader.
//! - [`redirect`]: the messages about clones whose names belong to another shard.
//! - [`cut`]: the messages between the leaders that take a group of snapshots.
//! - [`latency`]: the histogram from which latency percentiles are estimated.
//! - [`outage`]: which failed attempts to log. [`RecentWarnings`]: which refusals to log.
//! - [`padding()`]: reveals links that drop large packets.
//! - [`shard_count`]: checks that a process has the same number of shards as the nodes.
//! - [`limits`]: size limits and timeouts.

pub mod access;
pub mod channels;
mod client;
mod codec;
pub mod conflict;
pub mod connect;
pub mod cut;
pub mod deliver;
pub mod error;
pub mod forward;
pub mod history;
pub mod id_search;
pub mod identity;
mod inline;
pub mod known_cluster;
pub mod latency;
pub mod limits;
pub mod not_begun;
pub mod outage;
mod padding;
pub mod redirect;
mod repeats;
pub mod security;
pub mod server;
pub mod shard_count;

use std::pin::Pin;

use tonic::codegen::tokio_stream::Stream;

pub use access::Credentials;
pub use channels::Channels;
pub use conflict::{conflict, conflict_kind, conflict_of, conflicting};
pub use connect::{InvalidAddress, channel, incoming, serve, server, with_timeout};
pub use error::{
    CallRefusal, is_denied, is_refusal, is_revoked, never_sent, reason, strip_os_error_codes,
};
pub use forward::{asks_to_forward, forward_if};
pub use id_search::IdSearch;
pub use inline::run_inline;
pub use known_cluster::KnownCluster;
pub use limits::{CONNECT_TIMEOUT, MESSAGE_BYTES_MAX};
pub use not_begun::{moved, moved_to, not_begun, origin_from_wire, why_not_begun};
pub use outage::Outage;
pub use padding::padding;
pub use repeats::RecentWarnings;
pub use security::{Callee, NodeConnection, OwnRole, Security};
pub use shard_count::{ShardCountCheck, ShardCountMismatch};

/// A future behind a pointer. Unlike an `async fn`, it is not compiled again by its callers.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A stream behind a pointer.
pub type BoxStream<T> = Pin<Box<dyn Stream<Item = T> + Send>>;

/// The replies of a streaming call, as a service returns them.
pub type Replies<T> = BoxStream<Result<T, tonic::Status>>;

/// Version 1 of the protocol between nodes, as generated.
#[allow(
    missing_docs,
    unreachable_pub,
    unused_qualifications,
    unnameable_types,
    clippy::all,
    clippy::pedantic,
    reason = "generated"
)]
pub mod v1 {
    include!("../generated/cinderblock.v1.rs");
}
