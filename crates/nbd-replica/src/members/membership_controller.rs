//! The leader's background duties: finishing replacements, and transferring leadership to a better
//! replica. The shard's log records replacements and cordons, so that the next leader can continue.
//!
//! A leader transfers leadership if it is cordoned, is being replaced or has a full disk. Attempts
//! are rate-limited, because nothing commits during a transfer. Without such a reason, it transfers
//! leadership to a [preferred node](super::preferred_leader), if there is one.
//!
//! If checkpoints run out of space, a replica keeps the rest of its log for commands that free
//! space. As the leader, it would block all other writes. It transfers leadership only while a
//! majority has space, so that leadership does not circulate among full disks.

use std::collections::BTreeSet;
use std::time::Duration;

use nbd_consensus::RaftStatus;
use nbd_front::Route;
use nbd_model::{NodeName, ReplicaId};
use nbd_replica_core::disk::space::ledger::FullLogs;
use nbd_replica_core::group::handle::GroupHandle;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tonic::Code;
use tracing::{info, warn};

use crate::members::admin_service::{AdminLeader, best_transfer_target};
use crate::members::preferred_leader::PreferredLeader;
use crate::members::restart_turns::RestartTurns;
use crate::members::waker::ControllerWaker;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Timeout of a leadership transfer. Slightly longer than the election timeout, after which Raft
/// aborts the transfer.
const TRANSFER_TIMEOUT: Duration = crate::config::RAFT_TICK.saturating_mul(14);

/// How long to wait for a transfer to a preferred node. A transfer that merely ends late must not
/// count against the node.
const PREFERRED_TIMEOUT: Duration = Duration::from_secs(1);

/// Initial delay after a failed transfer. Doubles each time, because a transfer blocks commits.
const RETRY_MIN: Duration = Duration::from_secs(2);

const RETRY_MAX: Duration = Duration::from_secs(60);

/// How long a new leader waits before it transfers leadership. The previous leader may have stepped
/// down in order to be removed, and the retried removal must reach the new leader first.
const TERM_MIN: Duration = Duration::from_secs(2);

/// How long a replacement may be blocked before a warning is logged. A new leader needs time to
/// learn which replicas are alive.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// Interval between warnings about a blocked replacement.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Why a leader transfers leadership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TransferReason {
    /// The leader's node is cordoned. The leader stays if all other nodes are cordoned too.
    Cordoned,
    /// The leader is being replaced. Even a cordoned voter may take over.
    Replaced,
    /// The leader's full log blocks writes, although a majority has space. Even a cordoned voter
    /// may take over.
    DiskFull,
}

/// Limits the rate of leadership transfers.
#[derive(Debug)]
struct Backoff {
    /// When the leader has led for [`TERM_MIN`].
    term_min_ends: Instant,
    /// When a failed attempt may be repeated.
    due: Instant,
    /// The delay after the next failed attempt.
    wait: Duration,
}

/// Maintains the membership and leadership of one shard while this node leads it.
#[derive(Debug)]
pub(crate) struct MembershipController {
    node: NodeName,
    group: GroupHandle,
    waker: ControllerWaker,
    turns: RestartTurns,
    preferred: PreferredLeader,
    stop: CancellationToken,
    backoff: Backoff,
    /// When a replacement became blocked.
    blocked_since: Option<Instant>,
    /// When the last warning about a blocked replacement was logged.
    warned_at: Option<Instant>,
}

impl MembershipController {
    pub(crate) fn new(
        node: NodeName,
        group: GroupHandle,
        waker: ControllerWaker,
        turns: RestartTurns,
        preferred: PreferredLeader,
        stop: CancellationToken,
    ) -> Self {
        Self {
            node,
            group,
            waker,
            turns,
            preferred,
            stop,
            backoff: Backoff::new(),
            blocked_since: None,
            warned_at: None,
        }
    }

    /// Runs until the node stops.
    pub(crate) async fn run(mut self) {
        let stop = self.stop.clone();
        stop.run_until_cancelled(self.reconcile_loop()).await;
    }

