//! Compares the digests of a resync's source and receiver.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use nbd_model::{ChunkIndex, LogIndex, VolumeId};
use nbd_store::limits::DIGEST_CHUNKS;
use nbd_store::{ChunkDigest, ChunkKey, RangeDigest, SnapshotDigests};

/// The chunk indexes of the digest range that starts at `first`.
#[must_use]
pub const fn digest_range_from(first: ChunkIndex) -> Range<ChunkIndex> {
    first..ChunkIndex(first.0 + DIGEST_CHUNKS)
}

/// Returns the ranges on which two pages differ, and the cursor for the next pages. The cursor is
/// `None` when all ranges were compared.
///
/// Both pages must start at the same key, but may end anywhere. An empty page means that its side
/// has no more ranges.
#[must_use]
pub fn unequal_ranges(
    theirs: &[RangeDigest],
    mine: &[RangeDigest],
) -> (Vec<ChunkKey>, Option<ChunkKey>) {
    let key = |range: &RangeDigest| (range.volume, range.first);
    let end = match (theirs.last().map(key), mine.last().map(key)) {
        (Some(theirs), Some(mine)) => Some(theirs.min(mine)),
        (theirs, mine) => theirs.or(mine),
    };
    let within = |ranges: &[RangeDigest]| -> BTreeMap<ChunkKey, u64> {
        let covered = ranges.iter().filter(|range| Some(key(range)) <= end);
        covered.map(|range| (key(range), range.digest)).collect()
    };
    let (theirs, mine) = (within(theirs), within(mine));
    let mut unequal: Vec<ChunkKey> = theirs
        .iter()
        .filter(|(key, digest)| mine.get(key) != Some(digest))
        .map(|(k, _)| *k)
        .collect();
    unequal.extend(mine.keys().filter(|key| !theirs.contains_key(key)));
    unequal.sort_unstable();
    (unequal, end)
}

/// The differences between the receiver's chunks and the source's.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ChunkDifferences {
    /// Chunks that are missing or differ from the source.
    pub differing: Vec<ChunkKey>,
    /// The receiver's chunks of which the source has no current version.
    pub gone: Vec<ChunkKey>,
}

/// Compares the fetched chunks with the source. Ignores chunks that changed after `upto`, because
/// the later log entries overwrite those changes on both sides.
#[must_use]
pub fn compare_chunks(
    volume: VolumeId,
    theirs: &[ChunkDigest],
    mine: &[ChunkDigest],
    upto: LogIndex,
) -> ChunkDifferences {
    let (theirs, mine) = (by_chunk(theirs), by_chunk(mine));
    let is_consistent = |their: &ChunkDigest| {
        their.last_index > upto
            || mine
                .get(&their.chunk)
                .is_some_and(|my| my.last_index > upto || my.agrees_with(their))
    };
    let differing = theirs.values().filter(|their| !is_consistent(their));
    let differing = differing.map(|their| (volume, their.chunk)).collect();
    let gone = mine.values().filter(|my| my.last_index <= upto && !theirs.contains_key(&my.chunk));
    let gone = gone.map(|my| (volume, my.chunk)).collect();
    ChunkDifferences { differing, gone }
}

/// Returns the chunks that a snapshot reads differently on two replicas, in order. Both digests
/// must be of the same indexes. No lag explains such a difference.
#[must_use]
pub fn compare_snapshots(
    branch: VolumeId,
    theirs: &SnapshotDigests,
    mine: &SnapshotDigests,
) -> Vec<ChunkKey> {
    let (theirs, mine) = (by_chunk(&theirs.chunks), by_chunk(&mine.chunks));
    let agrees = |chunk: &&ChunkIndex| {
        theirs.get(chunk).zip(mine.get(chunk)).is_some_and(|(their, my)| my.agrees_with(their))
    };
    let all: BTreeSet<_> = theirs.keys().chain(mine.keys()).collect();
    all.into_iter().filter(|chunk| !agrees(chunk)).map(|chunk| (branch, *chunk)).collect()
}

