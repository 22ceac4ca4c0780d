//! Reaches the leader of shard 0 from any node.
//!
//! The caller tries the shard's nodes itself. No stale map can then pass a call around in a circle,
//! and the leader sees the caller's certificate.

use std::sync::Arc;
use std::time::Duration;

use nbd_rpc::v1::{self, NotBegun};
use nbd_rpc::{Channels, KnownCluster, is_denied, not_begun, reason, why_not_begun};
use nbd_service::LiveCluster;
use parking_lot::Mutex;
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::members::cluster_id::FIRST_SHARD;

/// The leader may have to call other nodes, and to commit an entry.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);

/// Clones share state.
#[derive(Debug, Clone)]
pub(super) struct LeaderLink {
    live: LiveCluster,
    cluster: KnownCluster,
    channels: Channels,
    /// The address that has answered as the leader last. A leaf lock.
    last: Arc<Mutex<Option<String>>>,
}

impl LeaderLink {
    pub(super) fn new(live: LiveCluster, cluster: KnownCluster) -> Self {
        Self { channels: Channels::new(cluster.security()), live, cluster, last: Arc::default() }
    }

    /// Makes `call` at one node after another, until one begins it. `hint` is tried first.
    pub(super) async fn call<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        hint: Option<String>,
        call: impl Fn(Channel, v1::ShardAddress) -> F,
    ) -> Result<Response<T>, Status> {
        let cluster = self.cluster.label(FIRST_SHARD);
        let to = v1::ShardAddress { cluster, shard: FIRST_SHARD.0, forwarded: true };
        let (mut reasons, mut denial) = (Vec::new(), None);
        for address in self.candidates(hint) {
            let Ok(channel) = self.channels.to(None, &address) else { continue };
            let reply = tokio::time::timeout(CALL_TIMEOUT, call(channel, to.clone())).await;
            match reply.unwrap_or_else(|_| Err(Status::unavailable("no answer in time"))) {
                Err(status) if is_denied(&status) => denial = Some(reason(&status)),
                // A transport error has a source. All calls to this leader are safe to repeat.
                Err(status)
                    if std::error::Error::source(&status).is_some()
                        || why_not_begun(&status).is_some() =>
                {
                    reasons.push(format!("{address}: {}", reason(&status)));
                }
                reply => {
                    *self.last.lock() = Some(address);
                    return reply;
                }
            }
        }
        let text = format!("no leader of shard 0 answers ({})", reasons.join("; "));
        Err(denial.map_or_else(|| not_begun(NotBegun::NoLeader, text), Status::permission_denied))
    }

    fn candidates(&self, hint: Option<String>) -> Vec<String> {
        let last = self.last.lock().clone();
        let listed = self.live.current().grpc_addresses_of(FIRST_SHARD);
        let mut candidates = Vec::new();
        for address in hint.into_iter().chain(last).chain(listed) {
            if !candidates.contains(&address) {
                candidates.push(address);
            }
        }
        candidates
    }
}
