//! The ranges in which two snapshots differ.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// One page of the ranges in which a snapshot differs from another one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Changes {
    /// The ranges, in ascending order. A page can be empty although more pages follow.
    pub ranges: Vec<ChangedRange>,
    /// The value of `from` for the next page. Absent on the last page.
    pub next: Option<u64>,
}

/// A range that may differ. Its bounds are multiples of 64 KiB, or the end of the snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ChangedRange {
    /// The first byte.
    pub offset: u64,
    /// Number of bytes.
    pub length: u64,
    /// What the snapshot has there.
    pub kind: RangeKind,
}

/// The content of a changed range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RangeKind {
    /// Any bytes, which a copy must read.
    Data,
    /// Only zeroes.
    Zero,
}
