//! The snapshots of volumes: the effect of their commands, and queries. Reads take the id of a
//! snapshot wherever they take the id of a volume.

use std::ops::Range;

use nbd_model::command::{CreateSnapshotBody, UpdateSnapshotBody};
use nbd_model::limits::{CHUNK_BYTES, SNAPSHOTS_MAX, SNAPSHOTS_PER_VOLUME_MAX};
use nbd_model::outcome::shared_labels;
use nbd_model::{ChunkIndex, LogIndex, Outcome, Rejection, SessionId, SnapshotInfo, VolumeId};
use nbd_planted::{Fault, is_planted};

use super::layers::Overlays;
use super::plan::ReadError;
use super::reader::ShardReader;
use super::state::{Metadata, ShardState, changed_labels};
use crate::chunk::Target;
use crate::space::ReservationKind;

impl ShardState {
    /// Takes a snapshot of each volume, or of none. The time does not depend on the volumes' data.
    pub(super) fn create_snapshots(
        &mut self,
        index: LogIndex,
        now_ms: u64,
        body: CreateSnapshotBody<'_>,
    ) -> Outcome {
        let sizes = match self.check_new_snapshots(&body) {
            Ok(sizes) => sizes,
            Err(outcome) => return *outcome,
        };
        let CreateSnapshotBody { volumes, name, labels, key, fingerprint, is_automatic } = body;
        let labels = shared_labels(labels);
        let create = |(volume, size)| {
            self.metadata.volumes_created += 1;
            let info = SnapshotInfo {
                id: VolumeId::new(self.shard, self.metadata.volumes_created),
                volume,
                branch: volume,
                index,
                name: name.into(),
                size,
                labels: labels.clone(),
                created_ms: now_ms,
                key,
                fingerprint,
                is_automatic,
            };
            self.metadata.snapshots.insert(info.clone());
            if !is_planted(Fault::LayerLeftOpen) {
                self.active.close_layer(info.branch, index);
            }
            info
        };
        Outcome::SnapshotsCreated(volumes.into_iter().zip(sizes).map(create).collect())
    }

    /// Returns the size of each volume, or the outcome of a request that must have no effect.
    fn check_new_snapshots(&self, body: &CreateSnapshotBody<'_>) -> Result<Vec<u64>, Box<Outcome>> {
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
        let sizes = body.volumes.iter().map(|id| Some(metadata.volumes.get(*id)?.size));
        let sizes: Option<Vec<u64>> = sizes.collect();
        let sizes = sizes.ok_or_else(|| rejected(Rejection::UnknownVolume))?;
        if let Some(info) = body.volumes.iter().find_map(|id| snapshots.by_name(*id, body.name)) {
            return Err(Box::new(Outcome::SnapshotExists(info.clone())));
        }
        let ids_left = (u32::MAX - metadata.volumes_created) as usize;
        let is_full = |id: &VolumeId| snapshots.count_of(*id) >= SNAPSHOTS_PER_VOLUME_MAX;
        if sizes.len() > ids_left
            || snapshots.len() + sizes.len() > SNAPSHOTS_MAX
            || body.volumes.iter().any(is_full)
        {
            return Err(rejected(Rejection::LimitReached));
        }
        Ok(sizes)
    }

    /// Deletes a snapshot. Its name is free at once, and reclaim frees its slots later.
    pub(super) fn delete_snapshot(&mut self, id: VolumeId, force: bool) -> Outcome {
        if self.metadata.snapshots.get(id).is_none() {
            return Outcome::Rejected(Rejection::UnknownVolume);
        }
        let is_attached = self.metadata.sessions.of_volume(id, SessionId::NONE).next().is_some();
        if is_attached && !force {
            return Outcome::Rejected(Rejection::Attached);
        }
        let sessions_ended = u32::try_from(self.remove_snapshot(id)).expect("sessions are bounded");
        Outcome::SnapshotDeleted { sessions_ended }
    }

    /// Removes a snapshot and its sessions. Returns the number of those sessions.
    pub(super) fn remove_snapshot(&mut self, id: VolumeId) -> usize {
        self.metadata.snapshots.remove(id);
        self.active.expect_free_slots();
        self.metadata.sessions.remove_of(id)
    }

