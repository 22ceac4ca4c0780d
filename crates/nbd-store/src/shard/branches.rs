//! Clones, rollback and flatten: the effect of their commands, and queries about parents.
//!
//! A parent is always a snapshot. Its *dependants* are the volumes and snapshots that name it as
//! their parent. A deleted snapshot stays as a hidden one until its last dependant is gone.
//!
//! **Invariant.** A parent's branch has a lower id than the branches that begin at it.

use std::collections::BTreeSet;
use std::iter::successors;

use nbd_model::command::CreateVolumeBody;
use nbd_model::limits::{
    CHAIN_BRANCHES_MAX, CHUNK_BYTES, CHUNKS_PER_VOLUME_MAX, ROLLBACKS_KNOWN_MAX,
};
use nbd_model::{
    ChunkIndex, FlattenStep, KnownRollback, LogIndex, Outcome, Rejection, Rollback, SessionId,
    SnapshotInfo, VolumeId, VolumeInfo,
};
use nbd_planted::{Fault, is_planted};

use super::reader::ShardReader;
use super::state::{Metadata, ShardState};
use crate::chunk::Target;

/// The name of the hidden snapshot that a clone of a volume takes.
const CLONE_SOURCE: &str = "clone-source";

impl ShardState {
    /// Creates a clone. The time does not depend on the source's data.
    pub(super) fn clone_volume(
        &mut self,
        index: LogIndex,
        source: VolumeId,
        needs_redirect: bool,
        body: CreateVolumeBody<'_>,
    ) -> Outcome {
        // A retry must find its clone, even if the source is gone.
        let whole = self.metadata.whole_content(source);
        let (source, size) = match whole.and_then(|id| Ok((id, self.metadata.check_source(id)?))) {
            Ok(found) => found,
            Err(_) if self.metadata.volumes.by_name(body.name).is_some() => (source, 0),
            Err(rejection) => return Outcome::Rejected(rejection),
        };
        let clone = match self.metadata.create_volume(self.shard, size, body, needs_redirect) {
            Outcome::VolumeCreated(clone) => clone,
            other => return other,
        };
        let parent = self.metadata.volumes.get(source).cloned().map_or(source, |volume| {
            let snapshot = self.new_snapshot(&volume, index, CLONE_SOURCE, clone.created_ms);
            self.add_snapshot(SnapshotInfo { is_hidden: true, ..snapshot }).id
        });
        let inherit = |clone: &mut VolumeInfo| {
            (clone.parent, clone.has_inherited) = (Some(parent), true);
            clone.needs_redirect = needs_redirect;
        };
        let clone = self.metadata.volumes.change(clone.id, inherit);
        Outcome::VolumeCreated(Box::new(clone.expect("the clone was created above")))
    }

    /// Gives a volume a new branch. The time does not depend on the volume's data.
    pub(super) fn roll_back(&mut self, index: LogIndex, rollback: &Rollback<'_>) -> Outcome {
        let (old, size) = match self.metadata.check_rollback(rollback) {
            Ok(found) => found,
            Err(outcome) => return *outcome,
        };
        let saved = rollback.keep_as.map(|name| {
            let snapshot = self.new_snapshot(&old, index, name, rollback.now_ms);
            self.add_snapshot(snapshot).id
        });
        let ended =
            self.metadata.sessions.remove_of(old.id) + self.metadata.end_round_readers(&old);
        self.metadata.snapshots.note_change(old.id);
        let branch = self.next_id();
        let volume = self.metadata.volumes.change(old.id, |volume| {
            (volume.branch, volume.parent) = (branch, Some(rollback.snapshot));
            (volume.has_inherited, volume.flatten_next) = (true, None);
            (volume.size, volume.modified_ms) = (size, rollback.now_ms);
            if let Some(key) = rollback.key {
                volume.rollbacks.push(KnownRollback { key, snapshot: rollback.snapshot, saved });
                volume
                    .rollbacks
                    .drain(..volume.rollbacks.len().saturating_sub(ROLLBACKS_KNOWN_MAX));
            }
            // The last writer has cached the old content, so it must not resume.
            volume.forget_writers();
            // The content is whole again. This promotes a standby.
            volume.fill = None;
        });
        // The snapshot of this entry must precede the end of the branch.
        self.retire_branch(&old, index.next());
        Outcome::VolumeRolledBack {
            volume: Box::new(volume.expect("the volume was found above")),
            sessions_ended: u32::try_from(ended).expect("sessions are bounded"),
        }
    }

    pub(super) fn begin_flatten(&mut self, id: VolumeId) -> Outcome {
        let begin = |volume: &mut VolumeInfo| {
            let first = volume.parent.map(|_| ChunkIndex(0));
            volume.flatten_next = volume.flatten_next.or(first);
        };
        let changed = self.metadata.volumes.change(id, begin);
        changed
            .map(Box::new)
            .map_or(Outcome::Rejected(Rejection::UnknownVolume), Outcome::VolumeChanged)
    }

