//! Appends client proposals to the leader's log.

use raft::eraftpb::{self, MessageType};

use super::Group;
use crate::effect::{Effects, RejectReason};
use crate::input::Proposal;

impl Group {
    /// Changes the limit on uncommitted entries. It must not exceed that of the configuration.
    pub const fn limit_uncommitted(&mut self, bytes_max: usize) {
        self.config.uncommitted_bytes_max = bytes_max;
    }

    pub(super) fn propose(&mut self, proposals: Vec<Proposal>, effects: &mut Effects) {
        if let Some(reason) = self.proposal_rejection() {
            effects.rejected.extend(proposals.iter().map(|proposal| (proposal.ticket, reason)));
            return;
        }
        let mut tickets = Vec::with_capacity(proposals.len());
        let mut entries = Vec::with_capacity(proposals.len());
        let mut uncommitted = self.raw.raft.uncommitted_size();
        let mut full = false;
        for Proposal { ticket, data } in proposals {
            if data.len() > self.config.entry_bytes_max {
                effects.rejected.push((ticket, RejectReason::TooLarge));
                continue;
            }
            // Apply the size limit of raft-rs per proposal, so that a prefix of the batch can
            // succeed. After the first rejection, reject the rest too, to preserve the order.
            let fits = uncommitted == 0
                || data.is_empty()
                || uncommitted + data.len() <= self.config.uncommitted_bytes_max;
            full |= !fits;
            if full {
                effects.rejected.push((ticket, RejectReason::Full));
                continue;
            }
            uncommitted += data.len();
            tickets.push(ticket);
            entries.push(eraftpb::Entry { data, ..eraftpb::Entry::default() });
        }
        if entries.is_empty() {
            return;
        }
        let raft = &mut self.raw.raft;
        let (first, term) = (raft.raft_log.last_index() + 1, raft.term);
        let mut message = eraftpb::Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = raft.id;
        message.set_entries(entries.into());
        // Use `step`, because `RawNode::propose` would copy each entry's data and send one message
        // per entry to each follower.
        if raft.step(message).is_err() {
            effects.rejected.extend(tickets.into_iter().map(|ticket| (ticket, RejectReason::Full)));
            return;
        }
        for (index, ticket) in (first..).zip(tickets) {
            self.proposals.logged(index, term, ticket);
        }
    }

    /// Why all proposals are currently rejected, if so. raft-rs would forward or drop them instead.
    pub(super) fn proposal_rejection(&self) -> Option<RejectReason> {
        let raft = &self.raw.raft;
        let leader = self.current_leadership().leader;
        if !self.is_leader() {
            Some(RejectReason::NotLeader { leader })
        } else if raft.lead_transferee.is_some() {
            Some(RejectReason::Transferring)
        } else {
            None
        }
    }
}
