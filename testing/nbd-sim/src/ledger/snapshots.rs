//! The effect of the commands for snapshots, clones and rollbacks on the reference model.
//!
//! The model knows no parents. A flatten thus changes nothing, and the user deletes only in the
//! forms that clones cannot prevent. A hidden snapshot only uses up an id.

use nbd_model::command::CreateSnapshotBody;
use nbd_model::{Access, Command, LogIndex, Owner, Rollback, SessionId, ShardId, VolumeId};

use super::timeline::{Change, Timeline};
use super::{Ledger, Model, SPARE_PREFIX, VolumeChange};
use crate::history::Value;

/// An existing snapshot. Its content is in its timeline.
#[derive(Debug)]
pub(super) struct Snapshot {
    pub(super) volume: VolumeId,
    pub(super) name: String,
}

impl Ledger {
    /// The snapshots that exist once all committed entries are applied, oldest first.
    #[must_use]
    pub fn snapshots(&self, shard: ShardId) -> Vec<VolumeId> {
        let shard = self.shards.get(&shard);
        shard.into_iter().flat_map(|shard| shard.model.snapshots.keys().copied()).collect()
    }

    /// The volume of an existing snapshot.
    #[must_use]
    pub fn volume_of(&self, snapshot: VolumeId) -> Option<VolumeId> {
        Some(self.shards.get(&snapshot.creator())?.model.snapshots.get(&snapshot)?.volume)
    }

    /// The number of clones and rollbacks through which a volume or snapshot got its content.
    #[must_use]
    pub fn generation(&self, id: VolumeId) -> usize {
        self.shards.get(&id.creator()).map_or(0, |shard| shard.model.generation(id))
    }
}

impl Model {
    /// Ignores limits and idempotency keys, because no run reaches a limit or sends a key.
    pub(super) fn apply_to_snapshots(
        &mut self,
        shard: ShardId,
        index: LogIndex,
        command: Command<'_>,
    ) {
        match command {
            Command::CreateSnapshot { body, .. } => self.create_snapshots(shard, index, &body),
            Command::CloneVolume { source, body, .. } => {
                self.clone_volume(shard, index, source, body.name)
            }
            Command::RollbackVolume(rollback) => self.roll_back(shard, index, &rollback),
            Command::TakeCut(take) => self.take_cut(shard, index, &take),
            Command::CutStep(order) => self.step_cut(index, &order),
            Command::DeleteSnapshot { snapshot, force, .. } => {
                self.delete_snapshot(index, snapshot, force);
            }
            Command::OpenReader { session, volume, owner } => {
                self.open_reader(session, volume, owner);
            }
            _ => unreachable!("the command does not concern snapshots"),
        }
    }

    fn create_snapshots(&mut self, shard: ShardId, index: LogIndex, body: &CreateSnapshotBody<'_>) {
        let CreateSnapshotBody { volumes, name, .. } = body;
        let is_taken = |of: &Snapshot| volumes.contains(&of.volume) && of.name == *name;
        if volumes.iter().all(|volume| self.volumes.contains_key(volume))
            && !self.snapshots.values().any(is_taken)
        {
            volumes.iter().for_each(|volume| self.take_snapshot(shard, index, *volume, name));
        }
    }

    fn take_snapshot(&mut self, shard: ShardId, index: LogIndex, volume: VolumeId, name: &str) {
        let id = self.next_id(shard);
        self.snapshots.insert(id, Snapshot { volume, name: name.to_owned() });
        self.generations.insert(id, self.generation(volume));
        self.copy(volume, id, index);
    }

    /// Begins the timeline of `new` with the content of `source`, and returns that content.
    fn copy(&mut self, source: VolumeId, new: VolumeId, index: LogIndex) -> Vec<Value> {
        let source = &self.timelines[&source];
        let content = source.at(index).expect("the source exists");
        self.timelines.insert(new, Timeline::new(source.origin, index, content.clone()));
        content
    }

    pub(super) fn delete_snapshot(&mut self, index: LogIndex, id: VolumeId, force: bool) {
        if (force || !self.is_attached(id)) && self.snapshots.remove(&id).is_some() {
            self.end_sessions(|session| session.volume == id);
            self.change(id, index, Change::Delete);
        }
    }

    fn open_reader(&mut self, session: SessionId, target: VolumeId, owner: Owner) {
        if self.snapshots.contains_key(&target) && !self.sessions.contains_key(&session) {
            self.admit(session, target, owner, Access::ReadOnly);
        }
    }

    pub(super) fn is_attached(&self, id: VolumeId) -> bool {
        self.sessions.values().any(|session| session.volume == id)
    }

    pub(super) fn snapshots_of(&self, volume: VolumeId) -> Vec<VolumeId> {
        let all = self.snapshots.iter().filter(|(_, snapshot)| snapshot.volume == volume);
        all.map(|(id, _)| *id).collect()
    }

    fn clone_volume(&mut self, shard: ShardId, index: LogIndex, source: VolumeId, name: &str) {
        let is_volume = self.volumes.contains_key(&source);
        let is_taken = self.volumes.values().any(|(taken, _)| taken == name);
        if is_taken || !is_volume && !self.snapshots.contains_key(&source) {
            return;
        }
        let volume = self.next_id(shard);
        if is_volume {
            self.next_id(shard);
        }
        let content = self.copy(source, volume, index);
        self.volumes.insert(volume, (name.to_owned(), content.len() as u64));
        self.generations.insert(volume, self.generation(source) + 1);
        if !name.starts_with(SPARE_PREFIX) {
            self.changes.push((index, VolumeChange::Restored { volume, content }));
        }
    }

    fn roll_back(&mut self, shard: ShardId, index: LogIndex, rollback: &Rollback<'_>) {
        let Rollback { volume, snapshot, keep_as, force, .. } = *rollback;
        let is_taken = |of: &Snapshot| of.volume == volume && Some(&*of.name) == keep_as;
        if self.snapshots.get(&snapshot).is_none_or(|snapshot| snapshot.volume != volume)
            || !force && (self.is_attached(volume) || !self.admits_others(volume))
            || self.snapshots.values().any(is_taken)
        {
            return;
        }
        if let Some(name) = keep_as {
            self.take_snapshot(shard, index, volume, name);
        }
        self.note_change(volume, index);
        // The new branch takes an id.
        self.next_id(shard);
        self.end_sessions(|session| session.volume == volume);
        self.end_writers(volume, SessionId::NONE);
        let content = self.timelines[&snapshot].at(index).expect("the snapshot exists");
        self.volumes.entry(volume).and_modify(|(_, sectors)| *sectors = content.len() as u64);
        self.generations.insert(volume, self.generation(snapshot) + 1);
        self.change(volume, index, Change::Replace(content.clone()));
        self.changes.push((index, VolumeChange::Restored { volume, content }));
    }

    pub(super) fn generation(&self, id: VolumeId) -> usize {
        self.generations.get(&id).copied().unwrap_or(0)
    }
}
