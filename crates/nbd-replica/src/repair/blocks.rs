//! Repairs damaged data with copies from other replicas.
//!
//! A read that finds damaged blocks fetches them from other members of the shard. A background task
//! then restores the affected chunks. The task also restores damaged chunks that checkpoints and
//! peers find. The scrub calls the repair directly. `histories` has the parts for snapshots.

mod histories;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use metrics::{Counter, counter};
use nbd_model::limits::BLOCKS_PER_CHUNK;
use nbd_model::{ChunkIndex, LogIndex, ReplicaInfo, ShardId, VolumeId};
use nbd_planted::{Fault, is_planted};
use nbd_replica_core::disk::checkpoint_thread::{CheckpointHandle, REPAIR_QUEUE_MAX};
use nbd_replica_core::group::peers::Addresses;
use nbd_replica_core::sessions::hosted::{BlockFetch, BlockFetchError, BlockRepair};
use nbd_service::workers::spawn_blocking;
use nbd_store::{ChunkImage, ChunkKey, DamagedBlock, ShardReader, WantedBlock};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};
use tracing::{debug, error, info, warn};

use crate::registry::Replicas;
use crate::repair::resync::ChunkPeers;
use crate::repair::resync::source::{BlockCopy, ChunkSource, SourceError};

/// Attempts to restore a chunk while another replica may still deliver a good copy.
const ATTEMPTS_MAX: u32 = 6;

/// Initial retry delay. Doubles after each attempt, for 3.1 s in total. After the last attempt, the
/// chunk is left to the scrub.
const PAUSE_MIN: Duration = Duration::from_millis(100);

/// Timeout for fetching blocks from one replica, so that a hung replica does not block the read.
const BLOCKS_DEADLINE: Duration = Duration::from_secs(2);

/// Timeout for fetching chunks from one replica, including a checkpoint there. A slower checkpoint
/// keeps running, and benefits the next attempt.
const CHUNKS_DEADLINE: Duration = Duration::from_secs(10);

/// How long to wait for this replica to apply the entries that a peer's copy includes.
const APPLY_MAX: Duration = Duration::from_secs(1);

/// Interval between checks of the applied index.
const APPLY_POLL: Duration = Duration::from_millis(5);

/// | name | meaning |
/// | --- | --- |
/// | `integrity_repaired_blocks_total` | damaged blocks fetched from a peer, for reads or repairs |
/// | `integrity_unrepairable_total` | damaged blocks or chunks of which no peer has a good copy |
#[derive(Clone)]
struct RepairMetrics {
    repaired: Counter,
    unrepairable: Counter,
}

impl std::fmt::Debug for RepairMetrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RepairMetrics").finish_non_exhaustive()
    }
}

#[derive(Debug, Clone)]
pub(crate) struct RepairParts {
    pub(crate) history: crate::history::History,
    pub(crate) replicas: Replicas,
    pub(crate) peers: Arc<ChunkPeers>,
    pub(crate) addresses: Addresses,
    pub(crate) checkpoints: CheckpointHandle,
    /// The queue that [`Repairer::run`] consumes.
    pub(crate) damaged: mpsc::Sender<ChunkKey>,
}

/// Repairs blocks and chunks.
#[derive(Debug, Clone)]
pub(crate) struct Repairer {
    parts: Arc<RepairParts>,
    metrics: RepairMetrics,
}

/// Intact copies of blocks, by block number.
type IntactBlocks = BTreeMap<u64, Bytes>;

const fn chunk_of(block: u64) -> ChunkIndex {
    ChunkIndex(block / BLOCKS_PER_CHUNK as u64)
}

/// Whether the peer's copy is damaged too. Other errors may be temporary: the peer is busy,
/// unreachable or behind.
fn is_damaged_too(error: &SourceError) -> bool {
    matches!(error, SourceError::Call(status) if status.code() == Code::DataLoss)
}

/// Waits until this replica has applied `index`. Returns `false` on timeout.
pub(crate) async fn wait_until_applied(reader: &ShardReader, index: LogIndex) -> bool {
    let started = Instant::now();
    while reader.applied() < index {
        if started.elapsed() >= APPLY_MAX {
            return false;
        }
        sleep(APPLY_POLL).await;
    }
    true
}

impl Repairer {
    pub(crate) fn new(parts: RepairParts) -> Self {
        let metrics = RepairMetrics {
            repaired: counter!("integrity_repaired_blocks_total"),
            unrepairable: counter!("integrity_unrepairable_total"),
        };
        Self { parts: Arc::new(parts), metrics }
    }

