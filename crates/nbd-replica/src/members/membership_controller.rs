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

use nbd_consensus::Status;
use nbd_front::Route;
use nbd_model::{NodeName, ReplicaId};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tonic::Code;
use tracing::{info, warn};

use crate::disk::space::ledger::FullLogs;
use crate::group::handle::GroupHandle;
use crate::members::admin_service::{Leader, relief};
use crate::members::restart_turns::RestartTurns;
use crate::members::waker::Nudge;

const LOOK_INTERVAL: Duration = Duration::from_millis(500);

/// Timeout of a leadership transfer. Slightly longer than the election timeout, after which Raft
/// aborts the transfer.
const HAND_OVER_MAX: Duration = crate::config::RAFT_TICK.saturating_mul(14);

/// Initial delay after a failed transfer. Doubles each time, because a transfer blocks commits.
const AGAIN_MIN: Duration = Duration::from_secs(2);

const AGAIN_MAX: Duration = Duration::from_secs(60);

/// How long a replacement may be blocked before a warning is logged. A new leader needs time to
/// learn which replicas are alive.
const PATIENCE: Duration = Duration::from_secs(10);

/// Interval between warnings about a blocked replacement.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Why a leader transfers leadership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Leaving {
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
pub(crate) struct Steward {
    node: NodeName,
    group: GroupHandle,
    nudge: Nudge,
    turns: RestartTurns,
    stop: CancellationToken,
    again: Backoff,
    /// When a replacement became blocked.
    held_up: Option<Instant>,
    /// When the last warning about a blocked replacement was logged.
    said: Option<Instant>,
}

impl Steward {
    pub(crate) fn new(
        node: NodeName,
        group: GroupHandle,
        nudge: Nudge,
        turns: RestartTurns,
        stop: CancellationToken,
    ) -> Self {
        Self { node, group, nudge, turns, stop, again: Backoff::new(), held_up: None, said: None }
    }

    /// Runs until the node stops.
    pub(crate) async fn run(mut self) {
        let stop = self.stop.clone();
        stop.run_until_cancelled(self.look_after()).await;
    }

