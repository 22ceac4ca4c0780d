//! The types and formats on which all processes of a cluster must agree.
//!
//! This crate does no I/O and keeps no state. The golden files under `tests/golden/` fix the
//! encoding of commands and the placement of volumes, across versions and machines.
//!
//! - [`ids`]: the ids of shards, replicas, volumes and sessions, and Raft's counters.
//! - [`cluster_id`]: the ID that tells clusters of the same name apart.
//! - [`command`]: the operations in a log entry; [`outcome`]: their results.
//! - [`writer`]: who may write to a volume. [`volume_limits`]: how fast its clients may be.
//! - [`quota`]: how many volumes and bytes a project may have.
//! - [`fill`]: standbys and unfinished volumes, which admit only the writer of a copy.
//! - [`labels`], [`range`], [`extent`]: labels, byte ranges and block status of volumes.
//! - [`label_names`]: the labels that the product itself reads.
//! - [`snapshot`]: the metadata and names of snapshots. [`snapshot_name`]: `VOLUME@SNAPSHOT`.
//! - [`cut`]: snapshots of several volumes at one instant.
//! - [`schedule`]: when automatic snapshots are taken, and how many are kept.
//! - [`membership`]: the voters and learners of a group; [`members`]: their addresses.
//! - [`placement`][]: maps a volume name to its shard; [`shard_map`]: the nodes of each shard.
//! - [`cluster_map`]: the nodes and shards of a cluster that grows; [`moves`]: why replicas move.
//! - [`lineage`]: the splits of a shard, and what it owns; [`id_ranges`]: sets of ids.
//! - [`redirect`]: the names of clones that live outside the shard of their name.
//! - [`kinds`]: the kinds of events and obstacles.
//! - [`timeline`]: shows whether two replicas have the same history.
//! - [`level`]: which formats a shard may use; [`limits`]: the sizes and limits of the format.
//! - [`checksum`], [`input`], [`tail`]: helpers for encoding and decoding.

#![warn(missing_docs)]

pub mod checksum;
pub mod cluster_id;
pub mod cluster_map;
pub mod command;
pub mod cut;
pub mod extent;
pub mod fill;
#[cfg(test)]
mod golden;
pub mod id_ranges;
pub mod ids;
pub mod input;
pub mod kinds;
pub mod label_names;
pub mod labels;
pub mod level;
pub mod limits;
pub mod lineage;
pub mod members;
pub mod membership;
pub mod moves;
pub mod outcome;
pub mod placement;
pub mod quota;
pub mod range;
pub mod read_lease;
mod recovery;
pub mod redirect;
mod retention;
pub mod schedule;
pub mod shard_map;
pub mod snapshot;
pub mod snapshot_name;
pub mod tail;
pub mod timeline;
pub mod volume_limits;
pub mod writer;

pub use cluster_id::{ClusterId, InvalidClusterId};
pub use cluster_map::{ClusterMap, MapNode, MapPolicy, NodeFlags, Placement, ShardCopies};
pub use command::{
    Command, CommandError, CommandHeader, CommandKind, DecodedCommand, EntryDefect, Mutation,
    MutationKind, NewVolume, VolumeResize, VolumeUpdate, WriteBuilder, WriterClaim, decode_all,
    encode_add_counter, encode_bar_node, encode_close_session, encode_cordon_node,
    encode_create_volume, encode_delete_volume, encode_drop_writer, encode_end_sessions,
    encode_fence, encode_hold_right, encode_new_volume, encode_open_reader, encode_open_session,
    encode_open_writer, encode_queue_writer, encode_register_replica, encode_resize_volume,
    encode_set_cluster_id, encode_set_format_level, encode_set_replacement, encode_take_over,
    encode_trim, encode_update_volume, encode_write, encode_write_zeroes, is_intact, verify_entry,
    write_command_prefix_len,
};
pub use command::{
    FlattenStep, NewClone, Rollback, encode_clone_volume, encode_copy_inherited,
    encode_delete_snapshot_when_unused, encode_delete_volume_when_unused, encode_flatten_volume,
    encode_rollback_volume,
};
pub use command::{
    NewSnapshot, encode_automatic_snapshot, encode_configure_volume, encode_create_snapshot,
    encode_delete_snapshot, encode_delete_volume_with_snapshots, encode_update_snapshot,
};
pub use cut::{CutId, GroupMember};
pub use extent::{BlockStatus, Extent};
pub use fill::{Fill, FillKind};
pub use id_ranges::IdRanges;
pub use ids::{
    ChunkIndex, ClusterName, EntryId, Epoch, InvalidName, LogIndex, NodeName, Owner, ReplicaId,
    SessionId, ShardId, Term, VolumeId, Zone,
};
pub use kinds::{EventKind, ObstacleKind};
pub use level::{FormatLevel, UnsupportedLevel};
pub use lineage::{HashRange, Lineage, ShardOrigin, Split};
pub use members::{Formation, ReplicaAddresses, ReplicaInfo, ReplicaRegistration};
pub use membership::{Membership, MembershipChange};
pub use moves::{Move, MoveReason};
pub use outcome::{KnownRollback, Labels, Outcome, Rejection, SessionInfo, VolumeInfo};
pub use placement::{DEFAULT_VOLUME_NAME, name_hash, shard_of, volume_name};
pub use range::ByteRange;
pub use read_lease::ReadLease;
pub use redirect::{NameHolder, Redirect, RedirectStep};
pub use retention::{Periods, TimeSlot};
pub use schedule::{InvalidSchedule, Period, Schedule};
pub use shard_map::{ShardMap, ShardMapError};
pub use snapshot::{SnapshotInfo, is_new_volume_name, is_snapshot_name};
pub use snapshot_name::SnapshotName;
pub use timeline::Timeline;
pub use volume_limits::{InvalidLimit, LimitSetter, LimitsChange, VolumeLimits};
pub use writer::{Access, InvalidWriterId, WriteRight, WriterId, WriterMode, WriterQueue};
