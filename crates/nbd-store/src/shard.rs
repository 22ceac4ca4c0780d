//! The state machine of one shard.
//!
//! ```text
//!               ShardWriter::apply (one thread)
//!                     │
//!   ┌───────── state (one lock) ─────────┐
//!   │ active overlay   since the freeze  │ ◀── resolve: newest layer that has the block
//!   │ frozen overlay   being flushed     │
//!   │ sessions, volumes, counter, pin    │
//!   └────────────────────────────────────┘
//!     base: chunks in the data file (shared by all shards of the node, see `chunk`)
//! ```
//!
//! - [`state`]: applies commands. Each outcome depends only on the log.
//! - [`writers`]: decides who may write to a volume.
//! - [`lost_writes`]: the timeline of the log, and the end of all sessions after a loss.
//! - [`unknown`]: finds commands of later releases, which must not be applied.
//! - [`reader`]: lookups and [`reader::ShardReader::resolve`], without I/O.
//! - [`stored`]: [`stored::StoredShard`], with all queries that read the disk.
//! - [`attached`]: the branch and the name of what a session has attached.
//! - [`layers`]: finds the newest unflushed content of a block.
//! - [`change_map`]: where each branch has changed since the start.
//! - [`volume_snapshots`]: takes, deletes and lists the snapshots of volumes.
//! - [`schedules`]: stores and lists the schedules of volumes.
//! - [`volume_limits`]: stores and finds the limits of volumes.
//! - [`quotas`]: what a project has, and what a command would add to it.
//! - [`branches`]: clones, rollback and flatten.
//! - [`ancestry`]: finds the content that a volume or snapshot inherits.
//! - [`hole_space`]: the space that the trims of a clone need.
//! - [`redirects`]: the names of clones that live outside the shard of their name.
//! - [`families`]: the volumes that share chunks. [`split`]: gives some of them to a new shard.
//! - [`plan`]: [`plan::ReadPlan`], which fetches and verifies without the lock.
//! - [`list`]: volumes, page by page.
//! - [`status`]: which ranges are holes or zeroes.
//! - [`snapshot`]: the state without chunks, as a resync transfers it.
//! - [`pins`]: keeps slots and log segments unchanged while reads use them.
//!
//! **Invariant.** The lock is never held across I/O, and only the writer and the checkpointer take
//! it for writing.

mod ancestry;
mod attached;
mod branches;
pub(crate) mod change_map;
mod cuts;
pub(crate) mod families;
mod fills;
mod flattened;
mod hole_space;
mod layers;
pub(crate) mod list;
mod lost_writes;
mod naming;
pub(crate) mod pins;
pub(crate) mod plan;
mod quotas;
pub(crate) mod reader;
mod redirects;
mod schedules;
pub(crate) mod snapshot;
pub(crate) mod split;
pub(crate) mod state;
pub(crate) mod status;
pub(crate) mod stored;
pub(crate) mod unknown;
mod volume_limits;
mod volume_snapshots;
mod writers;

use std::sync::Arc;

use bytes::Bytes;
use nbd_log::log::{EntryKind, LogPosition, LogReader};
use nbd_model::{LogIndex, Membership, MembershipChange, Outcome, ShardId, Term};
use parking_lot::RwLock;

use self::reader::ShardReader;
use self::state::ShardState;
use self::unknown::UnknownEntry;
use crate::chunk::Base;
use crate::dirty::DirtyLog;
use crate::limits::{LAYERS_CHECKPOINT, RANGE_CHUNKS_CHECKPOINT};
use crate::recovery::DecodeChange;
use crate::space::SpaceGauge;

/// The state that a shard's writer, its readers and the checkpointer share.
#[derive(Debug)]
pub(crate) struct Shard {
    pub(crate) id: ShardId,
    pub(crate) state: RwLock<ShardState>,
    pub(crate) base: Arc<Base>,
    pub(crate) log: LogReader,
    pub(crate) space: Arc<SpaceGauge>,
    pub(crate) dirty: Arc<DirtyLog>,
}

