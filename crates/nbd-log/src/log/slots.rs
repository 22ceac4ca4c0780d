//! The slots of the data file that the log holds for direct writes.
//!
//! A *direct write* stores the whole chunks of a batch in slots, so that no checkpoint has to copy
//! them. The store owns the allocator, and lends slots to the log:
//!
//! ```text
//!          lend             a batch refers to the slot          its segment is freed
//!   store ──────▶ reserve ────────────────────────────▶ in use ──────────────────────▶ store
//!         ◀──────
//!          recall
//! ```
//!
//! The store must neither overwrite nor reuse a slot before it is back. Without slots in the
//! reserve, a batch holds its payload itself, so the writer never waits for the store.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::sync::{Arc, OnceLock};

use nbd_model::limits::CHUNK_BYTES;
use parking_lot::{Mutex, RwLock};

use super::record::LogPosition;
use super::references::{Extent, Place};
use crate::io::{Disk, DiskFile, OpenMode};

/// The name of the file that contains the slots.
pub const DATA_FILE: &str = "data";

/// The slots of a log. Both locks are leaf locks, and are never held during I/O.
#[derive(Debug)]
pub struct LogSlots {
    disk: Arc<dyn Disk>,
    /// Not the store's handle, because the kernel reports a failed sync only once to each handle.
    file: OnceLock<Arc<dyn DiskFile>>,
    reserve: Mutex<Reserve>,
    /// The extents of all batches with references, ascending.
    extents: RwLock<VecDeque<Extent>>,
}

#[derive(Debug, Default)]
struct Reserve {
    slots: BTreeSet<u64>,
    /// See [`LogSlots::set_threshold`].
    threshold_bytes: u64,
    /// See [`LogSlots::take_demand`].
    demand: u64,
}

impl LogSlots {
    pub(super) fn new(disk: Arc<dyn Disk>, extents: VecDeque<Extent>) -> Self {
        Self { disk, file: OnceLock::new(), reserve: Mutex::default(), extents: extents.into() }
    }

    /// Sets how many bytes of whole chunks a batch needs for a direct write, which costs a second
    /// flush. The default, 0, turns direct writes off.
    pub fn set_threshold(&self, bytes: u64) {
        self.reserve.lock().threshold_bytes = bytes;
    }

    /// The number of slots that the writer has asked for since the last call.
    pub fn take_demand(&self) -> u64 {
        std::mem::take(&mut self.reserve.lock().demand)
    }

    /// The number of slots in the reserve.
    #[must_use]
    pub fn reserved(&self) -> u64 {
        self.reserve.lock().slots.len() as u64
    }

    /// Adds unused slots to the reserve. Their disk space must be allocated.
    pub fn lend(&self, slots: Vec<u64>) {
        self.reserve.lock().slots.extend(slots);
    }

    /// Empties the reserve, and returns its slots.
    #[must_use]
    pub fn recall(&self) -> BTreeSet<u64> {
        std::mem::take(&mut self.reserve.lock().slots)
    }

    /// All slots to which batches refer.
    #[must_use]
    pub fn in_use(&self) -> Vec<u64> {
        self.extents.read().iter().filter_map(Extent::slot).collect()
    }

    /// The slot whose content is the chunk that begins at `position`, if there is one.
    #[must_use]
    pub fn slot_at(&self, position: LogPosition) -> Option<u64> {
        let extents = self.extents.read();
        let nth = extents.binary_search_by_key(&position.0, |extent| extent.position).ok()?;
        extents[nth].slot()
    }

    /// Takes the lowest `count` slots of the reserve for a direct write, or none.
    pub(super) fn take(&self, count: usize) -> Vec<u64> {
        let mut reserve = self.reserve.lock();
        if !(1..=count as u64 * CHUNK_BYTES).contains(&reserve.threshold_bytes) {
            return Vec::new();
        }
        reserve.demand += count as u64;
        let count = if count <= reserve.slots.len() { count } else { 0 };
        std::iter::from_fn(|| reserve.slots.pop_first()).take(count).collect()
    }

    /// Records the extents of a durable batch.
    pub(super) fn record(&self, extents: Vec<Extent>) {
        self.extents.write().extend(extents);
    }

    /// Where the `len` bytes from `position` are, in order. They must belong to one batch. Returns
    /// no extent if that batch has no references.
    pub(super) fn locate(&self, position: LogPosition, len: usize) -> Vec<Extent> {
        let (start, end) = (position.0, position.0 + len as u64);
        let extents = self.extents.read();
        let first = extents.partition_point(|extent| extent.end() <= start);
        let overlapping = extents.range(first..).take_while(|extent| extent.position < end);
        overlapping.map(|extent| extent.clip(start, end)).collect()
    }

    /// A position in the oldest batch with references, and one in the newest.
    pub(super) fn span(&self) -> Option<(u64, u64)> {
        let extents = self.extents.read();
        Some((extents.front()?.position, extents.back()?.position))
    }

    /// Forgets the batches before `position`, and returns their slots.
    pub(super) fn release_before(&self, position: u64) -> Vec<u64> {
        let mut extents = self.extents.write();
        let count = extents.partition_point(|extent| extent.position < position);
        extents.drain(..count).filter_map(|extent| extent.slot()).collect()
    }

    pub(super) fn file(&self) -> io::Result<&Arc<dyn DiskFile>> {
        if let Some(file) = self.file.get() {
            return Ok(file);
        }
        let file = self.disk.open(DATA_FILE, OpenMode::Existing)?;
        Ok(self.file.get_or_init(|| file))
    }
}

/// Whether `next` continues `extent` in the data file, so that one call can read both.
pub(super) fn are_adjacent(extent: &Extent, next: &Extent) -> bool {
    matches!(
        (extent.place, next.place),
        (Place::DataFile { offset, .. }, Place::DataFile { offset: next, .. })
            if offset + extent.len as u64 == next
    )
}
