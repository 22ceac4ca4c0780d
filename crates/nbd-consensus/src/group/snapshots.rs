//! Snapshots for followers that need entries that the leader has compacted.
//!
//! A Raft snapshot message carries only metadata and serves as an offer. The follower reports the
//! offer to its caller, which fetches the contents separately. raft-rs never receives a snapshot.
//! After the installation, the group creates a new raft-rs node, as after a restart.

use bytes::Bytes;
use nbd_model::{EntryId, LogIndex, Membership, ReplicaId, Term};
use nbd_planted::{Fault, is_planted};
use raft::eraftpb::{EntryType, Message, MessageType};
use raft::{ProgressState, SnapshotStatus, StateRole, Storage as _};

use super::unflushed::UnflushedRows;
use super::{Group, raw_node};
use crate::config::RecoveredGroup;
use crate::effect::{Effects, HardState, SnapshotOffer};
use crate::membership::MembershipHistory;

impl Group {
    /// Whether a snapshot up to this entry may be installed.
    ///
    /// Returns false if the log already covers the entry, or if this replica leads. Also returns
    /// false if the entry's term is newer than this replica's. The contents then come from a later
    /// checkpoint than was offered, and the replica waits for the next offer.
    #[must_use]
    pub fn wants_snapshot(&self, index: LogIndex, term: Term) -> bool {
        let known = term.0 <= self.raw.raft.term;
        known && !self.is_leader() && !self.log_covers(index.0, term.0)
    }

    /// As leader, tells the followers that some member needs all entries above this one.
    pub const fn announce_needed(&mut self, above: Option<LogIndex>) {
        self.needed_above = above;
    }

    /// What the last leader has passed to [`Self::announce_needed`].
    #[must_use]
    pub const fn needed_above(&self) -> Option<LogIndex> {
        self.needed_above
    }

    /// Whether the shard has a state before its log, which this replica lacks.
    pub(super) fn awaits_first_resync(&self) -> bool {
        self.config.needs_first_resync && self.raw.raft.raft_log.last_index() == 0
    }

    fn log_covers(&self, index: u64, term: u64) -> bool {
        let log = &self.raw.raft.raft_log;
        index <= log.committed || log.match_term(index, term)
    }

    /// Offers the applied state as a snapshot. The last checkpoint must be at the applied index.
    pub(super) fn offer_applied(&mut self) {
        let index = self.raw.store().applied();
        let term = self.raw.store().term(index);
        if let (1.., Ok(term)) = (index, term) {
            self.checkpointed(LogIndex(index), Term(term));
        }
    }

    pub(super) fn checkpointed(&mut self, index: LogIndex, term: Term) {
        let store = self.raw.mut_store();
        assert!(index.0 <= store.applied(), "checkpoint {index} is beyond the applied index");
        self.unflushed.checkpointed(index.0);
        if store.offered().is_none_or(|offered| offered < index.0) {
            store.offer(index.0, term.0, self.members.forget_before(index.0));
        }
    }

    /// As leader, treats a pending snapshot offer to `peer` as lost, so that raft-rs repeats it.
    pub(super) fn retry_snapshot_offer(&mut self, peer: ReplicaId) {
        let progress = self.raw.raft.prs().get(peer.get());
        if progress.is_some_and(|progress| progress.state == ProgressState::Snapshot) {
            self.raw.report_snapshot(peer.get(), SnapshotStatus::Failure);
        }
    }

    /// As leader, resumes log replication for a peer that no longer needs the offered snapshot. The
    /// peer may have installed an earlier snapshot, or received the entries from another leader.
    pub(super) fn resume_from_log(&mut self, peer: u64) {
        let compacted = self.raw.store().compacted();
        let progress = self.raw.raft.prs().get(peer);
        if progress.is_some_and(|progress| {
            progress.state == ProgressState::Snapshot && progress.matched >= compacted
        }) {
            self.raw.report_snapshot(peer, SnapshotStatus::Failure);
        }
    }

    /// A follower that has copied from the previous leader accepts no older snapshot. If the
    /// majority needs that follower, this leader has no other way to commit as far.
    pub(super) fn commit_applied_elsewhere(&mut self, EntryId { index, term }: EntryId) {
        // raft-rs reports term 0 for each index beyond the log, so that term would match.
        let is_earlier = (1..self.raw.raft.term).contains(&term.0);
        if self.is_leader() && is_earlier && !is_planted(Fault::EarlierSourceIgnored) {
            // This compares the term. A deposed leader may have another entry at the index.
            self.raw.raft.raft_log.maybe_commit(index.0, term.0);
        }
    }

