//! The in-memory tables of a shard. The state machine changes them, and checkpoints store the
//! changed rows in the metadata database.
//!
//! - [`volumes`]: the volumes of the shard.
//! - [`snapshots`]: the snapshots of the volumes.
//! - [`redirects`]: the names that lead to clones in other shards.
//! - [`sessions`]: the open sessions.
//! - [`session`]: one session, with the result window that makes each mutation apply exactly once.

pub(crate) mod redirects;
pub(crate) mod session;
pub(crate) mod sessions;
pub(crate) mod snapshots;
pub(crate) mod volumes;

use std::collections::BTreeSet;

use nbd_model::VolumeId;

/// The second ids of the pairs that begin with `first`, in order.
fn paired_with(
    pairs: &BTreeSet<(VolumeId, VolumeId)>,
    first: VolumeId,
) -> impl Iterator<Item = VolumeId> {
    pairs.range((first, VolumeId(0))..=(first, VolumeId(u64::MAX))).map(|(_, second)| *second)
}
