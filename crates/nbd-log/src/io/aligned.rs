use std::fmt;
use std::ops::{Deref, DerefMut};

use memmap2::{Advice, MmapMut};

use crate::limits::{BLOCK_BYTES, HUGE_BUFFER_BYTES_MIN, HUGE_PAGE_BYTES};

/// A growable byte buffer whose address is aligned to [`BLOCK_BYTES`], as direct I/O requires.
///
/// Clearing keeps the allocation. The allocator maps new pages for each large allocation, which
/// costs more than filling them.
pub struct AlignedBuf {
    /// Over-allocated by up to one page, to contain an aligned start. Each reallocation recomputes
    /// `start`.
    memory: Memory,
    /// Offset in `memory` of the first aligned byte.
    start: usize,
    /// Bytes in use from `start`. `start + len <= memory.len()`.
    len: usize,
}

enum Memory {
    Heap(Vec<u8>),
    /// Huge pages, if the system grants them. A direct write from scattered small pages needs one
    /// descriptor for each page, and drivers split such a write into several requests.
    Mapped(MmapMut),
}

impl Memory {
    /// Returns memory that has `bytes` after its first aligned address, and that alignment.
    fn zeroed(bytes: usize) -> (Self, usize) {
        let mapped_bytes = bytes.next_multiple_of(HUGE_PAGE_BYTES) + HUGE_PAGE_BYTES;
        if bytes >= HUGE_BUFFER_BYTES_MIN
            && let Ok(mapped) = MmapMut::map_anon(mapped_bytes)
        {
            // Without huge pages, writes are only slower.
            _ = mapped.advise(Advice::HugePage);
            return (Self::Mapped(mapped), HUGE_PAGE_BYTES);
        }
        (Self::Heap(vec![0; bytes + BLOCK_BYTES - 1]), BLOCK_BYTES)
    }
}

impl Deref for Memory {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Heap(bytes) => bytes,
            Self::Mapped(bytes) => bytes,
        }
    }
}

impl DerefMut for Memory {
    fn deref_mut(&mut self) -> &mut [u8] {
        match self {
            Self::Heap(bytes) => bytes,
            Self::Mapped(bytes) => bytes,
        }
    }
}

impl Default for AlignedBuf {
    fn default() -> Self {
        Self::new()
    }
}

impl AlignedBuf {
    /// Creates an empty buffer without allocating.
    #[must_use]
    pub const fn new() -> Self {
        Self { memory: Memory::Heap(Vec::new()), start: 0, len: 0 }
    }

    /// Creates an empty buffer with a capacity of at least `bytes`.
    #[must_use]
    pub fn with_capacity(bytes: usize) -> Self {
        let mut buf = Self::new();
        buf.reserve(bytes);
        buf
    }

    /// A buffer of `bytes` zeroes.
    #[must_use]
    pub fn zeroed(bytes: usize) -> Self {
        let mut buf = Self::with_capacity(bytes);
        buf.len = bytes;
        buf
    }

    /// The number of bytes that fit without reallocating.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.memory.len() - self.start
    }

    /// Ensures a total capacity of `bytes`. A reallocation at least doubles the capacity.
    pub fn reserve(&mut self, bytes: usize) {
        if bytes <= self.capacity() {
            return;
        }
        let new_capacity = bytes.max(2 * self.capacity()).next_multiple_of(BLOCK_BYTES);
        let (mut memory, alignment) = Memory::zeroed(new_capacity);
        let start = (memory.as_ptr() as usize).wrapping_neg() % alignment;
        memory[start..start + self.len].copy_from_slice(self);
        self.memory = memory;
        self.start = start;
    }

    /// Empties the buffer and keeps its allocation.
    pub const fn clear(&mut self) {
        self.len = 0;
    }

    /// Truncates the buffer to `len`, or extends it with zeroes.
    pub fn resize(&mut self, len: usize) {
        self.reserve(len);
        if len > self.len {
            self.memory[self.start + self.len..self.start + len].fill(0);
        }
        self.len = len;
    }

    /// Appends `bytes`.
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        self.reserve(self.len + bytes.len());
        let end = self.start + self.len;
        self.memory[end..end + bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len();
    }

    /// Appends zeroes up to the next multiple of [`BLOCK_BYTES`].
    pub fn pad_to_block(&mut self) {
        self.resize(self.len.next_multiple_of(BLOCK_BYTES));
    }
}

impl Deref for AlignedBuf {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.start..self.start + self.len]
    }
}

impl DerefMut for AlignedBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..self.start + self.len]
    }
}

impl fmt::Debug for AlignedBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AlignedBuf({} of {} bytes)", self.len, self.capacity())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stays_aligned_while_it_grows() {
        let mut buf = AlignedBuf::new();
        let mut model = Vec::new();
        for n in 1..200_usize {
            let piece = vec![n.to_le_bytes()[0]; n * 307];
            buf.extend_from_slice(&piece);
            model.extend_from_slice(&piece);
            assert!((buf.as_ptr() as usize).is_multiple_of(BLOCK_BYTES));
        }
        assert!(*buf == *model && (buf.as_ptr() as usize).is_multiple_of(HUGE_PAGE_BYTES));
    }

    #[test]
    fn padding_does_not_expose_old_bytes() {
        let mut buf = AlignedBuf::zeroed(2 * BLOCK_BYTES);
        buf.fill(7);
        buf.clear();
        buf.extend_from_slice(b"abc");
        buf.pad_to_block();
        assert_eq!(buf.len(), BLOCK_BYTES);
        assert_eq!(&buf[..3], b"abc");
        assert!(buf[3..].iter().all(|&b| b == 0));
    }
}
