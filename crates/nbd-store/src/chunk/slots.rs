//! The slot allocator of the data file.
//!
//! Stored in the table `slots`, 32,768 slots (2 GiB of data) to a region: the value is a bitmap of
//! 4096 bytes, sealed as in [`super::record`]. Slot `n` is bit `n % 8` of byte `n % 32768 / 8` of
//! region `n / 32768`; set means in use. A region without a value is all free.
//!
//! In memory, a slot has one of five states:
//!
//! - *Free*: can be taken.
//! - *In use*: holds a chunk.
//! - *Taken*: allocated by the open transaction. An abort frees the slot again.
//! - *Retired*: used by the last durable transaction, but not by the open one. Recovery or a reader
//!   may still need the data. The slot becomes free after the commit, once older readers finish.
//! - *Unbacked*: unused and without disk space. Space must be allocated before the slot can be
//!   taken; see [`super::unbacked`].
//!
//! In addition, a slot can be *lent* to the log, and is then never free; see [`loans`].

mod loans;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use nbd_model::limits::to_usize;
use nbd_planted::{Fault, is_planted};

use self::loans::Loans;
use super::meta::Slot;
use super::unbacked::Unbacked;
use crate::limits::SLOTS_MAX;

/// Slots of one stored bitmap.
pub(super) const REGION_SLOTS: u64 = 32_768;
/// Bytes of one stored bitmap.
pub(crate) const REGION_BYTES: usize = to_usize(REGION_SLOTS / 8);
/// 64-bit words of one stored bitmap.
pub(super) const REGION_WORDS: usize = REGION_BYTES / 8;

/// The slot allocator. The checkpointer is its only owner.
#[derive(Debug, Default)]
pub(crate) struct SlotMap {
    /// One bit per slot, set if the slot is not free.
    words: Vec<u64>,
    /// The length of the data file, in slots.
    len: u64,
    /// The greatest length that the file system allows, if it is known.
    len_max: Option<u64>,
    /// The number of free slots, excluding unbacked ones.
    free: u64,
    /// The minimum of [`Self::free`] since the last call of [`Self::unused`].
    min_free: u64,
    /// No free slot below this one.
    hint: u64,
    taken: Vec<Slot>,
    retired: Vec<Slot>,
    dirty: BTreeSet<u32>,
    unbacked: Unbacked,
    loans: Loans,
    /// Space was allocated for unbacked slots, and the data file was not synced since.
    allocated: bool,
}

impl SlotMap {
    /// A data file of `len` slots of which none is in use.
    pub(crate) fn new(len: u64) -> Self {
        let mut map = Self::default();
        map.grow(len);
        map.min_free = len;
        map
    }

    /// Loads a stored bitmap. Returns `false` if it marks a slot past the end of the file as used.
    pub(crate) fn load(&mut self, region: u32, bitmap: &[u8; REGION_BYTES]) -> bool {
        let first = u64::from(region) * REGION_SLOTS;
        for (word_at, bytes) in bitmap.as_chunks().0.iter().enumerate() {
            let word = u64::from_le_bytes(*bytes);
            let start = first + word_at as u64 * 64;
            let slots_in_file = self.len.saturating_sub(start);
            let beyond = if slots_in_file >= 64 { 0 } else { u64::MAX << slots_in_file };
            if word & beyond != 0 {
                return false;
            }
            if word != 0 {
                self.words[to_usize(start / 64)] |= word;
                self.free -= u64::from(word.count_ones());
            }
        }
        self.min_free = self.free;
        true
    }

    /// Loads a stored bitmap of unbacked slots. Load all bitmaps of used slots first.
    pub(crate) fn load_unbacked(&mut self, region: u32, bitmap: &[u8; REGION_BYTES]) {
        let first = region as usize * REGION_WORDS;
        for (at, bytes) in (first..).zip(bitmap.as_chunks().0) {
            let Some(known) = self.words.get_mut(at) else { break };
            let slots_in_file = self.len - at as u64 * 64;
            let inside = if slots_in_file >= 64 { u64::MAX } else { !(u64::MAX << slots_in_file) };
            let word = u64::from_le_bytes(*bytes) & inside & !*known;
            *known |= word;
            self.free -= u64::from(word.count_ones());
            self.unbacked.load(at, word);
        }
        self.min_free = self.free;
    }

    /// Records that the data file has grown to `len` slots.
    pub(crate) fn grow(&mut self, len: u64) {
        assert!(len >= self.len, "a data file does not shrink");
        self.words.resize(to_usize(len.div_ceil(64)), 0);
        self.free += len - self.len;
        self.len = len;
    }

    /// Never lets the data file grow beyond `len_max` slots.
    pub(crate) const fn limit_to(&mut self, len_max: u64) {
        self.len_max = Some(len_max);
    }