    /// Fetches the damaged blocks of a volume or snapshot from other replicas, in block order.
    pub(crate) async fn fetch(
        &self,
        volume: VolumeId,
        damaged: &[DamagedBlock],
    ) -> Result<Vec<Bytes>, BlockFetchError> {
        let Some(reader) = &self.parts.replicas.owner_of(volume) else {
            return Err(BlockFetchError::Unavailable);
        };
        let shard = reader.shard();
        // A usable copy must include all changes up to this entry.
        let applied = reader.applied();
        let (chunks, wanted) = locate(reader, volume, damaged).await;
        let copies = self.fetch_by_checksum(shard, wanted).await;
        // A copy must not be ahead of this replica, or a later read could return older data.
        let newest = copies.iter().map(|(_, copy)| copy.last_index).max();
        wait_until_applied(reader, newest.unwrap_or_default()).await;
        let usable = copies.into_iter().filter(|(_, copy)| copy.last_index <= reader.applied());
        let mut found: IntactBlocks =
            usable.map(|(wanted, copy)| (wanted.block, copy.data)).collect();
        let sources = self.sources(shard);
        let mut may_retry = false;
        for (peer, source) in &sources {
            let missing = missing(damaged, &found);
            if missing.is_empty() || is_planted(Fault::PartialBlockUnrepaired) {
                break;
            }
            let fetching = fetch_as_of(reader, source, &chunks, applied, &missing, &mut found);
            match within(CHUNKS_DEADLINE, fetching).await {
                Ok(()) => may_retry = true,
                Err(error) => {
                    may_retry |= !is_damaged_too(&error);
                    let error = nbd_rpc::reason(&error);
                    debug!(%shard, from = %peer.node, %error, "fetching chunks failed");
                }
            }
        }
        let missing = missing(damaged, &found);
        chunks.into_iter().for_each(|chunk| self.queue(chunk));
        if missing.is_empty() {
            let blocks = damaged.len();
            warn!(%shard, %volume, blocks, "read damaged blocks from other replicas");
            self.metrics.repaired.increment(damaged.len() as u64);
            return Ok(found.into_values().collect());
        }
        if may_retry {
            return Err(BlockFetchError::Unavailable);
        }
        error!(%shard, %volume, blocks = ?missing, "no replica has a good copy of damaged blocks");
        self.metrics.unrepairable.increment(missing.len() as u64);
        Err(BlockFetchError::AllDamaged)
    }

    /// Asks one replica after the other for the blocks. Returns the copies that were found.
    async fn fetch_by_checksum(
        &self,
        shard: ShardId,
        mut wanted: Vec<WantedBlock>,
    ) -> Vec<(WantedBlock, BlockCopy)> {
        let mut found = Vec::new();
        for (peer, source) in self.sources(shard) {
            match within(BLOCKS_DEADLINE, source.blocks(&wanted)).await {
                Ok(copies) => {
                    for (block, copy) in std::mem::take(&mut wanted).into_iter().zip(copies) {
                        match copy {
                            Some(copy) => found.push((block, copy)),
                            None => wanted.push(block),
                        }
                    }
                }
                Err(error) => {
                    let error = nbd_rpc::reason(&error);
                    debug!(%shard, from = %peer.node, %error, "fetching blocks failed");
                }
            }
        }
        found
    }

    /// Queues a chunk for background repair. If the queue is full, the scrub finds the chunk later.
    pub(crate) fn queue(&self, chunk: ChunkKey) {
        let _ = self.parts.damaged.try_send(chunk);
    }

    /// Repairs queued chunks until the node stops.
    pub(crate) async fn run(self, mut damaged: mpsc::Receiver<ChunkKey>, stop: CancellationToken) {
        loop {
            let mut batch = Vec::new();
            tokio::select! {
                () = stop.cancelled() => return,
                count = damaged.recv_many(&mut batch, REPAIR_QUEUE_MAX) => {
                    if count == 0 {
                        return;
                    }
                }
            }
            // Skip duplicates, because every read of a damaged block reports its chunk.
            let mut seen = HashSet::new();
            for chunk in batch {
                if seen.insert(chunk) {
                    tokio::select! {
                        () = stop.cancelled() => return,
                        _ = self.repair(chunk) => {}
                    }
                }
            }
        }
    }

