//! Repairs chunks together with the versions that snapshots need.

use nbd_model::{LogIndex, VolumeId};
use nbd_service::workers::run_blocking;
use nbd_store::{ChunkHistory, ChunkImage, ChunkKey, ReadError, ShardReader};
use tracing::warn;

use super::{Repairer, chunk_of, wait_until_applied};
use crate::repair::resync::source::{ChunkSource, SourceError};

impl Repairer {
    /// Replaces the damaged blocks of histories by copies from other replicas, as far as these
    /// answer.
    pub(crate) async fn repair_histories(
        &self,
        reader: &ShardReader,
        histories: &mut [ChunkHistory],
    ) {
        let images = histories.iter().flat_map(ChunkHistory::images);
        let wanted = images.flat_map(ChunkImage::wanted_blocks).collect();
        for (wanted, copy) in self.fetch_by_checksum(reader.shard(), wanted).await {
            let (key, version) = ((wanted.volume, chunk_of(wanted.block)), wanted.min_last_index);
            // A newer block can have the same checksum. No replay would correct it in a snapshot.
            // A peer that is ahead may have a snapshot which this replica does not know yet.
            let is_ahead = copy.last_index > reader.applied();
            if copy.last_index != version && (is_ahead || reader.has_snapshot_after(key.0, version))
            {
                continue;
            }
            let of_chunk = histories.iter_mut().filter(|history| history.key() == key);
            for image in of_chunk.flat_map(ChunkHistory::images_mut) {
                if image.last_index == version {
                    image.repair_block(wanted.block, &copy.data);
                }
            }
        }
    }

    /// Replaces all versions of a chunk with those of `source`, whose checkpoint must cover the
    /// entry `upto`. Returns `false` if the source has no usable history.
    pub(crate) async fn restore_history(
        &self,
        reader: &ShardReader,
        source: &ChunkSource,
        chunk: ChunkKey,
        upto: LogIndex,
    ) -> Result<bool, SourceError> {
        let (history, applied) = source.fetch_history(chunk).await?;
        // The history lacks what the source trimmed or deleted. Readers must not see that early.
        if history.is_damaged() || !wait_until_applied(reader, applied).await {
            return Ok(false);
        }
        let blocks: u32 = history.images().map(|image| image.present.count_ones()).sum();
        let shard = reader.shard();
        let restored = self.parts.checkpoints.restore_history(shard, upto, history).await;
        let is_restored = restored.unwrap_or_else(|error| {
            warn!(%shard, error = nbd_rpc::reason(&error), "cannot restore a chunk's versions");
            false
        });
        if is_restored {
            self.metrics.repaired.increment(blocks.into());
        }
        Ok(is_restored)
    }
}

/// One snapshot for each stored version of the chunk, and for each version that the next checkpoint
/// may build. After an error, the scrub finds the damage.
pub(super) async fn snapshots_reading(reader: &ShardReader, chunk: ChunkKey) -> Vec<VolumeId> {
    if !reader.has_snapshot_after(chunk.0, LogIndex::ZERO) {
        return Vec::new();
    }
    let reader = reader.clone();
    let find = move || {
        let unflushed = reader.stored().unflushed_snapshots(chunk.0)?;
        let mut found = reader.stored().snapshots_reading(chunk)?;
        found.retain(|snapshot| !unflushed.contains(snapshot));
        Ok::<_, ReadError>([found, unflushed].concat())
    };
    run_blocking(find).await.unwrap_or_default()
}
