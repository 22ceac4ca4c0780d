//! The snapshots of volumes: the effect of their commands, and queries. Reads take the id of a
//! snapshot wherever they take the id of a volume.

use std::collections::BTreeSet;

use nbd_model::command::{CreateSnapshotBody, UpdateSnapshotBody};
use nbd_model::limits::{CHUNK_BYTES, SNAPSHOTS_MAX, SNAPSHOTS_PER_VOLUME_MAX};
use nbd_model::outcome::shared_labels;
use nbd_model::{
    Labels, LogIndex, Outcome, Rejection, SessionId, SnapshotInfo, VolumeId, VolumeInfo,
};
use nbd_planted::{Fault, is_planted};

use super::layers::Overlays;
use super::reader::ShardReader;
use super::state::{Metadata, ShardState, changed_labels};
use crate::chunk::Target;
use crate::chunk::meta::ChunkKey;

impl ShardState {
    /// Takes a snapshot of each volume, or of none. The time does not depend on the volumes' data.
    pub(super) fn create_snapshots(
        &mut self,
        index: LogIndex,
        now_ms: u64,
        body: CreateSnapshotBody<'_>,
    ) -> Outcome {
        let volumes = match self.check_new_snapshots(&body) {
            Ok(volumes) => volumes,
            Err(outcome) => return *outcome,
        };
        let CreateSnapshotBody { name, labels, key, fingerprint, is_automatic, .. } = body;
        let labels = shared_labels(labels);
        let create = |volume| {
            let (plain, labels) = (self.new_snapshot(volume, index, name, now_ms), labels.clone());
            self.add_snapshot(SnapshotInfo { labels, key, fingerprint, is_automatic, ..plain })
        };
        Outcome::SnapshotsCreated(volumes.iter().map(create).collect())
    }

    /// Takes the next id for a snapshot or branch; see [`Metadata::check_limits`].
    pub(super) const fn next_id(&mut self) -> VolumeId {
        self.metadata.volumes_created += 1;
        VolumeId::new(self.shard, self.metadata.volumes_created)
    }

    /// Describes a snapshot without labels or a key, for [`Self::add_snapshot`].
    pub(super) fn new_snapshot(
        &mut self,
        volume: &VolumeInfo,
        index: LogIndex,
        name: &str,
        now_ms: u64,
    ) -> SnapshotInfo {
        SnapshotInfo {
            id: self.next_id(),
            volume: volume.id,
            branch: volume.branch,
            index,
            name: name.into(),
            size: volume.size,
            labels: shared_labels(Labels::new()),
            created_ms: now_ms,
            key: 0,
            fingerprint: 0,
            is_automatic: false,
            parent: volume.parent,
            is_hidden: false,
            group: None,
        }
    }

    pub(super) fn add_snapshot(&mut self, info: SnapshotInfo) -> SnapshotInfo {
        self.metadata.snapshots.insert(info.clone());
        if !is_planted(Fault::LayerLeftOpen) {
            self.active.close_layer(info.branch, info.index);
        }
        info
    }

    /// Returns the volumes, or the outcome of a request that must have no effect.
    fn check_new_snapshots(
        &self,
        body: &CreateSnapshotBody<'_>,
    ) -> Result<Vec<VolumeInfo>, Box<Outcome>> {
        let (metadata, snapshots) = (&self.metadata, &self.metadata.snapshots);
        let rejected = |rejection| Box::new(Outcome::Rejected(rejection));
        let earlier: Vec<_> = snapshots.by_key(body.key).cloned().collect();
        match earlier.first() {
            None => {}
            Some(first) if first.fingerprint == body.fingerprint => {
                return Err(Box::new(Outcome::SnapshotsRepeated(earlier)));
            }
            Some(_) => return Err(rejected(Rejection::KeyReused)),
        }
        let volumes = body.volumes.iter().map(|id| metadata.live_volume(*id).cloned());
        let volumes: Option<Vec<_>> = volumes.collect();
        let volumes = volumes.ok_or_else(|| rejected(Rejection::UnknownVolume))?;
        if let Some(info) = body.volumes.iter().find_map(|id| snapshots.by_name(*id, body.name)) {
            return Err(Box::new(Outcome::SnapshotExists(Box::new(info.clone()))));
        }
        if volumes.iter().any(VolumeInfo::is_unfinished) {
            return Err(rejected(Rejection::Unfinished));
        }
        metadata.check_limits(&body.volumes, 0).map_err(rejected)?;
        Ok(volumes)
    }

    /// Deletes a snapshot. Its name is free at once, and reclaim frees its slots later.
    pub(super) fn delete_snapshot(
        &mut self,
        id: VolumeId,
        force: bool,
        when_unused: bool,
    ) -> Outcome {
        let Some(snapshot) = self.metadata.snapshots.get(id) else {
            return Outcome::Rejected(Rejection::UnknownVolume);
        };
        if !when_unused && !self.metadata.clones_of(snapshot).is_empty() {
            return Outcome::Rejected(Rejection::HasClones);
        }
        if let Err(rejection) = self.metadata.give_up_snapshot(snapshot.volume, id, force) {
            return Outcome::Rejected(rejection);
        }
        let is_attached = self.metadata.sessions.of_volume(id, SessionId::NONE).next().is_some();
        if is_attached && !force {
            return Outcome::Rejected(Rejection::Attached);
        }
        let sessions_ended = u32::try_from(self.remove_snapshot(id)).expect("sessions are bounded");
        Outcome::SnapshotDeleted { sessions_ended }
    }

