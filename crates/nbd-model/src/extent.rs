//! The result of a block-status query.

/// The allocation state of a range, as in NBD's `base:allocation`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockStatus {
    /// The range is unallocated.
    pub hole: bool,
    /// The range reads as zero.
    pub zero: bool,
}

impl BlockStatus {
    /// Never written, or trimmed.
    pub const HOLE: Self = Self { hole: true, zero: true };
    /// Allocated zeroes.
    pub const ZERO: Self = Self { hole: false, zero: true };
    /// Stored data.
    pub const DATA: Self = Self { hole: false, zero: false };
}

/// A run of bytes with the same status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// Bytes in the run.
    pub len: u64,
    /// The status of all bytes in the run.
    pub status: BlockStatus,
}
