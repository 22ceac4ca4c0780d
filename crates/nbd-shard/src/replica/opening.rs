//! The first commands of a leader's term, which precede those of all clients.
//!
//! - A command without effect carries a random number. It tells two leaders of one term apart in
//!   the [timelines](nbd_model::timeline) of their followers.
//! - After a jump of the term, the shard may lack acknowledged writes. The leader then ends all
//!   sessions and the rights of all single writers, so that no client continues with its cache.

use nbd_consensus::Timestamp;
use nbd_model::read_lease::Affected;
use nbd_model::{Epoch, SessionId, encode_close_session};
use nbd_planted::{Fault, is_planted};

use super::ShardReplica;
use crate::limits::OPENING_COMMANDS_MAX;
use crate::packer::PackedEntry;

impl<R> ShardReplica<R> {
    /// Sets the random number with which this replica opens its terms. No session may have this id.
    /// Without the number, the replica opens no term, like earlier releases.
    #[must_use]
    pub const fn with_nonce(mut self, nonce: SessionId) -> Self {
        self.nonce = Some(nonce);
        self
    }

    /// Returns the random number if this replica has not opened the current term yet.
    pub(super) fn unopened_term(&self) -> Option<SessionId> {
        self.nonce.filter(|_| self.opened != self.group.leadership().term)
    }

    /// Queues the first commands of a new leader. Returns false while all proposals must wait.
    pub(super) fn open_term(&mut self, now: Timestamp) -> bool {
        let Some(nonce) = self.unopened_term() else { return true };
        let (summary, reader) = (self.group.summary(), self.writer.reader());
        let timeline = reader.timeline();
        // Only the state after all earlier entries has all sessions.
        if !summary.serving && timeline.may_end_with_jump(summary.term) {
            return false;
        }
        let mut commands = vec![encode_close_session(nonce, Epoch::FIRST)];
        if timeline.ends_with_jump() && !is_planted(Fault::SessionsSurviveLoss) {
            tracing::warn!(
                shard = %self.shard,
                "the shard may lack acknowledged writes, because a log was discarded or the \
                 cluster is a restored copy: all clients are disconnected, and must attach anew"
            );
            commands.extend(reader.end_all_clients());
            self.leases.begin_change(vec![Affected::All]);
        }
        for entry in commands.chunks(OPENING_COMMANDS_MAX).rev() {
            let data = entry.concat().into();
            self.waiting.push_front(PackedEntry { data, replies: Vec::new(), since: now });
        }
        self.opened = summary.term;
        true
    }
}
