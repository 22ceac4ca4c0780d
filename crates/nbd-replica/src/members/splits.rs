//! The leader's task that ends a split, and that repeats a split which a recovery has lost.

use std::sync::Arc;
use std::time::{Duration, Instant};

use nbd_model::command::{SplitOrder, encode_finish_split};
use nbd_model::{IdRanges, Lineage, Outcome, ShardId, ShardOrigin, Split, Term};
use nbd_replica_core::group::handle::GroupHandle;
use nbd_replica_core::group::peers::Addresses;
use nbd_replica_core::sessions::hosted::missing_split;
use nbd_rpc::{v1, with_timeout};
use tracing::{info, warn};

use super::formation::{AdminPeers, NodeIdentity};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Long enough for an election in the new shard.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);

/// How long the repetition of a split waits for a node of the new shard. No client is served then.
const LOST_AFTER: Duration = Duration::from_secs(10);

pub(crate) struct SplitKeeper {
    pub(crate) group: GroupHandle,
    pub(crate) identity: Arc<NodeIdentity>,
    pub(crate) peers: Arc<AdminPeers>,
    pub(crate) addresses: Addresses,
}

impl SplitKeeper {
    /// Runs until it is dropped.
    pub(crate) async fn run(self) {
        let mut route = self.group.route();
        while route.wait_for(|route| route.serving).await.is_ok() {
            if let Some(split) = self.group.reader().lineage().running_split() {
                self.finish(split).await;
            }
            if let Some(origin) = missing_split(self.addresses.cluster(), self.group.reader()) {
                self.repeat(origin).await;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Until the map lists the new shard, callers look for it on the nodes of this one.
    async fn finish(&self, split: &Split) {
        let (live, new) = (self.addresses.cluster(), split.origin.shard);
        if !live.map().is_some_and(|map| map.origins.contains_key(&new)) {
            return;
        }
        for grpc in live.current().grpc_addresses_of(new) {
            let Ok(mut client) = self.peers.client(None, &grpc) else { continue };
            let request = v1::MembersRequest { to: self.identity.address(new) };
            let reply = client.members(with_timeout(CALL_TIMEOUT, request)).await;
            // A shard that was given up numbers its entries anew.
            let has_begun = |new: &v1::MembersReply| {
                new.committed > split.index.0
                    || Term(new.term).recovery() > self.group.status().term.recovery()
            };
            if reply.is_ok_and(|reply| has_begun(reply.get_ref())) {
                if self.group.run(encode_finish_split(new)).await.is_ok() {
                    info!(shard = %self.group.shard(), %new, "split finished");
                }
                return;
            }
        }
    }

    /// Asks the nodes of `shard` which ids its split has given it. Returns `None` if it seems lost.
    async fn received_ids(&self, shard: ShardId) -> Option<IdRanges> {
        let give_up_at = Instant::now() + LOST_AFTER;
        while Instant::now() < give_up_at {
            for grpc in self.addresses.cluster().current().grpc_addresses_of(shard) {
                let Ok(mut client) = self.peers.client(None, &grpc) else { continue };
                let (to, node) = (self.identity.address(shard), self.identity.node.to_string());
                let request = v1::FormationRequest { to, node, nodes: Vec::new() };
                let reply = client.formation(with_timeout(CALL_TIMEOUT, request)).await;
                let group = reply.ok().and_then(|reply| reply.into_inner().formed);
                if let Some(lineage) = group.and_then(|group| Lineage::decode(&group.lineage)) {
                    return lineage.received_ids().cloned();
                }
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        None
    }

    async fn repeat(&self, origin: ShardOrigin) {
        let (shard, reader) = (self.group.shard(), self.group.reader());
        // The log rejects the order if this leader was only slow to apply the real split.
        let hashes = reader.lineage().hashes(shard);
        if self.group.barrier().await.is_err() {
            return;
        }
        let order = SplitOrder {
            shard: origin.shard,
            first_hash: origin.first_hash,
            last_hash: hashes.last,
            roots: self.addresses.cluster().current().shard_count(),
            members: Vec::new(),
            lost_ids: Some(self.received_ids(origin.shard).await.unwrap_or_default()),
        };
        if matches!(self.group.run(order.encode()).await, Ok(Outcome::ShardSplit)) {
            warn!(
                %shard, new = %origin.shard,
                "the shard has lost a split, and gives the same volumes away again: this node \
                 keeps their old data for `nbdctl export --data-dir` (docs/RECOVERY.md)"
            );
        }
    }
}
