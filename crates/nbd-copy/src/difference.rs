//! Finds the chunks in which a target differs from its source, and can write them.
//!
//! A chunk that is written again needs new space beside a snapshot, and counts as changed in the
//! next backup. So equal chunks are left alone.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result};
use nbd_client::content::is_zero;
use nbd_model::limits::{CHUNK_BYTES, to_usize};
use tokio::task::JoinSet;

use super::endpoint::Endpoint;
use super::engine::{CopyState, Piece, Planner};
use super::remote::if_readable;
use super::verify::nonzero_ranges;

/// Byte ranges in ascending order, of which none touches another.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Ranges(Vec<Range<u64>>);

/// Where a target differs from its source.
#[derive(Debug, Default)]
pub(super) struct Difference {
    /// The source has data there.
    pub(super) data: Ranges,
    /// The source has zeroes there.
    pub(super) zeroes: Ranges,
}

/// A source and its target.
#[derive(Debug, Clone)]
pub(super) struct Comparison {
    copy_state: Arc<CopyState>,
    source: Endpoint,
    has_written: Arc<AtomicBool>,
}

impl FromIterator<Range<u64>> for Ranges {
    fn from_iter<I: IntoIterator<Item = Range<u64>>>(ranges: I) -> Self {
        let mut ranges = Vec::from_iter(ranges.into_iter().filter(|range| !range.is_empty()));
        ranges.sort_unstable_by_key(|range| range.start);
        ranges.dedup_by(|next, last| {
            let touches = next.start <= last.end;
            if touches {
                last.end = last.end.max(next.end);
            }
            touches
        });
        Self(ranges)
    }
}

impl Ranges {
    pub(super) fn up_to(end: u64) -> Self {
        std::iter::once(0..end).collect()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Range<u64>> {
        self.0.iter().cloned()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.iter().map(|range| range.end - range.start).sum()
    }

    /// The bytes of all chunks that the ranges touch.
    pub(super) fn chunk_bytes(&self) -> u64 {
        let widen = |Range { start, end }| {
            start - start % CHUNK_BYTES..u64::next_multiple_of(end, CHUNK_BYTES)
        };
        Self::from_iter(self.iter().map(widen)).bytes()
    }

    /// The bytes of the chunks that both touch.
    pub(super) fn common_chunk_bytes(&self, other: &Self) -> u64 {
        let union = Self::from_iter(self.iter().chain(other.iter()));
        self.chunk_bytes() + other.chunk_bytes() - union.chunk_bytes()
    }
}

impl Difference {
    pub(super) fn bytes(&self) -> u64 {
        self.data.bytes() + self.zeroes.bytes()
    }
}

impl Comparison {
    pub(super) fn new(copy_state: &Arc<CopyState>, source: &Endpoint) -> Self {
        let (copy_state, source) = (Arc::clone(copy_state), source.clone());
        Self { copy_state, source, has_written: Arc::default() }
    }

    /// Whether [`Self::correct`] has begun a write, even if it has failed.
    pub(super) fn has_written(&self) -> bool {
        self.has_written.load(Ordering::Relaxed)
    }

    /// Reads all of `ranges`, and writes nothing. Past its end, the target counts as zeroes.
    pub(super) async fn find(&self, ranges: &Ranges) -> Result<Difference> {
        self.run(ranges, false).await
    }

    /// Gives the target the source's content in `ranges`, and returns what that has changed.
    pub(super) async fn correct(&self, ranges: &Ranges) -> Result<Difference> {
        self.run(ranges, true).await
    }

    async fn run(&self, ranges: &Ranges, writes: bool) -> Result<Difference> {
        let mut tasks = JoinSet::new();
        let result = self.run_with(&mut tasks, ranges, writes).await;
        // A task that still runs could write after the caller has asked `has_written`.
        tasks.shutdown().await;
        result
    }

