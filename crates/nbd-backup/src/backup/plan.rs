//! Asks the source in which chunks of a section the snapshot differs from the earlier map.

use std::ops::Range;

use super::chunk_set::ChunkSet;
use crate::limits::format::{CHUNK_BYTES, SECTION_CHUNKS};
use crate::manifest::Remaining;
use crate::{ChangedRange, Error, Result, Snapshot, Source};

/// The work on one section.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// The chunks to read from the snapshot.
    pub(super) read: ChunkSet,
    /// The chunks to remove from the map first.
    discard: ChunkSet,
    /// The end of the section, or of the volume if that comes first.
    end: u64,
    /// The end of the last range about which the earlier map says nothing.
    pub(super) unknown_end: u64,
}

impl Plan {
    /// `lost` has the chunks whose part of the earlier map is damaged.
    pub(super) async fn new(
        source: &dyn Source,
        snapshot: &Snapshot,
        remaining: &Remaining,
        section: u64,
        lost: &[Range<u64>],
    ) -> Result<Self> {
        let start = section * SECTION_CHUNKS;
        let end = snapshot.size.div_ceil(CHUNK_BYTES).min(start + SECTION_CHUNKS);
        let mut plan = Self { end, ..Self::default() };

        let (base, known) = (remaining.base.as_ref(), remaining.base_from.max(start)..end);
        plan.add_changes(source, snapshot, base, known.clone()).await?;
        if let Some(base) = base.filter(|base| base.size != snapshot.size) {
            // A resize changes the length of this chunk, even if no byte differs.
            let edge = base.size.min(snapshot.size);
            if known.contains(&(edge / CHUNK_BYTES)) {
                plan.read.insert(edge / CHUNK_BYTES..edge.div_ceil(CHUNK_BYTES));
            }
        }

        let gap = remaining.from..remaining.base_from;
        for unknown in lost.iter().chain([&gap]) {
            let unknown = unknown.start.max(start)..unknown.end.min(end);
            plan.unknown_end = plan.unknown_end.max(unknown.end);
            plan.discard.insert(unknown.clone());
            plan.add_changes(source, snapshot, None, unknown).await?;
        }
        Ok(plan)
    }

    pub(super) fn discards(&self, chunk: u64) -> bool {
        chunk >= self.end || self.discard.contains(chunk)
    }

    async fn add_changes(
        &mut self,
        source: &dyn Source,
        snapshot: &Snapshot,
        since: Option<&Snapshot>,
        mut wanted: Range<u64>,
    ) -> Result<()> {
        while !wanted.is_empty() {
            let from = wanted.start * CHUNK_BYTES;
            let invalid = || {
                Error::Invalid(format!("the cluster reported invalid changes from offset {from}"))
            };
            let changes = source.changes(snapshot, since, from).await?;
            for range in changes.ranges {
                let chunks = whole_chunks(range, snapshot.size).ok_or_else(invalid)?;
                let set = if range.zero { &mut self.discard } else { &mut self.read };
                set.insert(chunks.start.max(wanted.start)..chunks.end.min(wanted.end));
            }
            wanted.start = match changes.next.filter(|next| *next < snapshot.size) {
                Some(next) if next / CHUNK_BYTES <= wanted.start => return Err(invalid()),
                Some(next) => next / CHUNK_BYTES,
                None => wanted.end,
            };
        }
        Ok(())
    }
}

/// Returns `None` if the range cuts a chunk, or leaves the volume.
fn whole_chunks(range: ChangedRange, size: u64) -> Option<Range<u64>> {
    let end = range.offset.checked_add(range.length).filter(|end| *end <= size)?;
    let whole = range.offset.is_multiple_of(CHUNK_BYTES)
        && (end == size || end.is_multiple_of(CHUNK_BYTES));
    whole.then(|| range.offset / CHUNK_BYTES..end.div_ceil(CHUNK_BYTES))
}
