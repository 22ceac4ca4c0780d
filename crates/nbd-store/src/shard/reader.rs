//! Queries on a shard: metadata, read plans, and the space that a mutation needs.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use nbd_model::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK, CHUNK_BYTES, READ_BYTES_MAX, to_usize};
use nbd_model::{
    ChunkIndex, ClusterId, Extent, FormatLevel, Formation, LogIndex, Membership, NodeName,
    ReplicaId, ReplicaInfo, SessionId, SessionInfo, ShardId, VolumeId, VolumeInfo,
};

use super::Shard;
use super::ancestry::Ancestry;
use super::layers::Overlays;
use super::plan::{BlockSource, ReadError, ReadPlan};
use super::state::ShardState;
use super::status;
use crate::chunk::Target;
use crate::chunk::database::{ChunkReader, MetadataError};
use crate::chunk::meta::{ChunkMeta, StoredBlock};
use crate::limits::{SCANNED_PER_LOCK, STATUS_CHUNKS_MAX};
use crate::overlay::ZeroKind;
use crate::space::{ReservationKind, ReservationResult};

/// The longest range whose chunks are looked up one by one through the cache. Longer ranges use a
/// table scan, because a write-zeroes can have any length.
const POINT_LOOKUPS_MAX: u64 = 64;

/// Reads the current state of a shard. Clones are cheap and may be used from any thread.
#[derive(Debug, Clone)]
pub struct ShardReader {
    pub(crate) shard: Arc<Shard>,
}

impl BlockSource {
    /// The source of `block` in the base layer.
    pub(super) fn in_base(meta: Option<ChunkMeta>, block: usize) -> Self {
        match meta.map_or(StoredBlock::Hole, |meta| meta.block(block)) {
            StoredBlock::Hole => Self::Hole,
            StoredBlock::Zero => Self::Zero,
            StoredBlock::Data { offset, crc } => Self::Slot { offset, crc },
        }
    }
}

impl ShardReader {
    pub(crate) const fn new(shard: Arc<Shard>) -> Self {
        Self { shard }
    }

