//! The leader's rules for membership calls, as pure functions of the group's state.
//!
//! Replicas on cordoned nodes are *avoided*: they lead only if no other can.

use std::collections::BTreeSet;

use nbd_consensus::limits::VOTER_LAG_MAX;
use nbd_consensus::{PeerStatus, RaftStatus, RejectReason};
use nbd_model::{NodeName, ReplicaId, ReplicaInfo, ReplicaRegistration};

/// Maximum lag of the target of an optional leadership transfer, in committed entries. Nothing
/// commits until the target has caught up.
const TRANSFER_LAG_MAX: u64 = 256;

/// Why the leader refuses a call. The messages are for operators.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MembershipError {
    /// The node's old replica is still alive. A node must not run with two data directories.
    #[error(
        "replica {replica} of node {node}, in another data directory, is alive: stop that process \
         first, or wait until it has been unreachable for an election timeout"
    )]
    Alive { replica: ReplicaId, node: String },
    /// Two processes use copies of one data directory.
    #[error(
        "replica {replica} of node {node} is alive: if another process runs with a copy of the \
         same data directory, stop that process"
    )]
    DuplicateDirectory { replica: ReplicaId, node: String },
    #[error("replica {0} is not a member of the group")]
    NotMember(ReplicaId),
    #[error("replica {replica} never existed: the highest id is {newest}")]
    NeverExisted { replica: ReplicaId, newest: u64 },
    #[error("replica {0} is a learner and cannot lead")]
    CannotLead(ReplicaId),
    #[error("replica {0} has not responded recently and cannot take over")]
    Inactive(ReplicaId),
    /// No transfer target is available.
    #[error("there is no other voter that is alive")]
    NoSuccessor,
    #[error("node {node} is cordoned: it leads only as a last resort, and gets no new replicas")]
    Cordoned { node: String },
    #[error("replica {0} is the only voter: add another one first")]
    LastVoter(ReplicaId),
    /// Raft rejected the change.
    #[error("{0}")]
    Rejected(RejectReason),
}

/// Whether `replica` is the leader, or has responded to the leader recently.
pub(super) fn is_alive(status: &RaftStatus, me: ReplicaId, replica: ReplicaId) -> bool {
    let is_active = |peer: &&PeerStatus| peer.replica == replica && peer.active;
    replica == me || status.peers.iter().any(|peer| is_active(&peer))
}

/// Whether the follower `replica` answers, and lags so little that it could vote.
pub(crate) fn has_caught_up(status: &RaftStatus, replica: ReplicaId) -> bool {
    let is_near = |peer: &PeerStatus| {
        peer.matched >= status.compacted && peer.matched.0 + VOTER_LAG_MAX >= status.last.0
    };
    let peer = status.peers.iter().find(|peer| peer.replica == replica);
    peer.is_some_and(|peer| peer.active && !peer.snapshot && !peer.stalled && is_near(peer))
}

/// Returns the members on `node` whose data directory is not `directory`.
fn predecessors<'a>(
    status: &'a RaftStatus,
    replicas: &'a [ReplicaInfo],
    node: &'a NodeName,
    directory: u128,
) -> impl Iterator<Item = &'a ReplicaInfo> {
    replicas.iter().filter(move |info| {
        info.node == *node && info.directory != directory && status.membership.contains(info.id)
    })
}

/// Whether a node may become a replica with this directory.
pub(crate) fn may_join(
    status: &RaftStatus,
    replicas: &[ReplicaInfo],
    me: ReplicaId,
    new: &ReplicaRegistration,
    cordoned: &BTreeSet<NodeName>,
) -> Result<(), MembershipError> {
    // A known directory is only repeating its request, so the cordon does not apply.
    let is_known = replicas.iter().any(|info| info.directory == new.directory);
    if !is_known && cordoned.contains(&new.node) {
        return Err(MembershipError::Cordoned { node: new.node.to_string() });
    }
    let mut old = predecessors(status, replicas, &new.node, new.directory);
    match old.find(|old| is_alive(status, me, old.id)) {
        Some(old) => Err(MembershipError::Alive { replica: old.id, node: new.node.to_string() }),
        None => Ok(()),
    }
}

