//! A leader's right to answer reads alone, for a while.
//!
//! A follower that answers a heartbeat and respects leases grants no vote for an election timeout.
//! Once enough followers have done so to make a majority with the leader, every later leader would
//! need the vote of one of them, so that there is none before this time has passed. A follower
//! counts ticks, the first of which may come at once; so the lease is that much shorter, and
//! shorter by a tenth again for clocks that do not run alike.

use std::collections::BTreeMap;
use std::time::Duration;

use nbd_model::ReplicaId;

use crate::config::GroupConfig;
use crate::fault::Fault;
use crate::input::Timestamp;
use crate::reads::RoundId;

/// The lease of this leader in its current term, if it has one.
#[derive(Debug)]
pub(crate) struct Lease {
    length: Duration,
    /// When the last heartbeat was sent that each of these voters has answered, respecting leases.
    answered: BTreeMap<ReplicaId, Timestamp>,
    /// When the last heartbeat was sent that enough of them have answered.
    from: Option<Timestamp>,
    /// Whether a round was sent since there was no lease to be had.
    asked: bool,
    /// Rounds up to this number do not count: they were sent to another set of voters.
    void_through: u64,
    /// Not to be had again in this term.
    given_up: bool,
}

impl Lease {
    /// No lease yet.
    pub(crate) fn new(config: &GroupConfig) -> Self {
        let length = if config.makes(Fault::LeaseOverlong) {
            config.tick.saturating_mul(config.election_ticks)
        } else {
            config.tick.saturating_mul(config.election_ticks - 1) / 10 * 9
        };
        Self {
            length,
            answered: BTreeMap::new(),
            from: None,
            asked: false,
            void_through: 0,
            given_up: false,
        }
    }

    /// A voter that respects leases answered this round. With `needed` such voters the leader has a
    /// majority.
    pub(crate) fn answered(&mut self, voter: ReplicaId, round: RoundId, needed: usize) {
        if round.number <= self.void_through || self.given_up {
            return;
        }
        let last = self.answered.entry(voter).or_default();
        *last = round.sent.max(*last);
        let mut times: Vec<_> = self.answered.values().copied().collect();
        times.sort_unstable_by(|a, b| b.cmp(a));
        let from = needed.checked_sub(1).and_then(|place| times.get(place));
        self.from = self.from.max(from.copied());
    }

    /// A round is sent.
    pub(crate) const fn asked(&mut self) {
        self.asked = true;
    }

    /// Whether a round should be sent now for the sake of a lease. Only the first is urgent: if its
    /// answers give no lease, those to the next heartbeats may.
    pub(crate) const fn is_urgent(&self) -> bool {
        !self.asked && !self.given_up
    }

    /// The voters changed. What a majority of the old ones granted may not bind a majority two
    /// changes on: rounds up to `number` no longer count.
    pub(crate) fn void(&mut self, number: u64) {
        self.reset_answers();
        self.void_through = number;
    }

    /// A transfer of leadership begins. The request to take over makes its receiver stand, and
    /// voters grant, inside the lease, and it may arrive at any time.
    pub(crate) const fn give_up(&mut self) {
        self.from = None;
        self.given_up = true;
    }

    /// Another term, or no leader any longer.
    pub(crate) fn reset(&mut self) {
        self.reset_answers();
        self.given_up = false;
    }

    fn reset_answers(&mut self) {
        self.answered.clear();
        self.from = None;
        self.asked = false;
    }

    /// Whether it was given up in this term.
    pub(crate) const fn is_given_up(&self) -> bool {
        self.given_up
    }

    /// When it runs out.
    pub(crate) fn until(&self) -> Option<Timestamp> {
        self.from.map(|from| from.after(self.length))
    }
}

#[cfg(test)]
mod tests {
    use nbd_model::ShardId;

    use super::*;

    const MS: u64 = 1_000_000;

    fn id(id: u64) -> ReplicaId {
        ReplicaId::new(id).unwrap()
    }

    fn lease() -> Lease {
        Lease::new(&GroupConfig::new(ShardId(0), id(1)))
    }

    fn round(number: u64, ms: u64) -> RoundId {
        RoundId { number, sent: Timestamp(ms * MS) }
    }

    #[test]
    fn it_is_shorter_than_what_followers_wait() {
        let mut lease = lease();
        assert_eq!(lease.until(), None);
        lease.answered(id(2), round(1, 1000), 1);
        // 0.9 of eleven ticks of 25 ms.
        let until = Some(Timestamp(1000 * MS + 247_500_000));
        assert_eq!(lease.until(), until);
        lease.answered(id(3), round(2, 900), 1);
        assert_eq!(lease.until(), until, "never back");
    }

    #[test]
    fn it_counts_from_the_last_heartbeat_that_enough_voters_answered() {
        let mut lease = lease();
        let from = |lease: &Lease| lease.from.map(|from| from.0 / MS);
        lease.answered(id(2), round(5, 500), 2);
        assert_eq!(from(&lease), None);
        lease.answered(id(3), round(3, 300), 2);
        assert_eq!(from(&lease), Some(300));
        lease.answered(id(4), round(4, 400), 2);
        assert_eq!(from(&lease), Some(400));
        lease.answered(id(2), round(6, 600), 2);
        assert_eq!(from(&lease), Some(400), "one voter alone adds nothing");
    }

    #[test]
    fn rounds_of_other_voters_do_not_count() {
        let mut lease = lease();
        lease.answered(id(2), round(3, 1), 1);
        lease.void(5);
        assert_eq!(lease.until(), None);
        lease.answered(id(2), round(5, 1), 1);
        assert_eq!(lease.until(), None);
        lease.answered(id(2), round(6, 1), 1);
        assert!(lease.until().is_some());
    }

    #[test]
    fn given_up_it_is_gone_for_the_term() {
        let mut lease = lease();
        lease.answered(id(2), round(1, 1), 1);
        lease.give_up();
        lease.answered(id(2), round(2, 1), 1);
        assert_eq!((lease.until(), lease.is_given_up()), (None, true));
        lease.reset();
        lease.answered(id(2), round(3, 1), 1);
        assert!(lease.until().is_some());
    }

    #[test]
    fn only_the_first_round_is_urgent() {
        let mut lease = lease();
        assert!(lease.is_urgent());
        lease.asked();
        assert!(!lease.is_urgent());
        lease.void(1);
        assert!(lease.is_urgent());
        lease.give_up();
        assert!(!lease.is_urgent());
    }
}
