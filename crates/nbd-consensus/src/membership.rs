//! The log encoding of membership changes, and the membership history.

use std::collections::VecDeque;

use nbd_model::{Membership, MembershipChange, ReplicaId};
use protobuf::Message as _;
use raft::eraftpb::{ConfChange, ConfChangeType, ConfState};

/// Decodes the data of an [`EntryKind::ConfChange`](crate::EntryKind) entry.
///
/// Returns `None` if the data is malformed or has no replica id; every replica ignores such an
/// entry. [`Membership::after`](nbd_model::Membership::after) decides whether a valid change has an
/// effect.
#[must_use]
pub fn decode_change(data: &[u8]) -> Option<MembershipChange> {
    let change = ConfChange::parse_from_bytes(data).ok()?;
    let replica = ReplicaId::new(change.node_id)?;
    Some(match change.change_type {
        ConfChangeType::AddNode => MembershipChange::AddVoter(replica),
        ConfChangeType::AddLearnerNode => MembershipChange::AddLearner(replica),
        ConfChangeType::RemoveNode => MembershipChange::Remove(replica),
    })
}

pub(crate) fn to_raft_change(change: MembershipChange) -> ConfChange {
    let change_type = match change {
        MembershipChange::AddVoter(_) => ConfChangeType::AddNode,
        MembershipChange::AddLearner(_) => ConfChangeType::AddLearnerNode,
        MembershipChange::Remove(_) => ConfChangeType::RemoveNode,
    };
    ConfChange { change_type, node_id: change.replica().get(), ..ConfChange::default() }
}

/// Encodes a change as the data of a log entry.
pub(crate) fn encode_change(change: MembershipChange) -> Vec<u8> {
    let bytes = to_raft_change(change).write_to_bytes();
    let Ok(bytes) = bytes else {
        unreachable!("proto3 has no required fields");
    };
    bytes
}

pub(crate) fn to_conf_state(membership: &Membership) -> ConfState {
    let ids = |ids: &mut dyn Iterator<Item = &ReplicaId>| ids.map(|id| id.get()).collect();
    ConfState {
        voters: ids(&mut membership.voters().iter()),
        learners: ids(&mut membership.learners().iter()),
        ..ConfState::default()
    }
}

/// Returns `None` if [`Membership`] cannot represent the state, such as a joint configuration.
pub(crate) fn from_conf_state(state: &ConfState) -> Option<Membership> {
    if !state.voters_outgoing.is_empty() || !state.learners_next.is_empty() {
        return None;
    }
    let ids = |ids: &[u64]| ids.iter().map(|id| ReplicaId::new(*id)).collect::<Option<Vec<_>>>();
    Membership::new(ids(&state.voters)?, ids(&state.learners)?)
}

/// All memberships since the last checkpoint. A snapshot needs the membership as of its own index.
#[derive(Debug)]
pub(crate) struct MembershipHistory {
    /// Each membership with the index at which it took effect, in index order. Never empty.
    history: VecDeque<(u64, Membership)>,
}

impl MembershipHistory {
    /// Starts the history with the membership as of `index`.
    pub(crate) fn new(index: u64, membership: Membership) -> Self {
        Self { history: VecDeque::from([(index, membership)]) }
    }

    pub(crate) fn current(&self) -> &Membership {
        let Some((_, membership)) = self.history.back() else {
            unreachable!("the history is never empty");
        };
        membership
    }

    /// Records that `membership` takes effect at `index`.
    pub(crate) fn change(&mut self, index: u64, membership: Membership) {
        let last = self.history.back().map_or(0, |(last, _)| *last);
        assert!(last < index, "membership of {index} after that of {last}");
        self.history.push_back((index, membership));
    }

    /// The index since which the current membership applies. After a restart or a snapshot, this
    /// can be later than the last change.
    pub(crate) fn since(&self) -> u64 {
        self.history.back().map_or(0, |(since, _)| *since)
    }

    /// Returns the membership as of `index` and drops earlier ones. `index` must not decrease.
    pub(crate) fn forget_before(&mut self, index: u64) -> &Membership {
        while self.history.get(1).is_some_and(|(from, _)| *from <= index) {
            self.history.pop_front();
        }
        let Some((from, membership)) = self.history.front() else {
            unreachable!("the history is never empty");
        };
        assert!(*from <= index, "the members as of {index} are forgotten");
        membership
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(id: u64) -> ReplicaId {
        ReplicaId::new(id).unwrap()
    }

    #[test]
    fn changes_round_trip() {
        for change in [
            MembershipChange::AddVoter(id(1)),
            MembershipChange::AddLearner(id(u64::MAX)),
            MembershipChange::Remove(id(300)),
        ] {
            assert_eq!(decode_change(&encode_change(change)), Some(change));
        }
        assert_eq!(decode_change(&[]), None, "no replica id");
        assert_eq!(decode_change(&[0xff; 9]), None);
    }

    // Goal: logs written today are read by every later version.
    #[test]
    fn the_encoding_is_fixed() {
        assert_eq!(encode_change(MembershipChange::AddVoter(id(5))), [0x18, 5]);
        assert_eq!(encode_change(MembershipChange::Remove(id(5))), [0x10, 1, 0x18, 5]);
        assert_eq!(encode_change(MembershipChange::AddLearner(id(5))), [0x10, 2, 0x18, 5]);
    }

    #[test]
    fn memberships_round_trip_through_raft_rs() {
        let members = Membership::new([id(1), id(3)], [id(7)]).unwrap();
        let state = to_conf_state(&members);
        assert_eq!(from_conf_state(&state), Some(members));
        let both = ConfState { learners: vec![3], ..state.clone() };
        assert_eq!(from_conf_state(&both), None);
        let joint = ConfState { voters_outgoing: vec![1], ..state.clone() };
        assert_eq!(from_conf_state(&joint), None);
        assert_eq!(from_conf_state(&ConfState { voters: vec![0], ..state }), None);
    }

    #[test]
    fn members_are_known_as_of_a_checkpoint() {
        let of = |ids: &[u64]| Membership::of_voters(ids.iter().map(|n| id(*n)));
        let mut members = MembershipHistory::new(4, of(&[1]));
        members.change(6, of(&[1, 2]));
        members.change(9, of(&[1, 2, 3]));
        assert_eq!(members.current(), &of(&[1, 2, 3]));
        assert_eq!(members.forget_before(5), &of(&[1]));
        assert_eq!(members.forget_before(6), &of(&[1, 2]));
        assert_eq!(members.forget_before(8), &of(&[1, 2]));
        assert_eq!(members.forget_before(20), &of(&[1, 2, 3]));
        assert_eq!(members.current(), &of(&[1, 2, 3]));
    }
}
