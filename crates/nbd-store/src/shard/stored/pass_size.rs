//! Predicts how much a pass of a resync must copy, in a time that does not grow with the shard.

use nbd_model::LogIndex;
use nbd_model::limits::CHUNK_BYTES;

use super::StoredShard;
use crate::limits::{MEASURED_PAGES_MAX, PAGE_CHUNKS_MAX};
use crate::shard::plan::ReadError;

/// The chunks that a manifest lists.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PassSize {
    /// Their number.
    pub chunks: u64,
    /// The size of their data.
    pub bytes: u64,
    /// The shard has more than [`MEASURED_PAGES_MAX`] pages, so both numbers are extrapolated.
    pub is_estimate: bool,
}

impl PassSize {
    /// An estimate of this many whole chunks.
    #[must_use]
    pub const fn about(chunks: u64) -> Self {
        Self { chunks, bytes: chunks * CHUNK_BYTES, is_estimate: true }
    }
}

impl StoredShard<'_> {
    /// The size of a pass that copies the changes after the entry `since`.
    ///
    /// # Errors
    /// A failure of the database.
    pub fn pass_size(&self, since: LogIndex) -> Result<PassSize, ReadError> {
        let (mut size, mut seen, mut changed, mut after) = (PassSize::default(), 0, 0, None);
        for _ in 0..MEASURED_PAGES_MAX {
            let page = self.manifest(since, after, PAGE_CHUNKS_MAX)?;
            seen += page.present.iter().map(|run| run.end.0 - run.start.0).sum::<u64>();
            for chunk in &page.chunks {
                size.chunks += 1;
                size.bytes += chunk.bytes;
                changed += u64::from(chunk.last_index > since);
            }
            after = page.next;
            if after.is_none() {
                return Ok(size);
            }
        }
        let stored = self.reader.checkpointed_total() / CHUNK_BYTES;
        // The first pages may have only versions that wait for reclaim.
        Ok(PassSize::about((stored * changed).checked_div(seen).unwrap_or(stored)))
    }
}
