//! Lets an election succeed, however long the disks need to store its votes.
//!
//! A vote leaves only when it is durable, which can take many election timeouts. Four rules keep
//! the next election from replacing one that is about to succeed:
//!
//! - While a replica stores a term or vote, it neither campaigns nor answers a pre-vote. No higher
//!   term can thus begin if the majority needs this replica.
//! - Its election timeout starts again when the vote is durable.
//! - A candidate that has timed out still counts the votes of its term.
//! - After each further vote without a leader, a replica extends the first rule by the time of its
//!   own sync. With four or more voters, those who are done could otherwise outrun the last one.
//!
//! Only slow syncs add any time, so fast disks elect as quickly as without these rules.

use std::collections::BTreeSet;

use nbd_planted::{Fault, is_planted};
use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use super::Group;
use crate::input::ReadyNumber;
use crate::limits::VOTE_WAIT_SYNCS_MAX;

/// An undecided election in which this replica is a candidate.
#[derive(Debug)]
pub(super) struct Candidacy {
    term: u64,
    /// The commit index at the start.
    committed: u64,
    /// The other replicas that have granted their vote.
    voters: BTreeSet<u64>,
}

/// How long this replica waits for the votes of the others. A known leader resets it.
#[derive(Debug, Default)]
pub(super) struct VoteWait {
    /// The tick at which the pending term or vote went to the disk.
    storing_since: Option<u64>,
    /// The number of terms or votes that were stored.
    stored: u64,
    /// The tick at which the wait ends.
    until: u64,
}

impl Group {
    /// Whether this replica holds back the next election, because votes may still wait for a disk.
    pub(super) fn awaits_votes(&self) -> bool {
        (self.pending_appends.vote_outstanding() || self.ticks < self.vote_wait.until)
            && !is_planted(Fault::LateVotesIgnored)
    }

    pub(super) fn persisted(&mut self, number: ReadyNumber) {
        let through = self.pending_appends.persisted(number);
        self.raw.on_persist_ready(through);
        self.sync_time.persisted(self.ticks);
        let wait = &mut self.vote_wait;
        if let Some(since) =
            wait.storing_since.take_if(|_| !self.pending_appends.vote_outstanding())
        {
            wait.until = self.ticks + (self.ticks - since) * wait.stored.min(VOTE_WAIT_SYNCS_MAX);
            wait.stored += 1;
            self.raw.raft.election_elapsed = 0;
        }
    }

    /// Follows the election after each step. A candidacy lasts through later pre-votes, also
    /// withdrawn ones. It ends when any leader is known, so no replica wins a term twice.
    ///
    /// It also ends where raft-rs or a resync would stop a candidate. Newly committed entries may
    /// change the voters, and a frozen log must not lead.
    pub(super) fn track_candidacy(&mut self) {
        let raft = &self.raw.raft;
        let (term, committed) = (raft.term, raft.raft_log.committed);
        let has_leader = raft.leader_id != raft::INVALID_ID;
        if has_leader || is_planted(Fault::LateVotesIgnored) {
            self.vote_wait = VoteWait::default();
        } else if self.pending_appends.vote_outstanding() {
            self.vote_wait.storing_since.get_or_insert(self.ticks);
        }
        let is_open = !has_leader && !self.log_frozen;
        self.candidacy.take_if(|it| !is_open || (it.term, it.committed) != (term, committed));
        if raft.state == StateRole::Candidate && !is_planted(Fault::LateVotesIgnored) {
            let voters = BTreeSet::new();
            self.candidacy.get_or_insert(Candidacy { term, committed, voters });
        }
    }

    /// Records a granted vote before raft-rs sees it. After a timeout, raft-rs has begun a pre-vote
    /// and forgotten the election, so this function restores it.
    ///
    /// A pre-vote changes neither the term, nor the vote, nor the log. The replica is thus in the
    /// same state as a candidate with a longer timeout.
    pub(super) fn count_vote(&mut self, response: &Message) {
        let is_granted =
            response.msg_type == MessageType::MsgRequestVoteResponse && !response.reject;
        let Some(candidacy) =
            self.candidacy.as_mut().filter(|it| is_granted && it.term == response.term)
        else {
            return;
        };
        let raft = &mut self.raw.raft;
        if candidacy.voters.insert(response.from) && raft.state != StateRole::Candidate {
            raft.state = StateRole::Candidate;
            raft.mut_prs().reset_votes();
            for voter in candidacy.voters.iter().copied().chain([raft.id]) {
                raft.mut_prs().record_vote(voter, true);
            }
        }
    }
}
