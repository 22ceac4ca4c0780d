//! Fault injection for reads.

use std::io;
use std::ops::Range;

/// The read faults of one disk. Files are identified by id.
#[derive(Default)]
pub(super) struct ReadFaults {
    /// Reads so far, failed ones included.
    reads: u64,
    /// Scheduled bit flips: the read number and the bit index in its buffer.
    flips_by_read: Vec<(u64, u64)>,
    /// Bytes whose next read returns a flipped bit: file and offset.
    flips_by_offset: Vec<(u64, u64)>,
    /// Bits that are flipped in the page cache: file, offset, and the bit as a mask.
    cached_flips: Vec<(u64, u64, u8)>,
    /// Ranges that cannot be read until they are written again.
    unreadable: Vec<(u64, Range<u64>)>,
}

impl ReadFaults {
    /// Only bad sectors persist across a crash.
    pub(super) fn after_crash(&self) -> Self {
        Self { unreadable: self.unreadable.clone(), ..Self::default() }
    }

    pub(super) const fn reads(&self) -> u64 {
        self.reads
    }

    pub(super) fn flip_in_read(&mut self, n: u64, bit: u64) {
        self.flips_by_read.push((n, bit));
    }

    pub(super) fn flip_once(&mut self, file: u64, offset: u64) {
        self.flips_by_offset.push((file, offset));
    }

    pub(super) fn refuse(&mut self, file: u64, range: Range<u64>) {
        self.unreadable.push((file, range));
    }

    pub(super) fn is_readable(&self, file: u64, offset: u64, len: usize) -> bool {
        let end = offset + len as u64;
        let touches = |bad: &Range<u64>| bad.start < end && offset < bad.end;
        !self.unreadable.iter().any(|(id, bad)| *id == file && touches(bad))
    }

    /// Counts a read of a range, and fails if the disk cannot read all of it.
    pub(super) fn start_read(&mut self, file: u64, offset: u64, len: usize) -> io::Result<()> {
        self.reads += 1;
        if self.is_readable(file, offset, len) { Ok(()) } else { Err(rustix::io::Errno::IO.into()) }
    }

    /// Applies the scheduled bit flips to the result of a read.
    pub(super) fn finish_read(&mut self, file: u64, offset: u64, buf: &mut [u8]) {
        let bits = buf.len() as u64 * 8;
        let read = self.reads;
        for (_, bit) in self.flips_by_read.extract_if(.., |(n, _)| *n == read && bits > 0) {
            let bit = bit % bits;
            self.cached_flips.push((file, offset + bit / 8, 1 << (bit % 8)));
        }
        let mut flip = |id: u64, at: u64, mask: u8| {
            let index = at.checked_sub(offset).filter(|_| id == file);
            let byte = index.and_then(|index| buf.get_mut(usize::try_from(index).ok()?));
            byte.map(|byte| *byte ^= mask).is_some()
        };
        self.cached_flips.iter().for_each(|&(id, at, mask)| _ = flip(id, at, mask));
        self.flips_by_offset.retain(|&(id, at)| !flip(id, at, 1));
    }

    /// Discards the flips that the page cache holds for the range.
    pub(super) fn evict_cached(&mut self, file: u64, offset: u64, len: u64) {
        let range = offset..offset.saturating_add(len);
        self.cached_flips.retain(|(id, at, _)| *id != file || !range.contains(at));
    }

    /// Records a write, which clears cached flips and repairs bad sectors in its range.
    pub(super) fn written(&mut self, file: u64, offset: u64, len: usize) {
        self.evict_cached(file, offset, len as u64);
        let end = offset + len as u64;
        let heal = |(id, bad): (u64, Range<u64>)| {
            let parts = if id == file {
                [bad.start..bad.end.min(offset), bad.start.max(end)..bad.end]
            } else {
                [bad, 0..0]
            };
            parts.into_iter().filter(|part| !part.is_empty()).map(move |part| (id, part))
        };
        self.unreadable = std::mem::take(&mut self.unreadable).into_iter().flat_map(heal).collect();
    }
}
