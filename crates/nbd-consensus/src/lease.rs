//! The leader lease, during which a leader answers reads without asking other replicas.
//!
//! A follower that respects leases grants no vote for an election timeout after a heartbeat. Once
//! such followers form a majority with the leader, any new leader would need one of their votes. No
//! other leader can therefore be elected within this timeout.
//!
//! The lease is one tick shorter than the timeout, because a follower's first tick may come
//! immediately. Another 10 % is subtracted for clock drift.

use std::collections::BTreeMap;
use std::time::Duration;

use nbd_model::ReplicaId;
use nbd_planted::{Fault, is_planted};

use crate::config::GroupConfig;
use crate::input::Timestamp;
use crate::reads::RoundId;

/// The lease of this leader in its current term, if it has one.
#[derive(Debug)]
pub(crate) struct Lease {
    length: Duration,
    /// For each voter that respects leases, the send time of its last acknowledged heartbeat.
    acknowledged: BTreeMap<ReplicaId, Timestamp>,
    /// The start of the lease: the send time of the last heartbeat that a majority acknowledged.
    from: Option<Timestamp>,
    /// Whether a round was sent since the last reset or invalidation.
    round_sent: bool,
    /// Rounds up to this number do not count: they were sent to another set of voters.
    invalid_through: u64,
    /// Set by a leadership transfer. The leader then has no lease for the rest of the term.
    given_up: bool,
}

impl Lease {
    pub(crate) fn new(config: &GroupConfig) -> Self {
        let length = if is_planted(Fault::LeaseOverlong) {
            config.tick.saturating_mul(config.election_ticks)
        } else {
            config.tick.saturating_mul(config.election_ticks - 1) / 10 * 9
        };
        Self {
            length,
            acknowledged: BTreeMap::new(),
            from: None,
            round_sent: false,
            invalid_through: 0,
            given_up: false,
        }
    }

    /// Records a response from a voter that respects leases. The leader needs `needed` such voters
    /// for a majority.
    pub(crate) fn record_ack(&mut self, voter: ReplicaId, round: RoundId, needed: usize) {
        if round.number <= self.invalid_through || self.given_up {
            return;
        }
        let last = self.acknowledged.entry(voter).or_default();
        *last = round.sent.max(*last);
        let mut times: Vec<_> = self.acknowledged.values().copied().collect();
        times.sort_unstable_by(|a, b| b.cmp(a));
        let from = needed.checked_sub(1).and_then(|position| times.get(position));
        self.from = self.from.max(from.copied());
    }

    /// Records that a round was sent.
    pub(crate) const fn record_round(&mut self) {
        self.round_sent = true;
    }

    /// Whether to send a round immediately to acquire the lease. Only the first round is urgent;
    /// regular heartbeats serve as retries.
    pub(crate) const fn is_urgent(&self) -> bool {
        !self.round_sent && !self.given_up
    }

    /// Invalidates rounds up to `number` after the voters changed. A majority of the old voters
    /// need not overlap a majority two changes later.
    pub(crate) fn invalidate(&mut self, number: u64) {
        self.reset_acks();
        self.invalid_through = number;
    }

    /// Gives up the lease for a leadership transfer. The transfer request may arrive at any later
    /// time, and triggers an election that ignores leases.
    pub(crate) const fn give_up(&mut self) {
        self.from = None;
        self.given_up = true;
    }

    /// Resets the lease after a change of term or the loss of leadership.
    pub(crate) fn reset(&mut self) {
        self.reset_acks();
        self.given_up = false;
    }

    fn reset_acks(&mut self) {
        self.acknowledged.clear();
        self.from = None;
        self.round_sent = false;
    }

    pub(crate) const fn is_given_up(&self) -> bool {
        self.given_up
    }

    /// The expiry time, if a lease was acquired.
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
    fn the_lease_is_shorter_than_the_election_timeout() {
        let mut lease = lease();
        assert_eq!(lease.until(), None);
        lease.record_ack(id(2), round(1, 1000), 1);
        // 0.9 of eleven ticks of 25 ms.
        let until = Some(Timestamp(1000 * MS + 247_500_000));
        assert_eq!(lease.until(), until);
        lease.record_ack(id(3), round(2, 900), 1);
        assert_eq!(lease.until(), until, "the lease never shrinks");
    }

    #[test]
    fn the_lease_starts_at_the_last_heartbeat_that_a_majority_acknowledged() {
        let mut lease = lease();
        let from = |lease: &Lease| lease.from.map(|from| from.0 / MS);
        lease.record_ack(id(2), round(5, 500), 2);
        assert_eq!(from(&lease), None);
        lease.record_ack(id(3), round(3, 300), 2);
        assert_eq!(from(&lease), Some(300));
        lease.record_ack(id(4), round(4, 400), 2);
        assert_eq!(from(&lease), Some(400));
        lease.record_ack(id(2), round(6, 600), 2);
        assert_eq!(from(&lease), Some(400), "one voter alone adds nothing");
    }

    #[test]
    fn rounds_of_other_voters_do_not_count() {
        let mut lease = lease();
        lease.record_ack(id(2), round(3, 1), 1);
        lease.invalidate(5);
        assert_eq!(lease.until(), None);
        lease.record_ack(id(2), round(5, 1), 1);
        assert_eq!(lease.until(), None);
        lease.record_ack(id(2), round(6, 1), 1);
        assert!(lease.until().is_some());
    }

    #[test]
    fn giving_up_the_lease_lasts_for_the_term() {
        let mut lease = lease();
        lease.record_ack(id(2), round(1, 1), 1);
        lease.give_up();
        lease.record_ack(id(2), round(2, 1), 1);
        assert_eq!((lease.until(), lease.is_given_up()), (None, true));
        lease.reset();
        lease.record_ack(id(2), round(3, 1), 1);
        assert!(lease.until().is_some());
    }

    #[test]
    fn only_the_first_round_is_urgent() {
        let mut lease = lease();
        assert!(lease.is_urgent());
        lease.record_round();
        assert!(!lease.is_urgent());
        lease.invalidate(1);
        assert!(lease.is_urgent());
        lease.give_up();
        assert!(!lease.is_urgent());
    }
}
