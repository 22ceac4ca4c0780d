//! Tracks unbacked slots: unused slots whose disk space was returned to the file system.
//!
//! The table `unbacked` has the same format as the table `slots`. A set bit means that the slot has
//! no space, unless the slot is in use. A region without a row has no unbacked slots.
//!
//! The bit is durable before the hole is punched, and space is allocated before the bit is cleared.
//! After a crash, a marked slot may therefore have space, but an unmarked slot never lacks it. Each
//! start punches the holes of all marked slots again.

use std::collections::BTreeSet;
use std::ops::Range;

use nbd_model::limits::to_usize;

use super::slots::{REGION_BYTES, REGION_SLOTS, REGION_WORDS, region_of};

/// The set of unbacked slots, as part of the slot allocator.
#[derive(Debug, Default)]
pub(super) struct Unbacked {
    /// One bit per slot. May be shorter than the data file.
    words: Vec<u64>,
    /// The number of set bits. Counting them would take milliseconds on a large node.
    count: u64,
    /// No slot below this one is unbacked.
    hint: u64,
    dirty: BTreeSet<u32>,
    /// The slot at which hole punching resumes, or `None` if all holes are punched.
    unpunched_from: Option<u64>,
}

impl Unbacked {
    pub(super) fn contains(&self, slot: u64) -> bool {
        let word = self.words.get(to_usize(slot / 64));
        word.is_some_and(|word| word & (1 << (slot % 64)) != 0)
    }

    pub(super) const fn count(&self) -> u64 {
        self.count
    }

    /// Loads one word of a stored bitmap.
    pub(super) fn load(&mut self, at: usize, word: u64) {
        if word != 0 {
            self.words.resize(self.words.len().max(at + 1), 0);
            self.words[at] = word;
            self.count += u64::from(word.count_ones());
            self.unpunched_from = Some(0);
        }
    }

    /// Marks slots as unbacked before their holes are punched.
    pub(super) fn add(&mut self, slots: &Range<u64>) {
        let words = to_usize(slots.end.div_ceil(64));
        self.words.resize(self.words.len().max(words), 0);
        for slot in slots.clone() {
            self.count += u64::from(!self.contains(slot));
            self.words[to_usize(slot / 64)] |= 1 << (slot % 64);
            self.dirty.insert(region_of(slot));
        }
        self.hint = self.hint.min(slots.start);
    }

    /// Records that the slots have disk space again.
    pub(super) fn remove(&mut self, slots: &Range<u64>) {
        for slot in slots.clone() {
            self.count -= u64::from(self.contains(slot));
            self.words[to_usize(slot / 64)] &= !(1 << (slot % 64));
            self.dirty.insert(region_of(slot));
        }
    }

    /// The lowest run of unbacked slots, at most `max` long.
    pub(super) fn lowest(&mut self, max: u64) -> Option<Range<u64>> {
        let found = self.run(self.hint, max);
        self.hint = found.as_ref().map_or(self.words.len() as u64 * 64, |found| found.start);
        found
    }

    /// The first run of unbacked slots at or after `from`, at most `max` long.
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

    /// Whether some unbacked slots may still occupy disk space.
    pub(super) const fn has_unpunched(&self) -> bool {
        self.unpunched_from.is_some()
    }

    /// The next run of up to `max` unbacked slots that may still occupy disk space.
    pub(super) fn next_unpunched(&mut self, max: u64) -> Option<Range<u64>> {
        let found = self.run(self.unpunched_from?, max);
        self.unpunched_from = found.as_ref().map(|found| found.end);
        found
    }

    /// Schedules another attempt to punch holes for these slots.
    pub(super) fn retry(&mut self, slots: &Range<u64>) {
        self.unpunched_from = Some(
            self.unpunched_from
                .map_or(slots.start, |unpunched_from| unpunched_from.min(slots.start)),
        );
    }

    /// The bitmap word at index `at`, or 0 beyond the end of the bitmap.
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

    /// Records that the changed bitmaps are durable.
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
    fn failed_punches_are_retried() {
        let mut unbacked = Unbacked::default();
        unbacked.add(&(10..20));
        assert_eq!(unbacked.next_unpunched(100), None, "the caller of `add` punches the holes");
        unbacked.retry(&(15..20));
        assert_eq!(unbacked.next_unpunched(3), Some(15..18));
        assert_eq!(unbacked.next_unpunched(3), Some(18..20));
        assert_eq!(unbacked.next_unpunched(3), None);
        unbacked.load(7, 0b110);
        assert_eq!(unbacked.next_unpunched(100), Some(10..20));
        assert_eq!(unbacked.next_unpunched(100), Some(7 * 64 + 1..7 * 64 + 3));
        assert_eq!(unbacked.next_unpunched(100), None);
    }
}