    async fn reconcile_loop(&mut self) {
        let mut route = self.group.route();
        let mut ticks = tokio::time::interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_term = None;
        loop {
            // Copy the route, so that the group task does not wait for this task's lock.
            let now = route.borrow_and_update().clone();
            self.preferred.observe(&now);
            if !now.serving {
                if route.changed().await.is_err() {
                    return;
                }
                continue;
            }
            let term = now.term;
            self.turns.leads(term);
            if last_term.replace(term) != Some(term) {
                self.backoff.begin_term(Instant::now());
            }
            if let Ok(status) = self.group.details().await {
                self.group.silences().observe(&status);
            }
            // The next check tries again.
            let _ = AdminLeader::new(&self.group).remove_needless_placeholder().await;
            let replaced = self.finish_replacements().await;
            if replaced.is_empty() {
                self.blocked_since = None;
            }
            self.transfer_if_needed(&replaced).await;
            tokio::select! {
                () = self.waker.woken() => {}
                changed = route.changed() => if changed.is_err() {
                    return;
                },
                _ = ticks.tick() => {}
            }
        }
    }

    /// Removes the replicas whose replacements have become voters, except the leader itself.
    /// Returns the replicas that remain to be removed.
    async fn finish_replacements(&mut self) -> BTreeSet<ReplicaId> {
        let reader = self.group.reader().clone();
        let me = reader.formation().map(|formed| formed.replica);
        if reader.running_move().is_some_and(|step| !reader.membership().contains(step.new)) {
            // The next check tries again.
            let _ = AdminLeader::new(&self.group).continue_move().await;
        }
        let mut left = BTreeSet::new();
        for (old, new) in reader.replacements() {
            if !reader.membership().is_voter(new) {
                continue;
            }
            if me == Some(old) {
                left.insert(old);
                continue;
            }
            let shard = self.group.shard();
            match AdminLeader::new(&self.group).finish_replacement(old, new).await {
                Ok(false) => continue,
                Ok(true) => {
                    info!(%shard, %old, %new, "replica replaced");
                    continue;
                }
                // Another membership change is in progress, or a learner must vote first.
                Err(status) if status.code() == Code::Unavailable => {}
                Err(status) => {
                    if self.should_warn() {
                        let reason = status.message();
                        warn!(%shard, %old, %new, reason, "the old replica cannot be removed yet");
                    }
                }
            }
            left.insert(old);
        }
        left
    }

    /// Whether a warning about a blocked replacement is due.
    fn should_warn(&mut self) -> bool {
        let lasts = self.blocked_since.get_or_insert_with(Instant::now).elapsed() >= WARN_AFTER;
        let due =
            lasts && self.warned_at.is_none_or(|warned_at| warned_at.elapsed() >= LOG_INTERVAL);
        if due {
            self.warned_at = Some(Instant::now());
        }
        due
    }

    /// Returns the reason to transfer leadership, if any.
    fn transfer_reason(
        &self,
        replaced: &BTreeSet<ReplicaId>,
        full: &FullLogs,
    ) -> Option<TransferReason> {
        let reader = self.group.reader();
        let me = reader.formation()?.replica;
        TransferReason::most_urgent(me, reader.is_cordoned(&self.node), replaced, full)
    }

    /// Transfers leadership if this replica should not lead and another one can.
    async fn transfer_if_needed(&mut self, replaced: &BTreeSet<ReplicaId>) {
        let full = self.group.space().full_logs();
        let Some(why) = self.transfer_reason(replaced, &full) else {
            self.backoff.forget_failures(Instant::now());
            return self.transfer_to_preferred().await;
        };
        if !self.backoff.is_due(Instant::now()) {
            return;
        }
        let Ok(status) = self.group.details().await else { return };
        let cordoned = AdminLeader::new(&self.group).avoided();
        let (shard, mut route) = (self.group.shard(), self.group.route());
        let Some(to) = transfer_target(&status, why, &cordoned, &full.replicas, replaced) else {
            // Warn only about replacements. A cordoned leader may have to stay indefinitely.
            let stuck = why == TransferReason::Replaced && status.transferring.is_none();
            if stuck && self.should_warn() {
                warn!(%shard, "replacement blocked: no other replica can lead yet");
            }
            return;
        };
        info!(%shard, %to, ?why, "transferring leadership");
        if self.group.transfer(to).await.is_err() {
            return;
        }
        let elsewhere = |route: &Route| !route.serving;
        if tokio::time::timeout(TRANSFER_TIMEOUT, route.wait_for(elsewhere)).await.is_ok() {
            self.backoff.forget_failures(Instant::now());
        } else {
            let wait = self.backoff.failed(Instant::now());
            // The first failure is expected if the target has just restarted, so do not warn.
            if wait > RETRY_MIN {
                warn!(%shard, %to, ?wait, "leadership transfer timed out again");
            } else {
                info!(%shard, %to, ?wait, "leadership transfer timed out");
            }
        }
    }

