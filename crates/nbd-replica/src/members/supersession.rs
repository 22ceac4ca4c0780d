//! Notices that the shard continues with other data than this node's replica has.
//!
//! Raft cannot see this, so replicas ask each other. A replica is superseded, and never serves
//! again, in two cases:
//!
//! - An operator has recovered the shard without it. Another node then has a higher
//!   [recovery number](Term::recovery), and does not list the replica. Or the map has that number.
//! - Its [`Timeline`] conflicts with those of a majority of the voters. Until so many have
//!   answered, the replica only ignores those with which it conflicts.
//!
//! | state of the replica | nodes that it asks |
//! | --- | --- |
//! | not started yet, without a leader, or in a conflict | all |
//! | leader | those without an active replica |
//! | follower | a leader that is new or was lost, and otherwise the leader every 10 s |
//!
//! Only answers count, never incoming calls. Each call names the cluster ID if the shard has one,
//! so that nodes of other clusters refuse to answer.
//!
//! This task also keeps the record by which the next start notices a copied directory.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nbd_front::Route;
use nbd_log::io::is_out_of_space;
use nbd_model::{NodeName, ReplicaId, ReplicaInfo, Term, Timeline};
use nbd_planted::{Fault, is_planted};
use nbd_replica_core::disk::failure::Failure;
use nbd_replica_core::group::handle::GroupHandle;
use nbd_replica_core::group::peers::Addresses;
use nbd_replica_core::group::standing::Conflict;
use nbd_rpc::identity::directory_to_bytes;
use nbd_rpc::v1;
use nbd_rpc::v1::admin_client::AdminClient;
use nbd_rpc::v1::status_reply::Role;
use nbd_service::tasks::TaskSet;
use nbd_service::workers::spawn_blocking;
use nbd_store::{RejoinMarkers, Supersession};
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::transport::Channel;
use tracing::{debug, info, warn};

use crate::members::formation::{AdminPeers, NodeIdentity};
use crate::members::join::Removal;

/// Pause between two rounds of questions.
const INTERVAL: Duration = Duration::from_secs(1);

/// How long a follower relies on a comparison with its leader. A paused follower can miss that its
/// term has got a second leader.
const COMPARISON_AGE_MAX: Duration = Duration::from_secs(10);

/// Time for a node to answer. An unreachable node can delay the start of a group by this much.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Enough for other nodes to call this one twice, which they do while they miss it or shard 0.
const NEWER_MAPS_WAIT: Duration = Duration::from_secs(6);

/// Watches one shard.
#[derive(Debug)]
pub(crate) struct SupersessionWatch {
    pub(crate) group: GroupHandle,
    pub(crate) identity: Arc<NodeIdentity>,
    pub(crate) peers: Arc<AdminPeers>,
    pub(crate) addresses: Addresses,
    pub(crate) markers: RejoinMarkers,
    pub(crate) failure: Failure,
}

/// What another node knows.
enum Answer {
    /// Its group was recovered without this replica.
    Recovered,
    /// It has a replica of the same group.
    Peer(Box<v1::StatusReply>),
    Other,
}

impl SupersessionWatch {
    /// Reads the markers, and asks the other nodes once.
    pub(crate) async fn check_at_start(&self) {
        let (shard, Some(me)) = (self.group.shard(), self.replica()) else { return };
        if let Some(why) = self.on_disk(move |it| it.superseded().get(shard, me)).await.flatten() {
            self.group.standing().supersede(me, why);
            warn!(%shard, replica = %me, "{}", Removal::Superseded(why).advice());
            return;
        }
        self.wait_for_newer_maps().await;
        if self.check_map().await {
            return;
        }
        if self.on_disk(move |it| it.origins().is_copy(shard)).await == Some(true) {
            self.group.standing().set_unchecked_copy(true);
            info!(
                %shard, replica = %me,
                "the data directory is a copy: its replica votes once a leader has checked it, or \
                 all other voters answer"
            );
        }
        let mut calls = self.ask(me, |_| true);
        while self.group.supersession().is_none()
            && let Some(answer) = calls.join_next().await
        {
            let Ok((node, answer)) = answer else { continue };
            let is_led = matches!(&answer, Answer::Peer(status) if status.leader != 0);
            self.judge(me, &node, answer).await;
            // That leader keeps asking, so a dead node need not delay this start.
            if is_led && !self.group.standing().has_conflicts() {
                return;
            }
        }
    }

