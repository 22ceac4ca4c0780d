//! Proposes and answers membership changes.

use nbd_consensus::{Input, RejectReason, Timestamp};
use nbd_model::MembershipChange;

use crate::event::{Actions, ReplicaReply};
use crate::replica::{PendingRequest, ShardReplica};

impl<R> ShardReplica<R> {
    pub(super) fn propose_change(
        &mut self,
        now: Timestamp,
        change: MembershipChange,
        reply: R,
        actions: &mut Actions<R>,
    ) {
        if self.must_keep_members() {
            actions.answers.push((reply, ReplicaReply::Refused(RejectReason::MembershipBusy)));
            return;
        }
        let ticket = self.ticket();
        self.proposed.insert(ticket, PendingRequest::Change(reply));
        self.step_group(now, Input::ChangeMembership { ticket, change }, actions);
    }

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