    async fn transfer_to_preferred(&mut self) {
        let Some(to) = self.preferred.successor().await else { return };
        let (shard, mut route) = (self.group.shard(), self.group.route());
        info!(%shard, %to, "transferring leadership to a preferred node");
        if self.group.transfer(to).await.is_err() {
            return;
        }
        let elsewhere = |route: &Route| !route.serving;
        if tokio::time::timeout(PREFERRED_TIMEOUT, route.wait_for(elsewhere)).await.is_err() {
            warn!(%shard, %to, "leadership transfer to a preferred node timed out");
        }
    }
}

impl TransferReason {
    /// Among the reasons that apply to the leader `me`, returns the one that allows most targets.
    fn most_urgent(
        me: ReplicaId,
        is_cordoned: bool,
        replaced: &BTreeSet<ReplicaId>,
        full: &FullLogs,
    ) -> Option<Self> {
        if replaced.contains(&me) {
            Some(Self::Replaced)
        } else if full.majority_has_space && full.replicas.contains(&me) {
            Some(Self::DiskFull)
        } else {
            is_cordoned.then_some(Self::Cordoned)
        }
    }
}

impl Backoff {
    fn new() -> Self {
        let now = Instant::now();
        Self { term_min_ends: now, due: now, wait: RETRY_MIN }
    }

    fn begin_term(&mut self, now: Instant) {
        (self.term_min_ends, self.due) = (now + TERM_MIN, now);
    }

    fn is_due(&self, now: Instant) -> bool {
        now >= self.due.max(self.term_min_ends)
    }

    const fn forget_failures(&mut self, now: Instant) {
        (self.due, self.wait) = (now, RETRY_MIN);
    }

    /// Records a failed attempt, and returns the delay until the next one.
    fn failed(&mut self, now: Instant) -> Duration {
        let wait = self.wait;
        (self.due, self.wait) = (now + wait, (wait * 2).min(RETRY_MAX));
        wait
    }
}

