//! Decides when the node is ready: each replica must vote, and must have every entry that was
//! committed a moment ago.
//!
//! Rolling restarts wait for readiness. A replica that is still copying data does not count towards
//! a majority, so stopping a second replica would stop the shard.
//!
//! A ready node stays ready, even without a majority, so that supervisors do not consider it dead.
//! Replicas that the node adds later do not count.

use std::sync::Arc;
use std::time::{Duration, Instant};

use nbd_front::Route;
use nbd_model::{Formation, LogIndex};
use nbd_net::Backoff;
use nbd_replica_core::group::handle::GroupHandle;
use nbd_replica_core::group::peers::Addresses;
use nbd_rpc::{v1, with_timeout};
use nbd_service::{Readiness, ReadyLatch, Shutdown};

use crate::members::formation::{AdminPeers, NodeIdentity};
use crate::members::join::{Listing, RemovedShards, listed};

/// Initial delay between two checks of a replica. Doubles after each check.
const CHECK_DELAY_MIN: Duration = Duration::from_millis(10);

const CHECK_DELAY_MAX: Duration = Duration::from_millis(500);

/// Timeout for asking another node for the commit index.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a commit index counts as recent. Clients can write gigabytes during a long catch-up.
const COMMIT_AGE_MAX: Duration = Duration::from_secs(5);

/// Tracks whether one local replica has caught up.
#[derive(Debug)]
pub(crate) struct CatchUp {
    pub(crate) group: GroupHandle,
    pub(crate) identity: Arc<NodeIdentity>,
    pub(crate) peers: Arc<AdminPeers>,
    pub(crate) addresses: Addresses,
    pub(crate) removed: RemovedShards,
}

/// Starts to watch the replicas, and returns the node's readiness.
pub(crate) fn serve(replicas: Vec<CatchUp>, shutdown: &Shutdown) -> Readiness {
    let (readiness, [led, caught_up]) =
        Readiness::new(["every shard to be led", "every replica to have its data"]);
    for replica in replicas {
        let (led, caught_up) = (led.clone(), caught_up.clone());
        let stop = shutdown.started();
        shutdown.spawn(async move {
            tokio::select! {
                () = replica.watch(led, caught_up) => {}
                () = stop => {}
            }
        });
    }
    led.release();
    caught_up.release();
    readiness
}

impl CatchUp {
    async fn watch(self, led: ReadyLatch, caught_up: ReadyLatch) {
        let mut route = self.group.client_route();
        let is_led = |route: &Route| {
            let elsewhere = route.leader.as_ref().is_some_and(|leader| !leader.local);
            route.serving || elsewhere
        };
        // The node does not wait for a replica that has ended.
        let ended = self.group.ended();
        if ended.run_until_cancelled(route.wait_for(is_led)).await.is_some_and(|led| led.is_err()) {
            return;
        }
        led.release();
        let (mut wanted, mut backoff) = (None, Backoff::new(CHECK_DELAY_MIN, CHECK_DELAY_MAX));
        while !ended.is_cancelled() && !self.has_caught_up(&mut wanted).await {
            tokio::time::sleep(backoff.next_delay()).await;
        }
        caught_up.release();
    }

    /// Whether the replica votes and has applied all entries up to `wanted`. That is the leader's
    /// commit index, with the time of the reply.
    async fn has_caught_up(&self, wanted: &mut Option<(LogIndex, Instant)>) -> bool {
        let group = &self.group;
        if group.route().borrow().serving || self.removed.contains(group.shard()) {
            // A leader has all entries, and a removed replica needs none.
            return true;
        }
        wanted.take_if(|(_, at)| at.elapsed() > COMMIT_AGE_MAX);
        if wanted.is_none() || !group.status().voter {
            let Some(reply) = self.members().await else { return false };
            let directory = self.identity.directory;
            let is_gone = |me: Formation| listed(&reply, me.replica, directory) == Listing::Absent;
            // An unformed replica is not listed either, but is about to join.
            if group.reader().formation().is_some_and(is_gone) {
                return true;
            }
            wanted.get_or_insert_with(|| (LogIndex(reply.committed), Instant::now()));
        }
        group.status().voter && wanted.is_some_and(|(wanted, _)| group.reader().applied() >= wanted)
    }

    /// Fetches the member list from the leader, directly or through another member.
    async fn members(&self) -> Option<v1::MembersReply> {
        let leader = self.group.client_route().borrow().leader.clone();
        let leader = leader.filter(|leader| !leader.local).map(|leader| leader.grpc);
        let members = self.addresses.resolve(self.group.reader().replicas());
        let others = members.into_iter().filter(|member| member.node != self.identity.node);
        for grpc in leader.into_iter().chain(others.map(|member| member.addresses.grpc)) {
            let Ok(mut client) = self.peers.client(None, &grpc) else { continue };
            let request = v1::MembersRequest { to: self.identity.address(self.group.shard()) };
            let asked = client.members(with_timeout(CALL_TIMEOUT, request));
            if let Ok(Ok(reply)) = tokio::time::timeout(CALL_TIMEOUT, asked).await {
                return Some(reply.into_inner());
            }
        }
        None
    }
}
