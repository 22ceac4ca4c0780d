//! The errors of the checkpointer's operations.

use std::io;

use nbd_log::io::is_out_of_space;
use nbd_log::log::LogReadError;
use nbd_model::{ChunkIndex, LogIndex, VolumeId};

use crate::chunk::database::MetadataError;
use crate::transfer::DamagedChunk;

/// Why a checkpoint did not come about.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    /// No room for a new slot or, where an overwrite needs new space, for a block. Nothing is lost,
    /// everything stays readable, and the next run starts over, including what changed until then.
    #[error("the disk has no room for a checkpoint")]
    NoSpace,
    /// A block was overwritten in part, and the rest of the block is damaged. The new part would
    /// become unreadable too if the log were freed. Everything stays as it was, and the next run
    /// starts over.
    #[error("{} chunks have a damaged block that was partly overwritten", chunks.len())]
    Damaged {
        /// The chunks of such blocks: [`Checkpointer::restore_chunk`] makes them good.
        chunks: Vec<DamagedChunk>,
    },
    /// The data file could not be read, written or synced. The node must stop.
    #[error("the data file failed")]
    Data {
        /// What the disk said.
        source: io::Error,
    },
    /// The log could not be read. The node must stop.
    #[error(transparent)]
    Log(#[from] LogReadError),
    /// The metadata database failed or is damaged. The node must stop.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    /// An earlier run ended in an error after which nothing is certain.
    #[error("the checkpointer has failed before")]
    Failed,
}

impl CheckpointError {
    /// Whether the node must stop: a disk that failed once is not trusted again.
    #[must_use]
    pub const fn is_fatal(&self) -> bool {
        !matches!(self, Self::NoSpace | Self::Damaged { .. })
    }
}

/// Why something of another replica was not taken over. Nothing of it was stored.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// No such shard on this node.
    #[error("this node has no such shard")]
    UnknownShard,
    /// The chunk contradicts itself, does not have its checksums, or is not of the shard.
    #[error("chunk {chunk} of volume {volume} is not as it should be")]
    BadChunk {
        /// The volume.
        volume: VolumeId,
        /// The chunk.
        chunk: ChunkIndex,
    },
    /// The snapshot is damaged, is another shard's, or is in another format.
    #[error("the snapshot is damaged or is not of this shard")]
    BadSnapshot,
    /// The snapshot, or the chunks that belong to it, are older than what is here.
    #[error("the snapshot covers entry {snapshot}, but entry {applied} was applied already")]
    Stale {
        /// What the snapshot covers.
        snapshot: LogIndex,
        /// What was applied here.
        applied: LogIndex,
    },
    /// Many chunks came home here while they were being transferred. The manifest has to be walked
    /// once more; what is here already need not be fetched again.
    #[error("chunks changed here since the source was asked for them")]
    Overtaken,
    /// The store has no room, or failed.
    #[error(transparent)]
    Store(#[from] CheckpointError),
}

/// Why a shard was not formed.
#[derive(Debug, thiserror::Error)]
pub enum FormError {
    /// No such shard on this node.
    #[error("this node has no such shard")]
    UnknownShard,
    /// The formation contradicts itself or is too large.
    #[error("the formation contradicts itself or names too many replicas")]
    Invalid,
    /// The shard was formed differently before.
    #[error("the shard was formed before, and differently")]
    AlreadyFormed,
    /// The store failed.
    #[error(transparent)]
    Store(#[from] CheckpointError),
}

/// What a failure of the data file means. Whatever a full disk refused is written anew by the next
/// run: nothing refers to it yet, and the log still has it.
pub(super) fn data_error(source: io::Error) -> CheckpointError {
    if is_out_of_space(&source) {
        CheckpointError::NoSpace
    } else {
        CheckpointError::Data { source }
    }
}