    /// Repeats the questions forever.
    pub(crate) async fn run(self) {
        let (shard, standing, mut routes) =
            (self.group.shard(), self.group.standing(), self.group.route());
        // The replica that was approved, and when its present leader last had the same history.
        let (mut approved, mut compared) = (None, None::<Instant>);
        // The entry up to which a copy must have stored its splits, whose replicas are copies too.
        let (was_copy, mut checked_at) = (standing.is_unchecked_copy(), None);
        loop {
            let is_current = !standing.is_unchecked_copy()
                && (!was_copy || {
                    let (status, reader) = (self.group.status(), self.group.reader());
                    reader.applied() >= *checked_at.get_or_insert(status.committed)
                        && !reader.has_unstored_split()
                });
            if is_current && approved != self.replica() {
                let written = self.on_disk(move |it| it.origins().approve(shard)).await;
                approved = written.and_then(|()| self.replica());
            }
            // A new leader with another history must not get far.
            let has_changed = timeout(INTERVAL, wait_for_new_leader(&mut routes)).await.is_ok();
            if has_changed || routes.has_changed().unwrap_or(false) {
                compared = None;
            }
            let Some(me) = self.replica().filter(|_| self.group.supersession().is_none()) else {
                continue;
            };
            if self.check_map().await {
                continue;
            }
            let Route { term, leader, .. } = routes.borrow_and_update().clone();
            let mut calls = match leader.as_ref().filter(|_| !standing.has_conflicts()) {
                None => self.ask(me, |_| true),
                Some(leader) if leader.local => {
                    let active = self.active_nodes().await;
                    self.ask(me, |node| !active.contains(node))
                }
                Some(_) if compared.is_some_and(|at| at.elapsed() < COMPARISON_AGE_MAX) => continue,
                Some(leader) => self.ask(me, |node| *node == leader.node),
            };
            while self.group.supersession().is_none()
                && let Some(answer) = calls.join_next().await
            {
                let Ok((node, answer)) = answer else { continue };
                let is_leader = leader.as_ref().is_some_and(|leader| leader.node == node);
                if self.judge(me, &node, answer).await >= Some(term) && is_leader {
                    compared = Some(Instant::now());
                }
            }
        }
    }

    /// Stops a voter from before a recovery that the map records. The recovered shard may have
    /// moved to nodes that this replica has never heard of. Returns whether it has stopped.
    async fn check_map(&self) -> bool {
        let (map, group) = (self.addresses.cluster().map(), self.group.reader().formation());
        // A replica that has just joined does not know its group's term yet.
        let Some(group) = group.filter(|it| it.membership.is_voter(it.replica)) else {
            return false;
        };
        let term = self.group.status().term;
        let is_old =
            term != Term::ZERO && map.is_some_and(|it| it.supersedes(self.group.shard(), term));
        if is_old {
            self.supersede(group.replica, "the cluster map", Supersession::Recovered).await;
        }
        is_old
    }

    /// Delays the start of a replica that was just recovered. It may be older than a split, and
    /// would serve the volumes of another shard until a newer map arrives.
    async fn wait_for_newer_maps(&self) {
        let Some(map) = self.addresses.cluster().map() else { return };
        let term = self.group.status().term;
        // No election has the term of a recovery. With manual placement, a map can be old too.
        if term.recovery() > 0 && term.since_recovery() == 0 {
            let (shard, version) = (self.group.shard(), map.version);
            info!(%shard, version, "the recovered shard waits for newer cluster maps");
            tokio::time::sleep(NEWER_MAPS_WAIT).await;
        }
    }

    /// Acts on the answer of `node`. Returns the last term in which the two replicas are known to
    /// have the same leader. A node of an earlier release agrees with all terms.
    async fn judge(&self, me: ReplicaId, node: &NodeName, answer: Answer) -> Option<Term> {
        let status = match answer {
            Answer::Peer(status) => status,
            Answer::Other => return None,
            Answer::Recovered => {
                self.supersede(me, node.as_str(), Supersession::Recovered).await;
                return None;
            }
        };
        let (reader, standing) = (self.group.reader(), self.group.standing());
        let votes = matches!(status.role(), Role::Leader | Role::Follower | Role::Candidate);
        let (group, peer) = (reader.formation()?, status.me?);
        // Without a cluster ID, only the directory shows that a replica is of another cluster.
        let is_stranger = |known: &ReplicaInfo| {
            known.id.get() == peer.id && directory_to_bytes(known.directory) != peer.directory
        };
        if group.replica != me || group.replicas.iter().any(is_stranger) {
            return None;
        }
        let (mine, theirs) = (reader.timeline(), Timeline::decode(&status.timeline));
        // A replica that has stopped is silent, and must not help to outvote another one.
        let conflicts = theirs.as_ref().is_some_and(|theirs| theirs.conflicts_with(&mine))
            && !status.is_diverged
            && !is_planted(Fault::DivergenceUnnoticed);
        let replica = ReplicaId::new(peer.id).filter(|_| conflicts);
        let is_new = standing.set_conflict(node, replica.map(|id| Conflict { id, votes }));
        if !conflicts {
            return Some(theirs.map_or(Term(u64::MAX), |it| it.settled().min(mine.settled())));
        }
        if is_new {
            warn!(
                shard = %self.group.shard(), replica = %me, peer = %node,
                "a peer has committed other entries than this replica, so the two ignore each \
                 other: start all voters, and the majority decides (docs/RECOVERY.md)"
            );
        }
        // The other history may have replaced voters, so each peer says whether it votes. Two sole
        // voters must not stop each other.
        if standing.conflicting_voters() >= group.membership.majority().max(2) {
            self.supersede(me, node.as_str(), Supersession::Diverged).await;
        }
        None
    }

