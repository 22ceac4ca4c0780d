//! Decides what can happen after a log write without the replica.
//!
//! Waking the replica's thread is a large part of a small write's cost. A follower only has to
//! acknowledge the entries, and the log's writer can do that. A leader can do nothing with its
//! entries before a follower has them too. In both cases, the result of the write can wait for the
//! replica's next event.

use nbd_consensus::{Append, Role};

use super::{InstallState, RelocationState, ShardReplica};
use crate::limits::DEFERRED_RESULTS_MAX;

impl<R> ShardReplica<R> {
    /// Whether the caller must step [`Persisted`](crate::ReplicaEvent::Persisted) as soon as a log
    /// write is durable. Otherwise the caller may keep the results until the next event, and step
    /// them before it. The next tick limits this delay.
    #[must_use]
    pub fn awaits_log(&self) -> bool {
        let is_routine = self.outstanding.len() <= DEFERRED_RESULTS_MAX
            && !self.defers_messages()
            && matches!(self.install, InstallState::Idle)
            && self.relocation == RelocationState::Idle
            && self.settling.is_empty();
        let summary = self.group.summary();
        let could_progress = match summary.role {
            Role::Follower => summary.committed > summary.applied,
            Role::Leader => {
                !self.accepts_proposals()
                    || self.group.replicated().is_none_or(|index| index > summary.applied)
            }
            Role::PreCandidate | Role::Candidate => true,
        };
        !is_routine || could_progress
    }

    /// Whether the messages of `append` go with its [`LogWrite`](crate::LogWrite).
    ///
    /// The replica cannot take these messages back, even if it then finds that it has lost entries.
    /// That is safe, because a faster disk would have let them leave before.
    pub(super) fn writer_sends_acks(&self, append: &Append) -> bool {
        self.group.leadership().role == Role::Follower
            && !append.entries.is_empty()
            && self.trusted_voter.is_none()
            // The acknowledgements must not overtake earlier responses.
            && !self.defers_messages()
    }

    fn defers_messages(&self) -> bool {
        self.outstanding.iter().any(|(_, messages)| !messages.is_empty())
    }
}