    /// Removes or hides a snapshot, and ends its sessions. Returns the number of those sessions.
    fn remove_snapshot(&mut self, id: VolumeId) -> usize {
        self.hide_snapshot(id);
        self.metadata.sessions.remove_of(id)
    }

    /// The volume or snapshot with this id, and its size. The snapshot may be hidden.
    pub(crate) fn target(&self, id: VolumeId) -> Option<(Target, u64)> {
        if let Some(volume) = self.metadata.volumes.get(id) {
            return Some((Target::volume(volume), volume.size));
        }
        self.metadata.snapshots.readable(id).map(|it| (Target::snapshot(it), it.size))
    }

    /// Like [`Self::target`], but without hidden or pending snapshots, or what a deleted volume
    /// has.
    pub(super) fn visible_target(&self, id: VolumeId) -> Option<(Target, u64)> {
        let is_visible = || self.metadata.snapshots.get(id).is_some();
        let target = self.target(id).filter(|_| !self.metadata.is_of_deleted(id));
        target.filter(|(target, _)| target.index.is_none() || is_visible())
    }

    /// What the key of a chunk names: a snapshot, or else a branch. A resync stores chunks of
    /// branches that no applied entry has created yet.
    pub(crate) fn stored_target(&self, id: VolumeId) -> Target {
        self.metadata.snapshots.readable(id).map_or_else(|| Target::branch(id), Target::snapshot)
    }

    /// The newest index below `end` whose content the running or the next checkpoint preserves.
    pub(crate) fn newest_reference(&self, branch: VolumeId, end: LogIndex) -> Option<LogIndex> {
        let frozen = self.frozen.as_ref().map(|frozen| &frozen.metadata.references);
        let listed = self.with_outgoing().map(|it| it.snapshots.references());
        let all = frozen.into_iter().chain(listed).chain([self.active.parents()]);
        all.filter_map(|references| references.newest_before(branch, end)).max()
    }
}

impl Metadata {
    /// Checks that each of `volumes` can get one more snapshot, and that `more_ids` ids remain.
    pub(super) fn check_limits(
        &self,
        volumes: &[VolumeId],
        more_ids: usize,
    ) -> Result<(), Rejection> {
        let ids_left = (u32::MAX - self.volumes_created) as usize;
        let has_room = |id: &VolumeId| self.snapshots.count_of(*id) < SNAPSHOTS_PER_VOLUME_MAX;
        let fits = volumes.len() + more_ids <= ids_left
            && self.snapshots.len() + volumes.len() <= SNAPSHOTS_MAX
            && volumes.iter().all(has_room);
        if fits { Ok(()) } else { Err(Rejection::LimitReached) }
    }

    pub(super) fn update_snapshot(&mut self, id: VolumeId, body: UpdateSnapshotBody) -> Outcome {
        let unknown = Outcome::Rejected(Rejection::UnknownVolume);
        let Some(old) = self.snapshots.get(id) else { return unknown };
        match changed_labels(&old.labels, body.set_labels, &body.remove_labels) {
            Some(labels) => self
                .snapshots
                .set_labels(id, labels)
                .map(Box::new)
                .map_or(unknown, Outcome::SnapshotChanged),
            None => Outcome::Rejected(Rejection::LimitReached),
        }
    }
}

impl ShardReader {
    /// The snapshot with this id.
    #[must_use]
    pub fn volume_snapshot(&self, id: VolumeId) -> Option<SnapshotInfo> {
        self.shard.state.read().metadata.snapshots.get(id).cloned()
    }

    /// The snapshot of `volume` with this name, if its content can be read.
    ///
    /// A released snapshot stays listed if the log with its deletion is discarded. The leader must
    /// not attach it, clone it or roll back to it. The log cannot refuse these commands, because a
    /// replay must repeat those that came before the deletion.
    #[must_use]
    pub fn snapshot_by_name(&self, volume: VolumeId, name: &str) -> Option<SnapshotInfo> {
        let state = self.shard.state.read();
        let snapshots = &state.metadata.snapshots;
        let info = snapshots.get(snapshots.by_name(volume, name)?.id)?;
        let (target, _) = state.target(info.id)?;
        state.ancestors(target).is_ok().then(|| info.clone())
    }

    /// The snapshots of `volume`, oldest first.
    #[must_use]
    pub fn snapshots_of(&self, volume: VolumeId) -> Vec<SnapshotInfo> {
        let mut found: Vec<_> =
            self.shard.state.read().metadata.snapshots.of_volume(volume).cloned().collect();
        found.sort_unstable_by_key(|info| info.index);
        found
    }

