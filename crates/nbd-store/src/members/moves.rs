//! The record of a move: a replacement that the planner has ordered.

use std::collections::BTreeMap;

use nbd_model::command::MoveOrder;
use nbd_model::{Move, MoveReason, Rejection, ReplicaId};
use nbd_planted::{Fault, is_planted};

use super::Members;

impl Members {
    /// Rejects the order if the members have changed since, or if a replacement or split runs.
    pub(crate) fn begin_move(&mut self, order: MoveOrder) -> Result<(), Rejection> {
        let MoveOrder { step, members, target } = order;
        let known = self.replicas.values().find(|info| info.directory == target.directory);
        let is_current = self.membership.all().eq(members)
            && known.is_none_or(|info| !self.membership.contains(info.id));
        // The new replica starts with members that include itself, and may replay this entry.
        let is_replayed = known.is_some_and(|info| info.id == step.new);
        let is_in_turn = (is_current || is_replayed)
            && self.replacements.is_empty()
            && self.lineage.running_split().is_none()
            || is_planted(Fault::StaleOrder);
        let has_ids = self.membership.contains(step.old)
            && (is_replayed || step.new.get() >= self.next_replica);
        if !is_in_turn || !has_ids {
            // No replica gets this id, so no replay takes the order for an accepted one.
            self.next_replica = self.next_replica.max(step.new.get().saturating_add(1));
            return Err(Rejection::BadCommand);
        }
        if let Some(unused) = known.map(|info| info.id).filter(|_| !is_replayed) {
            self.forget(unused);
        }
        self.register(step.new, target)?;
        self.replace(step.old, Some(step.new))?;
        self.running_move = Some(step);
        Ok(())
    }

    pub(super) fn forget_ended_move(&mut self) {
        self.running_move.take_if(|step| self.replacements.get(&step.old) != Some(&step.new));
    }
}

pub(super) fn encode(step: Move) -> Vec<u8> {
    [&step.old.get().to_le_bytes()[..], &[step.reason as u8]].concat()
}

pub(super) fn decode(value: &[u8], replacements: &BTreeMap<ReplicaId, ReplicaId>) -> Option<Move> {
    let (old, &[reason]) = value.split_first_chunk()? else { return None };
    let old = ReplicaId::new(u64::from_le_bytes(*old))?;
    Some(Move { old, new: *replacements.get(&old)?, reason: MoveReason::from_number(reason)? })
}