/// Whether a node may exchange its replica `outdated` for a new one. An outdated replica sends no
/// Raft messages. So if the replica is active, the caller runs on a copy of its data directory.
/// A replica in a resync is the exception: it gives up its data if the disk has no space for both.
pub(crate) fn may_rejoin(
    status: &RaftStatus,
    me: ReplicaId,
    outdated: ReplicaId,
    node: &NodeName,
    cordoned: &BTreeSet<NodeName>,
) -> Result<(), MembershipError> {
    let is_resyncing = status.peers.iter().any(|peer| peer.replica == outdated && peer.snapshot);
    if is_alive(status, me, outdated) && !is_resyncing {
        return Err(MembershipError::DuplicateDirectory {
            replica: outdated,
            node: node.to_string(),
        });
    }
    // With two voters, the removal needs the outdated replica's own vote. The change would stay in
    // the log and commit once that replica returns, which would leave only one copy of the data.
    let voters = status.membership.voters();
    if voters.len() == 2 && voters.contains(&outdated) {
        return Err(MembershipError::Rejected(RejectReason::QuorumAtRisk));
    }
    // Check the cordon before the removal. Otherwise the node would be left without a replica.
    if cordoned.contains(node) {
        return Err(MembershipError::Cordoned { node: node.to_string() });
    }
    Ok(())
}

/// Returns the dead learners from earlier data directories of the node. They must be removed,
/// because a group allows only a few learners.
pub(crate) fn leftovers(
    status: &RaftStatus,
    replicas: &[ReplicaInfo],
    me: ReplicaId,
    new: &ReplicaInfo,
) -> Vec<ReplicaId> {
    predecessors(status, replicas, &new.node, new.directory)
        .map(|old| old.id)
        .filter(|old| status.membership.learners().contains(old) && !is_alive(status, me, *old))
        .collect()
}

/// The next step in promoting a learner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PromotionStep {
    /// The replica is already a voter.
    Done,
    /// This dead replica on the same node must be removed first.
    Remove(ReplicaId),
    Promote,
}

/// Decides the next step for a learner that has caught up.
pub(crate) fn promotion(
    status: &RaftStatus,
    replicas: &[ReplicaInfo],
    me: ReplicaId,
    replica: ReplicaId,
) -> Result<PromotionStep, MembershipError> {
    if status.membership.is_voter(replica) {
        return Ok(PromotionStep::Done);
    }
    let new = replicas.iter().find(|info| info.id == replica);
    let new = new.filter(|_| status.membership.contains(replica));
    let new = new.ok_or(MembershipError::NotMember(replica))?;
    let mut old = predecessors(status, replicas, &new.node, new.directory);
    match old.next() {
        None => Ok(PromotionStep::Promote),
        Some(old) if is_alive(status, me, old.id) => {
            Err(MembershipError::Alive { replica: old.id, node: new.node.to_string() })
        }
        Some(old) => Ok(PromotionStep::Remove(old.id)),
    }
}

/// Whether the live voters outside `node` form a majority.
pub(crate) fn is_dispensable(
    status: &RaftStatus,
    replicas: &[ReplicaInfo],
    me: ReplicaId,
    node: &NodeName,
) -> bool {
    let is_on_node =
        |id: &ReplicaId| replicas.iter().any(|info| info.id == *id && info.node == *node);
    let others = status.membership.voters().iter().filter(|id| !is_on_node(id));
    others.filter(|id| is_alive(status, me, **id)).count() >= status.membership.majority()
}

/// The next step in removing a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RemovalStep {
    /// The replica has already left the group.
    Done,
    /// The replica leads, and must first transfer leadership to this voter.
    TransferTo(ReplicaId),
    /// Propose the removal. Raft may still reject it.
    Remove,
}

