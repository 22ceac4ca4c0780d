//! Volumes on one node: what committed log entries make of them, and how they get home.
//!
//! Passive like the log below it: no threads, no clocks. It knows nothing of networks or of Raft's
//! rules; an entry is committed because the caller says so, by applying it.
//!
//! ```text
//!   committed entry ──▶ ShardWriter::apply ──▶ overlay: block -> place in the log
//!                                                 │        ▲
//!                            Checkpointer::run ◀──┘        │ newest layer first
//!                                 │                   ShardReader::resolve ──▶ ReadPlan ──▶ bytes
//!                                 ▼                        │
//!                    data file, metadata database  ◀───────┘
//! ```
//!
//! - [`node`]: [`NodeStore::open`], recovery included; [`identity`]: whose directory it is.
//! - `overlay`: what changed since the last checkpoint.
//! - `shard`: the state machine, [`ShardWriter`], [`ShardReader`], [`ReadPlan`].
//! - `chunk`: chunks at home: the metadata database, slots.
//! - [`checkpoint`]: bringing changes home, and the rules that make it safe.
//! - `members`: the replicas of a shard; [`transfer`]: what they send each other.
//! - [`space`]: whether there is room for a mutation.
//! - [`limits`]: every bound, by name.
//!
//! **Invariants.** A read never returns bytes that do not have their checksum. Nothing that the
//!  last
//! durable checkpoint refers to is overwritten, except by blocks whose new content is in the log.

#![warn(missing_docs)]

pub mod checkpoint;
mod chunk;
mod dirty;
mod fault;
mod given_up;
#[cfg(test)]
mod golden;
pub mod identity;
pub mod limits;
mod members;
pub mod node;
mod overlay;
pub mod recovery;
mod shard;
pub mod space;
mod tables;
pub mod transfer;

pub use checkpoint::{
    CheckpointError, CheckpointGauge, CheckpointReport, Checkpointer, FormError, PartlyDamaged,
    ReceiveError,
};
pub use chunk::database::MetadataError;
pub use chunk::meta::ChunkKey;
pub use fault::StoreFault;
pub use given_up::GivenUp;
pub use identity::{Identity, IdentityError};
pub use node::{NodeStore, OpenError, StoreOptions, stored_shards};
pub use recovery::{EntryLocation, MissingEntries, RaftRecovered, RecoveredShard, TailEntry};
pub use shard::list::{ListPosition, ListQuery, VolumeOrder};
pub use shard::plan::{DamagedBlock, Place, ReadError, ReadPlan, Segment};
pub use shard::reader::ShardReader;
pub use shard::{Applied, ShardWriter};
pub use space::{
    ReservationKind, ReservationResult, ReservationTally, SpaceGauge, SpaceReservation, SpaceStatus,
};
pub use transfer::{
    ChunkDigest, ChunkImage, ChunkRun, ChunkStamp, DamagedChunk, ManifestPage, RangeDigest,
    ScrubPage, ShardSnapshot,
};

// Temporary re-exports, until all crates import these items from `nbd-model`.
pub use nbd_model::{
    BlockStatus, ChunkIndex, CommandError, CommandHeader, CommandKind, DecodedCommand, Epoch,
    Extent, Formation, Labels, NewVolume, Outcome, Owner, Rejection, ReplicaAddresses, ReplicaInfo,
    ReplicaRegistration, SessionId, SessionInfo, VolumeId, VolumeInfo, VolumeUpdate, WriteBuilder,
    command, decode_all, encode_add_counter, encode_close_session, encode_cordon_node,
    encode_create_volume, encode_delete_volume, encode_end_sessions, encode_new_volume,
    encode_open_session, encode_register_replica, encode_resize_volume, encode_set_replacement,
    encode_trim, encode_update_volume, encode_write, encode_write_zeroes, ids, is_sound, labels,
    outcome, write_command_prefix_len,
};