    /// The greatest length of the data file, in slots.
    pub(crate) fn len_max(&self) -> u64 {
        self.len_max.map_or(SLOTS_MAX, |max| max.min(SLOTS_MAX)).max(self.len)
    }

    /// The number of slots that [`Self::without_space`] can still return.
    pub(crate) fn allocatable(&self) -> u64 {
        self.len_max() - self.len + self.unbacked.count()
    }

    /// Up to `max` contiguous slots for which to allocate disk space. Prefers unbacked slots to
    /// growing the data file. Empty if the file cannot grow.
    pub(crate) fn without_space(&mut self, max: u64) -> Range<u64> {
        let appended = self.len..self.len_max().min(self.len + max);
        self.unbacked.lowest(max).unwrap_or(appended)
    }

    /// Marks slots as free after disk space was allocated for them.
    pub(crate) fn allocated(&mut self, slots: &Range<u64>) {
        if slots.start == self.len {
            self.grow(slots.end);
        } else {
            self.unbacked.remove(slots);
            self.allocated = true;
            self.release(slots.clone().map(Slot).collect());
        }
    }

    /// Whether the data file must be synced before the bitmaps are stored. An allocation must be
    /// durable before a bitmap records it.
    pub(crate) const fn needs_sync(&self) -> bool {
        self.allocated
    }

    /// Records that the data file was synced.
    pub(crate) const fn synced(&mut self) {
        self.allocated = false;
    }

    /// The minimum number of free slots since the last call.
    pub(crate) fn unused(&mut self) -> u64 {
        let free = self.free();
        std::mem::replace(&mut self.min_free, free).min(free)
    }

