//! Finds the trimmed chunks of clones that show the parent's data again on this replica.
//!
//! Digests omit the hole rows that hide such data, so the peer lists them in its manifest.

use nbd_service::workers::run_blocking;
use nbd_store::{ChunkKey, ManifestPage, ShardReader};
use tokio::time::Instant;

use super::retry::repeat;
use super::snapshots::Verdict;
use super::{CompareError, DIFFERING_MAX, covered_by_both};
use crate::repair::resync::source::ChunkSource;

/// Returns the chunks for which this replica lacks a hole row of `source`.
pub(super) async fn missing(
    reader: &ShardReader,
    source: &ChunkSource,
    began: Instant,
) -> Result<Vec<ChunkKey>, CompareError> {
    let (mut missing, mut after) = (Vec::new(), None);
    let mut has_more = reader.has_parents();
    while has_more && missing.len() < DIFFERING_MAX {
        let page =
            repeat(began, || source.manifest(ManifestPage::ONLY_HOLES, after, false)).await?;
        let rows = page.chunks.iter().map(|it| ((it.volume, it.chunk), it.last_index));
        let (local, rows) = (reader.clone(), Vec::from_iter(rows));
        missing.extend(run_blocking(move || local.stored().missing_holes(&rows)).await?);
        (after, has_more) = (page.next, page.next.is_some());
    }
    Ok(missing)
}

/// Compares a chunk with `source` again. One of `others` must confirm the hole row, because a wrong
/// row would hide data.
pub(crate) async fn vote(
    reader: &ShardReader,
    key: ChunkKey,
    source: &ChunkSource,
    others: &[ChunkSource],
) -> Result<Verdict, CompareError> {
    let upto = covered_by_both(reader, source).await?;
    if !lacks_hole_of(reader, source, key).await? {
        return Ok(Verdict::Fine);
    }
    for other in others {
        if other.cover(upto).await.is_ok()
            && lacks_hole_of(reader, other, key).await.unwrap_or(false)
        {
            return Ok(Verdict::MineIsWrong(upto));
        }
    }
    Ok(Verdict::Undecided)
}

async fn lacks_hole_of(
    reader: &ShardReader,
    peer: &ChunkSource,
    key: ChunkKey,
) -> Result<bool, CompareError> {
    let (history, _) = peer.fetch_history(key).await?;
    let holes = history.images().filter(|image| image.is_hole());
    let (local, rows) = (reader.clone(), Vec::from_iter(holes.map(|it| (key, it.last_index))));
    Ok(!run_blocking(move || local.stored().missing_holes(&rows)).await?.is_empty())
}
