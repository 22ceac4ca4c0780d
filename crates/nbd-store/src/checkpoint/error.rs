//! The errors of the checkpointer's operations.

use std::io;

use nbd_log::io::is_out_of_space;
use nbd_log::log::LogReadError;
use nbd_model::{ChunkIndex, LogIndex, ShardId, UnsupportedLevel, VolumeId};

use crate::chunk::database::MetadataError;
use crate::transfer::DamagedChunk;

/// Why a checkpoint failed.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    /// The disk has no space for a new slot, or for an overwrite on a copy-on-write file system.
    /// All data stays readable. The next checkpoint starts over and includes newer changes.
    #[error("not enough disk space for a checkpoint")]
    NoSpace,
    /// A block was partly overwritten, and the rest of the block is damaged. Freeing the log would
    /// make the new bytes unreadable too. No data is lost, and the next checkpoint starts over.
    #[error("{} chunks have a damaged block that was partly overwritten", chunks.len())]
    Damaged {
        /// The affected chunks. [`crate::Checkpointer::restore_chunk`] repairs them.
        chunks: Vec<DamagedChunk>,
    },
    /// The data file could not be read, written or synced. The node must stop.
    #[error("I/O on the data file failed")]
    Data {
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The log could not be read. The node must stop.
    #[error(transparent)]
    Log(#[from] LogReadError),
    /// The metadata database failed or is damaged. The node must stop.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    /// An earlier operation had a fatal error, so the state on disk is unknown.
    #[error("checkpoints are disabled after a fatal error")]
    Failed,
}

impl CheckpointError {
    /// Whether the node must stop: a disk that failed once is not trusted again.
    #[must_use]
    pub const fn is_fatal(&self) -> bool {
        !matches!(self, Self::NoSpace | Self::Damaged { .. })
    }
}

/// Why data from another replica was not stored.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// No such shard on this node.
    #[error("this node has no such shard")]
    UnknownShard,
    /// The chunk is inconsistent, fails its checksums, or belongs to another shard.
    #[error("chunk {chunk} of volume {volume} is damaged or belongs to another shard")]
    BadChunk {
        /// The volume of the invalid chunk.
        volume: VolumeId,
        /// The index of the invalid chunk.
        chunk: ChunkIndex,
    },
    /// The snapshot has a format level that this program does not support.
    #[error(transparent)]
    Level(#[from] UnsupportedLevel),
    /// The snapshot is damaged, or belongs to another shard.
    #[error("the snapshot is damaged or belongs to another shard")]
    BadSnapshot,
    /// The snapshot or its chunks are older than the local state.
    #[error("the snapshot covers entry {snapshot}, but this replica already has entry {applied}")]
    Stale {
        /// The last entry that the snapshot covers.
        snapshot: LogIndex,
        /// The last entry that this replica has applied, or has got from an earlier source.
        applied: LogIndex,
    },
    /// Local checkpoints created too many chunks during the resync. The caller must read the
    /// manifest again, but need not fetch stored chunks again.
    #[error("too many local chunks changed during the resync")]
    Overtaken,
    /// The disk is full, or the store failed.
    #[error(transparent)]
    Store(#[from] CheckpointError),
}

/// Why a shard was not added, formed, deleted, or prepared for a format level.
#[derive(Debug, thiserror::Error)]
pub enum FormError {
    /// No such shard on this node.
    #[error("this node has no such shard")]
    UnknownShard,
    /// The shard exists, or its deletion is not finished.
    #[error("this node still has data of the shard")]
    Occupied,
    /// Another replica on this node has not stored the split that separates it from this shard.
    #[error("this node's replica of shard {0} still has the volumes from before a split")]
    Overlaps(ShardId),
    /// The formation is inconsistent or too large.
    #[error("the formation is inconsistent or names too many replicas")]
    Invalid,
    /// The shard is already formed with another replica id or other members.
    #[error("the shard is already formed with a different configuration")]
    AlreadyFormed,
    /// This program does not support the format level.
    #[error(transparent)]
    Level(#[from] UnsupportedLevel),
    /// The store failed.
    #[error(transparent)]
    Store(#[from] CheckpointError),
}

/// Classifies an I/O error of the data file. A full disk is not fatal: no metadata refers to the
/// failed write yet, and the next checkpoint repeats it from the log.
pub(super) fn data_error(source: io::Error) -> CheckpointError {
    if is_out_of_space(&source) {
        CheckpointError::NoSpace
    } else {
        CheckpointError::Data { source }
    }
}