fn by_chunk(digests: &[ChunkDigest]) -> BTreeMap<ChunkIndex, ChunkDigest> {
    digests.iter().map(|digest| (digest.chunk, *digest)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOLUME: VolumeId = VolumeId(1);

    fn range(first: u64, digest: u64) -> RangeDigest {
        RangeDigest { volume: VOLUME, first: ChunkIndex(first), digest, newest: LogIndex(1) }
    }

    fn digest(chunk: u64, last_index: u64, digest: u64) -> ChunkDigest {
        ChunkDigest { chunk: ChunkIndex(chunk), last_index: LogIndex(last_index), digest }
    }

    fn key(chunk: u64) -> ChunkKey {
        (VOLUME, ChunkIndex(chunk))
    }

    #[test]
    fn pages_of_different_length_are_compared_as_far_as_both_reach() {
        let (theirs, mine) =
            ([range(0, 5), range(1024, 6), range(2048, 7)], [range(0, 5), range(1024, 9)]);
        assert_eq!(unequal_ranges(&theirs, &mine), (vec![key(1024)], Some(key(1024))));
        // One side has nothing more: the other's ranges are all unequal.
        assert_eq!(unequal_ranges(&[], &mine), (vec![key(0), key(1024)], Some(key(1024))));
        assert_eq!(unequal_ranges(&theirs[..1], &mine[1..]), (vec![key(0)], Some(key(0))));
        assert_eq!(unequal_ranges(&[], &[]), (vec![], None));
    }

    #[test]
    fn a_snapshot_must_read_the_same_chunks_on_both_sides() {
        let of = |chunks: &[ChunkDigest]| SnapshotDigests {
            indexes: vec![LogIndex(9)],
            chunks: chunks.to_vec(),
        };
        let theirs = of(&[digest(0, 3, 1), digest(1, 4, 2), digest(2, 5, 3), digest(3, 6, 0)]);
        let mine = of(&[digest(0, 3, 1), digest(1, 4, 7), digest(3, 6, 4), digest(4, 6, 5)]);
        assert_eq!(compare_snapshots(VOLUME, &theirs, &mine), [1, 2, 4].map(key));
        assert_eq!(compare_snapshots(VOLUME, &mine, &mine), []);
    }

    #[test]
    fn only_chunks_up_to_the_snapshot_must_match() {
        let upto = LogIndex(10);
        let theirs = [digest(0, 3, 1), digest(1, 10, 2), digest(2, 11, 3)];
        let same = compare_chunks(VOLUME, &theirs, &theirs[..2], upto);
        assert_eq!(
            same,
            ChunkDifferences::default(),
            "what came after the snapshot does not matter"
        );
        // This chunk came from a source that was further ahead. Replaying the log reconciles it.
        let ahead = [digest(0, 3, 1), digest(1, 15, 9)];
        assert_eq!(compare_chunks(VOLUME, &theirs, &ahead, upto), ChunkDifferences::default());
        let missing = compare_chunks(VOLUME, &theirs, &[digest(1, 10, 2)], upto);
        assert_eq!(missing.differing, [key(0)]);
        for wrong in [digest(1, 9, 2), digest(1, 10, 7)] {
            let found = compare_chunks(VOLUME, &theirs, &[digest(0, 3, 1), wrong], upto);
            assert_eq!((found.differing, found.gone), (vec![key(1)], vec![]));
        }
        // The source has lost a block, and the receiver's copy of that version is the better one.
        let lost = compare_chunks(VOLUME, &[digest(0, 3, 0)], &[digest(0, 3, 1)], upto);
        assert_eq!(lost, ChunkDifferences::default());
        let older = compare_chunks(VOLUME, &[digest(0, 3, 0)], &[digest(0, 2, 1)], upto);
        assert_eq!(older.differing, [key(0)]);
        let stale = compare_chunks(VOLUME, &theirs[..1], &[digest(0, 3, 1), digest(7, 4, 1)], upto);
        assert_eq!((stale.differing, stale.gone), (vec![], vec![key(7)]));
        let newer =
            compare_chunks(VOLUME, &theirs[..1], &[digest(0, 3, 1), digest(7, 12, 1)], upto);
        assert_eq!(newer.gone, []);
    }
}
