//! Replies to membership changes.

use crate::event::{Actions, ReplicaReply};
use crate::replica::ShardReplica;

impl<R> ShardReplica<R> {
    /// Replies to membership changes once a majority of voters knows that they are committed. The
    /// caller may then permanently shut down any one replica, including the leader.
    pub(super) fn answer_changes(&mut self, actions: &mut Actions<R>) {
        if self.settling.is_empty() {
            return;
        }
        let answer = if !self.leads() {
            ReplicaReply::Lost
        } else if self.group.is_membership_settled() {
            ReplicaReply::Changed
        } else {
            return;
        };
        actions.answers.extend(self.settling.drain(..).map(|reply| (reply, answer.clone())));
    }
}