    fn replica(&self) -> Option<ReplicaId> {
        self.group.reader().formation().map(|formation| formation.replica)
    }

    /// The nodes whose replicas follow this leader.
    async fn active_nodes(&self) -> Vec<NodeName> {
        let peers = self.group.details().await.map(|status| status.peers).unwrap_or_default();
        let mut replicas = self.group.reader().replicas();
        replicas.retain(|info| peers.iter().any(|peer| peer.replica == info.id && peer.active));
        replicas.into_iter().map(|info| info.node).collect()
    }

    /// Calls those of the configured nodes and the members that `is_asked` selects.
    fn ask(
        &self,
        me: ReplicaId,
        is_asked: impl Fn(&NodeName) -> bool,
    ) -> TaskSet<(NodeName, Answer)> {
        let members = self.addresses.resolve(self.group.reader().replicas());
        let mut nodes: Vec<_> =
            members.into_iter().map(|it| (it.node, it.addresses.grpc)).collect();
        for node in self.addresses.cluster().current().replicas(self.group.shard()) {
            if nodes.iter().all(|(member, _)| member != node) {
                nodes.extend(self.addresses.of(node).map(|at| (node.clone(), at.grpc)));
            }
        }
        nodes.retain(|(node, _)| *node != self.identity.node && is_asked(node));
        let (mut calls, term) = (TaskSet::new(), self.group.status().term);
        for (node, grpc) in nodes {
            let Ok(client) = self.peers.client(Some(&node), &grpc) else { continue };
            let (to, caller) = (self.identity.address(self.group.shard()), &self.identity.node);
            let request = v1::FormationRequest { to, node: caller.to_string(), nodes: Vec::new() };
            calls.spawn(async move {
                let answer = ask_node(client, &node, request, me, term).await;
                (node, answer.unwrap_or(Answer::Other))
            });
        }
        calls
    }

    async fn supersede(&self, me: ReplicaId, by: &str, why: Supersession) {
        let shard = self.group.shard();
        self.group.standing().supersede(me, why);
        self.on_disk(move |it| it.superseded().record(shard, me, why)).await;
        warn!(%shard, replica = %me, told_by = %by, "{}", Removal::Superseded(why).advice());
    }

    /// Returns `None` on errors. Any error except a full disk fails the node.
    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&RejoinMarkers) -> io::Result<T> + Send + 'static,
    ) -> Option<T> {
        let (shard, markers) = (self.group.shard(), self.markers.clone());
        match spawn_blocking(move || work(&markers)).await.ok()? {
            Ok(result) => return Some(result),
            Err(error) if is_out_of_space(&error) => {
                debug!(%shard, "disk full: cannot write a marker of the replica");
            }
            Err(error) => {
                self.failure.set(format!("cannot access a marker of shard {shard}: {error}"));
            }
        }
        None
    }
}

/// Waits until the route changes to one with a leader, who may be the earlier one.
async fn wait_for_new_leader(routes: &mut watch::Receiver<Route>) {
    while routes.changed().await.is_ok() {
        if routes.borrow().leader.is_some() {
            return;
        }
    }
    std::future::pending().await
}

/// Asks `node` about the replica `me`, whose term is `term`. Returns `None` without a valid answer.
async fn ask_node(
    mut client: AdminClient<Channel>,
    node: &NodeName,
    request: v1::FormationRequest,
    me: ReplicaId,
    term: Term,
) -> Option<Answer> {
    let status = v1::StatusRequest { to: request.to.clone(), with_timeline: true };
    let status = timeout(CALL_TIMEOUT, client.status(status)).await.ok()?.ok()?.into_inner();
    status.me.as_ref().filter(|it| it.node == node.as_str())?;
    let recovery = Term(status.term).recovery();
    if recovery <= term.recovery() {
        return (recovery == term.recovery()).then(|| Answer::Peer(Box::new(status)));
    }
    let reply = timeout(CALL_TIMEOUT, client.formation(request)).await.ok()?.ok()?;
    is_left_out(&reply.into_inner().formed?, me).then_some(Answer::Recovered)
}

/// A replica that has just joined the recovered group does not know its term yet. It is listed, or
/// has an id that the answering node has not heard of.
fn is_left_out(group: &v1::FormationRecord, me: ReplicaId) -> bool {
    me.get() < group.next_replica && group.replicas.iter().all(|listed| listed.id != me.get())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_that_joins_the_recovered_group_is_not_left_out() {
        let replicas = [1, 1004].map(|id| v1::ReplicaInfo { id, ..Default::default() }).into();
        let group = v1::FormationRecord { replicas, next_replica: 1005, ..Default::default() };
        let ids = [1, 2, 4, 1004, 1005].map(|id| ReplicaId::new(id).unwrap());
        assert_eq!(ids.map(|id| is_left_out(&group, id)), [false, true, true, false, false]);
    }
}
