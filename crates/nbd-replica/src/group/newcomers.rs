//! Replicas that joined a group while this one was away.
//!
//! This replica learns of them when it applies the log. For that it may need them: one of them may
//! lead, or need this replica's vote to do so. So each of them gets answers from its first message
//! on, if this node knows the address of its node.

use nbd_model::ReplicaId;
use nbd_store::ReplicaInfo;

/// Newcomers of one group that are answered at the same time.
const NEWCOMERS_MAX: usize = 16;

/// Replicas that the replicated state does not know here yet, by id.
#[derive(Debug, Default)]
pub(crate) struct Newcomers(Vec<ReplicaInfo>);

impl Newcomers {
    /// Whether this replica may have joined meanwhile, is not on the list, and has a place there.
    ///
    /// `next_replica` is the lowest id that the replicated state has not given out here. Ids are
    /// never reused, so a replica that was removed has a lower id, and a newcomer has not. The ids
    /// on the list do not tell: newcomers are heard from in any order.
    pub(crate) fn is_news(&self, replica: ReplicaId, next_replica: u64) -> bool {
        let keeps = |oldest: &ReplicaInfo| self.0.len() < NEWCOMERS_MAX || oldest.id < replica;
        replica.get() >= next_replica
            && self.0.iter().all(|known| known.id != replica)
            && self.0.first().is_none_or(keeps)
    }

    /// Adds one. If there are too many, the oldest is the likeliest to be gone again.
    pub(crate) fn add(&mut self, new: ReplicaInfo) {
        let place = self.0.partition_point(|known| known.id < new.id);
        self.0.insert(place, new);
        if self.0.len() > NEWCOMERS_MAX {
            self.0.remove(0);
        }
    }

    /// Forgets those that the replicated state has caught up with.
    pub(crate) fn forget_below(&mut self, next_replica: u64) {
        self.0.retain(|new| new.id.get() >= next_replica);
    }

    /// All of them.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &ReplicaInfo> {
        self.0.iter()
    }
}

#[cfg(test)]
mod tests {
    use nbd_store::ReplicaAddresses;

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

    // Goal: replica 3 was away while 4 and 5 took the places of 1 and 2. It answers both, whichever
    // it hears from first.
    #[test]
    fn newcomers_are_known_in_any_order_and_removed_replicas_are_not() {
        let mut newcomers = Newcomers::default();
        for replica in [5, 4] {
            assert!(newcomers.is_news(id(replica), 4));
            newcomers.add(info(replica));
            assert!(!newcomers.is_news(id(replica), 4), "it is known now");
        }
        assert_eq!(ids(&newcomers), [4, 5]);
        assert!(!newcomers.is_news(id(2), 4), "it was removed");
        newcomers.forget_below(5);
        assert_eq!(ids(&newcomers), [5]);
        assert!(!newcomers.is_news(id(4), 5));
    }

    #[test]
    fn the_list_is_bounded_and_keeps_the_newest() {
        let mut newcomers = Newcomers::default();
        (4..40).rev().for_each(|replica| newcomers.add(info(replica)));
        assert_eq!(ids(&newcomers), (24..40).collect::<Vec<_>>());
        assert!(!newcomers.is_news(id(23), 4) && newcomers.is_news(id(40), 4));
    }
}