    /// At most `limit` snapshots of any volume with higher ids than `after`, oldest first, and
    /// whether there may be more. Pass `VolumeId(0)` for the first page.
    #[must_use]
    pub fn snapshots_after(&self, after: VolumeId, limit: usize) -> (Vec<SnapshotInfo>, bool) {
        let state = self.shard.state.read();
        let found: Vec<_> =
            state.metadata.snapshots.created_after(after).take(limit).cloned().collect();
        let more = found.len() == limit;
        (found, more)
    }

    /// The sum of [`Self::preserved_bytes`] over all volumes, including deleted ones.
    #[must_use]
    pub fn preserved_total(&self) -> u64 {
        let (base, ids) = (&self.shard.base, self.shard.base.ids_of(self.shard.id));
        let holes = base.preserved_holes().total(&ids);
        base.preserved_counts().total(&ids).saturating_sub(holes) * CHUNK_BYTES
    }

    /// Whether a snapshot was deleted since the last checkpoint began. Its slots are reclaimed only
    /// after the next checkpoint.
    #[must_use]
    pub fn has_deleted_snapshots(&self) -> bool {
        self.shard.state.read().metadata.snapshots.has_released()
    }

    /// Like [`Self::has_deleted_snapshots`], also for deleted and rolled back volumes.
    #[must_use]
    pub fn has_deletions(&self) -> bool {
        self.has_deleted_snapshots() || self.shard.state.read().active.has_retired()
    }

    /// Whether deleted snapshots or volumes may still free slots on this node.
    #[must_use]
    pub fn is_reclaiming(&self) -> bool {
        // A deletion passes through these three states in this order.
        let (is_waiting, space) = (self.has_deletions(), &self.shard.space);
        let is_frozen = self.shard.state.read().frozen.as_ref().is_some_and(|frozen| {
            !frozen.metadata.snapshots.released.is_empty() || frozen.overlay.has_retired()
        });
        // A checkpoint that lacks space has freed all that it can, but its state stays frozen.
        is_waiting || (is_frozen && !space.checkpoint_lacks_space()) || space.is_reclaimable()
    }

    /// The number of snapshots of all volumes.
    #[must_use]
    pub fn snapshot_count(&self) -> usize {
        self.shard.state.read().metadata.snapshots.visible()
    }

    /// The bytes in the data file that only snapshots of `volume` occupy, as of the last
    /// checkpoint. Includes hidden snapshots, and usually deleted ones until they are reclaimed.
    #[must_use]
    pub fn preserved_bytes(&self, volume: VolumeId) -> u64 {
        let mut branches = BTreeSet::from([volume, self.branch_of(volume)]);
        {
            let snapshots = &self.shard.state.read().metadata.snapshots;
            let all = snapshots.of_volume(volume).chain(snapshots.hidden_of(volume));
            branches.extend(all.map(|snapshot| snapshot.branch));
        }
        let (rows, holes) = (self.shard.base.preserved_counts(), self.shard.base.preserved_holes());
        let slots = |branch| rows.of(branch).saturating_sub(holes.of(branch));
        branches.into_iter().map(slots).sum::<u64>() * CHUNK_BYTES
    }

    /// The bytes of `branch` in the data file, without those that only snapshots need.
    pub(super) fn checkpointed_bytes(&self, branch: VolumeId) -> u64 {
        self.shard.base.counts().of(branch) * CHUNK_BYTES
    }

    /// The branch of `volume`, or the id itself if no such volume exists.
    pub(super) fn branch_of(&self, volume: VolumeId) -> VolumeId {
        self.shard.state.read().metadata.volumes.get(volume).map_or(volume, |it| it.branch)
    }

    /// Whether so many snapshots of `volume` wait for a checkpoint that the leader should delay the
    /// next one; see [`crate::limits::LAYERS_MAX`].
    #[must_use]
    pub fn has_too_many_layers(&self, volume: VolumeId) -> bool {
        let branch = self.branch_of(volume);
        let state = self.shard.state.read();
        let Overlays { active, frozen } = Overlays::of(&state, branch);
        active.closed() + frozen.closed() >= crate::limits::LAYERS_MAX
    }

    /// The index of the newest snapshot of `volume`. Chunks that have not changed since then share
    /// their slot with the snapshot.
    pub(super) fn shared_until(&self, volume: VolumeId) -> Option<LogIndex> {
        self.shard.state.read().newest_reference(volume, LogIndex(u64::MAX))
    }

    /// The key of the history that has the chunk of a branch or snapshot.
    #[must_use]
    pub fn history_key(&self, (id, chunk): ChunkKey) -> ChunkKey {
        (self.shard.state.read().stored_target(id).branch, chunk)
    }

    /// Whether a snapshot of `branch` is newer than entry `index`. A later version of a chunk is
    /// then no substitute for the version of that entry.
    #[must_use]
    pub fn has_snapshot_after(&self, branch: VolumeId, index: LogIndex) -> bool {
        self.shared_until(branch) > Some(index)
    }
}