/// The content of a committed entry.
#[derive(Debug, Clone, Copy)]
pub enum EntryContent<'a> {
    /// One or more encoded commands.
    Command(&'a Bytes),
    /// A change of the group's membership.
    Membership(MembershipChange),
    /// Nothing: a new leader's first entry, or one without effect.
    Empty,
}

impl<'a> EntryContent<'a> {
    /// The content of an entry from the log.
    pub(crate) fn of(kind: EntryKind, data: &'a Bytes, decode_change: DecodeChange) -> Self {
        match kind {
            EntryKind::Command if data.is_empty() => Self::Empty,
            EntryKind::Command => Self::Command(data),
            EntryKind::ConfChange | EntryKind::ConfChangeV2 => {
                decode_change(data).map_or(Self::Empty, Self::Membership)
            }
        }
    }

    /// The encoded commands. Empty for other entries.
    fn commands(self) -> &'a [u8] {
        match self {
            Self::Command(data) => data,
            Self::Membership(_) | Self::Empty => &[],
        }
    }
}

/// Applies a shard's committed entries, in order. There is one for each shard.
#[derive(Debug)]
pub struct ShardWriter {
    shard: Arc<Shard>,
}

impl ShardWriter {
    pub(crate) const fn new(shard: Arc<Shard>) -> Self {
        Self { shard }
    }

    /// Applies the entry at `index`, whose data begins at `data_position` in the log, and returns
    /// one outcome for each of its commands. No I/O, about a microsecond for a 4 KiB write.
    ///
    /// If a command has a malformed header, this function rejects the command and skips the rest of
    /// the entry. The rejection is then the last outcome.
    ///
    /// # Errors
    /// The entry has a command of a later release. Nothing is applied, and the replica must stop.
    ///
    /// # Panics
    /// If `index` does not follow the last one applied: consensus hands out entries in order.
    pub fn apply(
        &mut self,
        index: LogIndex,
        term: Term,
        entry: EntryContent<'_>,
        data_position: LogPosition,
    ) -> Result<Vec<Outcome>, UnknownEntry> {
        let mut state = self.shard.state.write();
        if let EntryContent::Command(data) = entry {
            unknown::check(&state, index, data)?;
        }
        let pending_before = state.active.pending_chunks();
        let outcomes = state.apply(&self.shard.base, index, term, entry, data_position);
        let pending = state.active.pending_chunks();
        let has_cleared = state.active.has_cleared();
        // Update the gauge under the lock, so that a freeze never sees an uncounted change.
        self.shard.space.pending_changed(pending_before, pending);
        if has_cleared {
            self.shard.space.set_cleared(true);
        }
        if state.active.closed_max() > 0 {
            self.shard.space.note_snapshots();
        }
        if state.active.closed_max() >= LAYERS_CHECKPOINT
            || state.active.range_chunks() >= RANGE_CHUNKS_CHECKPOINT
            || !state.outgoing.is_empty()
        {
            self.shard.dirty.set_due(true);
        }
        drop(state);
        self.shard.dirty.advance(data_position.plus(entry.commands().len() as u64));
        Ok(outcomes)
    }

    /// Makes a checkpoint due, however short the log is, and ends the pacing of a running one.
    pub fn request_checkpoint(&self) {
        self.shard.dirty.set_awaited(true);
    }

    /// Whether the node's last checkpoint has failed for lack of space.
    #[must_use]
    pub fn checkpoint_lacks_space(&self) -> bool {
        self.shard.space.checkpoint_lacks_space()
    }

    /// The group's members as of the last entry applied.
    #[must_use]
    pub fn membership(&self) -> Membership {
        self.shard.state.read().metadata.members.membership.clone()
    }

    /// A reader of the same shard.
    #[must_use]
    pub fn reader(&self) -> ShardReader {
        ShardReader::new(Arc::clone(&self.shard))
    }

    /// The last entry applied.
    #[must_use]
    pub fn applied(&self) -> LogIndex {
        self.shard.state.read().metadata.applied
    }
}