    /// The id of the shard.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.shard.id
    }

    /// Makes metadata writes fail on a full disk instead of waiting, so that the node can stop.
    pub fn stop_waiting_for_space(&self) {
        self.shard.base.database().stop_waiting_for_space();
    }

    /// The last entry applied.
    #[must_use]
    pub fn applied(&self) -> LogIndex {
        self.shard.state.read().metadata.applied
    }

    /// The term of the last entry applied.
    #[must_use]
    pub fn applied_term(&self) -> nbd_model::Term {
        self.shard.state.read().metadata.applied_term
    }

    /// The replicated counter.
    #[must_use]
    pub fn counter(&self) -> i64 {
        self.shard.state.read().metadata.counter
    }

    /// The group's members as of the last entry applied.
    #[must_use]
    pub fn membership(&self) -> Membership {
        self.shard.state.read().metadata.members.membership.clone()
    }

    /// The registered replicas, ordered by id.
    #[must_use]
    pub fn replicas(&self) -> Vec<ReplicaInfo> {
        self.shard.state.read().metadata.members.replicas.values().cloned().collect()
    }

    /// This replica's id and its view of the group. `None` until the shard is formed.
    #[must_use]
    pub fn formation(&self) -> Option<Formation> {
        let state = self.shard.state.read();
        state.replica.map(|replica| state.metadata.members.formation(replica))
    }

    /// The volume with this id.
    #[must_use]
    pub fn volume(&self, id: VolumeId) -> Option<VolumeInfo> {
        self.shard.state.read().metadata.volumes.get(id).cloned()
    }

    /// The volume with this name. Like the lists of volumes, this hides pending clones.
    #[must_use]
    pub fn volume_by_name(&self, name: &str) -> Option<VolumeInfo> {
        let state = self.shard.state.read();
        state.metadata.volumes.by_name(name).filter(|volume| !volume.needs_redirect).cloned()
    }

    /// All volumes, oldest first. Concurrent creations and deletions may or may not appear.
    #[must_use]
    pub fn volumes(&self) -> Vec<VolumeInfo> {
        let (mut found, mut more) = self.volumes_after(VolumeId(0), SCANNED_PER_LOCK);
        while more && let Some(last) = found.last().map(|volume| volume.id) {
            let (page, is_more) = self.volumes_after(last, SCANNED_PER_LOCK);
            found.extend(page);
            more = is_more;
        }
        found
    }

    /// At most `limit` volumes with higher ids than `after`, oldest first, and whether there may be
    /// more.
    #[must_use]
    pub fn volumes_after(&self, after: VolumeId, limit: usize) -> (Vec<VolumeInfo>, bool) {
        let state = self.shard.state.read();
        let volumes = state.metadata.volumes.created_after(after);
        let found: Vec<_> = volumes.filter(|it| !it.needs_redirect).take(limit).cloned().collect();
        let more = found.len() == limit;
        (found, more)
    }

    /// The number of volumes.
    #[must_use]
    pub fn volume_count(&self) -> usize {
        self.shard.state.read().metadata.volumes.len()
    }

    /// The total size of all volumes in bytes, including unallocated ranges.
    #[must_use]
    pub fn provisioned_bytes(&self) -> u64 {
        self.shard.state.read().metadata.volumes.provisioned_bytes()
    }

    /// The bytes that `volume` occupies in the data file, a multiple of 64 KiB. Includes new chunks
    /// that are not flushed yet. Trims and deletions count only after the next checkpoint.
    /// Inherited chunks do not count.
    /// **Blocks** to look up each changed chunk.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn allocated_bytes(&self, volume: VolumeId) -> Result<u64, ReadError> {
        let branch = self.branch_of(volume);
        let new = self.unallocated_in_overlays(Some(branch))?;
        Ok((self.shard.base.counts().of(branch) + new) * CHUNK_BYTES)
    }

    /// The sum of [`Self::allocated_bytes`] and [`Self::preserved_bytes`] over all volumes.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn allocated_total(&self) -> Result<u64, ReadError> {
        let new = self.unallocated_in_overlays(None)?;
        let stored = self.shard.base.counts().of_shard(self.shard.id);
        Ok((stored + new) * CHUNK_BYTES + self.preserved_total())
    }

    /// Counts the chunks that have content in the overlays but no slot, in one volume or in all.
    fn unallocated_in_overlays(&self, only: Option<VolumeId>) -> Result<u64, ReadError> {
        let mut found: Vec<(VolumeId, ChunkIndex)> = Vec::new();
        let mut zeroed: Vec<(VolumeId, Range<u64>)> = Vec::new();
        let mut unallocated = 0;
        {
            let state = self.shard.state.read();
            let frozen = state.frozen.as_ref().map(|frozen| &frozen.overlay);
            for overlay in [Some(&state.active), frozen].into_iter().flatten() {
                let one = only
                    .into_iter()
                    .flat_map(|id| overlay.layers(id).oldest_first().map(move |layer| (id, layer)));
                let all = only.is_none().then(|| overlay.volumes()).into_iter().flatten();
                for (id, volume) in one.chain(all) {
                    let ranges = volume.cleared().filter(|(_, range)| range.kind == ZeroKind::Zero);
                    zeroed.extend(ranges.map(|(start, range)| (id, start.0..range.end.0)));
                    let chunks = volume.chunks().filter(|(_, chunk)| !chunk.is_hole());
                    found.extend(chunks.map(|(at, _)| (id, at)));
                    unallocated += volume.copied_chunks();
                }
            }
        }
        // Sort outside the lock, because the lock stalls the thread that applies entries.
        let mut changed: BTreeMap<VolumeId, BTreeSet<ChunkIndex>> = BTreeMap::new();
        for (id, at) in found {
            changed.entry(id).or_default().insert(at);
        }
        for (volume, mut chunks) in changed {
            for (_, range) in zeroed.iter().filter(|(of, _)| *of == volume) {
                chunks
                    .extract_if(ChunkIndex(range.start)..ChunkIndex(range.end), |_| true)
                    .for_each(drop);
            }
            let metas = self.shard.base.load(volume, chunks)?;
            unallocated +=
                metas.iter().filter(|(_, stored)| lacks_slot(stored.as_ref())).count() as u64;
        }
        for (volume, range) in zeroed {
            unallocated += self.unallocated_chunks(volume, range)?;
        }
        Ok(unallocated)
    }

    /// All open sessions.
    #[must_use]
    pub fn sessions(&self) -> Vec<SessionInfo> {
        let state = self.shard.state.read();
        state.metadata.sessions.iter().map(|(id, session)| session.info(id)).collect()
    }

    /// The subset of `sessions` that is not open.
    #[must_use]
    pub fn not_open(&self, sessions: impl IntoIterator<Item = SessionId>) -> BTreeSet<SessionId> {
        let state = self.shard.state.read();
        let is_open = |id: &SessionId| state.metadata.sessions.get(*id).is_some();
        sessions.into_iter().filter(|id| !is_open(id)).collect()
    }

    /// The session with this id.
    #[must_use]
    pub fn session(&self, id: SessionId) -> Option<SessionInfo> {
        self.shard.state.read().metadata.sessions.get(id).map(|session| session.info(id))
    }

    /// The number of open sessions.
    #[must_use]
    pub fn session_count(&self) -> usize {
        self.shard.state.read().metadata.sessions.len()
    }

    /// The number of open sessions on `volume`.
    #[must_use]
    pub fn sessions_of(&self, volume: VolumeId) -> usize {
        let state = self.shard.state.read();
        state.metadata.sessions.of_volume(volume, SessionId::NONE).count()
    }

    /// Returns up to `limit` sessions with ids above `after`, in order, and whether more may
    /// follow. `volume` is an optional filter. Pass [`SessionId::NONE`] for the first page.
    #[must_use]
    pub fn sessions_after(
        &self,
        volume: Option<VolumeId>,
        after: SessionId,
        limit: usize,
    ) -> (Vec<SessionInfo>, bool) {
        let state = self.shard.state.read();
        let sessions = &state.metadata.sessions;
        let found: Vec<SessionInfo> = match volume {
            None => {
                sessions.after(after).take(limit).map(|(id, session)| session.info(id)).collect()
            }
            Some(volume) => {
                let ids = sessions.of_volume(volume, after).take(limit);
                ids.filter_map(|id| Some(sessions.get(id)?.info(id))).collect()
            }
        };
        let more = found.len() == limit;
        (found, more)
    }

    /// Nodes that are cordoned, by name.
    #[must_use]
    pub fn cordoned(&self) -> BTreeSet<NodeName> {
        self.shard.state.read().metadata.members.cordoned.clone()
    }

    /// The shard's format level, as of the last entry applied.
    #[must_use]
    pub fn format_level(&self) -> FormatLevel {
        self.shard.state.read().metadata.members.level
    }

    /// The cluster ID in the shard's log. The file `cluster-id` of a restored copy overrides it.
    #[must_use]
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.shard.state.read().metadata.members.cluster_id
    }

    /// Whether this shard has recorded that all shards have the cluster ID.
    #[must_use]
    pub fn is_id_in_all_shards(&self) -> bool {
        self.shard.state.read().metadata.members.id_in_all_shards
    }

    /// Whether an operator has removed `node`, and has not added it again.
    #[must_use]
    pub fn is_barred(&self, node: &NodeName) -> bool {
        self.shard.state.read().metadata.members.barred.contains(node)
    }

    /// Whether `node` is cordoned.
    #[must_use]
    pub fn is_cordoned(&self, node: &NodeName) -> bool {
        self.shard.state.read().metadata.members.cordoned.contains(node)
    }

    /// Maps each member that is being replaced to its replacement.
    #[must_use]
    pub fn replacements(&self) -> BTreeMap<ReplicaId, ReplicaId> {
        self.shard.state.read().metadata.members.replacements.clone()
    }

    /// Locates the current content of `[offset, offset + len)`, which the returned plan then
    /// fetches. Does no I/O, and takes about a microsecond per block. Drop the plan soon, because
    /// checkpoints wait for older plans. `volume` may be the id of a snapshot.
    ///
    /// # Errors
    /// [`ReadError::UnknownVolume`], [`ReadError::PastEnd`] (also for an empty range) and
    /// [`ReadError::TooLong`].
    pub fn resolve(&self, volume: VolumeId, offset: u64, len: u64) -> Result<ReadPlan, ReadError> {
        let state = self.shard.state.read();
        let target = check_range(&state, volume, offset, len)?;
        if len > READ_BYTES_MAX {
            return Err(ReadError::TooLong);
        }
        let overlays = Overlays::seen_by(&state, target);
        let (first, end) = (offset / BLOCK_BYTES, (offset + len).div_ceil(BLOCK_BYTES));
        let per_chunk = BLOCKS_PER_CHUNK as u64;
        let chunks = first / per_chunk..end.div_ceil(per_chunk);
        let ancestry =
            if target.may_inherit { Ancestry::of(&state, target, chunks)? } else { None };
        let mut sources = Vec::with_capacity(to_usize(end - first));
        let mut block = first;
        while block < end {
            let chunk = ChunkIndex(block / per_chunk);
            let layers = overlays.chunk(chunk);
            // The plan resolves the stored chunks of a target with ancestors.
            let mut looked_up = ancestry.as_ref().map(|_| None);
            let mut stored =
                || *looked_up.get_or_insert_with(|| self.shard.base.cached_in(target, chunk));
            let chunk_end = end.min((chunk.0 + 1) * per_chunk);
            for block in block..chunk_end {
                sources.push(layers.source(to_usize(block % per_chunk), &mut stored));
            }
            block = chunk_end;
        }
        let pin = Arc::clone(&state.pin);
        drop(state);
        Ok(ReadPlan::new(Arc::clone(&self.shard), pin, target, offset, len, sources)
            .inheriting(ancestry))
    }

    /// Reports the holes and zeroes of the range in 4 KiB units, with equal neighbours merged.
    /// Returns at least one extent and at most `extents_max`, which may cover less than `len`.
    /// **Blocks** on the metadata database.
    ///
    /// # Errors
    /// As [`ShardReader::resolve`] (of any length), or a failure of the database.
    pub fn block_status(
        &self,
        volume: VolumeId,
        offset: u64,
        len: u64,
        extents_max: usize,
    ) -> Result<Vec<Extent>, ReadError> {
        let state = self.shard.state.read();
        let target = check_range(&state, volume, offset, len)?;
        let scan = |chain: &[Target]| {
            let bytes = offset..offset + len;
            status::block_status(&self.shard, chain, bytes, extents_max, STATUS_CHUNKS_MAX)
        };
        if !target.may_inherit {
            drop(state);
            return scan(&[target]);
        }
        let chain = [vec![target], state.ancestors(target)?].concat();
        // A flatten may end meanwhile. The pin keeps the former parent from being reclaimed.
        let _pin = (chain.len() > 1).then(|| Arc::clone(&state.pin));
        drop(state);
        let extents = scan(&chain)?;
        // A deletion or rollback may have removed the content meanwhile.
        let now = self.shard.state.read().target(volume);
        now.filter(|(now, _)| now.branch == target.branch)
            .map(|_| extents)
            .ok_or(ReadError::UnknownVolume)
    }

    /// Reserves disk space for a mutation. If space is short or a clone is trimmed, this
    /// **blocks** to check which chunks already have a slot. Hold the reservation until the
    /// mutation is applied or abandoned.
    ///
    /// # Errors
    /// As [`ShardReader::resolve`], or a failure of the disk or the database.
    pub fn reserve(
        &self,
        volume: VolumeId,
        offset: u64,
        len: u64,
        kind: ReservationKind,
    ) -> Result<ReservationResult, ReadError> {
        if let Some(reservation) = self.shard.space.try_reserve(offset, len, kind) {
            return Ok(ReservationResult::Reserved(reservation));
        }
        let unallocated = self.slots_needed(volume, offset, len, kind)?;
        if self.shard.space.log_is_for_trims_only(kind) {
            return Ok(if unallocated == 0 {
                ReservationResult::RetryLater
            } else {
                ReservationResult::NoSpace
            });
        }
        // A long trim gets here even if space is plentiful, and should not scan the overlays.
        if kind.frees_space()
            && let Some(reservation) = self.shard.space.reserve_slots(unallocated, 0)
        {
            return Ok(ReservationResult::Reserved(reservation));
        }
        let allocated = self.pending_allocated()?;
        self.shard.space.reserve_exact(unallocated, allocated).map_err(ReadError::Io)
    }

    /// The number of new slots that a mutation needs. Excludes chunks with content in the overlays,
    /// whose space is already claimed. Includes chunks that share their slot with a snapshot, even
    /// if they are only trimmed in part, and the space of hole rows. **Blocks** on the metadata
    /// database.
    ///
    /// # Errors
    /// As [`ShardReader::reserve`].
    pub fn slots_needed(
        &self,
        volume: VolumeId,
        offset: u64,
        len: u64,
        kind: ReservationKind,
    ) -> Result<u64, ReadError> {
        let target = check_range(&self.shard.state.read(), volume, offset, len)?;
        let volume = target.branch;
        let mut needed = self.slots_for_hole_rows(target, kind.holes(offset, len))?;
        // An inherited chunk needs a slot under the same conditions as a shared one.
        let snapshot =
            self.shared_until(volume).or_else(|| target.may_inherit.then_some(LogIndex::ZERO));
        for range in kind.chunks(offset, len, snapshot.is_some()) {
            let chunks = ChunkIndex(range.start)..ChunkIndex(range.end);
            if let Some(snapshot) = snapshot {
                needed += self.slots_needed_after(snapshot, target, &chunks, kind)?;
                continue;
            }
            if range.end - range.start <= POINT_LOOKUPS_MAX {
                let metas = self.shard.base.load(volume, range.map(ChunkIndex))?;
                let state = self.shard.state.read();
                let overlays = Overlays::of(&state, volume);
                let is_new = |(at, stored): &&(_, Option<ChunkMeta>)| {
                    stored.is_none() && !overlays.chunk(*at).has_content()
                };
                needed += metas.iter().filter(is_new).count() as u64;
                continue;
            }
            let reader = self.shard.base.database().read()?;
            needed += range.end - range.start - count_allocated(&reader, volume, &chunks)?;
            for at in self.written(volume, &chunks) {
                needed -= u64::from(reader.chunk((volume, at))?.is_none());
            }
        }
        Ok(needed)
    }

    /// The chunks of a range that were written since the last checkpoint.
    fn written(&self, volume: VolumeId, chunks: &Range<ChunkIndex>) -> BTreeSet<ChunkIndex> {
        let state = self.shard.state.read();
        let overlays = Overlays::of(&state, volume);
        let changed = overlays.newest_first().flat_map(|layer| layer.chunks_within(chunks));
        changed.filter(|at| overlays.chunk(*at).has_content()).collect()
    }

    /// Counts this shard's pending chunks that already have a slot, typically after overwrites. A
    /// slot that a snapshot needs does not count. **Blocks** on the metadata database.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn pending_allocated(&self) -> Result<u64, ReadError> {
        let mut changed: Vec<(VolumeId, Vec<ChunkIndex>)> = Vec::new();
        {
            let state = self.shard.state.read();
            let frozen = state.frozen.as_ref().map(|frozen| &frozen.overlay);
            for overlay in [Some(&state.active), frozen].into_iter().flatten() {
                changed.extend(overlay.changed_chunks().map(|(id, chunks)| (id, chunks.collect())));
            }
        }
        let mut allocated = 0;
        for (volume, chunks) in changed {
            let metas = self.shard.base.load(volume, chunks)?;
            let snapshot = self.shared_until(volume);
            let stored =
                metas.into_iter().filter_map(|(_, stored)| stored.filter(|it| !it.is_hole()));
            allocated += stored.filter(|meta| Some(meta.last_index) > snapshot).count() as u64;
        }
        Ok(allocated)
    }

    /// Counts the chunks of the range that have no slot.
    fn unallocated_chunks(&self, volume: VolumeId, range: Range<u64>) -> Result<u64, ReadError> {
        let len = range.end - range.start;
        if len <= POINT_LOOKUPS_MAX {
            let metas = self.shard.base.load(volume, range.map(ChunkIndex))?;
            return Ok(
                metas.iter().filter(|(_, stored)| lacks_slot(stored.as_ref())).count() as u64
            );
        }
        let chunks = ChunkIndex(range.start)..ChunkIndex(range.end);
        let reader = self.shard.base.database().read()?;
        Ok(len - count_allocated(&reader, volume, &chunks)?)
    }
}

fn lacks_slot(stored: Option<&ChunkMeta>) -> bool {
    stored.is_none_or(ChunkMeta::is_hole)
}

/// Counts the chunks of the range that have a slot.
fn count_allocated(
    reader: &ChunkReader,
    volume: VolumeId,
    chunks: &Range<ChunkIndex>,
) -> Result<u64, MetadataError> {
    let mut count = 0;
    for row in reader.range(volume, chunks)? {
        count += u64::from(!row?.1.is_hole());
    }
    Ok(count)
}

/// Finds the volume or snapshot. Rejects a range that is empty or extends beyond its end.
fn check_range(
    state: &ShardState,
    volume: VolumeId,
    offset: u64,
    len: u64,
) -> Result<Target, ReadError> {
    let (target, size) = state.visible_target(volume).ok_or(ReadError::UnknownVolume)?;
    let end = offset.checked_add(len).filter(|end| len > 0 && *end <= size);
    end.map(|_| target).ok_or(ReadError::PastEnd)
}
