//! A set of chunks whose memory does not depend on how scattered they are.

use std::collections::BTreeMap;
use std::iter;
use std::ops::Range;

use crate::limits::READ_CHUNKS_MAX;

/// A sparse bitmap. All chunks of a section take about 2 MiB.
#[derive(Debug, Default)]
pub(super) struct ChunkSet(BTreeMap<u64, u64>);

impl ChunkSet {
    pub(super) fn insert(&mut self, mut chunks: Range<u64>) {
        while !chunks.is_empty() {
            let (word, bit) = (chunks.start / 64, chunks.start % 64);
            let count = (chunks.end - chunks.start).min(64 - bit);
            *self.0.entry(word).or_default() |= (u64::MAX >> (64 - count)) << bit;
            chunks.start += count;
        }
    }

    pub(super) fn contains(&self, chunk: u64) -> bool {
        self.0.get(&(chunk / 64)).is_some_and(|bits| (bits >> (chunk % 64)) & 1 == 1)
    }

    /// The chunks in ascending ranges, each short enough for one read.
    pub(super) fn runs(&self) -> impl Iterator<Item = Range<u64>> + Send {
        self.0.iter().flat_map(|(word, bits)| {
            let mut bits = *bits;
            iter::from_fn(move || {
                let bit = u64::from((bits != 0).then(|| bits.trailing_zeros())?);
                let count = u64::from((bits >> bit).trailing_ones()).min(READ_CHUNKS_MAX);
                bits &= !(((1 << count) - 1) << bit);
                Some(word * 64 + bit..word * 64 + bit + count)
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_cover_exactly_the_inserted_chunks() {
        let mut set = ChunkSet::default();
        for chunks in [3..4, 9..9, 60..130, 191..192] {
            set.insert(chunks);
        }
        let expected = [3..4, 60..64, 64..80, 80..96, 96..112, 112..128, 128..130, 191..192];
        assert_eq!(set.runs().collect::<Vec<_>>(), expected);
        assert!((0..300).filter(|chunk| set.contains(*chunk)).eq(set.runs().flatten()));
    }
}
