//! Replicas that joined the group while this replica was offline.
//!
//! This replica learns of new members from the log, but may need them to get the log. A new member
//! may be the leader, or may need this replica's vote. So this replica answers a newcomer from its
//! first message, if the newcomer's address is known.

use nbd_model::{ReplicaId, ReplicaInfo};

/// Maximum number of newcomers that one group tracks.
const NEWCOMERS_MAX: usize = 16;

/// Replicas that the local replicated state does not list yet, sorted by id.
#[derive(Debug, Default)]
pub(crate) struct Newcomers(Vec<ReplicaInfo>);

impl Newcomers {
    /// Whether `replica` may be a new member, is not listed yet, and fits in the list.
    ///
    /// `next_replica` is the lowest unassigned id in the local replicated state. Ids are never
    /// reused, so removed replicas have lower ids. The listed ids cannot serve as this bound,
    /// because newcomers appear in any order.
    pub(crate) fn should_add(&self, replica: ReplicaId, next_replica: u64) -> bool {
        let keeps = |oldest: &ReplicaInfo| self.0.len() < NEWCOMERS_MAX || oldest.id < replica;
        replica.get() >= next_replica
            && self.0.iter().all(|known| known.id != replica)
            && self.0.first().is_none_or(keeps)
    }

    /// Adds a newcomer. A full list drops the oldest one, which has most likely left again.
    pub(crate) fn add(&mut self, new: ReplicaInfo) {
        let position = self.0.partition_point(|known| known.id < new.id);
        self.0.insert(position, new);
        if self.0.len() > NEWCOMERS_MAX {
            self.0.remove(0);
        }
    }

    /// Drops the newcomers that the replicated state now covers.
    pub(crate) fn forget_below(&mut self, next_replica: u64) {
        self.0.retain(|new| new.id.get() >= next_replica);
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &ReplicaInfo> {
        self.0.iter()
    }
}

#[cfg(test)]
mod tests {
    use nbd_model::ReplicaAddresses;

    use super::*;

    fn id(id: u64) -> ReplicaId {
        ReplicaId::new(id).unwrap()
    }

    fn info(replica: u64) -> ReplicaInfo {
        let addresses =
            ReplicaAddresses { nbd: String::new(), grpc: String::new(), http: String::new() };
        let node = format!("n{replica}").parse().unwrap();
        ReplicaInfo { id: id(replica), node, directory: replica.into(), addresses }
    }

    fn ids(newcomers: &Newcomers) -> Vec<u64> {
        newcomers.iter().map(|new| new.id.get()).collect()
    }

    // Goal: replica 3 was offline while 4 and 5 replaced 1 and 2. It answers both, in any order.
    #[test]
    fn newcomers_are_known_in_any_order_and_removed_replicas_are_not() {
        let mut newcomers = Newcomers::default();
        for replica in [5, 4] {
            assert!(newcomers.should_add(id(replica), 4));
            newcomers.add(info(replica));
            assert!(!newcomers.should_add(id(replica), 4), "it is known now");
        }
        assert_eq!(ids(&newcomers), [4, 5]);
        assert!(!newcomers.should_add(id(2), 4), "it was removed");
        newcomers.forget_below(5);
        assert_eq!(ids(&newcomers), [5]);
        assert!(!newcomers.should_add(id(4), 5));
    }

    #[test]
    fn the_list_is_bounded_and_keeps_the_newest() {
        let mut newcomers = Newcomers::default();
        (4..40).rev().for_each(|replica| newcomers.add(info(replica)));
        assert_eq!(ids(&newcomers), (24..40).collect::<Vec<_>>());
        assert!(!newcomers.should_add(id(23), 4) && newcomers.should_add(id(40), 4));
    }
}
