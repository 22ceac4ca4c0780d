//! Decides, by counting ticks, when a follower may vote and when it campaigns early.

use nbd_planted::{Fault, is_planted};

use crate::config::GroupConfig;

/// Ticks between the early campaigns of consecutive ranks, so that one replica can win before the
/// next one starts. Also the retry interval of rank 0.
const CAMPAIGN_STAGGER_TICKS: u32 = 2;

/// Counts ticks since the start and since the last message from a leader.
///
/// raft-rs resets its own counters on each role change, but these counters persist. The group drops
/// messages that this timer forbids before raft-rs sees them.
#[derive(Debug)]
pub(crate) struct ElectionTimer {
    election_ticks: u32,
    /// Ticks from the start until votes may be given.
    restart_wait_ticks: u32,
    /// Ticks since the start.
    uptime: u32,
    /// Ticks since the last message from a leader, or `u32::MAX` if there was none.
    silence: u32,
    /// The last leader that sent a message.
    leader: Option<u64>,
    /// Whether the last leader may hold a lease, which forbids votes for an election timeout.
    leases: bool,
    /// Set while the leader is suspected to be dead.
    early_campaign: Option<EarlyCampaign>,
    /// The term of the last withdrawn campaign, until a leader sends a message.
    withdrawn_in: Option<u64>,
}

/// The campaign schedule after the connection to the leader broke, or the leader fell silent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct EarlyCampaign {
    /// Ticks until the next attempt.
    wait: u32,
    /// Ticks between attempts, which increase with the rank to prevent a livelock.
    ///
    /// With equal periods, two replicas could split the vote forever if a third with a longer log
    /// rejects both. Each new term would also keep the third from campaigning. With different
    /// periods, the lower rank sometimes campaigns alone. If its log is too short, its pre-vote
    /// fails and it can still vote for the higher rank.
    period: u32,
}

impl ElectionTimer {
    pub(crate) fn new(config: &GroupConfig) -> Self {
        let must_wait = config.restarted && !is_planted(Fault::NoWaitAfterRestart);
        Self {
            election_ticks: config.election_ticks,
            // The first tick may come at once.
            restart_wait_ticks: if must_wait { config.election_ticks + 1 } else { 0 },
            uptime: 0,
            silence: u32::MAX,
            leader: None,
            leases: false,
            early_campaign: None,
            withdrawn_in: None,
        }
    }

    pub(crate) const fn tick(&mut self) {
        self.uptime = self.uptime.saturating_add(1);
        self.silence = self.silence.saturating_add(1);
        if let Some(early_campaign) = &mut self.early_campaign {
            early_campaign.wait = early_campaign.wait.saturating_sub(1);
        }
    }

    /// Records a message from the current leader. `leases` is true if the leader may hold a lease.
    pub(crate) const fn record_contact(&mut self, leader: u64, leases: bool) {
        self.silence = 0;
        self.leader = Some(leader);
        self.leases = leases;
        self.early_campaign = None;
        self.withdrawn_in = None;
    }

    /// The last leader that sent a message.
    pub(crate) const fn leader(&self) -> Option<u64> {
        self.leader
    }

    /// Whether the last leader may hold a lease.
    pub(crate) const fn leader_has_leases(&self) -> bool {
        self.leases
    }

    /// Clears the last contact, so that the leader's lease no longer prevents votes.
    pub(crate) const fn clear_contact(&mut self) {
        self.silence = u32::MAX;
    }

    /// Schedules an early campaign because the leader may be dead. `rank` is this replica's
    /// position among the other voters. The campaign starts after the lease has expired and lower
    /// ranks have tried.
    pub(crate) fn suspect_leader(&mut self, rank: u32) {
        let lease = if self.leases { self.election_ticks.saturating_sub(self.silence) } else { 0 };
        let stagger = CAMPAIGN_STAGGER_TICKS.saturating_mul(rank);
        let (wait, period) =
            (lease.saturating_add(stagger), CAMPAIGN_STAGGER_TICKS.saturating_add(stagger));
        self.early_campaign = Some(EarlyCampaign { wait, period });
    }

    /// Cancels the early campaign after a vote for another candidate.
    pub(crate) const fn cancel_early_campaign(&mut self) {
        self.early_campaign = None;
    }