    async fn look_after(&mut self) {
        let mut route = self.group.route();
        let mut looks = tokio::time::interval(LOOK_INTERVAL);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let Ok(term) = route.wait_for(|now| now.serving).await.map(|route| route.term) else {
                return;
            };
            self.turns.leads(term);
            let replaced = self.finish_replacements().await;
            if replaced.is_empty() {
                self.held_up = None;
            }
            self.step_aside(&replaced).await;
            tokio::select! {
                () = self.nudge.woken() => {}
                changed = route.changed() => if changed.is_err() {
                    return;
                },
                _ = looks.tick() => {}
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
            match Leader::new(&self.group).remove(old).await {
                Ok(()) => {
                    info!(%shard, %old, %new, "replaced");
                    continue;
                }
                // Another membership change is in progress.
                Err(status) if status.code() == Code::Unavailable => {}
                Err(status) => {
                    if self.may_say() {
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
    fn may_say(&mut self) -> bool {
        let lasts = self.held_up.get_or_insert_with(Instant::now).elapsed() >= PATIENCE;
        let due = lasts && self.said.is_none_or(|said| said.elapsed() >= LOG_INTERVAL);
        if due {
            self.said = Some(Instant::now());
        }
        due
    }

    /// Returns the reason to transfer leadership, if any.
    fn leaving(&self, replaced: &BTreeSet<ReplicaId>, full: &FullLogs) -> Option<Leaving> {
        let reader = self.group.reader();
        let me = reader.formation()?.replica;
        if replaced.contains(&me) {
            Some(Leaving::Replaced)
        } else if reader.is_cordoned(&self.node) {
            Some(Leaving::Cordoned)
        } else {
            (full.majority_has_space && full.replicas.contains(&me)).then_some(Leaving::DiskFull)
        }
    }

    /// Transfers leadership if this replica should not lead and another one can.
    async fn step_aside(&mut self, replaced: &BTreeSet<ReplicaId>) {
        let full = self.group.space().full_logs();
        let Some(why) = self.leaving(replaced, &full) else {
            self.again = Backoff::new();
            return;
        };
        if Instant::now() < self.again.due {
            return;
        }
        let Ok(status) = self.group.details().await else { return };
        let avoided = &Leader::new(&self.group).avoided() | &full.replicas;
        let (shard, mut route) = (self.group.shard(), self.group.route());
        let Some(to) = heir(&status, why, &avoided, replaced) else {
            // Warn only about replacements. A cordoned leader may have to stay indefinitely.
            let stuck = why == Leaving::Replaced && status.transferring.is_none();
            if stuck && self.may_say() {
                warn!(%shard, "this replica is to be removed, but no other one can lead yet");
            }
            return;
        };
        info!(%shard, %to, ?why, "this replica should not lead: another one is asked to");
        if self.group.transfer(to).await.is_err() {
            return;
        }
        let elsewhere = |route: &Route| !route.serving;
        if tokio::time::timeout(HAND_OVER_MAX, route.wait_for(elsewhere)).await.is_ok() {
            self.again = Backoff::new();
        } else {
            let wait = self.again.failed(Instant::now());
            // The first failure is no warning, because a restarted replica refuses at first.
            if wait > AGAIN_MIN {
                warn!(%shard, %to, ?wait, "it did not take over: it is asked again later");
            } else {
                info!(%shard, %to, ?wait, "it did not take over: it is asked again soon");
            }
        }
    }
}

impl Backoff {
    fn new() -> Self {
        Self { due: Instant::now(), wait: AGAIN_MIN }
    }

    /// Records a failed attempt, and returns the delay until the next one.
    fn failed(&mut self, now: Instant) -> Duration {
        let wait = self.wait;
        (self.due, self.wait) = (now + wait, (wait * 2).min(AGAIN_MAX));
        wait
    }
}

/// Chooses a voter that has caught up, and is neither `avoided` nor about to be removed. `avoided`
/// has the replicas that are cordoned or have full disks. Returns `None` during a transfer.
fn heir(
    status: &Status,
    why: Leaving,
    avoided: &BTreeSet<ReplicaId>,
    replaced: &BTreeSet<ReplicaId>,
) -> Option<ReplicaId> {
    if status.transferring.is_some() {
        return None;
    }
    let best = relief(status, &(avoided | replaced));
    match why {
        Leaving::Cordoned | Leaving::DiskFull => best,
        // A cordoned leader can finish the removal too.
        Leaving::Replaced => best.or_else(|| relief(status, replaced)),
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
    fn status(peers: &[(u64, u64)]) -> Status {
        let peers = peers.iter().map(|&(peer, matched)| (peer, matched, true, false));
        status_at(1000, &peers.collect::<Vec<_>>())
    }

    #[test]
    fn only_one_that_has_caught_up_is_asked_to_lead() {
        let (nobody, two) = (BTreeSet::new(), BTreeSet::from([id(2)]));
        for why in [Leaving::Cordoned, Leaving::Replaced, Leaving::DiskFull] {
            let asked = |peers: &[(u64, u64)], avoided| heir(&status(peers), why, avoided, &nobody);
            assert_eq!(asked(&[(2, 1000), (3, 990)], &nobody), Some(id(2)));
            assert_eq!(asked(&[(2, 1000), (3, 990)], &two), Some(id(3)));
            assert_eq!(asked(&[(2, 500), (3, 400)], &nobody), None, "commits would stand still");
        }
    }

    #[test]
    fn a_cordoned_one_is_asked_only_by_one_that_is_replaced() {
        let (avoided, replaced) = (BTreeSet::from([id(2), id(3)]), BTreeSet::from([id(1)]));
        let status = status(&[(2, 1000), (3, 990)]);
        assert_eq!(heir(&status, Leaving::Cordoned, &avoided, &replaced), None);
        assert_eq!(heir(&status, Leaving::Replaced, &avoided, &replaced), Some(id(2)));
    }

    #[test]
    fn one_that_is_about_to_be_removed_is_not_asked() {
        let (avoided, replaced) = (BTreeSet::new(), BTreeSet::from([id(1), id(2)]));
        let status = status(&[(2, 1000), (3, 990)]);
        for why in [Leaving::Cordoned, Leaving::Replaced] {
            assert_eq!(heir(&status, why, &avoided, &replaced), Some(id(3)));
        }
    }

    #[test]
    fn nobody_is_asked_while_another_one_is() {
        let nobody = BTreeSet::new();
        let status = Status { transferring: Some(id(3)), ..status(&[(2, 1000), (3, 990)]) };
        for why in [Leaving::Cordoned, Leaving::Replaced] {
            assert_eq!(heir(&status, why, &nobody, &nobody), None);
        }
    }

    #[test]
    fn each_attempt_that_comes_to_nothing_is_followed_by_a_longer_wait() {
        let mut again = Backoff::new();
        let mut now = Instant::now();
        assert!(again.due <= now, "the first is made at once");
        for seconds in [2, 4, 8, 16, 32, 60, 60] {
            let wait = Duration::from_secs(seconds);
            assert_eq!(again.failed(now), wait);
            now += wait;
            assert_eq!(again.due, now);
        }
    }
}
