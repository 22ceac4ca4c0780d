//! Applies committed entries, and answers those who wait for them.

use std::time::Duration;

use nbd_consensus::limits::UNFLUSHED_ROWS_MAX;
use nbd_consensus::{CommittedEntry, Entry, EntryKind, Timestamp};
use nbd_model::{LogIndex, Outcome};
use nbd_store::EntryContent;
use tracing::info;

use super::{PendingRequest, ShardReplica};
use crate::event::{Actions, ReplicaReply};
use crate::limits::AWAITED_ROWS;

impl<R> ShardReplica<R> {
    /// Applies committed entries and answers their proposers. Returns the last index applied.
    pub(super) fn apply(
        &mut self,
        now: Timestamp,
        committed: Vec<CommittedEntry>,
        actions: &mut Actions<R>,
    ) -> Option<LogIndex> {
        let last = committed.last()?.entry.index;
        for CommittedEntry { entry, ticket, change, membership } in committed {
            let Entry { index, term, kind, data } = entry;
            let location = self.locations.get(index);
            let Some(location) = location.filter(|location| location.term == term) else {
                panic!("entry {index} of term {term} is applied but not persisted: {location:?}");
            };
            let applied = match (kind, change) {
                (EntryKind::Command, _) => EntryContent::Command(&data),
                (_, Some(change)) => EntryContent::Membership(change),
                (_, None) => EntryContent::Empty,
            };
            let outcomes = match self.writer.apply(index, term, applied, location.position) {
                Ok(outcomes) => outcomes,
                Err(unknown) => {
                    (self.is_stopped, actions.unknown_entry) = (true, Some(unknown));
                    return None;
                }
            };
            // A registered replica may lead before this one hears that it has become a member.
            let registers = |outcome: &Outcome| matches!(outcome, Outcome::ReplicaRegistered(_));
            actions.membership_changed |= membership.is_some() || outcomes.iter().any(registers);
            actions.sessions_ended |= outcomes.iter().any(ends_sessions);
            actions.was_split |= outcomes.first() == Some(&Outcome::ShardSplit);
            actions.volumes_changed |=
                outcomes.iter().any(|it| matches!(it, Outcome::VolumeChanged(_)));
            match ticket.and_then(|ticket| self.proposed.remove(&ticket)) {
                None => {}
                Some(PendingRequest::Change(reply)) => self.settling.push(reply),
                // Nobody waits for the commands that open a term.
                Some(PendingRequest::Commands { replies, .. }) if replies.is_empty() => {}
                Some(PendingRequest::Commands { replies, since }) => {
                    self.answer(now, replies, since, outcomes, actions);
                }
            }
        }
        Some(last)
    }

    fn answer(
        &self,
        now: Timestamp,
        replies: Vec<R>,
        since: Timestamp,
        outcomes: Vec<Outcome>,
        actions: &mut Actions<R>,
    ) {
        // A proposal of several commands has its own entry, and gets the first outcome.
        let is_alone = replies.len() == 1 && !outcomes.is_empty();
        assert!(is_alone || outcomes.len() == replies.len(), "each command has one outcome");
        actions.commit_times.push(Duration::from_nanos(now.0.saturating_sub(since.0)));
        let answers = outcomes.into_iter().map(ReplicaReply::Outcome);
        actions.answers.extend(replies.into_iter().zip(answers));
    }

    /// Whether further trims should wait for this replica's next checkpoint.
    #[must_use]
    pub fn awaits_checkpoint(&self) -> bool {
        self.group.unflushed_rows() >= AWAITED_ROWS && !self.writer.checkpoint_lacks_space()
    }

    pub(super) fn tick_unflushed_rows(&mut self) {
        // A checkpoint without space may need exactly the trims that would wait for it.
        self.group.limit_unflushed_rows(!self.writer.checkpoint_lacks_space());
        if self.awaits_checkpoint() {
            self.writer.request_checkpoint();
        }
        let is_at_limit = self.group.unflushed_rows() >= UNFLUSHED_ROWS_MAX;
        if is_at_limit && !self.was_at_rows_limit {
            info!(shard = %self.shard, "large trims wait for a checkpoint: the replica may lag");
        }
        self.was_at_rows_limit = is_at_limit;
    }

    pub(super) fn answer_barriers(&mut self, actions: &mut Actions<R>) {
        let applied = self.writer.applied();
        // Read indexes never decrease, so checking the front of the queue is enough.
        while let Some((_, reply)) =
            self.barriers_awaiting_apply.pop_front_if(|(index, _)| *index <= applied)
        {
            actions.answers.push((reply, ReplicaReply::Ready));
        }
    }
}

/// Whether the command with this outcome ended any session.
const fn ends_sessions(outcome: &Outcome) -> bool {
    match outcome {
        Outcome::SessionClosed
        | Outcome::SessionReplaced
        | Outcome::ShardSplit
        | Outcome::FillChanged(_) => true,
        Outcome::SessionsEnded(count)
        | Outcome::VolumeDeleted { sessions_ended: count }
        | Outcome::VolumeRolledBack { sessions_ended: count, .. }
        | Outcome::SnapshotDeleted { sessions_ended: count } => *count > 0,
        _ => false,
    }
}
