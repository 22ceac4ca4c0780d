//! How many voters a shard should have, and which of its groups is the present one.
//!
//! Moves and repairs keep the number of a shard's nodes. Only an operator or a recovery changes it.
//! So the wanted number follows the members, except after a recovery.

use std::collections::BTreeSet;

use nbd_planted::{Fault, is_planted};

use super::ClusterMap;
use crate::ids::{ShardId, Term};

/// The highest value of [`ClusterMap::replicas`]. A group holds 7 voters, and a move needs one.
pub const REPLICAS_MAX: u8 = 6;

/// What the map remembers of a shard beyond its present members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardCopies {
    /// The shard's own wanted number of voters.
    pub voters: u8,
    /// The highest known [recovery number](Term::recovery).
    pub recovery: u64,
    /// The shard has not reached `voters` since its recovery.
    pub is_refilling: bool,
}

impl Default for ShardCopies {
    /// Also holds below [`crate::FormatLevel::HEALING`], where the map stores no records.
    fn default() -> Self {
        Self { voters: 3, recovery: 0, is_refilling: false }
    }
}

impl ShardCopies {
    /// The record for a shard that has a leader in `term`. `staying` has the node of each member
    /// that no other one replaces, and whether it votes.
    #[must_use]
    pub fn after<'a>(self, term: Term, staying: impl Iterator<Item = (&'a str, bool)>) -> Self {
        if term.recovery() < self.recovery {
            return self;
        }
        let (mut nodes, mut voting) = (BTreeSet::new(), BTreeSet::new());
        for (node, is_voter) in staying {
            nodes.insert(node);
            voting.extend(is_voter.then_some(node));
        }
        let [voting, nodes] = [voting, nodes].map(|it| u8::try_from(it.len()).unwrap_or(u8::MAX));
        let was_recovered = self.is_refilling || term.recovery() > self.recovery;
        let is_refilling =
            was_recovered && voting < self.voters && !is_planted(Fault::CopiesForgotten);
        // A learner keeps the place of a voter, but a further one counts only once it votes.
        let voters = if is_refilling { self.voters } else { self.voters.clamp(voting, nodes) };
        Self { voters, recovery: term.recovery(), is_refilling }
    }
}

impl ClusterMap {
    /// The record of `shard`. It lags, so [`ShardCopies::after`] should add the leader's view.
    #[must_use]
    pub fn copies_of(&self, shard: ShardId) -> ShardCopies {
        self.copies.get(&shard).copied().unwrap_or_default()
    }

    /// Replaces the record of `shard`.
    pub fn set_copies(&mut self, shard: ShardId, copies: ShardCopies) {
        if copies == ShardCopies::default() {
            self.copies.remove(&shard);
        } else {
            self.copies.insert(shard, copies);
        }
    }

    /// Sets [`Self::replicas`]. A recovered shard then needs no more, even if it had more before.
    pub fn set_replicas(&mut self, replicas: u8) {
        self.replicas = replicas;
        for copies in self.copies.values_mut().filter(|it| it.is_refilling && replicas > 0) {
            copies.voters = copies.voters.min(replicas);
        }
    }

    /// The number of voters that a shard with the record `copies` should have.
    #[must_use]
    pub fn wanted_voters(&self, copies: ShardCopies) -> usize {
        copies.voters.max(self.replicas).into()
    }

    /// Whether a group of `shard` in `term` is from before a recovery.
    #[must_use]
    pub fn supersedes(&self, shard: ShardId, term: Term) -> bool {
        term.recovery() < self.copies_of(shard).recovery && !is_planted(Fault::OldGroupContinues)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `members` has one letter for each node, with a `?` if it is a learner.
    fn after(copies: ShardCopies, recovery: u64, members: &str) -> ShardCopies {
        let members = members.split(' ').map(|it| (&it[..1], !it.ends_with('?')));
        copies.after(Term(1).after_recovery(recovery), members)
    }

    #[test]
    fn the_wanted_number_follows_operators_and_outlasts_recoveries() {
        let mut copies = ShardCopies::default();
        for (recovery, members, voters) in [
            (0, "a b c c?", 3),
            (0, "a b c?", 3),
            (0, "a b c d?", 3),
            (0, "a b c d", 4),
            (2, "a", 4),
            (0, "b c", 4),
            (2, "a e f g?", 4),
            (2, "a e f", 4),
            (3, "e", 4),
            (3, "e h i j", 4),
            (3, "e h", 2),
        ] {
            copies = after(copies, recovery, members);
            assert_eq!(copies.voters, voters, "{members}");
        }
    }

    #[test]
    fn the_setting_raises_each_shard_and_can_end_a_refill() {
        let (mut map, shard) = (ClusterMap::default(), ShardId(0));
        map.set_copies(shard, after(ShardCopies::default(), 1, "a"));
        for (replicas, wanted) in [(0, 3), (5, 5), (1, 1), (0, 1)] {
            map.set_replicas(replicas);
            assert_eq!(map.wanted_voters(after(map.copies_of(shard), 1, "a")), wanted);
            assert_eq!(ClusterMap::decode(&map.encode().unwrap()).as_ref(), Some(&map));
        }
    }
}
