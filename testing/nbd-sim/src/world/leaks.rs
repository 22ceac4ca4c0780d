//! Checks that snapshots and clones leak no slot.
//!
//! After the final reads, all replicas must occupy the same number of slots. The user then deletes
//! all snapshots and volumes, and no slot may stay in use.

use nbd_model::ShardId;

use super::World;
use super::phases::Phase;
use crate::failure::FailureKind;

/// More checkpoints than the reclaim of any run needs.
const ROUNDS_MAX: usize = 20;

/// The further steps after each of these checkpoints, if a step removes only a row or two.
const STEPS_PER_ROUND: usize = 100;

impl World {
    /// Takes a step between checkpoints that frees slots of deleted snapshots, if there are any.
    pub(super) fn reclaim(&mut self, n: usize) {
        let Some(running) = &mut self.nodes[n].running else { return };
        if !running.checkpointer.has_reclaimable() {
            return;
        }
        match running.checkpointer.reclaim() {
            Ok(_) => self.count("reclaim steps between checkpoints"),
            Err(error) if !error.is_fatal() => {}
            Err(_) => self.fail_node(n),
        }
    }

    /// Flushes all applied entries of a node, and frees all that it can.
    pub(super) fn settle(&mut self, n: usize) {
        for _ in 0..ROUNDS_MAX {
            self.checkpoint(n);
            if self.profile.step_rows().is_some() {
                (0..STEPS_PER_ROUND).for_each(|_| self.reclaim(n));
            }
            let running = self.nodes[n].running.as_ref();
            if running.is_none_or(|running| !running.checkpointer.has_reclaimable()) {
                return;
            }
        }
        self.fail(FailureKind::Stuck(format!("the reclaim of node {n} does not end")));
    }

    /// Checks that no node occupies more slots than another one. All must have settled.
    pub(super) fn check_equal_slots(&self) -> Result<(), FailureKind> {
        let used = (0..self.nodes.len()).filter_map(|n| self.slots_in_use(n));
        self.check_slots(used.min().unwrap_or(0))
    }

    fn check_slots(&self, needed: u64) -> Result<(), FailureKind> {
        (0..self.nodes.len()).try_for_each(|node| match self.slots_in_use(node) {
            Some(used) if used != needed => Err(FailureKind::SlotsLeaked { node, used, needed }),
            _ => Ok(()),
        })
    }

    fn slots_in_use(&self, n: usize) -> Option<u64> {
        Some(self.nodes[n].running.as_ref()?.checkpointer.used_slots())
    }

    /// Deletes what is left, and ends the run once nothing is. A late retry can still add a clone.
    pub(super) fn continue_clearing(&mut self) {
        if self.fronts.iter().any(|front| !front.tasks.is_empty()) {
            return;
        }
        let mut is_empty = true;
        for shard in (0..self.profile.shards).map(ShardId) {
            is_empty &= !self.delete_all(shard);
        }
        if is_empty && self.has_converged() {
            self.phase = Phase::Over;
            (0..self.nodes.len()).for_each(|n| self.settle(n));
            if let Err(kind) = self.check_slots(0) {
                self.fail(kind);
            }
        }
    }
}
