//! Decides which replica is right if a snapshot reads a chunk differently on two replicas.
//!
//! The replicas vote with digests, because their histories may hold different sets of deleted
//! snapshots. A replica that loses the vote takes the whole history from the other one.

use std::cmp::Ordering;

use nbd_model::LogIndex;
use nbd_shard::resync::compare_snapshots;
use nbd_store::{ChunkKey, ShardReader, SnapshotDigests};

use super::{CompareError, covered_by_both};
use crate::repair::resync::compare::snapshot_mismatches;
use crate::repair::resync::source::ChunkSource;

/// The result of [`vote`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The replicas agree now, or one has just deleted a snapshot.
    Fine,
    /// The local history is wrong. The other replica's checkpoint covers this entry.
    MineIsWrong(LogIndex),
    TheirsIsWrong,
    /// The histories differ, but none has a majority.
    Undecided,
}

/// Compares a chunk's snapshots with `source` again, and uses `others` to break a tie.
pub(crate) async fn vote(
    reader: &ShardReader,
    key: ChunkKey,
    source: &ChunkSource,
    others: &[ChunkSource],
) -> Result<Verdict, CompareError> {
    let upto = covered_by_both(reader, source).await?;
    let (theirs, Some(false)) = ask(reader, source, key, upto).await? else {
        return Ok(Verdict::Fine);
    };
    let (mut for_mine, mut for_theirs) = (0, 0);
    for other in others {
        if other.cover(upto).await.is_ok()
            && let Ok((third, is_like_mine)) = ask(reader, other, key, upto).await
        {
            if third.indexes != theirs.indexes {
                // A snapshot was deleted meanwhile. Leave the chunk to the next pass.
                return Ok(Verdict::Fine);
            }
            for_mine += u32::from(is_like_mine == Some(true));
            for_theirs += u32::from(compare_snapshots(key.0, &theirs, &third).is_empty());
        }
    }
    Ok(match for_theirs.cmp(&for_mine) {
        Ordering::Greater => Verdict::MineIsWrong(upto),
        Ordering::Less => Verdict::TheirsIsWrong,
        Ordering::Equal => Verdict::Undecided,
    })
}

/// A peer's digest of one chunk, and whether the local one agrees, if they can be compared.
async fn ask(
    reader: &ShardReader,
    peer: &ChunkSource,
    (branch, chunk): ChunkKey,
    upto: LogIndex,
) -> Result<(SnapshotDigests, Option<bool>), CompareError> {
    let (_, theirs) = peer.chunk_digests(branch, chunk..chunk.next(), upto).await?;
    let wrong = snapshot_mismatches(reader, branch, chunk..chunk.next(), &theirs).await?;
    Ok((theirs, wrong.map(|wrong| wrong.is_empty())))
}
