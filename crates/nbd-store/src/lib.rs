//! The storage engine of a node: applies committed log entries to volumes, and flushes the changes
//! to the data file.
//!
//! Like the log below it, the store is passive: it has no threads or clocks. It knows nothing of
//! networks or of Raft's rules. The caller must apply only committed entries. [`nbd_model`] defines
//! the commands and their outcomes.
//!
//! ```text
//!   committed entry ──▶ ShardWriter::apply ──▶ overlay: block -> position in the log
//!                                                 │        ▲
//!                            Checkpointer::run ◀──┘        │ newest layer first
//!                                 │                   ShardReader::resolve ──▶ ReadPlan ──▶ bytes
//!                                 ▼                        │
//!                    data file, metadata database  ◀───────┘
//! ```
//!
//! - [`node`]: [`NodeStore::open`], which checks the [`identity`] and runs [`recovery`].
//! - `damaged`: [`DamagedStore`] and [`discard_log`], for a directory that does not open.
//! - [`offline`]: reads the directory of a stopped node without changing it.
//! - [`forced`]: makes a surviving replica the only voter; `superseded` marks the other replicas.
//! - `origin`: [`OriginFiles`], which show that a directory was copied.
//! - `overlay`: the blocks that changed since the last checkpoint.
//! - `shard`: the state machine, with [`ShardWriter`], [`ShardReader`] and [`ReadPlan`].
//!   [`StoredShard`] has the queries that read the disk.
//! - `tables`, `members`: the volumes, snapshots, sessions and replicas of a shard.
//! - `chunk`: the data file, its slots, the metadata database, and the versions of snapshots.
//! - [`checkpoint`]: flushing, and the rules that make it safe.
//! - [`transfer`]: the data that replicas exchange for resync, scrub and repair.
//! - `backlog`: [`Backlog`], which keeps old entries for members that are away.
//! - [`space`]: space reservation for mutations.
//! - [`limits`]: sizes and limits, with their reasons.
//!
//! # Invariants
//!
//! - A read never returns bytes that fail their checksum.
//! - Data of the last durable checkpoint is overwritten only by blocks whose new content is in the
//!   log.

#![warn(missing_docs)]

mod assigned_id;
mod backlog;
pub mod checkpoint;
mod chunk;
mod damaged;
mod dirty;
pub mod forced;
mod given_up;
#[cfg(test)]
mod golden;
pub mod identity;
pub mod limits;
mod map_file;
mod markers;
mod members;
pub mod node;
pub mod offline;
mod origin;
mod overlay;
pub mod recovery;
mod scrub_file;
mod shard;
mod shard_list;
pub mod space;
mod superseded;
mod tables;
pub mod transfer;

pub use assigned_id::AssignedIdFile;
pub use backlog::{Backlog, BacklogEntry};
pub use checkpoint::{
    CheckpointError, CheckpointGauge, CheckpointReport, Checkpointer, FormError, Pace, PacePlan,
    PartialDamagePolicy, Progress, PruneScan, ReceiveError, SpaceWaits, Speed,
};
pub use chunk::database::MetadataError;
pub use chunk::meta::ChunkKey;
pub use damaged::{Damage, DamagedStore, DiscardLogError, ShardRollback, discard_log};
pub use given_up::RejoinMarkers;
pub use identity::{Identity, IdentityError};
pub use map_file::MapFile;
pub use node::{NodeStore, OpenError, ShardChoice, StoreOptions, stored_shards};
pub use origin::OriginFiles;
pub use recovery::{EntryLocation, MissingEntries, RaftRecovered, RecoveredShard, TailEntry};
pub use scrub_file::ScrubFile;
pub use shard::list::{ListPosition, ListQuery, VolumeOrder};
pub use shard::plan::{BlockLocation, DamagedBlock, ReadError, ReadPlan, RunKind};
pub use shard::reader::ShardReader;
pub use shard::stored::StoredShard;
pub use shard::stored::changes::{ChangedRange, ChangesPage};
pub use shard::stored::pass_size::PassSize;
pub use shard::stored::snapshot_space::SnapshotSpace;
pub use shard::unknown::{UnknownCommand, UnknownEntry};
pub use shard::{EntryContent, ShardWriter};
pub use space::{
    FileLimit, Freeing, ReservationKind, ReservationResult, ReservationTally, SpaceGauge,
    SpaceReservation, SpaceStatus,
};
pub use superseded::{SupersededMarkers, Supersession};
pub use transfer::{
    ChunkDigest, ChunkHistory, ChunkImage, ChunkRun, ChunkVersion, DamagedChunk, ManifestPage,
    PreservedImage, RangeDigest, ScrubPage, ShardSnapshot, SnapshotDigests, SourceIndexes,
    WantedBlock,
};