    /// The volume or snapshot with this id, and its size.
    pub(crate) fn target(&self, id: VolumeId) -> Option<(Target, u64)> {
        if let Some(volume) = self.metadata.volumes.get(id) {
            return Some((Target::volume(id), volume.size));
        }
        let snapshot = self.metadata.snapshots.readable(id)?;
        Some((Target { id, branch: snapshot.branch, index: Some(snapshot.index) }, snapshot.size))
    }

    /// The newest index below `end` whose content the running or the next checkpoint preserves.
    pub(crate) fn newest_reference(&self, branch: VolumeId, end: LogIndex) -> Option<LogIndex> {
        let frozen = self.frozen.as_ref().map(|frozen| &frozen.metadata.references);
        let both = frozen.into_iter().chain([self.metadata.snapshots.references()]);
        both.filter_map(|references| references.newest_before(branch, end)).max()
    }
}

impl Metadata {
    pub(super) fn update_snapshot(&mut self, id: VolumeId, body: UpdateSnapshotBody) -> Outcome {
        let unknown = Outcome::Rejected(Rejection::UnknownVolume);
        let Some(old) = self.snapshots.get(id) else { return unknown };
        match changed_labels(&old.labels, body.set_labels, &body.remove_labels) {
            Some(labels) => {
                self.snapshots.set_labels(id, labels).map_or(unknown, Outcome::SnapshotChanged)
            }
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

    /// The snapshot of `volume` with this name.
    #[must_use]
    pub fn snapshot_by_name(&self, volume: VolumeId, name: &str) -> Option<SnapshotInfo> {
        self.shard.state.read().metadata.snapshots.by_name(volume, name).cloned()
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
        self.shard.base.preserved_counts().of_shard(self.shard.id) * CHUNK_BYTES
    }

    /// The number of snapshots of all volumes.
    #[must_use]
    pub fn snapshot_count(&self) -> usize {
        self.shard.state.read().metadata.snapshots.len()
    }

    /// The bytes in the data file that only snapshots of `volume` occupy, as of the last
    /// checkpoint. Includes deleted snapshots until they are reclaimed.
    #[must_use]
    pub fn preserved_bytes(&self, volume: VolumeId) -> u64 {
        self.shard.base.preserved_counts().of(volume) * CHUNK_BYTES
    }

    /// Whether so many snapshots of `volume` wait for a checkpoint that the leader should delay the
    /// next one; see [`crate::limits::LAYERS_MAX`].
    #[must_use]
    pub fn has_too_many_layers(&self, volume: VolumeId) -> bool {
        let state = self.shard.state.read();
        let Overlays { active, frozen } = Overlays::of(&state, volume);
        active.closed() + frozen.closed() >= crate::limits::LAYERS_MAX
    }

    /// The index of the newest snapshot of `volume`. Chunks that have not changed since then share
    /// their slot with the snapshot.
    pub(super) fn shared_until(&self, volume: VolumeId) -> Option<LogIndex> {
        self.shard.state.read().newest_reference(volume, LogIndex(u64::MAX))
    }

    /// The number of chunks in the range that need a new slot, if the volume's newest snapshot has
    /// the index `snapshot`. **Blocks** on the metadata database.
    pub(super) fn slots_needed_after(
        &self,
        snapshot: LogIndex,
        volume: VolumeId,
        chunks: &Range<ChunkIndex>,
        kind: ReservationKind,
    ) -> Result<u64, ReadError> {
        let (claimed, is_changed) = {
            let state = self.shard.state.read();
            let overlays = Overlays::of(&state, volume);
            let open = overlays.active.open().into_iter();
            let claimed: Vec<_> = open.flat_map(|layer| layer.chunks_within(chunks)).collect();
            (claimed, !overlays.chunk(chunks.start).is_empty())
        };
        let reader = self.shard.base.database().read()?;
        // The range of a trim is a single chunk. Trimming a part of a hole leaves a hole.
        if kind == ReservationKind::Trim
            && !is_changed
            && reader.chunk((volume, chunks.start))?.is_none()
        {
            return Ok(0);
        }
        let mut needed = chunks.end.0 - chunks.start.0 - claimed.len() as u64;
        for row in reader.range(volume, chunks)? {
            let (chunk, stored) = row?;
            let has_own_slot = stored.last_index > snapshot;
            needed -= u64::from(has_own_slot && claimed.binary_search(&chunk).is_err());
        }
        Ok(needed)
    }
}
