//! The effect of cuts on the reference model, and what must hold for a group across its shards.

use std::collections::BTreeMap;

use nbd_model::cut::{Cut, CutId, CutOrder, CutState, CutStep, TakeCut};
use nbd_model::limits::to_usize;
use nbd_model::{LogIndex, ShardId, VolumeId};

use super::timeline::Timeline;
use super::{Ledger, Model, Snapshot};
use crate::failure::FailureKind;

/// A snapshot that a cut has taken. The record outlives the snapshot.
#[derive(Debug)]
pub(super) struct Member {
    volume: VolumeId,
    name: String,
    cut: Cut,
    generation: usize,
    taken: LogIndex,
    /// The first later entry that has changed the volume.
    changed: Option<LogIndex>,
    is_checked: bool,
    /// `None` while the snapshot is pending.
    end: Option<End>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    Confirmed,
    Discarded,
    VolumeDeleted,
}

impl Member {
    fn is_confirmed(&self) -> bool {
        self.end == Some(End::Confirmed)
    }

    const fn pending_state(&self) -> CutState {
        match self.changed {
            _ if self.is_checked => CutState::Checked,
            Some(_) => CutState::Changed,
            None => CutState::Taken,
        }
    }
}

impl Ledger {
    /// The pending snapshots once all committed entries are applied, oldest first.
    #[must_use]
    pub fn pending(&self, shard: ShardId) -> Vec<(VolumeId, CutState)> {
        let all = self.members().filter(|(id, it)| id.creator() == shard && it.end.is_none());
        all.map(|(id, it)| (*id, it.pending_state())).collect()
    }

    /// The number of snapshots of a cut that have ever been confirmed.
    #[must_use]
    pub fn confirmed(&self, cut: CutId) -> usize {
        self.members().filter(|(_, it)| it.cut.id == cut && it.is_confirmed()).count()
    }

    /// Checks each cut that has made a snapshot visible.
    ///
    /// # Errors
    /// If such a cut is not one instant, or cannot become complete.
    pub fn check_groups(&self) -> Result<(), FailureKind> {
        let mut cuts = BTreeMap::<_, Vec<_>>::new();
        for (id, member) in self.members().filter(|(_, it)| it.is_checked) {
            cuts.entry(member.cut.id).or_default().push((*id, member));
        }
        cuts.retain(|_, checked| checked.iter().any(|(_, it)| it.is_confirmed()));
        cuts.into_iter().try_for_each(|(cut, checked)| {
            self.check_group(&checked).map_err(|reason| FailureKind::BadGroup { cut, reason })
        })
    }

    fn check_group(&self, checked: &[(VolumeId, &Member)]) -> Result<(), &'static str> {
        let first = checked.iter().find(|(_, it)| it.volume == it.cut.first && it.is_confirmed());
        let (first_id, first) = first.ok_or("is visible before its first snapshot")?;
        if checked.len() != usize::from(first.cut.size) {
            return Err("is visible without one checked snapshot of each volume");
        }
        let members = || checked.iter().map(|(_, member)| member);
        let last_take = members().map(|it| self.moment(it.volume, it.taken)).max();
        let mut changes = members().filter_map(|it| Some(self.moment(it.volume, it.changed?)));
        if changes.any(|change| Some(change) < last_take) {
            return Err("is not one instant");
        }
        // Only a user who deletes the first snapshot early may cause the loss of another one.
        let has_first = self.volume_of(*first_id).is_some();
        if has_first && members().any(|it| it.end == Some(End::Discarded)) {
            return Err("has lost a snapshot");
        }
        Ok(())
    }

    fn members(&self) -> impl Iterator<Item = (&VolumeId, &Member)> {
        self.shards.values().flat_map(|shard| &shard.model.members)
    }

    fn moment(&self, volume: VolumeId, index: LogIndex) -> u64 {
        self.shards[&volume.creator()].moments[to_usize(index.0 - 1)]
    }
}

impl Model {
    /// Ignores limits and keys, because no run reaches a limit or uses a key for two requests.
    pub(super) fn take_cut(&mut self, shard: ShardId, index: LogIndex, take: &TakeCut) {
        let has_name = |(id, it): (&VolumeId, &Member)| {
            let exists = it.end.is_none() || self.snapshots.contains_key(id);
            exists && it.name == take.name && take.volumes.contains(&it.volume)
        };
        if self.members.iter().any(has_name)
            || take.volumes.iter().any(|volume| !self.volumes.contains_key(volume))
        {
            return;
        }
        for &volume in &take.volumes {
            let id = self.next_id(shard);
            let member = Member {
                volume,
                name: take.name.clone(),
                cut: take.cut,
                generation: self.generation(volume),
                taken: index,
                changed: None,
                is_checked: false,
                end: None,
            };
            self.members.insert(id, member);
        }
    }

    pub(super) fn step_cut(&mut self, index: LogIndex, order: &CutOrder) {
        let passes = order.snapshots.iter().all(|(_, id)| {
            let member = &self.members[id];
            member.end.is_none() && member.pending_state() != CutState::Changed
        });
        for &(volume, id) in &order.snapshots {
            let Some(member) = self.members.get_mut(&id).filter(|it| it.end.is_none()) else {
                continue;
            };
            match (order.step, member.is_checked) {
                (CutStep::Check, _) => member.is_checked |= passes,
                (CutStep::Confirm, true) => {
                    member.end = Some(End::Confirmed);
                    let source = &self.timelines[&volume];
                    let content = source.at(member.taken).expect("the volume existed");
                    self.timelines.insert(id, Timeline::new(source.origin, index, content));
                    self.generations.insert(id, member.generation);
                    self.snapshots.insert(id, Snapshot { volume, name: member.name.clone() });
                }
                (CutStep::Discard, _) | (CutStep::DiscardUnchecked, false) => {
                    member.end = Some(End::Discarded);
                }
                (CutStep::Confirm, false) | (CutStep::DiscardUnchecked, true) => {}
            }
        }
    }

    /// Records a mutation, a resize or a rollback.
    pub(super) fn note_change(&mut self, volume: VolumeId, index: LogIndex) {
        for member in self.members.values_mut().filter(|it| it.volume == volume) {
            member.changed.get_or_insert(index);
        }
    }

    pub(super) fn discard_pending(&mut self, deleted: VolumeId) {
        for member in self.members.values_mut().filter(|it| it.volume == deleted) {
            member.end.get_or_insert(End::VolumeDeleted);
        }
    }
}
