//! The result of a block-status query.

/// What a range is, in the terms of NBD's `base:allocation`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockStatus {
    /// Nothing is allocated.
    pub hole: bool,
    /// It reads as zero.
    pub zero: bool,
}

impl BlockStatus {
    /// Never written, or trimmed.
    pub const HOLE: Self = Self { hole: true, zero: true };
    /// Allocated zeroes.
    pub const ZERO: Self = Self { hole: false, zero: true };
    /// Bytes.
    pub const DATA: Self = Self { hole: false, zero: false };
}

/// A run of one status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// Bytes in the run.
    pub len: u64,
    /// What they are.
    pub status: BlockStatus,
}