    /// Gives up the campaign in favour of a rival, and returns `true`, at most once in a `term`.
    /// A rival that receives no answers asks forever, and must not prevent every election.
    pub(crate) fn withdraw(&mut self, term: u64) -> bool {
        let is_first = self.withdrawn_in.replace(term) != Some(term);
        if is_first {
            self.cancel_early_campaign();
        }
        is_first
    }

    /// Whether this tick completes one and a half election timeouts of unexplained silence.
    ///
    /// Most random timeouts have started an election by then, so a leader that is merely slow loses
    /// little. But the only follower that can win may have drawn a long timeout, or asked too soon.
    pub(crate) const fn is_leader_overdue(&self) -> bool {
        self.silence == self.election_ticks * 3 / 2 && self.early_campaign.is_none()
    }

    /// Whether an early campaign is due now. If so, schedules the next attempt.
    pub(crate) const fn take_attempt(&mut self) -> bool {
        match &mut self.early_campaign {
            Some(early_campaign) if early_campaign.wait == 0 => {
                early_campaign.wait = early_campaign.period;
                true
            }
            _ => false,
        }
    }

    /// Whether it is too soon after a restart to give a vote.
    pub(crate) const fn in_restart_wait(&self) -> bool {
        self.uptime < self.restart_wait_ticks
    }

    /// Whether the last leader may still hold a lease that depends on this replica.
    pub(crate) const fn in_lease(&self) -> bool {
        self.leases && self.silence < self.election_ticks
    }
}

#[cfg(test)]
mod tests {
    use nbd_model::{ReplicaId, ShardId};

    use super::*;

    fn timer(change: impl Fn(&mut GroupConfig)) -> ElectionTimer {
        let mut config = GroupConfig::new(ShardId(0), ReplicaId::new(1).unwrap());
        config.restarted = false;
        change(&mut config);
        ElectionTimer::new(&config)
    }

    fn ticks(timer: &mut ElectionTimer, count: u32) {
        (0..count).for_each(|_| timer.tick());
    }

    #[test]
    fn votes_wait_for_an_election_timeout_and_a_tick_after_a_restart() {
        assert!(!timer(|_| ()).in_restart_wait());
        let mut timer = timer(|config| config.restarted = true);
        ticks(&mut timer, 12);
        assert!(timer.in_restart_wait());
        ticks(&mut timer, 1);
        assert!(!timer.in_restart_wait());
    }

    #[test]
    fn a_lease_lasts_an_election_timeout_from_the_last_contact() {
        let mut timer = timer(|_| ());
        assert!(!timer.in_lease(), "no leader has sent a message");
        for _ in 0..2 {
            timer.record_contact(2, true);
            ticks(&mut timer, 11);
            assert!(timer.in_lease());
        }
        ticks(&mut timer, 1);
        assert!(!timer.in_lease());
    }

    #[test]
    fn without_leases_the_campaign_starts_at_once() {
        let mut timer = timer(|_| ());
        timer.record_contact(2, false);
        assert!(!timer.in_lease());
        timer.suspect_leader(0);
        assert!(timer.take_attempt() && !timer.take_attempt());
        ticks(&mut timer, 2);
        assert!(timer.take_attempt());
    }

    #[test]
    fn campaigns_start_in_rank_order_after_the_lease_expires() {
        for (rank, first, period) in [(0, 12, 2), (1, 14, 4), (2, 16, 6)] {
            let mut timer = timer(|_| ());
            timer.record_contact(2, true);
            ticks(&mut timer, 5);
            timer.suspect_leader(rank);
            let attempts: Vec<_> = (6..24)
                .filter(|_| {
                    timer.tick();
                    timer.take_attempt()
                })
                .collect();
            let expected: Vec<_> = (first..24).step_by(period).collect();
            assert_eq!(attempts, expected);
        }
        // After the lease has expired, only the rank delays the campaign.
        let mut timer = timer(|_| ());
        timer.record_contact(2, true);
        ticks(&mut timer, 50);
        timer.suspect_leader(1);
        ticks(&mut timer, 1);
        assert!(!timer.take_attempt());
        ticks(&mut timer, 1);
        assert!(timer.take_attempt());
    }

    #[test]
    fn leader_contact_cancels_the_early_campaign() {
        let mut timer = timer(|_| ());
        timer.record_contact(2, true);
        timer.suspect_leader(0);
        timer.record_contact(3, true);
        ticks(&mut timer, 100);
        assert!(!timer.take_attempt());
        assert_eq!(timer.leader(), Some(3));
    }
}
