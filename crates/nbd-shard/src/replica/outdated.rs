//! Handles a replica whose data directory lacks entries that the replica has acknowledged.
//!
//! A heartbeat carries the last committed entry that this replica has acknowledged. The replica had
//! stored this entry, and committed entries are never truncated. If the log ends earlier, the
//! directory is an old copy or the disk has lost durable writes. Delayed, duplicated or reordered
//! messages cannot cause this.
//!
//! Such a replica may also have lost votes. It stops voting and acknowledging, and rejoins its
//! group under a new id.
//!
//! If a new leader was elected while the replica was offline, no heartbeat reveals the loss, and
//! the replica keeps its id. Once the new leader has committed an entry, a majority without this
//! replica has all committed data. That majority never votes in an earlier term.

use nbd_model::{LogIndex, ReplicaId};

use super::ShardReplica;
use crate::event::Actions;
use crate::limits::{SILENCES_MAX, SILENT_TICKS};

/// The other voter in a group of two, which has all entries that this replica has lost.
///
/// An old data directory may list a voter that was removed since and is unaware of its removal.
/// Together, the two could elect a leader that lacks committed entries. This replica therefore
/// sends messages only to the trusted voter until it has recovered the entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TrustedVoter {
    replica: ReplicaId,
    /// The last entry known to be lost.
    until: LogIndex,
}

/// Whether the replica's data directory is known to lack acknowledged entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DataState {
    /// Nothing is known to be missing.
    Intact,
    /// This replica is one of two voters and lacks entries. It stays silent for `ticks`, so that
    /// the leader steps down and the next leader resends the entries. A stalled leader may take
    /// longer, so the silence repeats with doubled length.
    SilentFor { ticks: u32, silences: u32 },
    /// Entries are missing, and the replica stays silent permanently.
    Outdated,
}

impl<R> ShardReplica<R> {
    /// Whether the replica lacks entries that it has acknowledged, and must join again under a new
    /// id.
    #[must_use]
    pub const fn is_outdated(&self) -> bool {
        matches!(self.data_state, DataState::Outdated)
    }

    /// See [`Group::is_unchecked_copy`](nbd_consensus::Group::is_unchecked_copy).
    #[must_use]
    pub const fn is_unchecked_copy(&self) -> bool {
        self.group.is_unchecked_copy()
    }

    /// Whether the replica takes no part in its group because it may have forgotten votes.
    pub(super) const fn is_silent(&self) -> bool {
        matches!(self.data_state, DataState::Outdated | DataState::SilentFor { ticks: 1.., .. })
    }

    /// Counts a tick in which the replica was silent.
    pub(super) const fn tick_silence(&mut self) {
        if let DataState::SilentFor { ticks, .. } = &mut self.data_state {
            *ticks = ticks.saturating_sub(1);
        }
    }

    /// Handles a heartbeat whose commit index is beyond the end of the log. `only_other_voter` is
    /// the leader if it reports a group of two voters; earlier versions never report this.
    pub(super) fn handle_lost_entries(
        &mut self,
        acknowledged: LogIndex,
        log_ends: u64,
        only_other_voter: Option<ReplicaId>,
    ) {
        let is_voter = self.group.summary().voter;
        let remembers_two = self.group.status().membership.voters().len() == 2;
        // With two voters, every majority includes the intact one, so this replica may keep its id.
        // Rejoining is impossible anyway, because the removal would need this replica's vote. If
        // the leader survives all silent periods, the group has more than two voters.
        let silences = match self.data_state {
            DataState::Intact => 0,
            DataState::SilentFor { silences, .. } => silences,
            DataState::Outdated => SILENCES_MAX,
        };
        // The leader's report comes first, because the copy may be from before the promotion.
        let is_one_of_two = only_other_voter.is_some() || (is_voter && remembers_two);
        self.trusted_voter =
            only_other_voter.map(|replica| TrustedVoter { replica, until: acknowledged });
        self.data_state = if is_one_of_two && silences < SILENCES_MAX {
            DataState::SilentFor { ticks: SILENT_TICKS << silences, silences: silences + 1 }
        } else {
            DataState::Outdated
        };
        // Drop votes and acknowledgements that are waiting for the disk.
        self.outstanding.iter_mut().for_each(|(_, messages)| messages.clear());
        tracing::warn!(
            shard = %self.shard, %acknowledged, log_ends,
            "this replica lacks entries that it has acknowledged: its data directory is an old \
             copy, or its disk has lost writes; other replicas will send the missing data"
        );
    }

    /// Drops messages to all peers except the trusted voter, until the lost entries are recovered.
    pub(super) fn restrict_to_trusted_voter(&mut self, actions: &mut Actions<R>) {
        let Some(TrustedVoter { replica, until }) = self.trusted_voter else { return };
        if self.writer.applied() >= until {
            self.trusted_voter = None;
        } else {
            actions.send.retain(|message| message.to == replica);
        }
    }
}
