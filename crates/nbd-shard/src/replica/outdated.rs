//! A replica whose data directory is older than what the replica has acknowledged.
//!
//! A leader's heartbeat names the last committed entry that this replica has acknowledged to the
//! leader. The replica had stored the entry before, and committed entries never leave a log. If the
//! log ends before this entry, the directory is an old copy, or the disk has lost what it reported
//! as stored. No delayed, repeated or reordered message can have the same effect.
//!
//! Such a replica may have forgotten votes as well. So it neither votes nor acknowledges any more,
//! and joins its group again under a new id.
//!
//! If another leader was elected while the replica was away, no heartbeat shows the loss. The
//! replica then goes on under its id. Once the new leader has committed an entry, a majority
//! without this replica has all committed data and votes in no earlier term.

use nbd_model::{LogIndex, ReplicaId};

use super::ShardReplica;
use crate::event::Actions;
use crate::limits::{SILENCES_MAX, SILENT_TICKS};

/// The other one of two voters, which has all entries that this replica has lost.
///
/// An old copy may remember more voters than there are. One that was removed since, and does not
/// know, would vote with this replica, and they would elect a leader that lacks committed entries.
/// So this replica talks to the other voter only, until it has those entries again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Reliance {
    on: ReplicaId,
    /// The last entry known to be lost.
    until: LogIndex,
}

/// What the replica knows about the age of its data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Memory {
    /// Nothing is known to be missing.
    Whole,
    /// One of two voters lacks entries. It is silent for so many ticks, until its leader has
    /// stepped down. Whoever leads next sends the entries again. A leader that stood still may need
    /// longer, so there are several silences, each twice as long.
    SilentFor { ticks: u32, silences: u32 },
    /// Entries are missing, and the replica is silent for good.
    Outdated,
}

impl<R> ShardReplica<R> {
    /// Whether the replica lacks entries that it has acknowledged, and must join again under a new
    /// id.
    #[must_use]
    pub const fn is_outdated(&self) -> bool {
        matches!(self.memory, Memory::Outdated)
    }

    /// Whether the replica takes no part in its group because it may have forgotten votes.
    pub(super) const fn is_silent(&self) -> bool {
        matches!(self.memory, Memory::Outdated | Memory::SilentFor { ticks: 1.., .. })
    }

    /// Counts a tick in which the replica was silent.
    pub(super) const fn stay_silent(&mut self) {
        if let Memory::SilentFor { ticks, .. } = &mut self.memory {
            *ticks = ticks.saturating_sub(1);
        }
    }

    /// Draws conclusions from a heartbeat that names an entry beyond the end of the log.
    /// `only_other_voter` is the leader, if it says so. Leaders of earlier versions do not.
    pub(super) fn note_missing(
        &mut self,
        acknowledged: LogIndex,
        log_ends: u64,
        only_other_voter: Option<ReplicaId>,
    ) {
        let is_voter = self.group.brief().voter;
        let remembers_two = self.group.status().membership.voters().len() == 2;
        // Every majority of two voters includes the other one, which has forgotten nothing. So this
        // replica may keep its id. It must, because the group cannot remove it without its vote.
        // A leader that is still there after all silences has more voters than this replica knows.
        let silences = match self.memory {
            Memory::Whole => 0,
            Memory::SilentFor { silences, .. } => silences,
            Memory::Outdated => SILENCES_MAX,
        };
        let is_one_of_two = is_voter && (remembers_two || only_other_voter.is_some());
        self.reliance = only_other_voter.map(|on| Reliance { on, until: acknowledged });
        self.memory = if is_one_of_two && silences < SILENCES_MAX {
            Memory::SilentFor { ticks: SILENT_TICKS << silences, silences: silences + 1 }
        } else {
            Memory::Outdated
        };
        // Votes and acknowledgements that wait for the disk.
        self.outstanding.iter_mut().for_each(|(_, messages)| messages.clear());
        tracing::warn!(
            shard = %self.shard, %acknowledged, log_ends,
            "this replica lacks entries that it has acknowledged: its data directory is an old \
             copy, or its disk has lost writes; other replicas will send the missing data"
        );
    }

    /// Keeps back messages that only the other voter may get.
    pub(super) fn rely_on_other_voter(&mut self, actions: &mut Actions<R>) {
        let Some(Reliance { on, until }) = self.reliance else { return };
        if self.writer.applied() >= until {
            self.reliance = None;
        } else {
            actions.send.retain(|message| message.to == on);
        }
    }
}
