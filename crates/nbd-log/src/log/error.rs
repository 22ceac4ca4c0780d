//! Errors of the log.

use std::fmt;
use std::io;

use nbd_model::{LogIndex, ShardId};

use super::record::{LogIdentity, LogPosition};
use crate::limits::{SEGMENT_BYTES_MAX, SEGMENT_BYTES_MIN, SEGMENTS_MIN};

/// Invalid log sizes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OptionsError {
    /// The segment size is out of range or not made of whole blocks.
    #[error(
        "segment size {given} is not a multiple of 4096 from {SEGMENT_BYTES_MIN} to \
         {SEGMENT_BYTES_MAX}"
    )]
    SegmentBytes {
        /// The configured segment size.
        given: u64,
    },
    /// The maximum log size allows too few segments.
    #[error("log size {given} is too small for {SEGMENTS_MIN} segments: use at least {least}")]
    LogBytesMax {
        /// The configured maximum log size.
        given: u64,
        /// The smallest valid log size for this segment size.
        least: u64,
    },
}

/// Why an append failed. Unless a variant states otherwise, nothing was written and the writer
/// remains usable.
#[derive(Debug, thiserror::Error)]
pub enum AppendError {
    /// The log is at its maximum size. Retry after a checkpoint has freed a segment.
    #[error("the log is full: all segments hold entries that no checkpoint covers yet")]
    Full,
    /// The disk has no space for a new segment or, with copy-on-write, for the records. Some
    /// records may be on disk. Retry when space or a segment is free. For each shard, the retry
    /// must begin with the same records.
    #[error("the disk has no space left for the log")]
    NoSpace,
    /// An entry does not fit in a batch. This node never creates such entries, so the entry came
    /// from a peer with different limits.
    #[error("entry {index} of shard {shard} has {bytes} bytes of data, more than {max}")]
    TooLarge {
        /// The entry's shard.
        shard: ShardId,
        /// The entry's index.
        index: LogIndex,
        /// The size of the entry's data.
        bytes: usize,
        /// The maximum size of entry data.
        max: usize,
    },
    /// A write failed, and the writer is now unusable. Some records may be on disk, where the next
    /// recovery may find them.
    #[error("cannot write log file {file}")]
    Write {
        /// Name of the segment file.
        file: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// An earlier call failed with [`AppendError::Write`]. The log never writes again after a
    /// failed write.
    #[error("the log accepts no more records after a failed write")]
    Failed,
}

/// Why a read from the log failed.
#[derive(Debug, thiserror::Error)]
pub enum LogReadError {
    /// The segment was freed or never written. This cannot happen while the caller holds a pin that
    /// was taken when the position was live.
    #[error("log position {position} is not in the log any more")]
    Freed {
        /// The requested position.
        position: LogPosition,
    },
    /// The range crosses the end of its segment, so it is not part of an entry.
    #[error("{len} bytes at log position {position} cross the end of a segment")]
    OutOfRange {
        /// The requested position.
        position: LogPosition,
        /// The requested length in bytes.
        len: usize,
    },
    /// The checksum did not match, even after a second read from the disk.
    #[error("log file {file} is damaged: checksum mismatch in {len} bytes at offset {offset}")]
    Damaged {
        /// Name of the segment file.
        file: String,
        /// The file offset of the damaged range.
        offset: u64,
        /// The length of the damaged range.
        len: usize,
    },
    /// The disk failed.
    #[error("cannot read log file {file}")]
    Io {
        /// Name of the segment file.
        file: String,
        /// The underlying I/O error.
        source: io::Error,
    },
}

impl LogReadError {
    /// Whether the disk cannot read these sectors of the log; see [`crate::io::is_unreadable`].
    #[must_use]
    pub fn is_unreadable(&self) -> bool {
        matches!(self, Self::Io { source, .. } if crate::io::is_unreadable(source))
    }
}

/// Why a log could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum LogOpenError {
    /// The configured sizes are invalid.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// The disk failed.
    #[error("cannot {action} {file}")]
    Io {
        /// The failed operation, as a verb.
        action: &'static str,
        /// The file or directory.
        file: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// Acknowledged data is unreadable, and truncating the log would lose it. The node must not
    /// serve from this data directory. Rebuild the replica from its peers.
    #[error("log file {file} is damaged at byte {offset}: expected {expected}, found {found}")]
    Damaged {
        /// The file, relative to the data directory.
        file: String,
        /// The file offset of the damage.
        offset: u64,
        /// What recovery expected at the offset.
        expected: RecoveryFinding,
        /// What recovery found instead.
        found: RecoveryFinding,
    },
    /// A segment belongs to another node, cluster or data directory.
    #[error("log file {file} belongs to data directory {found}, not to this one ({expected})")]
    Foreign {
        /// Name of the segment file.
        file: String,
        /// The identity of this data directory.
        expected: LogIdentity,
        /// The identity in the file.
        found: LogIdentity,
    },
    /// A segment was written with another format version.
    #[error("log file {file} has format version {found}, this program reads {expected}")]
    Version {
        /// Name of the segment file.
        file: String,
        /// The version that this program reads and writes.
        expected: u32,
        /// The version in the file.
        found: u32,
    },
    /// A segment was written with another segment size.
    #[error("log file {file} was written with segments of {found} bytes, not {expected}")]
    SegmentBytes {
        /// Name of the segment file.
        file: String,
        /// The configured segment size.
        expected: u64,
        /// The size in the file.
        found: u64,
    },
}

/// What recovery expected or found at a damaged location.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoveryFinding {
    /// The header of the segment with this sequence number.
    Segment(u64),
    /// No file has the segment's header.
    NoSegment,
    /// An invalid segment header.
    BadSegmentHeader,
    /// The complete batch with this number.
    Batch(u64),
    /// An invalid batch that, according to later headers, was once durable.
    BadBatch,
    /// A batch with this many records.
    Records(u32),
    /// A malformed record in a batch with a valid checksum.
    BadRecord,
    /// A file of this many bytes.
    FileBytes(u64),
}

impl fmt::Display for RecoveryFinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Segment(seq) => write!(f, "segment {seq}"),
            Self::NoSegment => f.write_str("no such segment"),
            Self::BadSegmentHeader => f.write_str("a bad segment header"),
            Self::Batch(number) => write!(f, "batch {number}"),
            Self::BadBatch => f.write_str("no valid batch"),
            Self::Records(count) => write!(f, "{count} records"),
            Self::BadRecord => f.write_str("a malformed record"),
            Self::FileBytes(bytes) => write!(f, "a file of {bytes} bytes"),
        }
    }
}
