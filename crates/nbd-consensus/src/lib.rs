//! The shard's consensus group as a pure step function.
//!
//! The caller steps [`Input`]s and performs the resulting [`Effects`]. This crate uses no clock,
//! socket or file. Its only randomness is the election jitter of raft-rs, which
//! [`GroupConfig::election_ticks_jitter`] disables. No other crate uses `raft` directly; they see
//! log entries as (index, term, bytes).
//!
//! ```text
//!                              ┌─────────┐ ──▶ send_now                     transport
//!  Tick, Message, Propose ───▶ │         │ ──▶ appends ─▶ log thread ─▶ Persisted(n) stepped
//!  Persisted(n), Applied(i) ─▶ │  Group  │                    then ──▶ send_after_persist
//!  Read, Compacted(i) ───────▶ │         │ ──▶ apply ──▶ state machine ─▶ Applied(i) stepped
//!                              └─────────┘ ──▶ rejected, reads_ready       waiting requests
//! ```
//!
//! # Durability
//!
//! A vote or an append response is sent only after the state that it promises is durable
//! ([`Append::send_after_persist`]). An entry is applied only when it is durable both on a majority
//! and on this replica.
//!
//! # Write cost
//!
//! A batch of proposals costs one append. A new commit index is stored with the next append, or
//! with a checkpoint through [`Group::hard_state`]. Only the commit of a membership change is
//! written immediately.
//!
//! # Voting
//!
//! A replica grants no vote, even to itself, for an election timeout after a restart. The same
//! holds after each message from a leader, except in a leadership transfer. Leases depend on this
//! rule ([`Group::read_lease`]).
//!
//! A broken connection ([`Input::LeaderLost`]) only removes the random delay before an election.
//! Followers wait less if the leader has reported that it holds no lease ([`ReadMode::Quorum`]).
//! A silence of one and a half election timeouts counts as a broken connection.
//!
//! # Membership
//!
//! Each change affects one replica, and takes effect when its entry is emitted to be applied. A new
//! member starts as a learner. The next change must wait until a majority of voters knows that the
//! previous one is committed ([`Group::is_membership_settled`]).
//!
//! # Snapshots
//!
//! If a follower needs compacted entries, the leader offers its last checkpoint
//! ([`Effects::snapshot_offered`]). The caller transfers the contents separately.
//!
//! # Code map
//!
//! Start at [`Group::step`]. `Group::check_invariants` lists the invariants.
//!
//! - [`config`]: [`GroupConfig`] and [`RecoveredGroup`], the initial state.
//! - [`input`], [`effect`]: the input and output of a step.
//! - [`group`]: owns the state and drives the asynchronous ready cycle of raft-rs.
//! - `log_cache`: the log storage for raft-rs.
//! - `pending_appends`, `proposals`, `reads`: operations in flight.
//! - `lease`, `election_timer`: the leader's and the follower's side of leases.
//! - `message_flags`: extra information on Raft messages, mostly about leases.
//! - `membership`: the encoding and history of membership changes.
//! - `guard`, `codec`: validation and encoding of peer messages.
//! - [`error`], [`limits`]: error types and limits.

#![warn(missing_docs)]

pub mod config;
pub mod effect;
pub mod error;
pub mod group;
pub mod input;
pub mod limits;

mod codec;
mod election_timer;
mod guard;
mod lease;
mod log_cache;
mod logger;
mod membership;
mod message_bytes;
mod message_flags;
mod pending_appends;
mod proposals;
mod reads;
mod sync_time;

pub use codec::sender_of;
pub use config::{GroupConfig, ReadMode, RecoveredGroup};
pub use effect::{
    Append, CommittedEntry, Effects, Fetch, HardState, Leadership, OutMessage, PeerStatus,
    RaftStatus, RaftSummary, RejectReason, Role, SnapshotOffer,
};
pub use error::{GroupError, MessageError};
pub use group::Group;
pub use input::{Entry, EntryKind, Input, Proposal, ReadyNumber, Ticket, Timestamp};
pub use membership::decode_change;
pub use message_bytes::MessageBytes;