    /// The term and the commands of the entry at `index`, unless it is known to be committed.
    #[must_use]
    pub fn uncommitted_commands(&self, index: LogIndex) -> Option<(Term, Bytes)> {
        let mut entries = self.raw.store().cached_above(self.raw.raft.raft_log.committed);
        let entry =
            entries.find(|it| it.index == index.0 && it.entry_type == EntryType::EntryNormal)?;
        Some((Term(entry.term), entry.data.clone()))
    }

    pub(super) fn commit_known(&mut self, EntryId { index, term }: EntryId) {
        if !self.is_leader() && !self.log_frozen && term != Term::ZERO {
            self.raw.raft.raft_log.maybe_commit(index.0, term.0);
        }
    }

    /// Builds the empty append that raft-rs receives instead of a snapshot offer. The append counts
    /// as leader contact, and its response reports how far the two logs are known to match.
    pub(super) fn append_for_offer(&self, offer: &Message) -> Message {
        let metadata = offer.get_snapshot().get_metadata();
        let mut append =
            Message { to: offer.to, from: offer.from, term: offer.term, ..Message::default() };
        append.set_msg_type(MessageType::MsgAppend);
        let has = self.raw.raft.raft_log.match_term(metadata.index, metadata.term);
        if has && !self.log_frozen {
            (append.index, append.log_term) = (metadata.index, metadata.term);
            append.commit = metadata.index;
        }
        append
    }

    /// Returns the offer if it comes from the current leader and this replica needs it.
    pub(super) fn wanted_offer(&self, offer: &Message) -> Option<SnapshotOffer> {
        let metadata = offer.get_snapshot().get_metadata();
        let (index, term) = (LogIndex(metadata.index), Term(metadata.term));
        let raft = &self.raw.raft;
        let current = (offer.term, offer.from) == (raft.term, raft.leader_id);
        let from =
            ReplicaId::new(offer.from).filter(|_| current && self.wants_snapshot(index, term))?;
        Some(SnapshotOffer { from, index, term })
    }

    pub(super) fn freeze_log(&mut self, frozen: bool) {
        if self.is_leader() {
            return;
        }
        self.log_frozen = frozen;
        let raft = &mut self.raw.raft;
        if frozen && raft.state != StateRole::Follower {
            // Abort the campaign, because a replica with a frozen log must not become leader.
            raft.become_follower(raft.term, raft::INVALID_ID);
        }
    }

    pub(super) fn install_snapshot(
        &mut self,
        index: LogIndex,
        term: Term,
        membership: Membership,
        effects: &mut Effects,
    ) {
        let raft = &self.raw.raft;
        assert!(self.wants_snapshot(index, term), "the log covers the snapshot at {index}");
        assert_eq!(raft.raft_log.applied, self.handed_out, "not everything is applied");
        assert!(self.is_log_persisted(), "entries are not yet durable");
        let (leader, elapsed) = (raft.leader_id, raft.election_elapsed);
        let recovered = RecoveredGroup {
            hard_state: HardState { commit: index, ..self.current_hard_state() },
            membership,
            applied: index,
            compacted: (index, term),
            terms: Vec::new(),
            tail: Vec::new(),
        };
        let valid = recovered.validate();
        assert_eq!(valid, Ok(()), "the snapshot is invalid for this term");
        self.raw = raw_node(&self.config, &recovered);
        self.pending_appends.start_over();
        self.members = MembershipHistory::new(index.0, recovered.membership);
        self.handed_out = index.0;
        self.log_frozen = false;
        self.unflushed = UnflushedRows::default();
        self.offer_applied();
        let raft = &mut self.raw.raft;
        raft.become_follower(raft.term, leader);
        raft.election_elapsed = elapsed;
        if leader != raft::INVALID_ID {
            let mut answer =
                Message { to: leader, from: raft.id, term: raft.term, ..Default::default() };
            answer.set_msg_type(MessageType::MsgAppendResponse);
            (answer.index, answer.commit) = (index.0, index.0);
            raft.msgs.push(answer);
        }
        let mut rejected = Vec::new();
        self.proposals.covered(index.0, term.0, |ticket, reason| rejected.push((ticket, reason)));
        effects.rejected.append(&mut rejected);
    }
}
