//! The effect of renames, undeletes and their deletions on the reference model.

use std::collections::BTreeMap;

use nbd_model::command::{GuardedDelete, NameVolume, SeenVolume};
use nbd_model::{LogIndex, ShardId, VolumeId};

use super::{Ledger, Model, Snapshot};

/// Clones whose names begin like this get no clients, so they can vanish and return.
pub const SPARE_PREFIX: &str = "spare-";

/// A deleted volume. Its content and that of its snapshots stay in their timelines.
#[derive(Debug)]
pub(super) struct Kept {
    name_and_sectors: (String, u64),
    snapshots: BTreeMap<VolumeId, Snapshot>,
}

impl Ledger {
    /// The spare volumes once all committed entries are applied, with the deleted ones.
    #[must_use]
    pub fn spares(&self, shard: ShardId) -> Vec<SeenVolume> {
        let Some(model) = self.shards.get(&shard).map(|it| &it.model) else { return Vec::new() };
        let live = model.volumes.iter().filter(|(_, (name, _))| name.starts_with(SPARE_PREFIX));
        live.map(|(id, _)| id).chain(model.kept.keys()).filter_map(|id| model.seen(*id)).collect()
    }
}

impl Model {
    fn seen(&self, id: VolumeId) -> Option<SeenVolume> {
        let name_id = self.name_ids.get(&id).copied().unwrap_or(id);
        let is_deleted = self.kept.contains_key(&id);
        (is_deleted || self.volumes.contains_key(&id)).then_some(SeenVolume {
            id,
            name_id,
            is_deleted,
        })
    }

    /// The user always deletes by force, and with the snapshots.
    pub(super) fn guarded_delete(&mut self, index: LogIndex, delete: &GuardedDelete) {
        let id = delete.volume.id;
        if self.seen(id) != Some(delete.volume) {
            return;
        }
        self.bring_back(id);
        if delete.keep_until_ms == 0 {
            return self.delete(index, id, true);
        }
        self.discard_pending(id);
        let snapshots = self.snapshots_of(id);
        self.end_sessions(|session| snapshots.contains(&session.volume));
        let snapshots = snapshots.iter().filter_map(|id| self.snapshots.remove_entry(id)).collect();
        let name_and_sectors = self.volumes.remove(&id).expect("the volume was seen");
        self.kept.insert(id, Kept { name_and_sectors, snapshots });
    }

    pub(super) fn name_volume(&mut self, shard: ShardId, naming: &NameVolume<'_>) {
        let id = naming.volume.id;
        if self.seen(id) != Some(naming.volume)
            || self.volumes.values().any(|(name, _)| name == naming.name)
            || self.snapshots_of(id).into_iter().any(|snapshot| self.is_attached(snapshot))
        {
            return;
        }
        self.bring_back(id);
        let name_id = self.next_id(shard);
        self.name_ids.insert(id, name_id);
        self.volumes.entry(id).and_modify(|(name, _)| naming.name.clone_into(name));
    }

    fn bring_back(&mut self, id: VolumeId) {
        if let Some(Kept { name_and_sectors, snapshots }) = self.kept.remove(&id) {
            self.volumes.insert(id, name_and_sectors);
            self.snapshots.extend(snapshots);
        }
    }
}
