//! Names and numbers that every part of a cluster must agree on: ids, the shard map, and the
//! placement of an export name on a shard.
//!
//! Nothing here does I/O or keeps state. Placement is fixed for the life of a cluster: the same
//! name gives the same shard in every process, version and machine, and the golden vectors under
//! `tests/golden/` hold it there.
//!
//! - [`ids`]: [`ShardId`], [`ReplicaId`], [`NodeName`], [`ClusterName`], and Raft's [`LogIndex`]
//!   and [`Term`], shared by the crates that store them and the one that decides on them.
//! - [`membership`]: [`Membership`], voters and learners of a group, and [`MembershipChange`].
//! - [`placement`][]: [`shard_of`].
//! - [`shard_map`]: [`ShardMap`], the nodes of each shard.

#![warn(missing_docs)]

pub mod checksum;
pub mod command;
pub mod extent;
#[cfg(test)]
mod golden;
pub mod ids;
pub mod input;
pub mod labels;
pub mod limits;
pub mod members;
pub mod membership;
pub mod outcome;
pub mod placement;
pub mod range;
pub mod shard_map;

pub use command::{
    Command, CommandError, CommandHeader, CommandKind, DecodedCommand, Mutation, MutationKind,
    NewVolume, VolumeResize, VolumeUpdate, WriteBuilder, decode_all, encode_add_counter,
    encode_close_session, encode_cordon_node, encode_create_volume, encode_delete_volume,
    encode_end_sessions, encode_new_volume, encode_open_session, encode_register_replica,
    encode_resize_volume, encode_set_replacement, encode_trim, encode_update_volume, encode_write,
    encode_write_zeroes, is_sound, write_command_prefix_len,
};
pub use extent::{BlockStatus, Extent};
pub use ids::{
    ChunkIndex, ClusterName, Epoch, InvalidName, LogIndex, NodeName, Owner, ReplicaId, SessionId,
    ShardId, Term, VolumeId,
};
pub use members::{Formation, ReplicaAddresses, ReplicaInfo, ReplicaRegistration};
pub use membership::{Membership, MembershipChange};
pub use outcome::{Labels, Outcome, Rejection, SessionInfo, VolumeInfo};
pub use placement::{DEFAULT_VOLUME_NAME, shard_of};
pub use range::ByteRange;
pub use shard_map::{ShardMap, ShardMapError};
