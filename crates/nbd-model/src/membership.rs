//! The members of a Raft group, and membership changes.

use std::collections::BTreeSet;
use std::fmt;

use crate::ids::ReplicaId;

/// The voters and learners of a group. Learners receive the log but do not vote. No replica is
/// both. The default is empty, which a running group never is.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Membership {
    voters: BTreeSet<ReplicaId>,
    learners: BTreeSet<ReplicaId>,
}

/// A change of one member. With single changes, every majority of the old voters overlaps every
/// majority of the new voters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum MembershipChange {
    /// A new voter, or a learner that becomes one.
    AddVoter(ReplicaId),
    /// A new learner.
    AddLearner(ReplicaId),
    /// Removes a voter or learner permanently. Its id is never used again.
    Remove(ReplicaId),
}

impl Membership {
    /// Creates a membership without learners.
    pub fn of_voters(voters: impl IntoIterator<Item = ReplicaId>) -> Self {
        Self { voters: voters.into_iter().collect(), learners: BTreeSet::new() }
    }

    /// Creates a membership, or returns `None` if a replica is both a voter and a learner.
    pub fn new(
        voters: impl IntoIterator<Item = ReplicaId>,
        learners: impl IntoIterator<Item = ReplicaId>,
    ) -> Option<Self> {
        let membership =
            Self { voters: voters.into_iter().collect(), learners: learners.into_iter().collect() };
        membership.voters.is_disjoint(&membership.learners).then_some(membership)
    }

    /// The members that vote.
    #[must_use]
    pub const fn voters(&self) -> &BTreeSet<ReplicaId> {
        &self.voters
    }

    /// The members that receive the log without voting.
    #[must_use]
    pub const fn learners(&self) -> &BTreeSet<ReplicaId> {
        &self.learners
    }

    /// All voters and learners, ordered by id.
    pub fn all(&self) -> impl Iterator<Item = ReplicaId> {
        self.voters.union(&self.learners).copied()
    }

    /// Whether the group has a single member, so that no other copy of its data exists.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        self.all().count() <= 1
    }

    /// Whether the replica is a voter or a learner.
    #[must_use]
    pub fn contains(&self, replica: ReplicaId) -> bool {
        self.is_voter(replica) || self.learners.contains(&replica)
    }

    /// Whether the replica is a voter.
    #[must_use]
    pub fn is_voter(&self, replica: ReplicaId) -> bool {
        self.voters.contains(&replica)
    }

    /// The quorum size: more than half of the voters.
    #[must_use]
    pub fn majority(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// The membership after `change`, which is the same on every replica. Returns `None` if the
    /// change is redundant, would demote a voter, or would leave no voter.
    #[must_use]
    pub fn after(&self, change: MembershipChange) -> Option<Self> {
        let mut after = self.clone();
        match change {
            MembershipChange::AddVoter(replica) => {
                after.learners.remove(&replica);
                after.voters.insert(replica);
            }
            MembershipChange::AddLearner(replica) if !self.is_voter(replica) => {
                after.learners.insert(replica);
            }
            MembershipChange::AddLearner(_) => {}
            MembershipChange::Remove(replica) => {
                after.learners.remove(&replica);
                after.voters.remove(&replica);
            }
        }
        (after != *self && !after.voters.is_empty()).then_some(after)
    }
}

impl MembershipChange {
    /// The replica that is added, promoted or removed.
    #[must_use]
    pub const fn replica(self) -> ReplicaId {
        match self {
            Self::AddVoter(replica) | Self::AddLearner(replica) | Self::Remove(replica) => replica,
        }
    }
}

impl fmt::Display for MembershipChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddVoter(replica) => write!(f, "add voter {replica}"),
            Self::AddLearner(replica) => write!(f, "add learner {replica}"),
            Self::Remove(replica) => write!(f, "remove {replica}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::MembershipChange::{AddLearner, AddVoter, Remove};
    use super::*;

    fn ids(ids: &[u64]) -> impl Iterator<Item = ReplicaId> {
        ids.iter().map(|id| ReplicaId::new(*id).unwrap())
    }

    fn id(id: u64) -> ReplicaId {
        ReplicaId::new(id).unwrap()
    }

    fn members(voters: &[u64], learners: &[u64]) -> Membership {
        Membership::new(ids(voters), ids(learners)).unwrap()
    }

    #[test]
    fn voters_and_learners_are_disjoint() {
        assert_eq!(Membership::new(ids(&[1, 2]), ids(&[2, 3])), None);
        let some = members(&[3, 1], &[2, 9]);
        assert_eq!(some.all().collect::<Vec<_>>(), ids(&[1, 2, 3, 9]).collect::<Vec<_>>());
        assert!(some.contains(id(2)) && !some.is_voter(id(2)) && some.is_voter(id(3)));
        assert!(!some.contains(id(4)));
        assert_eq!(members(&[1, 2], &[]), Membership::of_voters(ids(&[2, 1])));
    }

    #[test]
    fn replicas_are_added_promoted_and_removed() {
        let three = Membership::of_voters(ids(&[1, 2, 3]));
        let learning = three.after(AddLearner(id(4))).unwrap();
        assert_eq!(learning, members(&[1, 2, 3], &[4]));
        let voting = learning.after(AddVoter(id(4))).unwrap();
        assert_eq!(voting, members(&[1, 2, 3, 4], &[]));
        let replaced = voting.after(Remove(id(2))).unwrap();
        assert_eq!(replaced, members(&[1, 3, 4], &[]));
        assert_eq!(learning.after(Remove(id(4))), Some(three.clone()));
        assert_eq!(three.after(AddVoter(id(5))), Some(members(&[1, 2, 3, 5], &[])));
    }

    #[test]
    fn changes_without_effect() {
        let some = members(&[1, 2], &[3]);
        for change in [AddVoter(id(1)), AddLearner(id(1)), AddLearner(id(3)), Remove(id(4))] {
            assert_eq!(some.after(change), None, "{change}");
        }
        // A learner does not replace the last voter.
        assert_eq!(members(&[1], &[3]).after(Remove(id(1))), None);
        assert_eq!(Membership::default().after(AddLearner(id(1))), None);
    }

    #[test]
    fn a_voter_with_a_learner_is_not_alone() {
        assert!(members(&[1], &[]).is_alone());
        assert!(!members(&[1], &[2]).is_alone());
        assert!(!members(&[1, 2], &[]).is_alone());
    }

    #[test]
    fn a_majority_is_more_than_half() {
        let majority = |voters: &[u64]| Membership::of_voters(ids(voters)).majority();
        assert_eq!(majority(&[1]), 1);
        assert_eq!(majority(&[1, 2]), 2);
        assert_eq!(majority(&[1, 2, 3]), 2);
        assert_eq!(majority(&[1, 2, 3, 4]), 3);
    }
}
