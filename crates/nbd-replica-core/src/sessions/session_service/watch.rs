//! Streams this node's view of a shard to watchers in other processes.
//!
//! ```text
//!  group task ──Route (watch)──▶ ┌───────────┐ ──ShardView──▶ stream
//!  store ──────members (poll)──▶ │ one task  │    (at most one is queued)
//!                                └───────────┘
//! ```
//!
//! Each watcher has a task, which exits when the watcher leaves, the group stops or the node stops.
//! A slow watcher costs one queued message, and then skips to the current state.

use std::time::Duration;

use bytes::Bytes;
use nbd_front::Route;
use nbd_model::{Membership, ReplicaInfo};
use nbd_rpc::{padding, v1};
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use super::stopping;
use crate::group::handle::GroupHandle;
use crate::group::peers::Addresses;

/// Maximum number of watchers over all shards. Each costs a task of a few KiB. Enough for 64 load
/// balancers that watch 64 shards each.
pub(super) const WATCHERS_MAX: usize = 4096;

/// Capacity of a watcher's queue.
pub(super) const VIEWS_MAX: usize = 1;

/// Interval for polling the members, which can change without a route change. The delay is
/// harmless: a watcher needs new members only once all known replicas are gone.
const MEMBERS_POLL: Duration = Duration::from_millis(500);

type Views = mpsc::Sender<Result<v1::ShardView, Status>>;

/// The task that serves one watcher.
pub(super) struct Watcher {
    pub(super) group: GroupHandle,
    /// Resolves node addresses. With `None`, the registered addresses are used.
    pub(super) addresses: Option<Addresses>,
    /// The request had padding, so the first view gets some.
    pub(super) is_padded: bool,
    /// Cancelled when the node stops.
    pub(super) stop: CancellationToken,
}

impl Watcher {
    /// Sends views until the watcher leaves, or the group or the node stops.
    pub(super) async fn run(self, views: Views) {
        tokio::select! {
            () = views.closed() => {}
            () = self.follow(&views) => {
                // If the queue is full, the watcher sees only the end of the stream.
                let _ = views.try_send(Err(stopping()));
            }
            () = self.stop.cancelled() => {
                let _ = views.try_send(Err(stopping()));
            }
        }
    }

    /// Sends the leader's views until their stream ends, the watcher leaves or the node stops.
    pub(super) async fn forward(self, mut leader: Streaming<v1::ShardView>, views: Views) {
        let copy = async {
            while let Ok(Some(view)) = leader.message().await
                && views.send(Ok(view)).await.is_ok()
            {}
        };
        tokio::select! {
            () = copy => {}
            () = views.closed() => {}
            () = self.stop.cancelled() => {}
        }
    }

    /// Returns when the group has ended, or the watcher has left.
    async fn follow(&self, views: &Views) {
        let mut route = self.group.route();
        let mut ticks = tokio::time::interval(MEMBERS_POLL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_sent = None;
        loop {
            // Wait for queue capacity first, so that the view is current when it is sent.
            let Ok(permit) = views.reserve().await else { return };
            let now = self.view(&route.borrow_and_update());
            if last_sent.as_ref() != Some(&now) {
                let is_first = last_sent.replace(now.clone()).is_none();
                let padding = if is_first && self.is_padded { padding() } else { Bytes::new() };
                permit.send(Ok(v1::ShardView { padding, ..now }));
            } else {
                drop(permit);
            }
            tokio::select! {
                changed = route.changed() => if changed.is_err() {
                    return;
                },
                _ = ticks.tick() => {}
            }
        }
    }

    fn view(&self, route: &Route) -> v1::ShardView {
        let reader = self.group.reader();
        let mut replicas = reader.replicas();
        if let Some(addresses) = &self.addresses {
            replicas = addresses.resolve(replicas);
        }
        let leader = route.leader.as_ref().map(|leader| {
            let info = replicas.iter().find(|replica| replica.id == leader.replica);
            v1::ReplicaAddress {
                replica: leader.replica.get(),
                node: leader.node.to_string(),
                grpc: leader.grpc.clone(),
                nbd: info.map(|info| info.addresses.nbd.clone()).unwrap_or_default(),
            }
        });
        v1::ShardView {
            replica: reader.formation().map_or(0, |formation| formation.replica.get()),
            term: route.term.0,
            leader,
            serving: route.serving,
            members: members(&reader.membership(), &replicas),
            excludes_at_names: reader.excludes_at_names(),
            machine: nbd_service::machine::id(),
            padding: Bytes::new(),
        }
    }
}

/// Lists the known replicas that are current members.
fn members(membership: &Membership, replicas: &[ReplicaInfo]) -> Vec<v1::ShardMember> {
    let member = |replica: &ReplicaInfo| v1::ShardMember {
        at: Some(v1::ReplicaAddress {
            replica: replica.id.get(),
            node: replica.node.to_string(),
            grpc: replica.addresses.grpc.clone(),
            nbd: replica.addresses.nbd.clone(),
        }),
        voter: membership.is_voter(replica.id),
    };
    replicas.iter().filter(|replica| membership.contains(replica.id)).map(member).collect()
}
