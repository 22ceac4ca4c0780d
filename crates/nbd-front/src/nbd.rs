//! The NBD server: from an accepted connection to proposals and replies.
//!
//! - [`listener`]: accepts, bounds the number of connections, sets socket options.
//! - [`attach`]: runs the handshake and opens the session.
//! - [`start_tls`]: the TLS handshake within it.
//! - [`exports`]: lists, finds and creates volumes, and finds their snapshots.
//! - [`look_up`]: finds the shard of a volume by its name.
//! - [`export_name`]: the suffixes `@ro` and `@single`. [`open`]: opens their sessions.
//! - [`rules`]: what the client of another project may do with a volume.
//! - [`connection`]: the transmission phase, one task per connection.
//! - [`splice`]: the alternative, which forwards bytes to a replica's NBD server.
//! - [`in_flight`]: a connection's in-flight requests.
//! - [`trace`]: the spans of traced requests.
//! - [`handover`]: hands connections off to another process. [`takeover`]: receives them.
//! - [`connection_limit`]: counts and limits connections.

mod attach;
mod connection;
mod connection_limit;
mod export_name;
mod exports;
mod handover;
mod in_flight;
mod listener;
mod look_up;
mod open;
mod rules;
mod splice;
mod start_tls;
mod takeover;
mod trace;

use std::collections::HashMap;

use nbd_model::ShardId;
use nbd_net::splice::Pipes;
use nbd_rpc::ShardCountCheck;
use nbd_service::trace::Tracer;
use nbd_service::{LiveCluster, Shutdown};
use nbd_tls::Tls;

use crate::finder::Finder;
use crate::metrics::NbdMetrics;
use crate::sessions::Sessions;
use crate::shard_client::{ServedShards, ShardClient};

pub use connection_limit::ConnectionLimit;
pub use handover::{
    HandOffController, MalformedSnapshot, Offer, OfferKind, SESSION_SNAPSHOT_BYTES_MAX,
    SPLICED_SNAPSHOT_BYTES_MAX,
};
pub use listener::Listener;
pub use takeover::{OfferError, PreparedConnection, Takeover};

/// State shared by all connections of a process.
#[derive(Debug)]
pub struct Front {
    /// Set in a load balancer, which must have the same number of shards as the nodes.
    pub(crate) shard_count_check: Option<ShardCountCheck>,
    pub(crate) shards: ServedShards,
    /// Read only during handshakes, for the shards of names and the policy on missing volumes.
    pub(crate) cluster: LiveCluster,
    pub(crate) shutdown: Shutdown,
    pub(crate) handover: HandOffController,
    pub(crate) metrics: NbdMetrics,
    pub(crate) sessions: Sessions,
    pub(crate) tracer: Tracer,
    /// Without it, all clients are plain.
    pub(crate) tls: Option<Tls>,
    /// Pipes for spliced connections, including those taken over from another process.
    pub(crate) pipes: Pipes,
    /// Set in `splice` mode, which forwards bytes to a replica without decoding requests.
    pub(crate) splicing: Option<Finder>,
}

impl Front {
    /// Serves `shards`, out of all shards of `cluster`. Volumes of other shards are refused.
    /// `request_bytes_max` limits the memory of all requests, and each shard has a guaranteed part.
    /// `shutdown` ends every connection.
    #[must_use]
    pub fn new(
        cluster: LiveCluster,
        shards: HashMap<ShardId, ShardClient>,
        request_bytes_max: u64,
        shutdown: Shutdown,
    ) -> Self {
        let handover = HandOffController::new(&shutdown);
        Self {
            shard_count_check: None,
            shards: ServedShards::new(cluster.clone(), shards, request_bytes_max),
            cluster,
            shutdown,
            handover,
            metrics: NbdMetrics::new(),
            sessions: Sessions::default(),
            tracer: Tracer::off(),
            tls: None,
            pipes: Pipes::default(),
            splicing: None,
        }
    }

    /// Enables `splice` mode: attaches each client to a replica and forwards its bytes within the
    /// kernel. `finder` tracks each shard's NBD servers, best first. A client is disconnected when
    /// its replica is lost.
    #[must_use]
    pub fn splicing(self, finder: Finder) -> Self {
        Self { splicing: Some(finder), ..self }
    }

    /// Refuses new clients while `check` finds that the nodes have another number of shards.
    #[must_use]
    pub fn checked_by(self, check: ShardCountCheck) -> Self {
        Self { shard_count_check: Some(check), ..self }
    }

    /// Offers TLS to clients as the policy of `tls` says. `splice` mode cannot serve TLS clients.
    #[must_use]
    pub fn secured_by(self, tls: Option<Tls>) -> Self {
        Self { tls, ..self }
    }

    /// Traces the requests that `tracer` samples.
    #[must_use]
    pub fn traced(self, tracer: Tracer) -> Self {
        Self { tracer, ..self }
    }

    /// The handle with which the process adds and removes shards.
    #[must_use]
    pub fn shards(&self) -> ServedShards {
        self.shards.clone()
    }

    /// The list of attached clients.
    #[must_use]
    pub fn sessions(&self) -> Sessions {
        self.sessions.clone()
    }

    /// The handle for handing connections off to another process.
    #[must_use]
    pub fn handover(&self) -> HandOffController {
        self.handover.clone()
    }
}
