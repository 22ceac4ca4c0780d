//! What the planner remembers of each node and shard. A new leader can do without all of it.

use std::collections::BTreeMap;
use std::time::Duration;

use nbd_model::{MoveReason, NodeName, ReplicaId, Term};

use crate::limits::{
    DELAY_MAX, FAILURES_KEPT_FOR, REPORT_INTERVAL, SILENT_AFTER, TRANSFER_INTERVAL,
};
use crate::plan::SplitReason;
use crate::report::{NodeReport, ShardReport};

#[derive(Debug, Default)]
pub(crate) struct NodeMemory {
    pub report: Option<NodeReport>,
    /// Without a report, the time when the planner learned of the node.
    pub heard_at: Duration,
    pub rests_until: Duration,
    /// Counts the failed moves to this node.
    pub backoff: Backoff,
    pub forgetting_until: Duration,
    /// The space of deleted replicas that the node has not freed yet, which can take minutes.
    pub freeing_bytes: f64,
    pub freed_at: Duration,
}

#[derive(Debug)]
pub(crate) struct ShardMemory {
    pub leader: NodeName,
    pub report: ShardReport,
    pub heard_at: Duration,
    /// The moves that no report shows yet. At most one of them can still happen.
    pub orders: Vec<Order>,
    pub transfer: Option<Transfer>,
    /// Each learner, each voter that answers but lags, and the new replica of each running move.
    pub progress: BTreeMap<ReplicaId, Progress>,
    pub backoff: Backoff,
    pub rests_until: Duration,
    pub keeps_leader_until: Duration,
    /// The split that no report shows yet. It counts until `splits_until`.
    pub split: Option<SplitOrder>,
    /// The last split occupies its nodes until then at most, so that a stuck one blocks no other.
    pub splits_until: Duration,
    /// The pause after the last refused split. Zero after a successful one.
    pub split_pause: Duration,
    pub stays_whole_until: Duration,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct SplitOrder {
    pub reason: SplitReason,
    /// The order may have timed out, so the next reports can still show the split.
    pub has_failed: bool,
}

#[derive(Debug)]
pub(crate) struct Order {
    pub members: Vec<ReplicaId>,
    /// `None` if the order adds a replica.
    pub from: Option<NodeName>,
    pub to: NodeName,
    pub reason: MoveReason,
    pub at: Duration,
    /// The order may have timed out, so it keeps its space on the target.
    pub has_failed: bool,
}

#[derive(Debug)]
pub(crate) struct Transfer {
    pub to: NodeName,
    pub term: Term,
    pub at: Duration,
    pub has_failed: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Progress {
    pub value: Option<u64>,
    pub changed_at: Duration,
    pub cancelling_until: Duration,
}

/// A pause that doubles with each failure.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Backoff {
    failures: u32,
    failed_at: Duration,
}

impl NodeMemory {
    pub(crate) fn update(&mut self, now: Duration, report: NodeReport) {
        if let Some(last) = &self.report {
            let is_kept = |shard| report.replicas.iter().any(|replica| replica.shard == shard);
            let deleted = last.replicas.iter().filter(|replica| !is_kept(replica.shard));
            let deleted: f64 = deleted.map(|replica| replica.bytes as f64).sum();
            let change = (report.other_bytes() - last.other_bytes()).min(deleted);
            self.freeing_bytes = (self.freeing_bytes + change).max(0.0);
            if change != 0.0 {
                self.freed_at = now;
            } else if now.saturating_sub(self.freed_at) > SILENT_AFTER {
                self.freeing_bytes = 0.0;
            }
        }
        (self.report, self.heard_at) = (Some(report), now);
    }
}

impl ShardMemory {
    pub(crate) fn new(now: Duration, leader: &NodeName, report: &ShardReport) -> Self {
        Self {
            leader: leader.clone(),
            report: report.clone(),
            heard_at: now,
            orders: Vec::new(),
            transfer: None,
            progress: BTreeMap::new(),
            backoff: Backoff::default(),
            rests_until: Duration::ZERO,
            keeps_leader_until: Duration::ZERO,
            split: None,
            splits_until: if report.is_splitting { now + DELAY_MAX } else { Duration::ZERO },
            split_pause: Duration::ZERO,
            stays_whole_until: Duration::ZERO,
        }
    }

    pub(crate) fn order(
        &mut self,
        at: Duration,
        members: &[ReplicaId],
        (from, to): (Option<&NodeName>, &NodeName),
        reason: MoveReason,
    ) {
        self.orders.retain(|order| order.to != *to);
        let (members, from, to) = (members.to_vec(), from.cloned(), to.clone());
        self.orders.push(Order { members, from, to, reason, at, has_failed: false });
    }

    /// Takes `report` unless it is outdated. Returns the target of an order that has taken effect.
    pub(crate) fn update(
        &mut self,
        now: Duration,
        leader: &NodeName,
        report: &ShardReport,
    ) -> Option<NodeName> {
        let silence = now.saturating_sub(self.heard_at);
        // A recovery can take a shard back, so a newer report does not win for ever.
        let is_older = (report.term, report.applied) < (self.report.term, self.report.applied);
        if is_older && silence <= DELAY_MAX {
            return None;
        }
        if report.splits.len() != self.report.splits.len() {
            (self.split, self.splits_until) = (None, now + DELAY_MAX);
            (self.split_pause, self.stays_whole_until) = Default::default();
        }
        if self.report != *report || self.leader != *leader {
            (self.leader, self.report) = (leader.clone(), report.clone());
        }
        self.heard_at = now;

        // A copy cannot advance without a leader, which is no fault of its target.
        self.progress
            .retain(|new, _| silence <= SILENT_AFTER && report.copies().any(|(id, _)| id == *new));
        for (new, _) in report.copies() {
            let begun = Progress { changed_at: now, ..Progress::default() };
            self.progress.entry(new).or_insert(begun);
        }

        let ended = self.transfer.take_if(|transfer| {
            transfer.term != report.term || now.saturating_sub(transfer.at) > DELAY_MAX
        });
        if ended.is_some_and(|transfer| !transfer.has_failed || transfer.term != report.term) {
            self.keeps_leader_until = now + TRANSFER_INTERVAL;
        }

        let shown = self.orders.iter().find(|order| report.nodes().any(|node| *node == order.to));
        let target = shown.map(|order| order.to.clone());
        self.orders.retain(|order| {
            report.moves.is_empty()
                && order.members == report.member_ids()
                && now.saturating_sub(order.at) <= DELAY_MAX
        });
        target
    }
}

impl Backoff {
    pub(crate) fn fail(&mut self, now: Duration) {
        *self = Self { failures: self.failures(now).saturating_add(1), failed_at: now };
    }

    pub(crate) fn failures(self, now: Duration) -> u32 {
        if now.saturating_sub(self.failed_at) > FAILURES_KEPT_FOR { 0 } else { self.failures }
    }

    pub(crate) fn is_pausing(self, now: Duration, max: Duration) -> bool {
        self.failures.checked_sub(1).is_some_and(|doublings| {
            now < self.failed_at + (REPORT_INTERVAL * 2u32.saturating_pow(doublings)).min(max)
        })
    }
}