    async fn run_with(
        &self,
        tasks: &mut JoinSet<Result<Vec<Piece>>>,
        ranges: &Ranges,
        writes: bool,
    ) -> Result<Difference> {
        let mut found = Vec::new();
        self.copy_state.progress.begin(ranges.bytes(), 0);
        for Range { start, end } in ranges.iter() {
            let mut planner = Planner::new(self.source.clone(), start, end);
            while let Some(piece) = planner.next().await? {
                while let Some(result) = tasks.try_join_next() {
                    found.extend(result.context("compare")??);
                }
                let cost = if piece.zero { 64 << 10 } else { u32::try_from(2 * piece.len)? };
                let (permit, this) = (self.copy_state.reserve(cost).await, self.clone());
                tasks.spawn(async move {
                    let parts = match piece.zero {
                        true => this.compare_hole(piece, writes).await?,
                        false => this.compare_data(piece, writes).await?,
                    };
                    this.copy_state.progress.advance(piece.len);
                    drop(permit);
                    Ok(parts)
                });
            }
        }
        while let Some(result) = tasks.join_next().await {
            found.extend(result.context("compare")??);
        }
        let of_kind = |zero| {
            let parts = found.iter().filter(|part| part.zero == zero);
            parts.map(|part| part.offset..part.offset + part.len).collect()
        };
        Ok(Difference { data: of_kind(false), zeroes: of_kind(true) })
    }

    /// The bytes of `piece` that lie within the target.
    fn within_target(&self, Piece { offset, len, .. }: Piece) -> u64 {
        self.copy_state.target.size().saturating_sub(offset).min(len)
    }

    async fn compare_hole(&self, piece: Piece, writes: bool) -> Result<Vec<Piece>> {
        let piece = Piece { len: self.within_target(piece), ..piece };
        let parts = nonzero_ranges(&self.copy_state.target, piece).await?;
        for &(offset, len) in parts.iter().filter(|_| writes) {
            self.has_written.store(true, Ordering::Relaxed);
            self.copy_state.write_zeroes(offset, len).await?;
        }
        Ok(parts.into_iter().map(|(offset, len)| Piece { offset, len, zero: true }).collect())
    }

    async fn compare_data(&self, piece: Piece, writes: bool) -> Result<Vec<Piece>> {
        let (copy_state, offset) = (&self.copy_state, piece.offset);
        let wanted = self.source.read(offset, copy_state.buffer(piece.len)).await?;
        let mut present = copy_state.buffer(self.within_target(piece));
        if !present.is_empty() {
            // An unreadable piece differs in every byte.
            present = if_readable(copy_state.target.read(offset, present).await)?
                .unwrap_or_else(|| wanted.iter().map(|byte| !byte).collect());
        }
        present.resize(wanted.len(), 0);
        let parts = differing_chunks(offset, &wanted, &present);
        copy_state.recycle(present);
        for part in parts.iter().filter(|_| writes) {
            let mut data = copy_state.buffer(part.len);
            data.copy_from_slice(&wanted[to_usize(part.offset - offset)..][..to_usize(part.len)]);
            self.has_written.store(true, Ordering::Relaxed);
            copy_state.write(part.offset, data).await?;
        }
        copy_state.recycle(wanted);
        Ok(parts)
    }
}

/// The runs of chunks in which two buffers for `offset` differ.
fn differing_chunks(offset: u64, wanted: &[u8], present: &[u8]) -> Vec<Piece> {
    let (mut parts, mut at) = (Vec::<Piece>::new(), 0);
    while at < wanted.len() {
        let start = offset + at as u64;
        let end = wanted.len().min(at + to_usize(CHUNK_BYTES - start % CHUNK_BYTES));
        if wanted[at..end] != present[at..end] {
            let (len, zero) = ((end - at) as u64, is_zero(&wanted[at..end]));
            match parts.last_mut() {
                Some(last) if last.offset + last.len == start && last.zero == zero => {
                    last.len += len
                }
                _ => parts.push(Piece { offset: start, len, zero }),
            }
        }
        at = end;
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_chunks_that_differ_are_listed() {
        let (chunk, offset) = (to_usize(CHUNK_BYTES), CHUNK_BYTES - 512);
        let present = vec![1; 512 + 4 * chunk];
        let mut wanted = present.clone();
        (wanted[0], wanted[512 + chunk - 1]) = (2, 2);
        wanted[512 + 3 * chunk..].fill(0);
        let expected = [
            Piece { offset, len: 512 + CHUNK_BYTES, zero: false },
            Piece { offset: 4 * CHUNK_BYTES, len: CHUNK_BYTES, zero: true },
        ];
        assert_eq!(differing_chunks(offset, &wanted, &present), expected);
    }

    #[test]
    fn space_is_counted_in_whole_chunks() {
        let ranges = Ranges::from_iter([CHUNK_BYTES - 1..CHUNK_BYTES + 1, 7..7, 2..9, 0..4]);
        assert_eq!((ranges.bytes(), ranges.chunk_bytes()), (11, 2 * CHUNK_BYTES));
        assert_eq!(ranges.common_chunk_bytes(&Ranges::up_to(1)), CHUNK_BYTES);
    }
}