    /// Marks up to `max` free slots as unbacked, in at most `runs_max` runs. Chooses the highest
    /// slots, which would be taken last. The caller punches the holes once the bitmaps are durable.
    pub(crate) fn mark_unbacked(&mut self, max: u64, runs_max: usize) -> Vec<Range<u64>> {
        let (mut runs, mut left): (Vec<Range<u64>>, _) = (Vec::new(), max.min(self.free()));
        'all: for at in (0..self.words.len()).rev() {
            if self.words[at] == u64::MAX {
                continue;
            }
            for slot in (at as u64 * 64..self.len.min(at as u64 * 64 + 64)).rev() {
                if left == 0 {
                    break 'all;
                }
                if self.words[at] & (1 << (slot % 64)) != 0 {
                    continue;
                }
                let is_last = runs.len() == runs_max;
                match runs.last_mut() {
                    Some(run) if run.start == slot + 1 => run.start = slot,
                    _ if is_last => break 'all,
                    _ => runs.push(slot..slot + 1),
                }
                self.words[at] |= 1 << (slot % 64);
                left -= 1;
            }
        }
        for run in &runs {
            self.free -= run.end - run.start;
            self.unbacked.add(run);
        }
        self.min_free = self.min_free.min(self.free());
        runs
    }

    /// Whether [`Self::next_unpunched`] may return slots.
    pub(crate) const fn has_unpunched(&self) -> bool {
        self.unbacked.has_unpunched()
    }

    /// The next run of up to `max` unbacked slots that may still occupy disk space.
    pub(crate) fn next_unpunched(&mut self, max: u64) -> Option<Range<u64>> {
        self.unbacked.next_unpunched(max)
    }

    /// Schedules another attempt to punch holes for these unbacked slots.
    pub(crate) fn retry(&mut self, slots: &Range<u64>) {
        self.unbacked.retry(slots);
    }

    /// The number of free slots, without those that are set aside for moving lent chunks.
    pub(crate) fn free(&self) -> u64 {
        self.free.saturating_sub(self.lent())
    }

    /// The number of slots that are in use, taken or retired.
    pub(crate) fn used(&self) -> u64 {
        self.len - self.free - self.unbacked.count() - self.loans.without_row.len() as u64
    }

    /// Whether `slot` is in use, taken or retired.
    pub(crate) fn is_used(&self, slot: Slot) -> bool {
        self.is_set(slot)
            && !self.unbacked.contains(slot.0)
            && !self.loans.without_row.contains(&slot.0)
    }

    fn is_set(&self, slot: Slot) -> bool {
        slot.0 < self.len && self.words[to_usize(slot.0 / 64)] & (1 << (slot.0 % 64)) != 0
    }

    /// Allocates the lowest free slot for the open transaction, even one that is set aside.
    pub(crate) fn take(&mut self) -> Option<Slot> {
        let slot = self.take_lowest()?;
        self.taken.push(slot);
        self.mark_dirty(slot);
        Some(slot)
    }

    fn take_lowest(&mut self) -> Option<Slot> {
        if self.free == 0 {
            return None;
        }
        let mut at = to_usize(self.hint / 64);
        while self.words[at] == u64::MAX {
            at += 1;
        }
        let slot = Slot(at as u64 * 64 + u64::from(self.words[at].trailing_ones()));
        assert!(slot.0 < self.len, "the count of free slots is right");
        self.occupy(slot);
        self.hint = slot.0;
        Some(slot)
    }

    fn occupy(&mut self, slot: Slot) {
        self.words[to_usize(slot.0 / 64)] |= 1 << (slot.0 % 64);
        self.free -= 1;
        self.min_free = self.min_free.min(self.free());
    }

    /// Records that the open transaction no longer uses `slot`.
    pub(crate) fn retire(&mut self, slot: Slot) {
        if slot == Slot::NONE {
            return;
        }
        assert!(self.is_used(slot), "slot {} is retired but not in use", slot.0);
        self.mark_dirty(slot);
        if is_planted(Fault::SlotReusedEarly) {
            self.release(vec![slot]);
        } else {
            self.retired.push(slot);
        }
    }

    /// Whether the open transaction has retired a slot.
    pub(crate) const fn has_retired(&self) -> bool {
        !self.retired.is_empty()
    }

    /// The changed bitmaps of used slots, as the open transaction must store them.
    pub(crate) fn dirty_regions(&self) -> Vec<(u32, [u8; REGION_BYTES])> {
        let bitmap = |region: u32| {
            let start = region as usize * REGION_WORDS;
            let end = (start + REGION_WORDS).min(self.words.len());
            let mut out = [0; REGION_BYTES];
            for (out, at) in out.as_chunks_mut().0.iter_mut().zip(start..end) {
                *out = (self.words[at] & !self.unbacked.word(at)).to_le_bytes();
            }
            let first = u64::from(region) * REGION_SLOTS;
            for slot in self.loans.without_row.range(first..first + REGION_SLOTS) {
                out[to_usize((slot - first) / 8)] &= !(1 << (slot % 8));
            }
            out
        };
        let mut bitmaps: BTreeMap<_, _> =
            self.dirty.iter().map(|&region| (region, bitmap(region))).collect();
        for slot in &self.retired {
            let region = region_of(slot.0);
            let at = slot.0 % REGION_SLOTS;
            let out = bitmaps.get_mut(&region).expect("retiring a slot marks its region");
            out[to_usize(at / 8)] &= !(1 << (at % 8));
        }
        bitmaps.into_iter().collect()
    }

    /// The bitmaps of unbacked slots that changed.
    pub(crate) fn dirty_unbacked(&self) -> Vec<(u32, [u8; REGION_BYTES])> {
        self.unbacked.dirty_regions()
    }

    /// Completes a durable transaction and returns its retired slots. The caller passes them to
    /// [`Self::release`] once no reader uses them.
    #[must_use]
    pub(crate) fn committed(&mut self) -> Vec<Slot> {
        self.taken.clear();
        self.dirty.clear();
        self.unbacked.committed();
        std::mem::take(&mut self.retired)
    }

    /// Rolls back the open transaction.
    pub(crate) fn aborted(&mut self) {
        self.retired.clear();
        self.dirty.clear();
        let taken = std::mem::take(&mut self.taken);
        self.release(taken);
    }

    /// Marks the slots as free, or leaves them to the log if they are lent.
    pub(crate) fn release(&mut self, slots: Vec<Slot>) {
        for slot in slots {
            assert!(self.is_set(slot), "slot {} is freed twice", slot.0);
            if self.is_lent(slot) {
                self.loans.without_row.insert(slot.0);
                continue;
            }
            self.words[to_usize(slot.0 / 64)] &= !(1 << (slot.0 % 64));
            self.free += 1;
            self.hint = self.hint.min(slot.0);
        }
    }

    fn mark_dirty(&mut self, slot: Slot) {
        self.dirty.insert(region_of(slot.0));
    }
}

