//! Finds the hole rows that this replica lacks, so that trimmed data shows again.
//!
//! Digests cannot cover hole rows. Their indexes depend on when checkpoints ran, and a row that
//! hides nothing may exist on some replicas only. But a peer's hole row proves that the branch has
//! changed the chunk. From that entry on, no replica may inherit content there.

use nbd_model::{ChunkIndex, LogIndex, SnapshotInfo};

use super::StoredShard;
use crate::chunk::Target;
use crate::chunk::database::MetadataError;
use crate::chunk::database::snapshots::HistoryReader;
use crate::chunk::history;
use crate::chunk::meta::{ChunkKey, ChunkMeta};
use crate::shard::plan::ReadError;

impl StoredShard<'_> {
    /// Takes the hole rows of a peer, each with its last index. Returns the chunks in which a
    /// volume or snapshot wrongly inherits content here. Skips rows that the checkpoint does not
    /// cover. **Blocks** on the metadata database.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn missing_holes(&self, rows: &[(ChunkKey, LogIndex)]) -> Result<Vec<ChunkKey>, ReadError> {
        // Read the state last, so that the transaction has all versions that the state needs.
        let reader = self.shard.base.database().read_histories(self.shard.id)?;
        let mut missing = Vec::new();
        for &(key, index) in rows.iter().filter(|(_, index)| *index <= reader.applied) {
            // All later snapshots read such a row, so the usual case needs only one lookup.
            if reader.current.chunk(key)?.is_some_and(|own| own.last_index <= index) {
                continue;
            }
            for chain in self.chains_after(key, index) {
                if inherits_content(&reader, &chain, key.1)? {
                    missing.push(key);
                }
            }
        }
        missing.dedup();
        Ok(missing)
    }

    /// The branch's volume and its snapshots after entry `index`, each followed by its ancestors.
    fn chains_after(&self, (branch, _): ChunkKey, index: LogIndex) -> Vec<Vec<Target>> {
        let state = self.shard.state.read();
        let metadata = &state.metadata;
        // The source of a resync may have freed rows that this state still names.
        if state.sources.applied > metadata.applied {
            return Vec::new();
        }
        let next = |it: &&SnapshotInfo| metadata.snapshots.oldest_after(branch, it.index);
        let snapshots = std::iter::successors(metadata.snapshots.oldest_after(branch, index), next);
        let volume = metadata.volumes.by_branch(branch).map(|it| (Target::volume(it), it.parent));
        let all = snapshots.map(|it| (Target::snapshot(it), it.parent)).chain(volume);
        let chain = |(target, parent)| {
            std::iter::once(target).chain(metadata.chain(parent).map(Target::snapshot)).collect()
        };
        all.filter(|(_, parent)| parent.is_some()).map(chain).collect()
    }
}

/// Whether the first target of `chain` reads the chunk's content from one of the others.
fn inherits_content(
    reader: &HistoryReader,
    chain: &[Target],
    chunk: ChunkIndex,
) -> Result<bool, MetadataError> {
    for (depth, target) in chain.iter().enumerate() {
        if let Some(meta) = own_version(reader, *target, chunk)? {
            return Ok(depth > 0 && !meta.is_hole());
        }
    }
    Ok(false)
}

fn own_version(
    reader: &HistoryReader,
    target: Target,
    chunk: ChunkIndex,
) -> Result<Option<ChunkMeta>, MetadataError> {
    let key = (target.branch, chunk);
    let current = reader.current.chunk(key)?;
    let Some(index) = target.index else { return Ok(current) };
    Ok(history::state_at(index, reader.next_version(key, index)?, current))
}
