//! The queries on a shard that need no I/O: metadata and read plans.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use nbd_model::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK, CHUNK_BYTES, READ_BYTES_MAX, to_usize};
use nbd_model::{
    ChunkIndex, ClusterId, ClusterMap, FormatLevel, Formation, LogIndex, Membership, Move,
    NodeName, ReplicaId, ReplicaInfo, SessionId, SessionInfo, ShardId, VolumeId, VolumeInfo,
};

use super::Shard;
use super::ancestry::Ancestry;
use super::layers::Overlays;
use super::plan::{BlockSource, ReadError, ReadPlan};
use super::state::ShardState;
use crate::backlog::Backlog;
use crate::chunk::Target;
use crate::chunk::meta::{ChunkMeta, StoredBlock};
use crate::limits::SCANNED_PER_LOCK;

/// Reads the current state of a shard. Clones are cheap and may be used from any thread.
///
/// No method reads the disk. [`crate::StoredShard`] has the queries that do.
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

    /// The volume with this id, unless it was deleted.
    #[must_use]
    pub fn volume(&self, id: VolumeId) -> Option<VolumeInfo> {
        self.shard.state.read().metadata.live_volume(id).cloned()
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
        let visible = volumes.filter(|it| !it.needs_redirect && !it.is_deleted());
        let found: Vec<_> = visible.take(limit).cloned().collect();
        let more = found.len() == limit;
        (found, more)
    }

    /// Whether the labels of any volume name a backup or a standby copy.
    #[must_use]
    pub fn has_copied_volumes(&self) -> bool {
        !self.shard.state.read().metadata.volumes.copied().is_empty()
    }

    /// The volumes whose labels name a backup or a standby copy. Other volumes take no time.
    #[must_use]
    pub fn copied_volumes(&self) -> Vec<VolumeInfo> {
        let ids = self.shard.state.read().metadata.volumes.copied().clone();
        ids.into_iter().filter_map(|id| self.volume(id)).collect()
    }

    /// Whether a volume has an access rule.
    #[must_use]
    pub fn has_access_rules(&self) -> bool {
        self.shard.state.read().metadata.volumes.has_rules()
    }

    /// The number of volumes.
    #[must_use]
    pub fn volume_count(&self) -> usize {
        let volumes = &self.shard.state.read().metadata.volumes;
        volumes.len() - volumes.deleted().len()
    }

    /// The total size of all volumes in bytes, including unallocated ranges.
    #[must_use]
    pub fn provisioned_bytes(&self) -> u64 {
        self.shard.state.read().metadata.volumes.provisioned_bytes()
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

    /// The cluster map in the shard's log. Only shard 0 has one.
    #[must_use]
    pub fn cluster_map(&self) -> Option<Arc<ClusterMap>> {
        self.shard.state.read().metadata.members.map.clone()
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

    /// The replacement that the planner has ordered, if one runs.
    #[must_use]
    pub fn running_move(&self) -> Option<Move> {
        self.shard.state.read().metadata.members.running_move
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

    /// The size of the chunks and versions in the data file. Does not block.
    #[must_use]
    pub fn checkpointed_total(&self) -> u64 {
        let base = &self.shard.base;
        let chunks = base.counts().total(&base.ids_of(self.shard.id));
        chunks * CHUNK_BYTES + self.preserved_total()
    }

    /// By how much a batch of a resync should grow, because commits cost more on a large node.
    #[must_use]
    pub fn step_scale(&self) -> usize {
        self.shard.space.step_scale()
    }

    /// Creates an empty backlog for the replica.
    #[must_use]
    pub fn new_backlog(&self) -> Backlog {
        Backlog::new(self.shard.space.backlogs(), self.shard.log.clone())
    }

    /// The last entry that this replica or a source of its chunks has applied. The chunks may lack
    /// what the entries up to this one have deleted. Below format level 4, sources do not count.
    #[must_use]
    pub fn content_index(&self) -> LogIndex {
        let state = self.shard.state.read();
        state.metadata.applied.max(state.sources.applied)
    }
}

/// Finds the volume or snapshot. Rejects a range that is empty or extends beyond its end.
pub(super) fn check_range(
    state: &ShardState,
    volume: VolumeId,
    offset: u64,
    len: u64,
) -> Result<Target, ReadError> {
    let (target, size) = state.visible_target(volume).ok_or(ReadError::UnknownVolume)?;
    let end = offset.checked_add(len).filter(|end| len > 0 && *end <= size);
    end.map(|_| target).ok_or(ReadError::PastEnd)
}