/// Chooses a voter that has caught up and is not about to be removed. Prefers voters that are
/// neither `cordoned` nor have a `full` log. Returns `None` during a transfer.
fn transfer_target(
    status: &RaftStatus,
    why: TransferReason,
    cordoned: &BTreeSet<ReplicaId>,
    full: &BTreeSet<ReplicaId>,
    replaced: &BTreeSet<ReplicaId>,
) -> Option<ReplicaId> {
    if status.transferring.is_some() {
        return None;
    }
    let unfit = full | replaced;
    let best = best_transfer_target(status, &(cordoned | &unfit));
    let with_space = best.or_else(|| best_transfer_target(status, &unfit));
    match why {
        TransferReason::Cordoned => best,
        TransferReason::DiskFull => with_space,
        // A leader with a full log can finish the removal too.
        TransferReason::Replaced => with_space.or_else(|| best_transfer_target(status, replaced)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::admin_service::status_at;

    fn id(id: u64) -> ReplicaId {
        ReplicaId::new(id).unwrap()
    }

    /// Replica 1 leads, with 1000 entries committed; each peer is (id, matched).
    fn status(peers: &[(u64, u64)]) -> RaftStatus {
        let peers = peers.iter().map(|&(peer, matched)| (peer, matched, true, false));
        status_at(1000, &peers.collect::<Vec<_>>())
    }

    #[test]
    fn the_transfer_target_must_have_caught_up() {
        let (nobody, two) = (BTreeSet::new(), BTreeSet::from([id(2)]));
        for why in [TransferReason::Cordoned, TransferReason::Replaced, TransferReason::DiskFull] {
            let asked = |peers: &[(u64, u64)], cordoned| {
                transfer_target(&status(peers), why, cordoned, &nobody, &nobody)
            };
            assert_eq!(asked(&[(2, 1000), (3, 990)], &nobody), Some(id(2)));
            assert_eq!(asked(&[(2, 1000), (3, 990)], &two), Some(id(3)));
            assert_eq!(asked(&[(2, 500), (3, 400)], &nobody), None, "commits would stall");
        }
    }

    #[test]
    fn a_replaced_leader_transfers_to_a_cordoned_node_but_a_cordoned_one_stays() {
        let (cordoned, replaced) = (BTreeSet::from([id(2), id(3)]), BTreeSet::from([id(1)]));
        let status = status(&[(2, 1000), (3, 990)]);
        assert_eq!(
            transfer_target(
                &status,
                TransferReason::Cordoned,
                &cordoned,
                &BTreeSet::new(),
                &replaced
            ),
            None
        );
        assert_eq!(
            transfer_target(
                &status,
                TransferReason::Replaced,
                &cordoned,
                &BTreeSet::new(),
                &replaced
            ),
            Some(id(2))
        );
    }

    #[test]
    fn a_replaced_replica_is_no_transfer_target() {
        let (cordoned, replaced) = (BTreeSet::new(), BTreeSet::from([id(1), id(2)]));
        let status = status(&[(2, 1000), (3, 990)]);
        for why in [TransferReason::Cordoned, TransferReason::Replaced] {
            assert_eq!(
                transfer_target(&status, why, &cordoned, &BTreeSet::new(), &replaced),
                Some(id(3))
            );
        }
    }

    #[test]
    fn there_is_no_target_during_a_transfer() {
        let nobody = BTreeSet::new();
        let status = RaftStatus { transferring: Some(id(3)), ..status(&[(2, 1000), (3, 990)]) };
        for why in [TransferReason::Cordoned, TransferReason::Replaced] {
            assert_eq!(transfer_target(&status, why, &nobody, &nobody, &nobody), None);
        }
    }

    #[test]
    fn the_delay_doubles_after_each_failed_transfer() {
        let mut backoff = Backoff::new();
        let mut now = Instant::now();
        assert!(backoff.due <= now, "the first is made at once");
        for seconds in [2, 4, 8, 16, 32, 60, 60] {
            let wait = Duration::from_secs(seconds);
            assert_eq!(backoff.failed(now), wait);
            now += wait;
            assert_eq!(backoff.due, now);
        }
    }

    #[test]
    fn a_cordoned_node_takes_over_from_a_full_log() {
        let status = status(&[(2, 1000), (3, 990)]);
        let set = |ids: &[u64]| ids.iter().copied().map(id).collect();
        let target = |why, cordoned: &[u64], full: &[u64]| {
            transfer_target(&status, why, &set(cordoned), &set(full), &set(&[]))
        };
        for why in [TransferReason::DiskFull, TransferReason::Replaced] {
            assert_eq!(target(why, &[2, 3], &[1]), Some(id(2)));
            assert_eq!(target(why, &[3], &[1, 2]), Some(id(3)));
        }
        assert_eq!(target(TransferReason::DiskFull, &[], &[1, 2, 3]), None);
        assert_eq!(target(TransferReason::Cordoned, &[1, 3], &[2]), None, "it is not handed back");
    }

    #[test]
    fn a_full_log_is_more_urgent_than_a_cordon() {
        let reason = |majority_has_space| {
            let full = FullLogs { replicas: [id(1)].into(), majority_has_space };
            TransferReason::most_urgent(id(1), true, &BTreeSet::new(), &full)
        };
        assert_eq!(reason(true), Some(TransferReason::DiskFull));
        assert_eq!(reason(false), Some(TransferReason::Cordoned));
    }

    #[test]
    fn a_new_leader_waits_even_if_it_had_no_reason_to_transfer_at_first() {
        let (mut backoff, elected) = (Backoff::new(), Instant::now());
        backoff.begin_term(elected);
        backoff.forget_failures(elected);
        assert!(!backoff.is_due(elected + TERM_MIN / 2));
        let later = elected + TERM_MIN;
        assert!(backoff.is_due(later));
        backoff.failed(later);
        assert!(!backoff.is_due(later));
        backoff.forget_failures(later);
        assert!(backoff.is_due(later));
    }
}
