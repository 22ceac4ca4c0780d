//! Compares the digests of two replicas whose checkpoints may cover different entries.

use std::collections::BTreeMap;
use std::ops::Range;

use nbd_model::{ChunkIndex, VolumeId};
use nbd_service::workers::run_blocking;
use nbd_shard::resync::compare_snapshots;
use nbd_store::{ChunkDigest, ChunkKey, ReadError, ShardReader, SnapshotDigests};

use crate::repair::chunk_service::DigestsAt;

/// Returns the chunks that should be equal on both replicas but differ. Skips chunks that one
/// replica may have changed after the other's checkpoint.
pub(crate) fn mismatches(theirs: &DigestsAt, mine: &DigestsAt) -> Vec<ChunkIndex> {
    let by_chunk = |at: &DigestsAt| -> BTreeMap<ChunkIndex, ChunkDigest> {
        at.chunks.iter().map(|digest| (digest.chunk, *digest)).collect()
    };
    let (their_chunks, my_chunks) = (by_chunk(theirs), by_chunk(mine));
    let all = their_chunks.keys().chain(my_chunks.keys());
    let mut wrong: Vec<ChunkIndex> = all
        .copied()
        .filter(|chunk| match (their_chunks.get(chunk), my_chunks.get(chunk)) {
            (Some(their), Some(my)) if their.last_index == my.last_index => !their.agrees_with(my),
            // The older version is wrong only if its replica has applied the newer change.
            (Some(their), Some(my)) if their.last_index > my.last_index => {
                their.last_index <= mine.before
            }
            (Some(_), Some(my)) => my.last_index <= theirs.before,
            (Some(their), None) => is_lost(their, mine, theirs),
            (None, Some(my)) => is_lost(my, theirs, mine),
            (None, None) => false,
        })
        .collect();
    wrong.sort_unstable();
    wrong.dedup();
    wrong
}

/// Returns the chunks of a range that the snapshots in `theirs` read differently here. Returns
/// `None` if this replica has deleted one of these snapshots meanwhile.
pub(crate) async fn snapshot_mismatches(
    reader: &ShardReader,
    branch: VolumeId,
    range: Range<ChunkIndex>,
    theirs: &SnapshotDigests,
) -> Result<Option<Vec<ChunkKey>>, ReadError> {
    if theirs.indexes.is_empty() {
        return Ok(Some(Vec::new()));
    }
    let (reader, indexes) = (reader.clone(), theirs.indexes.clone());
    let mine =
        run_blocking(move || reader.stored().snapshot_digests_at(branch, range, &indexes)).await?;
    Ok(mine.map(|mine| compare_snapshots(branch, theirs, &mine)))
}

/// Whether the replica `without` should have the chunk. That is so if it has applied the chunk's
/// last write and is not ahead of `with`. A replica that is ahead may have removed the chunk.
fn is_lost(chunk: &ChunkDigest, without: &DigestsAt, with: &DigestsAt) -> bool {
    chunk.last_index <= without.before && without.after <= with.before
}

#[cfg(test)]
mod tests {
    use nbd_model::LogIndex;

    use super::*;

    fn digest(chunk: u64, last_index: u64, digest: u64) -> ChunkDigest {
        ChunkDigest { chunk: ChunkIndex(chunk), last_index: LogIndex(last_index), digest }
    }

    fn at(before: u64, after: u64, chunks: &[ChunkDigest]) -> DigestsAt {
        let (before, after) = (LogIndex(before), LogIndex(after));
        DigestsAt { before, after, chunks: chunks.to_vec() }
    }

    #[test]
    fn equal_versions_must_have_equal_content() {
        let (their, my) = (digest(4, 7, 1), digest(4, 7, 2));
        assert_eq!(mismatches(&at(9, 9, &[their]), &at(8, 8, &[my])), [ChunkIndex(4)]);
        assert!(mismatches(&at(9, 9, &[their]), &at(8, 8, &[their])).is_empty());
    }

    #[test]
    fn a_version_is_wrong_only_if_its_replica_has_applied_the_newer_one() {
        let (newer, older) = (digest(4, 7, 1), digest(4, 5, 2));
        assert!(mismatches(&at(9, 9, &[newer]), &at(6, 6, &[older])).is_empty());
        assert_eq!(mismatches(&at(9, 9, &[newer]), &at(7, 7, &[older])), [ChunkIndex(4)]);
        assert_eq!(mismatches(&at(7, 7, &[older]), &at(9, 9, &[newer])), [ChunkIndex(4)]);
    }

    #[test]
    fn a_chunk_is_lost_only_if_it_cannot_have_been_removed() {
        let chunk = digest(4, 7, 1);
        // The replica without the chunk is not ahead.
        assert_eq!(mismatches(&at(9, 9, &[chunk]), &at(8, 8, &[])), [ChunkIndex(4)]);
        assert_eq!(mismatches(&at(9, 9, &[]), &at(9, 9, &[chunk])), [ChunkIndex(4)]);
        // The replica without the chunk is ahead, and may have removed it.
        assert!(mismatches(&at(9, 9, &[chunk]), &at(8, 10, &[])).is_empty());
        // The replica without the chunk has not applied the write yet.
        assert!(mismatches(&at(9, 9, &[chunk]), &at(6, 6, &[])).is_empty());
    }
}
