//! The rules that end running moves.

use std::time::Duration;

use nbd_model::{MoveReason, Placement};

use crate::limits::{SENDS_MAX, STALLED_AFTER};
use crate::obstacle::Obstacle;
use crate::plan::{Action, CancelReason};
use crate::report::MoveReport;
use crate::view::{Member, Shard, View};

/// A copy whose place a repair can take, with the machines that it occupies.
pub(crate) struct Preemptible {
    sender: usize,
    target: Option<usize>,
    /// `None` if the move is already being cancelled.
    cancel: Option<Action>,
}

impl View<'_> {
    /// Cancels the moves that cannot or need not finish.
    pub(crate) fn review_moves(&mut self) {
        let may_repair = self.map.placement == Placement::Auto && self.halt().is_none();
        for shard in self.shards.iter().filter(|shard| shard.has_majority) {
            for running in &shard.memory.report.moves {
                let progress = shard.memory.progress.get(&running.new);
                let (Some(progress), Some(target)) = (progress, self.index_of(&running.to)) else {
                    continue;
                };
                let cancel = |reason| Action::Cancel {
                    shard: shard.id,
                    old: running.old,
                    new: running.new,
                    from: running.from.clone(),
                    to: running.to.clone(),
                    reason,
                };
                let sender = self.nodes[shard.leader].machine;
                let receiver = self.receiver(target);
                let copy = |cancel| Preemptible { sender, target: receiver, cancel };
                let has_stalled = self.now.saturating_sub(progress.changed_at) >= STALLED_AFTER;
                if self.now < progress.cancelling_until {
                    self.preemptible.push(copy(None));
                } else if let Some(reason) =
                    self.cancel_reason(shard, running, target, has_stalled, may_repair)
                {
                    self.plan.actions.push(cancel(reason));
                    self.preemptible.push(copy(None));
                } else if has_stalled {
                    let to = running.to.clone();
                    self.plan.obstacles.push(Obstacle::Stalled { shard: shard.id, to });
                } else if may_repair
                    && running.reason == Some(MoveReason::Balance)
                    // If the old replica is silent, the move is as good as a repair.
                    && unreplaced(shard, running).is_some_and(|old| old.report.silent_for.is_none())
                {
                    self.preemptible.push(copy(Some(cancel(CancelReason::Preempted))));
                }
            }
        }
        self.preemptible.sort_by_key(|copy| copy.cancel.is_some());
    }

    /// Ranks how long a repair would wait for `target`: not at all, for a running cancellation, for
    /// a new cancellation, or for a whole copy.
    pub(crate) fn repair_delay(&self, target: usize) -> u8 {
        let target = self.nodes[target].machine;
        let copy = || self.preemptible.iter().find(|copy| copy.target == Some(target));
        match self.machines[target].receives {
            0 => 0,
            1 => copy().map_or(3, |copy| 1 + u8::from(copy.cancel.is_some())),
            _ => 3,
        }
    }

    /// Cancels the balancing moves that keep `sender` from copying to `target`, if that is enough.
    pub(crate) fn preempt(&mut self, sender: usize, target: usize) {
        let (sender, target) = (self.nodes[sender].machine, self.nodes[target].machine);
        let copies = &self.preemptible;
        let mut chosen: Vec<_> =
            (0..copies.len()).filter(|i| copies[*i].target == Some(target)).collect();
        if chosen.len() < self.machines[target].receives {
            return;
        }
        let freed = chosen.iter().filter(|i| copies[**i].sender == sender).count();
        let mut others = (0..copies.len())
            .filter(|i| copies[*i].sender == sender && copies[*i].target != Some(target));
        for _ in SENDS_MAX + freed..=self.machines[sender].sends {
            let Some(other) = others.next() else { return };
            chosen.push(other);
        }
        chosen.sort_unstable();
        for index in chosen.into_iter().rev() {
            self.plan.actions.extend(self.preemptible.remove(index).cancel);
        }
        // The repair holds its place, so that no further move is cancelled for the same place.
        self.machines[target].receives += 1;
        self.machines[sender].sends = self.machines[sender].sends.saturating_add(1).min(SENDS_MAX);
    }

    fn cancel_reason(
        &self,
        shard: &Shard<'_>,
        running: &MoveReport,
        target: usize,
        has_stalled: bool,
        may_repair: bool,
    ) -> Option<CancelReason> {
        let reason = running.reason?;
        let node = &self.nodes[target];
        let missed =
            shard.member(running.new).map_or(Some(Duration::ZERO), |m| m.report.silent_for);
        if missed.is_some() && missed.max(node.silent_for) >= Some(self.map.replace_after) {
            return Some(CancelReason::TargetDead);
        }
        let old = unreplaced(shard, running)?;
        let is_dead = |member: &Member<'_>| self.verdict(shard, *member).is_some_and(|v| v.is_ok());
        if node.is_leaving || !self.has_free_zone(shard, Some(target), target) {
            Some(CancelReason::TargetUnfit)
        } else if reason == MoveReason::Repair
            && old.report.has_caught_up
            && !self.nodes[old.node].is_leaving
        {
            Some(CancelReason::Returned)
        } else if reason == MoveReason::Balance && running.is_outpaced {
            Some(CancelReason::Outpaced)
        } else if has_stalled {
            Some(CancelReason::Stalled)
        } else if may_repair && self.is_healthy(old) && shard.members.iter().any(is_dead) {
            Some(CancelReason::Preempted)
        } else {
            None
        }
    }
}

/// The old member, until the move begins to change the voters. From then on, it must finish.
fn unreplaced<'a>(shard: &Shard<'a>, running: &MoveReport) -> Option<Member<'a>> {
    let is_promoted = shard.member(running.new).is_some_and(|new| new.report.is_voter);
    shard.member(running.old).filter(|_| !is_promoted)
}