    /// Restores a damaged chunk and its preserved versions from other replicas. The key of a
    /// snapshot restores only what that snapshot reads. Returns whether all is intact afterwards.
    pub(crate) async fn repair(&self, chunk: ChunkKey) -> bool {
        let Some(reader) = &self.parts.replicas.owner_of(chunk.0) else { return false };
        let mut is_intact = self.repair_version(reader, chunk).await;
        for snapshot in histories::snapshots_reading(reader, chunk).await {
            is_intact &= self.repair_version(reader, (snapshot, chunk.1)).await;
        }
        is_intact
    }

    /// Restores the version of a chunk that one volume or snapshot reads.
    async fn repair_version(&self, reader: &ShardReader, chunk: ChunkKey) -> bool {
        let (shard, (volume, at)) = (reader.shard(), chunk);
        if self.is_undamaged(reader, chunk).await {
            return true;
        }
        for attempt in 0..ATTEMPTS_MAX {
            if attempt > 0 {
                sleep(PAUSE_MIN * 2_u32.pow(attempt - 1)).await;
            }
            // The damage is usually in the data file, so a copy as of the last checkpoint is
            // enough. Later attempts assume a damaged log, and need a copy with all applied
            // entries.
            let covered = if attempt == 0 { checkpointed(reader).await } else { None };
            let upto = covered.unwrap_or_else(|| reader.applied());
            let mut may_retry = false;
            for (peer, source) in self.sources(shard) {
                let from = &peer.node;
                let restoring = self.restore_from(reader, &source, chunk, upto);
                match within(CHUNKS_DEADLINE, restoring).await {
                    Ok(true) => {
                        info!(%shard, %volume, chunk = %at, %from, "restored a damaged chunk");
                        self.parts.history.record_repair(shard);
                        may_retry = true;
                        if attempt > 0 {
                            // Reads go to the damaged log until a checkpoint covers the entry.
                            self.parts.checkpoints.request();
                        }
                        break;
                    }
                    Ok(false) => may_retry = true,
                    Err(error) => {
                        may_retry |= !is_damaged_too(&error);
                        let error = nbd_rpc::reason(&error);
                        debug!(%shard, %from, %error, "fetching a chunk failed");
                    }
                }
            }
            // The chunk may have been restored, or overwritten by a client.
            if self.is_undamaged(reader, chunk).await {
                return true;
            }
            if !may_retry {
                break;
            }
        }
        error!(%shard, %volume, chunk = %at, "no replica delivers a good copy of a damaged chunk");
        self.metrics.unrepairable.increment(1);
        false
    }

    /// Restores a chunk from `source`, once its checkpoint covers the entry `upto`. A source that
    /// lags helps only if it has the same version of the chunk. Returns `false` if the source has
    /// no usable copy.
    async fn restore_from(
        &self,
        reader: &ShardReader,
        source: &ChunkSource,
        chunk: ChunkKey,
        upto: LogIndex,
    ) -> Result<bool, SourceError> {
        if let Err(error) = source.cover(upto).await {
            let Ok(Some(image)) = source.fetch_one(chunk).await else { return Err(error) };
            return Ok(self.restore(LogIndex::ZERO, image).await);
        }
        let Some(image) = source.fetch_one(chunk).await? else { return Ok(false) };
        if wait_until_applied(reader, image.last_index).await && self.restore(upto, image).await {
            return Ok(true);
        }
        // A newer copy alone would replace the content of a snapshot.
        let chunk = reader.history_key(chunk);
        Ok(reader.has_snapshot_after(chunk.0, LogIndex::ZERO)
            && self.restore_history(reader, source, chunk, upto).await?)
    }

    /// Replaces the local chunk with a peer's copy. The peer's checkpoint must have covered `upto`
    /// before the copy was read.
    pub(crate) async fn restore(&self, upto: LogIndex, image: ChunkImage) -> bool {
        let Some(owner) = self.parts.replicas.owner_of(image.volume) else { return false };
        let (shard, blocks) = (owner.shard(), u64::from(image.present.count_ones()));
        match self.parts.checkpoints.restore(shard, upto, image).await {
            Ok(restored) => {
                if restored {
                    self.metrics.repaired.increment(blocks);
                }
                restored
            }
            Err(error) => {
                warn!(%shard, error = nbd_rpc::reason(&error), "cannot restore a chunk");
                false
            }
        }
    }

    async fn is_undamaged(&self, reader: &ShardReader, (volume, chunk): ChunkKey) -> bool {
        let reader = reader.clone();
        let result = spawn_blocking(move || reader.stored().is_undamaged(volume, chunk)).await;
        matches!(result, Ok(Ok(true)))
    }