/// Decides the next step in removing `replica`.
pub(crate) fn removal(
    status: &RaftStatus,
    me: ReplicaId,
    replica: ReplicaId,
    next_replica: u64,
    avoided: &BTreeSet<ReplicaId>,
) -> Result<RemovalStep, MembershipError> {
    if replica.get() >= next_replica {
        return Err(MembershipError::NeverExisted { replica, newest: next_replica - 1 });
    }
    if !status.membership.contains(replica) {
        return Ok(RemovalStep::Done);
    }
    if status.membership.is_voter(replica) && status.membership.voters().len() == 1 {
        return Err(MembershipError::LastVoter(replica));
    }
    if replica == me {
        return Ok(RemovalStep::TransferTo(successor(status, avoided)?));
    }
    Ok(RemovalStep::Remove)
}

/// The other voters that are alive, and need neither a snapshot nor a backlog.
fn live_voters(status: &RaftStatus) -> impl Iterator<Item = &PeerStatus> {
    status
        .peers
        .iter()
        .filter(|peer| peer.active && !peer.learner && !peer.snapshot && !peer.replaying)
}

/// Chooses the live voter with the longest log, excluding the leader. An avoided voter is the last
/// resort.
pub(crate) fn successor(
    status: &RaftStatus,
    avoided: &BTreeSet<ReplicaId>,
) -> Result<ReplicaId, MembershipError> {
    // The lowest id breaks ties, so that the choice is deterministic.
    let best = live_voters(status).max_by_key(|peer| {
        (!avoided.contains(&peer.replica), peer.matched, std::cmp::Reverse(peer.replica))
    });
    best.map(|peer| peer.replica).ok_or(MembershipError::NoSuccessor)
}

/// Chooses the target of an optional leadership transfer: a voter that has caught up and is not
/// avoided.
pub(crate) fn best_transfer_target(
    status: &RaftStatus,
    avoided: &BTreeSet<ReplicaId>,
) -> Option<ReplicaId> {
    let best = successor(status, avoided).ok()?;
    (can_take_over(status, best) && !avoided.contains(&best)).then_some(best)
}

/// Whether `replica` is a live voter that has caught up.
pub(crate) fn can_take_over(status: &RaftStatus, replica: ReplicaId) -> bool {
    let lag = |peer: &PeerStatus| status.committed.0.saturating_sub(peer.matched.0);
    live_voters(status).any(|peer| peer.replica == replica && lag(peer) <= TRANSFER_LAG_MAX)
}

/// The members on cordoned nodes.
pub(crate) fn avoided(
    replicas: &[ReplicaInfo],
    cordoned: &BTreeSet<NodeName>,
) -> BTreeSet<ReplicaId> {
    let avoided = replicas.iter().filter(|info| cordoned.contains(&info.node));
    avoided.map(|info| info.id).collect()
}

/// Whether leadership may be transferred to `to`.
pub(crate) fn may_lead(
    status: &RaftStatus,
    replicas: &[ReplicaInfo],
    avoided: &BTreeSet<ReplicaId>,
    to: ReplicaId,
) -> Result<(), MembershipError> {
    if !status.membership.contains(to) {
        return Err(MembershipError::NotMember(to));
    }
    if !status.membership.is_voter(to) {
        return Err(MembershipError::CannotLead(to));
    }
    if avoided.contains(&to) {
        let node = replicas.iter().find(|info| info.id == to).map(|info| info.node.to_string());
        return Err(MembershipError::Cordoned { node: node.unwrap_or_default() });
    }
    let is_active = status.peers.iter().any(|peer| peer.replica == to && peer.active);
    if is_active { Ok(()) } else { Err(MembershipError::Inactive(to)) }
}

