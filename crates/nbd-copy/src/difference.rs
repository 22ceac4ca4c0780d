//! Finds the chunks in which a target differs from its source, and can write them.
//!
//! A chunk that is written again needs new space beside a snapshot, and counts as changed in the
//! next backup. So equal chunks are left alone.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{Context as _, Result};
use nbd_client::content::is_zero;
use nbd_model::limits::{CHUNK_BYTES, to_usize};
use tokio::task::JoinSet;

use super::endpoint::Endpoint;
use super::engine::{CopyState, Piece, Planner};
use super::remote::if_readable;
use super::verify::nonzero_ranges;

/// Whole chunks, of which the last one stops at `end`.
///
/// Each chunk has one bit, so a TiB takes 2 MiB. A list of scattered ranges could take 128 MiB.
#[derive(Debug)]
pub(super) struct Ranges {
    /// No chunk below this offset is included.
    start: u64,
    end: u64,
    /// All chunks beyond these words are included.
    words: Vec<u64>,
}

/// Where a target differs from its source.
#[derive(Debug)]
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

impl Ranges {
    pub(super) const fn up_to(end: u64) -> Self {
        Self { start: 0, end, words: Vec::new() }
    }

    pub(super) fn none(end: u64) -> Self {
        Self { start: 0, end, words: vec![0; to_usize(end.div_ceil(64 * CHUNK_BYTES))] }
    }

    /// Adds the chunks that `range` touches before the end.
    pub(super) fn add(&mut self, range: Range<u64>) {
        let range = range.start..range.end.min(self.end);
        let (mut chunk, end) = (range.start / CHUNK_BYTES, range.end.div_ceil(CHUNK_BYTES));
        while chunk < end && !range.is_empty() {
            let count = (end - chunk).min(64 - chunk % 64);
            if let Some(word) = self.words.get_mut(to_usize(chunk / 64)) {
                *word |= (u64::MAX >> (64 - count)) << (chunk % 64);
            }
            chunk += count;
        }
    }

    /// Drops the whole chunks below `offset`.
    pub(super) fn skip_to(&mut self, offset: u64) {
        self.start = self.start.max(offset - offset % CHUNK_BYTES);
    }

    pub(super) fn contains(&self, offset: u64) -> bool {
        let chunk = offset / CHUNK_BYTES;
        let word = self.words.get(to_usize(chunk / 64));
        (self.start..self.end).contains(&offset)
            && word.is_none_or(|word| (word >> (chunk % 64)) & 1 == 1)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    /// The ranges in ascending order. None touches another.
    pub(super) fn iter(&self) -> impl Iterator<Item = Range<u64>> {
        let mut at = self.start;
        std::iter::from_fn(move || {
            let start = self.seek(at, true);
            at = self.seek(start, false);
            (start < at).then_some(start..at)
        })
    }

    /// The offset of the first chunk from `offset` on that `is_included` describes, or the end.
    fn seek(&self, offset: u64, is_included: bool) -> u64 {
        let mut chunk = offset.div_ceil(CHUNK_BYTES);
        while let Some(&word) = self.words.get(to_usize(chunk / 64)) {
            let rest = (if is_included { word } else { !word }) >> (chunk % 64);
            if rest != 0 {
                return self.end.min((chunk + u64::from(rest.trailing_zeros())) * CHUNK_BYTES);
            }
            chunk += 64 - chunk % 64;
        }
        if is_included { self.end.min(chunk * CHUNK_BYTES) } else { self.end }
    }

    fn bytes(&self) -> u64 {
        self.iter().map(|range| range.end - range.start).sum()
    }

    /// The space that the chunks take.
    pub(super) fn chunk_bytes(&self) -> u64 {
        self.bytes().next_multiple_of(CHUNK_BYTES)
    }
}

impl Difference {
    /// No difference in the bytes up to `end`.
    pub(super) fn none(end: u64) -> Self {
        Self { data: Ranges::none(end), zeroes: Ranges::none(end) }
    }

    fn add(&mut self, Piece { offset, len, zero }: Piece) {
        if zero { &mut self.zeroes } else { &mut self.data }.add(offset..offset + len);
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
        let mut difference = Difference::none(ranges.end);
        self.begin(ranges);
        self.run(ranges, false, None, |part| difference.add(part)).await?;
        Ok(difference)
    }

    /// Gives the target the source's content in `ranges`. Returns how many bytes it has written.
    pub(super) async fn correct(&self, ranges: &Ranges) -> Result<u64> {
        let mut bytes = 0;
        self.begin(ranges);
        self.run(ranges, true, None, |part| bytes += part.len).await?;
        Ok(bytes)
    }