    /// The other members of the shard at their current addresses, voters first.
    pub(crate) fn sources(&self, shard: ShardId) -> Vec<(ReplicaInfo, ChunkSource)> {
        let reader = self.parts.replicas.reader(shard);
        let Some(me) = reader.as_ref().and_then(ShardReader::formation) else { return Vec::new() };
        let mut members: Vec<_> = self
            .parts
            .addresses
            .resolve(me.replicas)
            .into_iter()
            .filter(|info| info.id != me.replica && me.membership.contains(info.id))
            .collect();
        members.sort_by_key(|info| !me.membership.is_voter(info.id));
        let source = |info: ReplicaInfo| -> Result<_, SourceError> {
            let grpc = &info.addresses.grpc;
            let source = self.parts.peers.source(shard, me.replica, info.id, &info.node, grpc)?;
            Ok((info, source))
        };
        members.into_iter().filter_map(|info| source(info).ok()).collect()
    }
}

/// Runs a call to a peer with a timeout.
async fn within<T>(
    time: Duration,
    work: impl Future<Output = Result<T, SourceError>>,
) -> Result<T, SourceError> {
    let late = |_| SourceError::Call(Status::deadline_exceeded("no answer in time"));
    timeout(time, work).await.map_err(late)?
}

/// Returns the last entry that the local checkpoint covers.
async fn checkpointed(reader: &ShardReader) -> Option<LogIndex> {
    let reader = reader.clone();
    spawn_blocking(move || reader.stored().checkpointed()).await.ok()?.ok()
}

/// Returns the damaged blocks that have no intact copy yet.
fn missing(damaged: &[DamagedBlock], found: &IntactBlocks) -> Vec<u64> {
    damaged.iter().map(|damaged| damaged.block).filter(|block| !found.contains_key(block)).collect()
}

/// Returns the keys under which the damaged blocks are stored, and the requests for those blocks
/// whose checksums are known. The key of an inherited block names an ancestor of `volume`.
async fn locate(
    reader: &ShardReader,
    volume: VolumeId,
    damaged: &[DamagedBlock],
) -> (Vec<ChunkKey>, Vec<WantedBlock>) {
    let (reader, damaged) = (reader.clone(), damaged.to_vec());
    let located = spawn_blocking(move || {
        let (mut chunks, mut wanted) = (Vec::new(), Vec::new());
        for blocks in damaged.chunk_by(|one, next| chunk_of(one.block) == chunk_of(next.block)) {
            let chunk = chunk_of(blocks[0].block);
            let Ok(volume) = reader.stored().owner_of((volume, chunk)) else { continue };
            chunks.push((volume, chunk));
            let Ok(Some(min_last_index)) = reader.stored().chunk_last_index((volume, chunk)) else {
                continue;
            };
            wanted.extend(blocks.iter().filter_map(|&DamagedBlock { block, crc, .. }| {
                Some(WantedBlock { volume, block, crc: crc?, min_last_index })
            }));
        }
        (chunks, wanted)
    });
    located.await.unwrap_or_default()
}

/// Extracts blocks from whole chunks, as of the entry `applied` or later. This handles partly
/// written blocks, which have no known checksum.
async fn fetch_as_of(
    reader: &ShardReader,
    source: &ChunkSource,
    chunks: &[ChunkKey],
    applied: LogIndex,
    missing: &[u64],
    found: &mut IntactBlocks,
) -> Result<(), SourceError> {
    source.cover(applied).await?;
    let is_needed = |key: &ChunkKey| missing.iter().any(|block| chunk_of(*block) == key.1);
    let chunks: Vec<_> = chunks.iter().copied().filter(is_needed).collect();
    let mut fetching = source.fetch(&chunks).await?;
    while let Some(images) = fetching.next().await? {
        for image in images {
            // The copy must not be ahead of this replica, or a later read could return older data.
            if !chunks.contains(&(image.volume, image.chunk))
                || !wait_until_applied(reader, image.last_index).await
            {
                continue;
            }
            for &block in missing.iter().filter(|block| chunk_of(**block) == image.chunk) {
                let at = usize::try_from(block % BLOCKS_PER_CHUNK as u64).unwrap_or_default();
                // Copy the block, so that it does not keep the whole message in memory.
                found.insert(block, Bytes::copy_from_slice(&image.block(at)));
            }
        }
    }
    Ok(())
}

impl BlockRepair for Repairer {
    fn fetch(&self, volume: VolumeId, damaged: Vec<DamagedBlock>) -> BlockFetch {
        let repairer = self.clone();
        Box::pin(async move { repairer.fetch(volume, &damaged).await })
    }
}
