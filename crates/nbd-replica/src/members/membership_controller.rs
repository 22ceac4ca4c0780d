//! The leader's background duties: finishing replacements, and transferring leadership to a better
//! replica. The shard's log records replacements and cordons, so that the next leader can continue.
//!
//! A leader transfers leadership if it is cordoned, is being replaced or has a full disk. Attempts
//! are rate-limited, because nothing commits during a transfer.
//!
//! If checkpoints run out of space, a replica keeps the rest of its log for commands that free
//! space. As the leader, it would block all other writes. It transfers leadership only while a
//! majority has space, so that leadership does not circulate among full disks.

use std::collections::BTreeSet;
use std::time::Duration;

use nbd_consensus::RaftStatus;
use nbd_front::Route;
use nbd_model::{NodeName, ReplicaId};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tonic::Code;
use tracing::{info, warn};

use crate::disk::space::ledger::FullLogs;
use crate::group::handle::GroupHandle;
use crate::members::admin_service::{AdminLeader, best_transfer_target};
use crate::members::restart_turns::RestartTurns;
use crate::members::waker::ControllerWaker;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Timeout of a leadership transfer. Slightly longer than the election timeout, after which Raft
/// aborts the transfer.
const TRANSFER_TIMEOUT: Duration = crate::config::RAFT_TICK.saturating_mul(14);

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
    /// The leader's full log blocks writes, although a majority has space.
    DiskFull,
}

/// Limits the rate of leadership transfers.
#[derive(Debug)]
struct Backoff {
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
        stop: CancellationToken,
    ) -> Self {
        Self {
            node,
            group,
            waker,
            turns,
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
            let Ok(term) = route.wait_for(|now| now.serving).await.map(|route| route.term) else {
                return;
            };
            self.turns.leads(term);
            if last_term.replace(term) != Some(term) {
                self.backoff.due = Instant::now() + TERM_MIN;
            }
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
            match AdminLeader::new(&self.group).remove(old).await {
                Ok(()) => {
                    info!(%shard, %old, %new, "replica replaced");
                    continue;
                }
                // Another membership change is in progress.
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
        if replaced.contains(&me) {
            Some(TransferReason::Replaced)
        } else if reader.is_cordoned(&self.node) {
            Some(TransferReason::Cordoned)
        } else {
            (full.majority_has_space && full.replicas.contains(&me))
                .then_some(TransferReason::DiskFull)
        }
    }

    /// Transfers leadership if this replica should not lead and another one can.
    async fn transfer_if_needed(&mut self, replaced: &BTreeSet<ReplicaId>) {
        let full = self.group.space().full_logs();
        let Some(why) = self.transfer_reason(replaced, &full) else {
            self.backoff = Backoff::new();
            return;
        };
        if Instant::now() < self.backoff.due {
            return;
        }
        let Ok(status) = self.group.details().await else { return };
        let avoided = &AdminLeader::new(&self.group).avoided() | &full.replicas;
        let (shard, mut route) = (self.group.shard(), self.group.route());
        let Some(to) = transfer_target(&status, why, &avoided, replaced) else {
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
            self.backoff = Backoff::new();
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
}

impl Backoff {
    fn new() -> Self {
        Self { due: Instant::now(), wait: RETRY_MIN }
    }

    /// Records a failed attempt, and returns the delay until the next one.
    fn failed(&mut self, now: Instant) -> Duration {
        let wait = self.wait;
        (self.due, self.wait) = (now + wait, (wait * 2).min(RETRY_MAX));
        wait
    }
}

/// Chooses a voter that has caught up, and is neither `avoided` nor about to be removed. `avoided`
/// has the replicas that are cordoned or have full disks. Returns `None` during a transfer.
fn transfer_target(
    status: &RaftStatus,
    why: TransferReason,
    avoided: &BTreeSet<ReplicaId>,
    replaced: &BTreeSet<ReplicaId>,
) -> Option<ReplicaId> {
    if status.transferring.is_some() {
        return None;
    }
    let best = best_transfer_target(status, &(avoided | replaced));
    match why {
        TransferReason::Cordoned | TransferReason::DiskFull => best,
        // A cordoned leader can finish the removal too.
        TransferReason::Replaced => best.or_else(|| best_transfer_target(status, replaced)),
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
            let asked = |peers: &[(u64, u64)], avoided| {
                transfer_target(&status(peers), why, avoided, &nobody)
            };
            assert_eq!(asked(&[(2, 1000), (3, 990)], &nobody), Some(id(2)));
            assert_eq!(asked(&[(2, 1000), (3, 990)], &two), Some(id(3)));
            assert_eq!(asked(&[(2, 500), (3, 400)], &nobody), None, "commits would stall");
        }
    }

    #[test]
    fn only_a_replaced_leader_transfers_to_a_cordoned_node() {
        let (avoided, replaced) = (BTreeSet::from([id(2), id(3)]), BTreeSet::from([id(1)]));
        let status = status(&[(2, 1000), (3, 990)]);
        assert_eq!(transfer_target(&status, TransferReason::Cordoned, &avoided, &replaced), None);
        assert_eq!(
            transfer_target(&status, TransferReason::Replaced, &avoided, &replaced),
            Some(id(2))
        );
    }

    #[test]
    fn a_replaced_replica_is_no_transfer_target() {
        let (avoided, replaced) = (BTreeSet::new(), BTreeSet::from([id(1), id(2)]));
        let status = status(&[(2, 1000), (3, 990)]);
        for why in [TransferReason::Cordoned, TransferReason::Replaced] {
            assert_eq!(transfer_target(&status, why, &avoided, &replaced), Some(id(3)));
        }
    }

    #[test]
    fn there_is_no_target_during_a_transfer() {
        let nobody = BTreeSet::new();
        let status = RaftStatus { transferring: Some(id(3)), ..status(&[(2, 1000), (3, 990)]) };
        for why in [TransferReason::Cordoned, TransferReason::Replaced] {
            assert_eq!(transfer_target(&status, why, &nobody, &nobody), None);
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
}
