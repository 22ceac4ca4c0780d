//! One replica of a shard as a pure step function: consensus, state machine, proposals and reads.
//!
//! This crate connects [`nbd_consensus::Group`] and [`nbd_store::ShardWriter`]. The caller owns all
//! clocks, sockets, threads and disks. The replica service steps the replica from a task, and the
//! simulation steps the same code from its scheduler.
//!
//! ```text
//!  Propose, Barrier ──────▶ ┌──────────────┐ ──▶ log_writes   log thread ──▶ Persisted stepped
//!  Message, Tick ─────────▶ │ ShardReplica │ ──▶ send         transport
//!  Persisted, Fetched ────▶ │   Group      │ ──▶ answers      sessions, health
//!  Checkpointed, ReadBack ▶ │   writer     │ ──▶ fetch, ...   log reader ──▶ Fetched, ReadBack
//!  ResyncReady, Installed ▶ └──────────────┘ ──▶ install      checkpoint thread ──▶ Installed
//! ```
//!
//! # Invariants
//!
//! - Committed entries are applied in order, in the step in which the group emits them.
//! - A message that promises durability is sent only after its append is [`Persisted`].
//! - Each request gets exactly one reply, unless the replica is dropped.
//!
//! # Code map
//!
//! - [`replica`]: owns the state.
//! - [`event`]: the input and output of a step.
//! - [`log_write`]: writes to the node's log.
//! - [`resync`]: copies chunks when the leader's log no longer has the needed entries.
//! - `recovered`: converts the store's recovered state for Raft.
//! - `locations`: maps entry indexes to log positions.
//! - `packer`: packs small commands into one entry.
//! - [`limits`]: the limits of this crate and their reasons.

#![warn(missing_docs)]

pub mod event;
pub mod limits;
pub mod log_write;
pub mod replica;
pub mod resync;

mod locations;
mod packer;
mod recovered;

pub use event::{
    Actions, Checkpointed, FetchPlan, InstallPlan, LogTail, Persisted, ReplicaEvent, ReplicaReply,
};
pub use log_write::LogWrite;
pub use recovered::{from_backlog, log_kind, raft_kind};
pub use replica::ShardReplica;
