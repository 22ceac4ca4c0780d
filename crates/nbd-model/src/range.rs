//! Byte ranges within a volume.

/// The bytes `[start, end)` of a volume. Invariant: `start <= end`.
///
/// The name of each constructor states whether the second number is a length or an end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ByteRange {
    start: u64,
    end: u64,
}

impl ByteRange {
    /// The `len` bytes at `offset`, or `None` if the end overflows.
    #[must_use]
    pub const fn with_len(offset: u64, len: u64) -> Option<Self> {
        match offset.checked_add(len) {
            Some(end) => Some(Self { start: offset, end }),
            None => None,
        }
    }

    /// The bytes from `start` up to, but not including, `end`.
    ///
    /// # Panics
    /// If `end` is less than `start`.
    #[must_use]
    pub const fn between(start: u64, end: u64) -> Self {
        assert!(start <= end, "a byte range must not end before its start");
        Self { start, end }
    }

    /// The offset of the first byte.
    #[must_use]
    pub const fn start(self) -> u64 {
        self.start
    }

    /// The offset after the last byte.
    #[must_use]
    pub const fn end(self) -> u64 {
        self.end
    }
}