    /// Begins a phase of the progress.
    pub(super) fn begin(&self, ranges: &Ranges) {
        self.copy_state.progress.begin(ranges.start + ranges.bytes(), ranges.start);
    }

    /// Like [`Self::correct`], after [`Self::begin`]. If it stops at `deadline`, it returns the
    /// offset below which all is corrected.
    pub(super) async fn correct_until(
        &self,
        ranges: &Ranges,
        deadline: Option<Instant>,
    ) -> Result<Option<u64>> {
        self.run(ranges, true, deadline, drop).await
    }

    async fn run(
        &self,
        ranges: &Ranges,
        writes: bool,
        deadline: Option<Instant>,
        found: impl FnMut(Piece),
    ) -> Result<Option<u64>> {
        let mut tasks = JoinSet::new();
        let result = self.run_with(&mut tasks, ranges, writes, deadline, found).await;
        // A task that still runs could write after the caller has asked `has_written`.
        tasks.shutdown().await;
        result
    }

    async fn run_with(
        &self,
        tasks: &mut JoinSet<Result<Vec<Piece>>>,
        ranges: &Ranges,
        writes: bool,
        deadline: Option<Instant>,
        mut found: impl FnMut(Piece),
    ) -> Result<Option<u64>> {
        let mut stopped_at = None;
        'ranges: for Range { start, end } in ranges.iter() {
            let mut planner = Planner::new(self.source.clone(), start, end);
            while let Some(piece) = planner.next().await? {
                // Each call corrects at least one piece.
                if !tasks.is_empty() && deadline.is_some_and(|it| it <= Instant::now()) {
                    stopped_at = Some(piece.offset);
                    break 'ranges;
                }
                while let Some(result) = tasks.try_join_next() {
                    result.context("compare")??.into_iter().for_each(&mut found);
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
            result.context("compare")??.into_iter().for_each(&mut found);
        }
        Ok(stopped_at)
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
        let end = 9 * CHUNK_BYTES + 512;
        let mut ranges = Ranges::none(end);
        let empty = 5 * CHUNK_BYTES + 7;
        for range in [CHUNK_BYTES - 1..CHUNK_BYTES + 1, empty..empty, 2..9, end..u64::MAX] {
            ranges.add(range);
        }
        assert_eq!(ranges.chunk_bytes(), 2 * CHUNK_BYTES);
        ranges.add(end - 1..u64::MAX);
        assert_eq!(Vec::from_iter(ranges.iter()), [0..2 * CHUNK_BYTES, 9 * CHUNK_BYTES..end]);
        assert_eq!(ranges.chunk_bytes(), 3 * CHUNK_BYTES);
        assert!(ranges.contains(end - 1) && !ranges.contains(end));
        assert!(Ranges::up_to(end).iter().eq(std::iter::once(0..end)));
        assert!(Ranges::up_to(0).is_empty() && Ranges::none(end).is_empty());
    }

    #[test]
    fn skipped_chunks_are_gone() {
        let end = 200 * CHUNK_BYTES;
        let mut some = Ranges::none(end);
        some.add(CHUNK_BYTES..end);
        for mut ranges in [some, Ranges::up_to(end)] {
            ranges.skip_to(70 * CHUNK_BYTES + 1);
            assert!(ranges.iter().eq(std::iter::once(70 * CHUNK_BYTES..end)));
            assert!(!ranges.contains(70 * CHUNK_BYTES - 1) && ranges.contains(70 * CHUNK_BYTES));
            ranges.skip_to(end);
            assert!(ranges.is_empty());
        }
    }

    #[test]
    fn ranges_of_any_length_and_place_come_back() {
        let end = 192 * CHUNK_BYTES;
        for (first, count) in (0..192).flat_map(|first| (1..=192 - first).map(move |n| (first, n)))
        {
            let range = first * CHUNK_BYTES..(first + count) * CHUNK_BYTES;
            let mut ranges = Ranges::none(end);
            ranges.add(range.clone());
            assert!(ranges.contains(range.start) && !ranges.contains(range.end), "{range:?}");
            assert_eq!(Vec::from_iter(ranges.iter()), [range]);
        }
    }

    #[test]
    fn scattered_changes_take_one_bit_for_each_chunk() {
        let chunks = 1 << 16;
        let mut difference = Difference::none(chunks * CHUNK_BYTES);
        for chunk in 0..chunks {
            let zero = chunk % 2 == 0;
            difference.add(Piece { offset: chunk * CHUNK_BYTES, len: CHUNK_BYTES, zero });
        }
        for ranges in [difference.data, difference.zeroes] {
            assert_eq!(ranges.iter().count() as u64, chunks / 2);
            assert_eq!(ranges.words.capacity() as u64 * 64, chunks);
        }
    }
}
