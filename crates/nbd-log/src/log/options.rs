//! Sizes of a log.

use super::error::OptionsError;
use super::format::{BATCH_HEADER_BYTES, RECORD_HEADER_BYTES};
use crate::limits::{
    BLOCK_BYTES, ENTRY_BYTES_MAX, SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN, SEGMENTS_MIN,
};

/// Sizes of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogOptions {
    /// Size of a segment file. Fixed for the life of a data directory. Default 64 MiB; a multiple
    /// of 4096, from [`SEGMENT_BYTES_MIN`] to [`SEGMENT_BYTES_MAX`].
    pub segment_bytes: u64,
    /// Maximum total size of the segment files, including spares. At least [`SEGMENTS_MIN`]
    /// segments. If the value is lowered, surplus files are removed once they are unused.
    pub log_bytes_max: u64,
    /// Maximum size of the entry cache for readers. Default 64 MiB; 0 disables the cache.
    pub cache_bytes_max: usize,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self { segment_bytes: 64 << 20, log_bytes_max: 1 << 30, cache_bytes_max: 64 << 20 }
    }
}

impl LogOptions {
    /// Checks that the sizes are within their limits.
    pub fn validate(&self) -> Result<(), OptionsError> {
        let Self { segment_bytes, log_bytes_max, .. } = *self;
        if !(SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&segment_bytes)
            || !segment_bytes.is_multiple_of(BLOCK_BYTES as u64)
        {
            return Err(OptionsError::SegmentBytes { given: segment_bytes });
        }
        if log_bytes_max / segment_bytes < SEGMENTS_MIN {
            let least = SEGMENTS_MIN * segment_bytes;
            return Err(OptionsError::LogBytesMax { given: log_bytes_max, least });
        }
        Ok(())
    }

    /// Maximum data in one entry. This is [`ENTRY_BYTES_MAX`], unless less fits between a segment's
    /// header and its closing block.
    #[must_use]
    pub fn entry_bytes_max(&self) -> usize {
        let overhead = 2 * BLOCK_BYTES + BATCH_HEADER_BYTES + RECORD_HEADER_BYTES;
        let capacity = self.segment_bytes.saturating_sub(overhead as u64);
        usize::try_from(capacity).unwrap_or(usize::MAX).min(ENTRY_BYTES_MAX)
    }
}
