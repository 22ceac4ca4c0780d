//! Keeps one volume or shard from starving the others.
//!
//! - `turns`: a queue with deficit round robin, for volumes, the log thread and peers. Pure.
//! - `shares`: decides when a leader admits a mutation. Pure.
//! - `capacity`: estimates how many bytes in flight keep a shard busy. Pure.
//! - `holds`: the volumes whose mutations wait for a group of snapshots. Pure.
//! - `admission`: makes the node's mutations wait for both.
//! - `buckets`: the token buckets of a volume's limits. Pure.

mod admission;
mod buckets;
mod capacity;
mod holds;
mod shares;
mod turns;

pub use admission::Admission;
pub(crate) use admission::{Entrance, Turn};
pub(crate) use buckets::Buckets;
pub(crate) use turns::Turns;
