//! Which free slots of the data file have no disk space: it was given back to the file system.
//!
//! Stored in the table `unbacked`, in the same form as the table `slots`: set means without space.
//! A slot that is in use has space, whatever its bit says. A region without a value has space for
//! all of its slots.
//!
//! The bit is durable before the space is given back, and the space is there again before the bit
//! goes. After a crash a slot may thus have space although its bit is set, never the reverse. So
//! each start gives the space of all these slots back once more.

use std::collections::BTreeSet;
use std::ops::Range;

use nbd_model::limits::to_usize;

use super::slots::{REGION_BYTES, REGION_SLOTS, REGION_WORDS, region_of};

/// The free slots without space. A part of the allocator.
#[derive(Debug, Default)]
pub(super) struct Unbacked {
    /// One bit a slot. May be shorter than the data file.
    words: Vec<u64>,
    /// No such slot below this one.
    hint: u64,
    dirty: BTreeSet<u32>,
    /// From this slot on, space may be left that was to be given back. `None`: none is.
    unsure: Option<u64>,
}

impl Unbacked {
    pub(super) fn contains(&self, slot: u64) -> bool {
        let word = self.words.get(to_usize(slot / 64));
        word.is_some_and(|word| word & (1 << (slot % 64)) != 0)
    }

    /// Takes over a word of a stored bitmap.
    pub(super) fn load(&mut self, at: usize, word: u64) {
        if word != 0 {
            self.words.resize(self.words.len().max(at + 1), 0);
            self.words[at] = word;
            self.unsure = Some(0);
        }
    }

    /// The space of these slots is about to be given back.
    pub(super) fn add(&mut self, slots: &Range<u64>) {
        let words = to_usize(slots.end.div_ceil(64));
        self.words.resize(self.words.len().max(words), 0);
        for slot in slots.clone() {
            self.words[to_usize(slot / 64)] |= 1 << (slot % 64);
            self.dirty.insert(region_of(slot));
        }
        self.hint = self.hint.min(slots.start);
    }

    /// These slots have space again.
    pub(super) fn remove(&mut self, slots: &Range<u64>) {
        for slot in slots.clone() {
            self.words[to_usize(slot / 64)] &= !(1 << (slot % 64));
            self.dirty.insert(region_of(slot));
        }
    }

    /// The lowest slots without space that lie together, at most `max`.
    pub(super) fn lowest(&mut self, max: u64) -> Option<Range<u64>> {
        let found = self.run(self.hint, max);
        self.hint = found.as_ref().map_or(self.words.len() as u64 * 64, |found| found.start);
        found
    }

    /// The first slots from `from` on that lie together, at most `max`.
    fn run(&self, from: u64, max: u64) -> Option<Range<u64>> {
        let first = to_usize(from / 64);
        let masked = |at: usize, word: u64| {
            if at == first { word & (u64::MAX << (from % 64)) } else { word }
        };
        let words = self.words.iter().enumerate().skip(first);
        let (at, word) =
            words.map(|(at, word)| (at, masked(at, *word))).find(|(_, word)| *word != 0)?;
        let start = at as u64 * 64 + u64::from(word.trailing_zeros());
        let end = (start..start.saturating_add(max)).find(|slot| !self.contains(*slot));
        Some(start..end.unwrap_or_else(|| start.saturating_add(max)))
    }

    /// Whether some slots may have space that was to be given back.
    pub(super) const fn is_unsure(&self) -> bool {
        self.unsure.is_some()
    }

    /// The next slots, at most `max`, that may have space which was to be given back.
    pub(super) fn next_unsure(&mut self, max: u64) -> Option<Range<u64>> {
        let found = self.run(self.unsure?, max);
        self.unsure = found.as_ref().map(|found| found.end);
        found
    }

    /// The space of these slots was not given back, and has to be tried again.
    pub(super) fn retry(&mut self, slots: &Range<u64>) {
        self.unsure = Some(self.unsure.map_or(slots.start, |unsure| unsure.min(slots.start)));
    }

    /// The bits of one word of the allocator.
    pub(super) fn word(&self, at: usize) -> u64 {
        self.words.get(at).copied().unwrap_or_default()
    }

    /// The bitmaps that changed.
    pub(super) fn dirty_regions(&self) -> Vec<(u32, [u8; REGION_BYTES])> {
        let bitmap = |region: &u32| {
            let mut out = [0; REGION_BYTES];
            let start = *region as usize * REGION_WORDS;
            for (at, out) in out.as_chunks_mut().0.iter_mut().enumerate() {
                *out = self.word(start + at).to_le_bytes();
            }
            (*region, out)
        };
        self.dirty.iter().map(bitmap).collect()
    }

    /// The bitmaps are durable.
    pub(super) fn committed(&mut self) {
        self.dirty.clear();
    }
}

const _: () = assert!(REGION_SLOTS.is_multiple_of(64));

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_found_in_runs() {
        let mut unbacked = Unbacked::default();
        assert_eq!(unbacked.lowest(10), None);
        unbacked.add(&(100..200));
        unbacked.add(&(60..70));
        assert_eq!(unbacked.lowest(1000), Some(60..70));
        assert_eq!(unbacked.lowest(4), Some(60..64));
        unbacked.remove(&(60..70));
        assert_eq!(unbacked.lowest(1000), Some(100..200));
        unbacked.remove(&(100..150));
        assert_eq!(unbacked.lowest(1000), Some(150..200));
        unbacked.add(&(3..4));
        assert_eq!(unbacked.lowest(1000), Some(3..4));
        assert!(unbacked.contains(3) && !unbacked.contains(4) && !unbacked.contains(1 << 40));
    }

    #[test]
    fn what_was_not_given_back_is_tried_again() {
        let mut unbacked = Unbacked::default();
        unbacked.add(&(10..20));
        assert_eq!(unbacked.next_unsure(100), None, "that is up to whoever added them");
        unbacked.retry(&(15..20));
        assert_eq!(unbacked.next_unsure(3), Some(15..18));
        assert_eq!(unbacked.next_unsure(3), Some(18..20));
        assert_eq!(unbacked.next_unsure(3), None);
        unbacked.load(7, 0b110);
        assert_eq!(unbacked.next_unsure(100), Some(10..20));
        assert_eq!(unbacked.next_unsure(100), Some(7 * 64 + 1..7 * 64 + 3));
        assert_eq!(unbacked.next_unsure(100), None);
    }
}