    /// Marks a range for the next checkpoint to copy. The last step ends the inheritance.
    pub(super) fn copy_inherited(&mut self, index: LogIndex, step: &FlattenStep) -> Outcome {
        let Some(old) = self.metadata.volumes.get(step.volume).cloned() else {
            return Outcome::Rejected(Rejection::UnknownVolume);
        };
        let is_next = (old.branch, old.flatten_next) == (step.branch, Some(step.first));
        let Some(parent) = self.metadata.parent(old.parent).filter(|_| is_next) else {
            return Outcome::Rejected(Rejection::FlattenMoved);
        };
        let is_last = step.end.0 >= parent.size.div_ceil(CHUNK_BYTES);
        // Beyond its size, a parent that has shrunk has holes that hide chunks of its own parent.
        let end = if is_last { ChunkIndex(CHUNKS_PER_VOLUME_MAX) } else { step.end };
        self.active.copy_inherited(old.branch, index, step.first..end, step.slots);
        let volume = self.metadata.volumes.change(old.id, |volume| {
            volume.flatten_next = (!is_last).then_some(end);
            volume.parent = volume.parent.filter(|_| !is_last);
        });
        if is_last {
            self.metadata.last_flatten = index;
            self.leave_parent(old.branch, old.parent);
        }
        Outcome::VolumeChanged(Box::new(volume.expect("the volume was found above")))
    }

    /// Ends the branch of `old`, which the table of volumes no longer has. The next checkpoint
    /// removes the chunks that are older than `index`, and preserves those that snapshots need.
    pub(super) fn retire_branch(&mut self, old: &VolumeInfo, index: LogIndex) {
        if !is_planted(Fault::DeletedChunksKept) {
            self.active.delete(old.branch, index);
        }
        if old.has_inherited {
            self.leave_parent(old.branch, old.parent);
        }
    }

    /// Hides a snapshot, and removes it if it has no dependants.
    pub(super) fn hide_snapshot(&mut self, id: VolumeId) {
        self.metadata.snapshots.hide(id);
        self.remove_unused(Some(id));
    }

    /// Follows the end of a dependency. Unflushed changes of `branch` may still need `parent`.
    fn leave_parent(&mut self, branch: VolumeId, parent: Option<VolumeId>) {
        self.active.note_parent(branch, self.metadata.parent(parent).map(Target::snapshot));
        self.remove_unused(parent);
    }

    /// Removes `first` and its ancestors, as far as they are hidden and have no dependants.
    fn remove_unused(&mut self, first: Option<VolumeId>) {
        let mut next = first;
        while let Some(&SnapshotInfo { id, branch, parent, is_hidden: true, .. }) =
            self.metadata.parent(next)
            && self.metadata.dependants(id).next().is_none()
        {
            self.metadata.snapshots.remove(id);
            self.active.expect_free_slots();
            if let Some(parent) = self.metadata.parent(parent) {
                self.active.note_parent(branch, Some(Target::snapshot(parent)));
            }
            next = parent;
        }
    }
}

impl Metadata {
    /// The snapshot that a field `parent` names, even if it is hidden.
    pub(crate) fn parent(&self, parent: Option<VolumeId>) -> Option<&SnapshotInfo> {
        self.snapshots.record(parent?).map(|record| &record.info)
    }

    /// The snapshot that a field `parent` names, and then its ancestors.
    pub(super) fn chain(&self, parent: Option<VolumeId>) -> impl Iterator<Item = &SnapshotInfo> {
        successors(self.parent(parent), |snapshot| self.parent(snapshot.parent))
    }

    /// The volumes and snapshots whose parent is `snapshot`.
    pub(super) fn dependants(&self, snapshot: VolumeId) -> impl Iterator<Item = VolumeId> {
        self.volumes.children(snapshot).chain(self.snapshots.children(snapshot))
    }

    /// The other volumes that need `snapshot`, for themselves or for their snapshots. Omits the
    /// clones of these volumes. A deleted one does not count, because a hidden snapshot serves it.
    pub(super) fn clones_of(&self, snapshot: &SnapshotInfo) -> BTreeSet<VolumeId> {
        let (mut clones, mut left) =
            (BTreeSet::new(), Vec::from_iter(self.dependants(snapshot.id)));
        while let Some(id) = left.pop() {
            let volume = self.parent(Some(id)).map_or(id, |dependant| dependant.volume);
            if volume != snapshot.volume && self.live_volume(volume).is_some() {
                clones.insert(volume);
            } else {
                left.extend(self.dependants(id));
            }
        }
        clones
    }

    /// Checks that a new branch can begin at a snapshot whose parent is `parent`.
    fn check_chain(&self, parent: Option<VolumeId>) -> Result<(), Rejection> {
        let branches = self.chain(parent).count() + 2;
        if branches > CHAIN_BRANCHES_MAX { Err(Rejection::ChainTooLong) } else { Ok(()) }
    }