/// The number of the stored bitmap that contains `slot`.
pub(super) fn region_of(slot: u64) -> u32 {
    u32::try_from(slot / REGION_SLOTS).expect("bounded by SLOTS_MAX")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn only(range: Range<u64>) -> Vec<Range<u64>> {
        std::iter::once(range).collect()
    }

    #[test]
    fn a_retired_slot_is_not_taken_before_its_release() {
        let mut map = SlotMap::new(2);
        let (a, b) = (map.take().unwrap(), map.take().unwrap());
        assert_eq!((a, b, map.take()), (Slot(0), Slot(1), None));
        assert!(map.committed().is_empty());
        map.retire(a);
        assert_eq!(map.take(), None, "the last durable transaction still refers to it");
        assert_eq!(map.dirty_regions()[0].1[0], 0b10);
        let left = map.committed();
        assert_eq!(map.take(), None, "a reader may still be using it");
        map.release(left);
        assert_eq!(map.take(), Some(a));
    }

    #[test]
    fn abort_restores_taken_and_retired_slots() {
        let mut map = SlotMap::new(3);
        let a = map.take().unwrap();
        assert!(map.committed().is_empty());
        map.retire(a);
        let b = map.take().unwrap();
        map.aborted();
        assert!(map.is_used(a) && !map.is_used(b));
        assert_eq!(map.free(), 2);
        assert!(map.dirty_regions().is_empty());
    }

    #[test]
    fn golden_bytes() {
        let mut map = SlotMap::new(REGION_SLOTS);
        for _ in 0..REGION_SLOTS {
            map.take().unwrap();
        }
        let in_use = [0, 1, 9, REGION_SLOTS - 1];
        (0..REGION_SLOTS).filter(|slot| !in_use.contains(slot)).for_each(|at| map.retire(Slot(at)));
        let (region, bitmap) = map.dirty_regions()[0];
        let stored = super::super::record::seal(&region.to_le_bytes(), bitmap.to_vec());
        let golden = include_str!("../../tests/golden/records.txt");
        assert_eq!(stored, crate::golden::bytes(golden, "slots"));
    }

    #[test]
    fn regions_survive_storing() {
        let slots = REGION_SLOTS + 100;
        let mut map = SlotMap::new(slots);
        for _ in 0..slots {
            map.take().unwrap();
        }
        assert_eq!(map.take(), None);
        let stored = map.dirty_regions();
        assert_eq!(stored.len(), 2);
        let mut loaded = SlotMap::new(slots);
        for (region, bitmap) in &stored {
            assert!(loaded.load(*region, bitmap));
        }
        assert_eq!(loaded.free(), 0);
        let mut short = SlotMap::new(slots - 1);
        assert!(short.load(0, &stored[0].1));
        assert!(!short.load(1, &stored[1].1), "a slot in use past the end is damage");
    }

    #[test]
    fn unbacked_slots_need_space_before_they_are_taken() {
        let mut map = SlotMap::new(10);
        let taken: Vec<_> = (0..4).map(|_| map.take().unwrap()).collect();
        assert!(map.committed().is_empty());
        assert_eq!(map.unused(), 6);
        assert_eq!(map.mark_unbacked(4, 9), only(6..10));
        assert_eq!((map.free(), map.unused()), (2, 2));
        assert!((map.take(), map.take()) == (Some(Slot(4)), Some(Slot(5))));
        assert_eq!(map.take(), None);
        assert!(!map.is_used(Slot(6)));
        assert_eq!(map.without_space(3), 6..9);
        map.allocated(&(6..9));
        assert!(map.needs_sync());
        assert_eq!(map.take(), Some(Slot(6)));
        assert_eq!(map.without_space(3), 9..10);
        map.allocated(&(9..10));
        assert_eq!(map.without_space(3), 10..13);
        map.allocated(&(10..13));
        assert_eq!((map.free(), map.len), (6, 13));
        // The free slots form two runs, and only one run may be chosen.
        map.retire(taken[1]);
        let left = map.committed();
        map.release(left);
        assert_eq!(map.mark_unbacked(100, 1), only(7..13));
        assert_eq!(map.free(), 1);
    }

    #[test]
    fn unbacked_slots_are_stored_apart_from_used_ones() {
        let mut map = SlotMap::new(REGION_SLOTS + 10);
        let used = map.take().unwrap();
        assert_eq!(map.mark_unbacked(20, 9), only(REGION_SLOTS - 10..REGION_SLOTS + 10));
        let (slots, unbacked) = (map.dirty_regions(), map.dirty_unbacked());
        assert_eq!((slots.len(), unbacked.len()), (1, 2));
        assert_eq!(slots[0].1.iter().map(|byte| byte.count_ones()).sum::<u32>(), 1);
        let load = |len| {
            let mut map = SlotMap::new(len);
            assert!(map.load(slots[0].0, &slots[0].1));
            unbacked.iter().for_each(|(region, bitmap)| map.load_unbacked(*region, bitmap));
            map
        };
        let mut loaded = load(REGION_SLOTS + 10);
        assert!(loaded.is_used(used));
        assert_eq!(loaded.free(), map.free());
        assert_eq!(loaded.next_unpunched(100), Some(REGION_SLOTS - 10..REGION_SLOTS + 10));
        // An older release, which ignores the table `unbacked`, has used some of these slots.
        let mut known = SlotMap::new(REGION_SLOTS + 10);
        assert!(known.load(0, &[u8::MAX; REGION_BYTES]));
        unbacked.iter().for_each(|(region, bitmap)| known.load_unbacked(*region, bitmap));
        assert!(known.is_used(Slot(REGION_SLOTS - 1)) && !known.is_used(Slot(REGION_SLOTS)));
        assert_eq!(known.without_space(100), REGION_SLOTS..REGION_SLOTS + 10);
    }
}
