//! When this node counts as ready: once each of its replicas votes and has every entry that was
//! committed when the replica started.
//!
//! Whoever stops one replica after the other waits for this. A replica that still copies its data
//! does not count towards a majority, so stopping a second one would stop the shard.
//!
//! What is ready stays ready, also without a majority: then nobody must take the node for dead.

use std::sync::Arc;
use std::time::Duration;

use nbd_front::Route;
use nbd_model::LogIndex;
use nbd_rpc::{v1, within};
use nbd_service::{Readiness, ReadyLatch, Shutdown};
use nbd_store::Formation;

use crate::group::handle::GroupHandle;
use crate::group::peers::Addresses;
use crate::members::formation::{AdminPeers, Oneself};
use crate::members::join::{Listed, RemovedShards, listed};

/// The first wait before a replica is looked at again; doubled each time.
const LOOK_MIN: Duration = Duration::from_millis(10);

/// The longest wait before a replica is looked at again.
const LOOK_MAX: Duration = Duration::from_millis(500);

/// Time for another node to say what is committed.
const ASK_DEADLINE: Duration = Duration::from_secs(2);

/// Looks how far one replica of this node is.
#[derive(Debug)]
pub(crate) struct CatchUp {
    pub(crate) group: GroupHandle,
    pub(crate) oneself: Arc<Oneself>,
    pub(crate) peers: Arc<AdminPeers>,
    pub(crate) addresses: Addresses,
    pub(crate) removed: RemovedShards,
}

/// The readiness of a node with these replicas.
pub(crate) fn serve(replicas: Vec<CatchUp>, shutdown: &Shutdown) -> Readiness {
    let (readiness, [led, whole]) =
        Readiness::new(["every shard to be led", "every replica to have its data"]);
    for replica in replicas {
        let (led, whole) = (led.clone(), whole.clone());
        let stop = shutdown.started();
        shutdown.spawn(async move {
            tokio::select! {
                () = replica.watch(led, whole) => {}
                () = stop => {}
            }
        });
    }
    led.release();
    whole.release();
    readiness
}

impl CatchUp {
    async fn watch(self, led: ReadyLatch, whole: ReadyLatch) {
        let mut route = self.group.client_route();
        let is_led = |route: &Route| {
            let elsewhere = route.leader.as_ref().is_some_and(|leader| !leader.local);
            route.serving || elsewhere
        };
        if route.wait_for(is_led).await.is_err() {
            return;
        }
        led.release();
        let (mut wanted, mut pause) = (None, LOOK_MIN);
        while !self.is_whole(&mut wanted).await {
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(LOOK_MAX);
        }
        whole.release();
    }

    /// Whether the replica votes and has all entries up to `wanted`: what was committed when that
    /// was first heard.
    async fn is_whole(&self, wanted: &mut Option<LogIndex>) -> bool {
        let group = &self.group;
        if group.route().borrow().serving || self.removed.contains(group.shard()) {
            // A leader has all entries, and a replica that was removed waits for none.
            return true;
        }
        if wanted.is_none() || !group.status().voter {
            let Some(reply) = self.members().await else { return false };
            let directory = self.oneself.directory;
            let is_gone = |me: Formation| listed(&reply, me.replica, directory) == Listed::No;
            // One that is not formed is about to join.
            if group.reader().formation().is_some_and(is_gone) {
                return true;
            }
            wanted.get_or_insert(LogIndex(reply.committed));
        }
        group.status().voter && wanted.is_some_and(|wanted| group.reader().applied() >= wanted)
    }

    /// The shard's members, from the leader or whoever leads to it.
    async fn members(&self) -> Option<v1::MembersReply> {
        let leader = self.group.client_route().borrow().leader.clone();
        let leader = leader.filter(|leader| !leader.local).map(|leader| leader.grpc);
        let members = self.addresses.resolve(self.group.reader().replicas());
        let others = members.into_iter().filter(|member| member.node != self.oneself.node);
        for grpc in leader.into_iter().chain(others.map(|member| member.addresses.grpc)) {
            let Ok(mut client) = self.peers.client(&grpc) else { continue };
            let request = v1::MembersRequest { to: self.oneself.address(self.group.shard()) };
            let asked = client.members(within(ASK_DEADLINE, request));
            if let Ok(Ok(reply)) = tokio::time::timeout(ASK_DEADLINE, asked).await {
                return Some(reply.into_inner());
            }
        }
        None
    }
}