    /// Checks that `source` can be cloned, and returns its size.
    pub(super) fn check_source(&self, source: VolumeId) -> Result<u64, Rejection> {
        if let Some(snapshot) = self.snapshots.get(source) {
            return self.check_chain(snapshot.parent).map(|()| snapshot.size);
        }
        let volume = self.volumes.get(source).ok_or(Rejection::UnknownVolume)?;
        self.check_chain(volume.parent)?;
        self.check_limits(&[source], 1).map(|()| volume.size)
    }

    /// Returns the volume and its new size, or the outcome of a request that must have no effect.
    fn check_rollback(&self, rollback: &Rollback<'_>) -> Result<(VolumeInfo, u64), Box<Outcome>> {
        let Rollback { volume: id, snapshot, keep_as, force, key, .. } = *rollback;
        let rejected = |rejection| Box::new(Outcome::Rejected(rejection));
        let volume = self.volumes.get(id).ok_or_else(|| rejected(Rejection::UnknownVolume))?;
        match volume.rollback_with(key) {
            Some(earlier) if earlier.snapshot == snapshot => {
                return Err(Box::new(Outcome::VolumeRepeated(Box::new(volume.clone()))));
            }
            Some(_) => return Err(rejected(Rejection::KeyReused)),
            None => {}
        }
        let snapshot = self.snapshots.get(snapshot).filter(|snapshot| snapshot.volume == id);
        let snapshot = snapshot.ok_or_else(|| rejected(Rejection::UnknownVolume))?;
        let has_sessions = self.sessions.of_volume(id, SessionId::NONE).next().is_some();
        if (has_sessions || self.refuses_others(volume)) && !force {
            return Err(rejected(Rejection::Attached));
        }
        if let Some(existing) = keep_as.and_then(|name| self.snapshots.by_name(id, name)) {
            return Err(Box::new(Outcome::SnapshotExists(Box::new(existing.clone()))));
        }
        self.check_chain(snapshot.parent).map_err(rejected)?;
        self.check_limits(keep_as.map(|_| id).as_slice(), 1).map_err(rejected)?;
        Ok((volume.clone(), snapshot.size))
    }
}

impl ShardReader {
    /// The outcome of `rollback` if it would have no effect even on a volume without clients.
    #[must_use]
    pub fn rollback_refusal(&self, rollback: &Rollback<'_>) -> Option<Outcome> {
        let forced = Rollback { force: true, ..*rollback };
        self.shard.state.read().metadata.check_rollback(&forced).err().map(|outcome| *outcome)
    }

    /// The snapshot from which `volume` inherits chunks. The snapshot may be hidden.
    #[must_use]
    pub fn parent_of(&self, volume: VolumeId) -> Option<SnapshotInfo> {
        let metadata = &self.shard.state.read().metadata;
        metadata.parent(metadata.volumes.get(volume)?.parent).cloned()
    }

    /// The number of snapshots from which `volume` inherits: its parent, and those before it.
    #[must_use]
    pub fn ancestor_count(&self, volume: VolumeId) -> u32 {
        let metadata = &self.shard.state.read().metadata;
        let parent = metadata.volumes.get(volume).and_then(|volume| volume.parent);
        u32::try_from(metadata.chain(parent).count()).unwrap_or(u32::MAX)
    }

    /// The other volumes that need `snapshot`, oldest first. A flattened clone counts while its
    /// earlier snapshots exist. These volumes cause [`Rejection::HasClones`].
    #[must_use]
    pub fn clones_of(&self, snapshot: VolumeId) -> Vec<VolumeInfo> {
        let metadata = &self.shard.state.read().metadata;
        let clones = metadata.parent(Some(snapshot)).map(|it| metadata.clones_of(it));
        clones.into_iter().flatten().filter_map(|id| metadata.volumes.get(id).cloned()).collect()
    }

    /// The volumes whose parent is a deleted snapshot of their own that no clone needs. Omits
    /// volumes that are being flattened.
    #[must_use]
    pub fn rolled_back_to_deleted(&self) -> Vec<VolumeId> {
        let metadata = &self.shard.state.read().metadata;
        let is_last_user = |volume: &&VolumeInfo| {
            let parent = metadata.parent(volume.parent).filter(|_| volume.flatten_next.is_none());
            parent.is_some_and(|parent| parent.is_hidden && metadata.clones_of(parent).is_empty())
        };
        let live = metadata.volumes.rolled_back().filter(|volume| !volume.is_deleted());
        live.filter(is_last_user).map(|volume| volume.id).collect()
    }

    /// The volumes whose flatten has begun and not ended, oldest first.
    #[must_use]
    pub fn flattening(&self) -> Vec<VolumeInfo> {
        self.shard.state.read().metadata.volumes.flattening().cloned().collect()
    }

    /// Whether any volume or snapshot has a parent. Otherwise no hole row hides anything.
    #[must_use]
    pub fn has_parents(&self) -> bool {
        let metadata = &self.shard.state.read().metadata;
        metadata.snapshots.records().any(|it| metadata.dependants(it.info.id).next().is_some())
    }
}