impl MembershipError {
    /// Converts to a gRPC status. The code shows whether to retry at once, later or never.
    pub(crate) fn into_status(self) -> tonic::Status {
        let text = self.to_string();
        match self {
            Self::NotMember(_) | Self::NeverExisted { .. } => tonic::Status::not_found(text),
            Self::Rejected(
                RejectReason::MembershipBusy
                | RejectReason::Transferring
                | RejectReason::Full
                | RejectReason::NotLeader { .. }
                | RejectReason::Superseded
                | RejectReason::Unknown,
            ) => tonic::Status::unavailable(text),
            _ => tonic::Status::failed_precondition(text),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use nbd_consensus::Role;
    use nbd_model::{LogIndex, Membership, ReplicaAddresses, Term};

    use super::*;

    const NONE: BTreeSet<NodeName> = BTreeSet::new();
    const NOBODY: BTreeSet<ReplicaId> = BTreeSet::new();

    fn id(id: u64) -> ReplicaId {
        ReplicaId::new(id).unwrap()
    }

    fn info(n: u64, node: &str, directory: u128) -> ReplicaInfo {
        let (node, addresses) = (node.parse().unwrap(), ReplicaAddresses::default());
        ReplicaInfo { id: id(n), node, directory, addresses }
    }

    fn new(node: &str, directory: u128) -> ReplicaRegistration {
        let (node, addresses) = (node.parse().unwrap(), ReplicaAddresses::default());
        ReplicaRegistration { node, directory, addresses }
    }

    fn status(peers: &[(u64, u64, bool, bool)]) -> RaftStatus {
        status_at(100, peers)
    }

    /// The status of leader 1 with `committed` entries. Each peer is (id, matched, active,
    /// learner).
    pub(crate) fn status_at(committed: u64, peers: &[(u64, u64, bool, bool)]) -> RaftStatus {
        let of = |learner: bool| {
            peers.iter().filter(move |peer| peer.3 == learner).map(|peer| id(peer.0))
        };
        let membership = Membership::new([id(1)].into_iter().chain(of(false)), of(true)).unwrap();
        let index = LogIndex(committed);
        RaftStatus {
            role: Role::Leader,
            term: Term(3),
            leader: Some(id(1)),
            serving: true,
            compacted: LogIndex::ZERO,
            applied: index,
            handed_out: index,
            committed: index,
            persisted: index,
            last: index,
            appends_outstanding: 0,
            proposals_pending: 0,
            reads_waiting: 0,
            uncommitted_bytes: 0,
            membership,
            membership_settled: true,
            transferring: None,
            lease_until: None,
            peers: peers
                .iter()
                .map(|&(peer, matched, active, learner)| PeerStatus {
                    replica: id(peer),
                    matched: LogIndex(matched),
                    active,
                    learner,
                    snapshot: false,
                    stalled: false,
                    replaying: false,
                })
                .collect(),
        }
    }

    fn three() -> Vec<ReplicaInfo> {
        vec![info(1, "a", 10), info(2, "b", 20), info(3, "c", 30)]
    }

    #[test]
    fn a_replaying_voter_is_no_successor() {
        let mut leader = status(&[(2, 100, true, false), (3, 10, true, false)]);
        leader.peers[1].replaying = true;
        assert_eq!(successor(&leader, &BTreeSet::from([id(2)])), Ok(id(2)));
    }

    #[test]
    fn a_wiped_node_joins_once_its_old_replica_is_silent() {
        let (me, replicas) = (id(1), three());
        let alive = status(&[(2, 100, true, false), (3, 100, true, false)]);
        let denied = may_join(&alive, &replicas, me, &new("b", 21), &NONE).unwrap_err();
        assert_eq!(denied, MembershipError::Alive { replica: id(2), node: "b".to_owned() });
        assert_eq!(denied.into_status().code(), tonic::Code::FailedPrecondition);
        let silent = status(&[(2, 100, false, false), (3, 100, true, false)]);
        assert_eq!(may_join(&silent, &replicas, me, &new("b", 21), &NONE), Ok(()));
        // The leader's own node, a repeated call, and a new node.
        assert!(may_join(&silent, &replicas, me, &new("a", 11), &NONE).is_err());
        assert_eq!(may_join(&alive, &replicas, me, &new("b", 20), &NONE), Ok(()));
        assert_eq!(may_join(&alive, &replicas, me, &new("d", 40), &NONE), Ok(()));
    }

    #[test]
    fn an_outdated_replica_rejoins_only_if_it_is_inactive_or_resyncs() {
        let (me, node) = (id(1), "b".parse().unwrap());
        let alive = status(&[(2, 100, true, false), (3, 100, true, false)]);
        let doubled = MembershipError::DuplicateDirectory { replica: id(2), node: "b".to_owned() };
        assert_eq!(may_rejoin(&alive, me, id(2), &node, &NONE), Err(doubled));
        let mut resyncing = alive;
        resyncing.peers[0].snapshot = true;
        assert_eq!(may_rejoin(&resyncing, me, id(2), &node, &NONE), Ok(()));
        let silent = status(&[(2, 100, false, false), (3, 100, true, false)]);
        assert_eq!(may_rejoin(&silent, me, id(2), &node, &NONE), Ok(()));
        let cordoned = MembershipError::Cordoned { node: "b".to_owned() };
        assert_eq!(may_rejoin(&silent, me, id(2), &node, &[node.clone()].into()), Err(cordoned));
        assert!(may_rejoin(&silent, me, me, &node, &NONE).is_err(), "the leader itself");
    }

    #[test]
    fn only_dead_learners_of_earlier_disks_are_leftovers() {
        let mut replicas = three();
        replicas.extend([info(4, "b", 21), info(5, "b", 22), info(6, "d", 40), info(7, "b", 23)]);
        // Replica 2 votes, 5 is alive, 6 is another node's, 7 is the new one.
        let peers = [
            (2, 50, false, false),
            (3, 100, true, false),
            (4, 0, false, true),
            (5, 0, true, true),
            (6, 0, false, true),
            (7, 0, false, true),
        ];
        let new = info(7, "b", 23);
        assert_eq!(leftovers(&status(&peers), &replicas, id(1), &new), [id(4)]);
        assert_eq!(leftovers(&status(&peers[..2]), &replicas, id(1), &new), []);
    }

    #[test]
    fn the_dead_predecessor_leaves_before_its_successor_votes() {
        let me = id(1);
        let mut replicas = three();
        replicas.push(info(4, "b", 21));
        let peers = [(2, 50, false, false), (3, 100, true, false), (4, 100, true, true)];
        let step = promotion(&status(&peers), &replicas, me, id(4));
        assert_eq!(step, Ok(PromotionStep::Remove(id(2))));
        let step = promotion(&status(&peers[1..]), &replicas, me, id(4));
        assert_eq!(step, Ok(PromotionStep::Promote));
        let voting = [(3, 100, true, false), (4, 100, true, false)];
        assert_eq!(promotion(&status(&voting), &replicas, me, id(4)), Ok(PromotionStep::Done));
        let alive = [(2, 50, true, false), (3, 100, true, false), (4, 100, true, true)];
        let denied = promotion(&status(&alive), &replicas, me, id(4));
        assert!(matches!(denied, Err(MembershipError::Alive { .. })));
        let gone = promotion(&status(&peers), &replicas, me, id(9));
        assert_eq!(gone, Err(MembershipError::NotMember(id(9))));
    }

    #[test]
    fn a_node_is_dispensable_while_the_others_are_a_majority() {
        let is = |peers: &[_], node: &str| {
            is_dispensable(&status(peers), &three(), id(1), &node.parse().unwrap())
        };
        let all = [(2, 100, true, false), (3, 100, true, false)];
        assert!(is(&all, "b") && is(&all, "c"));
        let two = [(2, 100, true, false), (3, 100, false, false)];
        assert!(!is(&two, "b"), "the third is gone");
        assert!(is(&two, "c"));
    }

    #[test]
    fn a_leader_hands_over_before_it_is_removed() {
        let peers = [(2, 90, true, false), (3, 100, true, false), (4, 100, true, true)];
        let three = status(&peers);
        assert_eq!(removal(&three, id(1), id(2), 10, &NOBODY), Ok(RemovalStep::Remove));
        assert_eq!(removal(&three, id(1), id(1), 10, &NOBODY), Ok(RemovalStep::TransferTo(id(3))));
        assert_eq!(removal(&three, id(1), id(9), 10, &NOBODY), Ok(RemovalStep::Done));
        let never = MembershipError::NeverExisted { replica: id(9), newest: 8 };
        assert_eq!(removal(&three, id(1), id(9), 9, &NOBODY), Err(never));
        let alone = status(&peers[2..]);
        assert_eq!(
            removal(&alone, id(1), id(1), 10, &NOBODY),
            Err(MembershipError::LastVoter(id(1)))
        );
        assert_eq!(removal(&alone, id(1), id(4), 10, &NOBODY), Ok(RemovalStep::Remove));
    }

    #[test]
    fn leadership_goes_to_the_furthest_voter_that_is_alive() {
        let peers = [(2, 100, true, false), (3, 100, true, false), (4, 200, true, true)];
        assert_eq!(successor(&status(&peers), &NOBODY), Ok(id(2)));
        let dead = [(2, 100, false, false), (3, 90, true, false)];
        assert_eq!(successor(&status(&dead), &NOBODY), Ok(id(3)));
        assert_eq!(successor(&status(&dead[..1]), &NOBODY), Err(MembershipError::NoSuccessor));
        assert_eq!(may_lead(&status(&peers), &three(), &NOBODY, id(3)), Ok(()));
        assert_eq!(
            may_lead(&status(&peers), &three(), &NOBODY, id(4)),
            Err(MembershipError::CannotLead(id(4)))
        );
        assert_eq!(
            may_lead(&status(&dead), &three(), &NOBODY, id(2)),
            Err(MembershipError::Inactive(id(2)))
        );
        assert_eq!(
            may_lead(&status(&dead), &three(), &NOBODY, id(7)),
            Err(MembershipError::NotMember(id(7)))
        );
    }

    #[test]
    fn replicas_on_cordoned_nodes_lead_only_if_no_other_can() {
        let cordoned: BTreeSet<NodeName> = ["b".parse().unwrap()].into();
        let avoided = avoided(&three(), &cordoned);
        assert_eq!(avoided, [id(2)].into());
        let both = [(2, 100, true, false), (3, 90, true, false)];
        assert_eq!(successor(&status(&both), &avoided), Ok(id(3)), "though it is behind");
        let other_dead = [(2, 100, true, false), (3, 90, false, false)];
        assert_eq!(successor(&status(&other_dead), &avoided), Ok(id(2)));
        let denied = may_lead(&status(&both), &three(), &avoided, id(2)).unwrap_err();
        assert!(denied.to_string().starts_with("node b is cordoned"), "{denied}");
        // A cordoned leader stays until another voter can lead.
        assert_eq!(best_transfer_target(&status(&both), &avoided), Some(id(3)));
        assert_eq!(best_transfer_target(&status(&other_dead), &avoided), None);
        let mut behind = status(&both);
        behind.committed = LogIndex(91 + TRANSFER_LAG_MAX);
        assert_eq!(best_transfer_target(&behind, &avoided), None);
        let learner = [(2, 100, true, false), (3, 100, true, true)];
        assert_eq!(best_transfer_target(&status(&learner), &avoided), None);
    }

    #[test]
    fn no_replica_is_added_on_a_cordoned_node() {
        let (me, replicas) = (id(1), three());
        let cordoned: BTreeSet<NodeName> = ["b", "d"].map(|node| node.parse().unwrap()).into();
        let silent = status(&[(2, 100, false, false), (3, 100, true, false)]);
        for joins in [new("d", 40), new("b", 21)] {
            let denied = may_join(&silent, &replicas, me, &joins, &cordoned).unwrap_err();
            assert_eq!(denied, MembershipError::Cordoned { node: joins.node.to_string() });
            assert_eq!(denied.into_status().code(), tonic::Code::FailedPrecondition);
        }
        let known = new("b", 20);
        assert_eq!(may_join(&silent, &replicas, me, &known, &cordoned), Ok(()));
        assert_eq!(may_join(&silent, &replicas, me, &new("e", 50), &cordoned), Ok(()));
    }
}
