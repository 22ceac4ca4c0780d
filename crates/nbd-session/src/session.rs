//! The state of one session as its client sees it.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::Bytes;
use nbd_model::limits::{SESSION_WINDOW, VOLUME_SIZE_MULTIPLE};
use nbd_model::{Epoch, Outcome, Rejection, SessionId};
use nbd_planted::{Fault, is_planted};

use crate::command::{with_epoch, with_planted_identity};

/// The unit of consistency: a sector is read atomically.
const SECTOR_BYTES: u64 = VOLUME_SIZE_MULTIPLE;

/// The state of a session's attachment, as the client sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttachmentState {
    /// There is no attachment. Pending requests wait for the next attempt.
    Detached,
    /// An attempt with this epoch is in progress.
    Attaching(Epoch),
    /// A leader has opened or resumed the session with this epoch.
    Attached(Epoch),
    /// The log does not know the session. Pending mutations have an unknown outcome. If the session
    /// was never attached, nothing was sent, and the owner can start over with a new id.
    Gone,
}

/// A request that changes nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Query {
    /// The bytes of a range.
    Read {
        /// Byte offset in the volume.
        offset: u64,
        /// Length in bytes.
        len: u64,
        /// Whether runs of zeroes may be sent as ranges, without data.
        holes: bool,
    },
    /// Which parts of a range are allocated.
    BlockStatus {
        /// Byte offset in the volume.
        offset: u64,
        /// Length in bytes.
        len: u64,
        /// Maximum number of extents in the reply.
        extents_max: u32,
    },
}

impl Query {
    /// The remainder of a read after `done` bytes. A block status is never partly answered.
    const fn rest(self, done: u64) -> Self {
        match self {
            Self::Read { offset, len, holes } => {
                Self::Read { offset: offset + done, len: len - done, holes }
            }
            Self::BlockStatus { .. } => self,
        }
    }
}

/// Number of a query in its session. Never used twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QueryId(pub u64);

/// The effect of a mutation's reply on the session.
#[derive(Debug, PartialEq, Eq)]
pub enum MutationResult<T> {
    /// The reply is a duplicate or comes from an abandoned attachment.
    Ignored,
    /// The mutation is complete. Holds its token and outcome.
    Answered(T, Outcome),
    /// The attachment's epoch is stale, or a split has moved the session. The session is now
    /// detached, and the mutation stays pending.
    Detached,
    /// The log has ended the session, which is now [`AttachmentState::Gone`].
    Gone,
}

/// The effect of a piece of a read on the session.
#[derive(Debug, PartialEq, Eq)]
pub enum PieceResult<'a, T> {
    /// The piece comes from an abandoned attachment, or its read is not pending.
    Ignored,
    /// The piece does not fit the query. The session is now detached, and the query stays pending.
    Detached,
    /// More pieces follow.
    Part {
        /// Offset of the piece within the read.
        at: u64,
        /// The token of the read, which stays pending.
        token: &'a T,
    },
    /// The piece completes the read.
    Last {
        /// Offset of the piece within the read.
        at: u64,
        /// The token of the completed read.
        token: T,
    },
}

/// The requests that a new attachment must send before any others.
#[derive(Debug)]
pub struct Resend {
    /// Sequence numbers and commands, with the attachment's epoch, lowest first.
    pub mutations: Vec<(u64, Bytes)>,
    /// Queries, oldest first, with partial reads reduced to their remainder. Their order relative
    /// to the mutations does not matter.
    pub queries: Vec<(QueryId, Query)>,
    /// The number of queries that continue a partial read.
    pub continued: usize,
}

#[derive(Debug)]
struct PendingMutation<T> {
    /// The command as last sent, possibly with an older epoch.
    command: Bytes,
    token: T,
}

#[derive(Debug)]
struct PendingQuery<T> {
    /// The query as originally submitted.
    query: Query,
    /// Bytes of a read received so far. Always less than its length.
    done: u64,
    token: T,
}

impl<T> PendingQuery<T> {
    /// The missing bytes of a read, or 0 for a block status.
    const fn rest(&self) -> u64 {
        match self.query {
            Query::Read { len, .. } => len - self.done,
            Query::BlockStatus { .. } => 0,
        }
    }

    /// Whether `len` is a valid length for the next piece.
    const fn accepts_piece(&self, len: u64) -> bool {
        let rest = self.rest();
        let Query::Read { offset, .. } = self.query else { return false };
        let is_within = 0 < len && len <= rest;
        is_within && (len == rest || (offset + self.done + len).is_multiple_of(SECTOR_BYTES))
    }
}

/// One session: its pending requests and its attachment. `T` is whatever the owner needs to answer
/// a request.
///
/// # Invariants
///
/// - Epochs only increase, and each sequence number is reserved once.
/// - Pending sequence numbers differ by less than [`SESSION_WINDOW`], so that the log can always
///   detect duplicates.
/// - Each token is returned exactly once, unless the session is [`AttachmentState::Gone`].
///
/// # Reads in pieces
///
/// An attachment sends the pieces of a read in order. If it is lost midway, the next attachment
/// requests only the remainder, and late pieces are ignored. Each byte thus arrives exactly once,
/// at the right offset.
///
/// Each sector stays linearizable. A leader reads each piece at some moment between the read's
/// submission and its completion. No sector spans two pieces, because [`Self::read_piece`] enforces
/// alignment. Different sectors may reflect different moments, as they may within one attachment:
/// the unit of consistency is the sector, not the request.
#[derive(Debug)]
pub struct ClientSession<T> {
    id: SessionId,
    attachment: AttachmentState,
    /// The epoch of the latest attempt, or 0 before the first.
    epoch: Epoch,
    next_seq: u64,
    mutations: BTreeMap<u64, PendingMutation<T>>,
    next_query: u64,
    queries: BTreeMap<QueryId, PendingQuery<T>>,
}

impl<T> ClientSession<T> {
    /// A session that the log does not know yet. `id` is 128 random bits, never used before.
    #[must_use]
    pub const fn new(id: SessionId) -> Self {
        Self {
            id,
            attachment: AttachmentState::Detached,
            epoch: Epoch(0),
            next_seq: 1,
            mutations: BTreeMap::new(),
            next_query: 1,
            queries: BTreeMap::new(),
        }
    }

    /// Continues a session from another owner, whose latest epoch was `epoch`. That owner must have
    /// nothing pending, must have used only numbers below `next_seq`, and must not use the session
    /// again. The next attempt has a higher epoch, which fences the old owner's delayed messages.
    #[must_use]
    pub const fn resumed(id: SessionId, epoch: Epoch, next_seq: u64) -> Self {
        let mut session = Self::new(id);
        session.epoch = epoch;
        session.next_seq = next_seq;
        session
    }

    /// The session's id in the log.
    #[must_use]
    pub const fn id(&self) -> SessionId {
        self.id
    }

    /// The current state of the attachment.
    #[must_use]
    pub const fn attachment(&self) -> AttachmentState {
        self.attachment
    }

    /// The latest requested epoch, which new commands should carry. 0 before the first attempt.
    #[must_use]
    pub const fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Whether nothing is pending.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.mutations.is_empty() && self.queries.is_empty()
    }

    /// Starts an attempt to attach. Replies from earlier attachments and attempts are ignored from
    /// now on. The caller asks the leader to open the session with the returned epoch.
    ///
    /// # Panics
    /// If the session is gone, or was resumed 2^32 times.
    pub fn begin_attach(&mut self) -> Epoch {
        assert!(self.attachment != AttachmentState::Gone, "an ended session cannot attach");
        if is_planted(Fault::ReplayWithoutResume) && self.epoch != Epoch(0) {
            (self.id, self.epoch) = (SessionId(self.id.0.wrapping_add(1)), Epoch(0));
        }
        self.epoch = Epoch(self.epoch.0.checked_add(1).expect("epochs last for decades"));
        self.attachment = AttachmentState::Attaching(self.epoch);
        self.epoch
    }

    /// Records that the log has opened the session with `epoch`. Returns the requests to send now,
    /// or `None` if that attempt was abandoned.
    pub fn attached(&mut self, epoch: Epoch) -> Option<Resend> {
        if self.attachment != AttachmentState::Attaching(epoch) {
            return None;
        }
        self.attachment = AttachmentState::Attached(epoch);
        if is_planted(Fault::ReplayReordered) {
            let seqs: Vec<u64> = self.mutations.keys().copied().collect();
            let pending = std::mem::take(&mut self.mutations).into_values();
            self.mutations = seqs.into_iter().zip(pending.rev()).collect();
        }
        let id = self.id;
        let mutations = self.mutations.iter_mut().map(|(seq, mutation)| {
            let command = with_epoch(std::mem::take(&mut mutation.command), epoch);
            mutation.command = with_planted_identity(command, id, *seq);
            (*seq, mutation.command.clone())
        });
        let mutations = mutations.collect();
        let queries = self.queries.iter().map(|(id, pending)| {
            let done = if is_planted(Fault::PartialReadRestarted) { 0 } else { pending.done };
            (*id, pending.query.rest(done))
        });
        let queries = queries.collect();
        let continued = self.queries.values().filter(|pending| pending.done > 0).count();
        Some(Resend { mutations, queries, continued })
    }

    /// Records that the attempt with `epoch` failed: it reached no leader, timed out, or got a
    /// `rejection` from the log. Returns whether the session is gone.
    pub fn attach_failed(&mut self, epoch: Epoch, rejection: Option<Rejection>) -> bool {
        if self.attachment == AttachmentState::Attaching(epoch) {
            let gone = rejection == Some(Rejection::UnknownSession);
            self.attachment = if gone { AttachmentState::Gone } else { AttachmentState::Detached };
        }
        self.attachment == AttachmentState::Gone
    }

    /// Records that the attachment with `epoch` has lost its leader or its connection.
    pub fn detached(&mut self, epoch: Epoch) {
        if self.attachment == AttachmentState::Attached(epoch) {
            self.attachment = AttachmentState::Detached;
        }
    }

    /// Handles a report from the attachment with `epoch` that the log has ended the session.
    /// Returns whether the session is gone.
    pub fn ended(&mut self, epoch: Epoch) -> bool {
        if self.attachment == AttachmentState::Attached(epoch) {
            self.attachment = AttachmentState::Gone;
        }
        self.attachment == AttachmentState::Gone
    }

    /// Whether `count` more mutations fit the result window. `oldest` is the lowest sequence number
    /// that is reserved and unanswered.
    #[must_use]
    pub const fn fits_window(&self, oldest: Option<u64>, count: u64) -> bool {
        let oldest = match oldest {
            Some(oldest) => oldest,
            None => self.next_seq,
        };
        (self.next_seq - oldest).saturating_add(count) <= SESSION_WINDOW
    }

    /// The sequence number that is reserved next.
    #[must_use]
    pub const fn next_seq(&self) -> u64 {
        self.next_seq
    }

    /// Reserves `count` sequence numbers and returns the first. Unused numbers leave a harmless
    /// gap. The caller must respect [`Self::fits_window`].
    pub const fn reserve(&mut self, count: u64) -> u64 {
        let first = self.next_seq;
        self.next_seq += count;
        first
    }

    /// Adds a pending mutation. Returns the command to send now if the session is attached.
    /// Otherwise the next attachment sends it.
    ///
    /// # Panics
    /// If `seq` was not reserved, was submitted before, or is out of the window.
    pub fn submit(&mut self, seq: u64, command: Bytes, token: T) -> Option<Bytes> {
        assert!(seq < self.next_seq, "sequence number {seq} was not reserved");
        if let (Some((first, _)), Some((last, _))) =
            (self.mutations.first_key_value(), self.mutations.last_key_value())
        {
            let (first, last) = (seq.min(*first), seq.max(*last));
            assert!(last - first < SESSION_WINDOW, "{first} and {last} are not in one window");
        }
        let (command, now) = match self.attachment {
            AttachmentState::Attached(epoch) => {
                let command = with_planted_identity(with_epoch(command, epoch), self.id, seq);
                (command.clone(), Some(command))
            }
            _ => (command, None),
        };
        let before = self.mutations.insert(seq, PendingMutation { command, token });
        assert!(before.is_none(), "sequence number {seq} was submitted twice");
        now
    }

    /// The token of a pending mutation.
    #[must_use]
    pub fn token(&self, seq: u64) -> Option<&T> {
        self.mutations.get(&seq).map(|mutation| &mutation.token)
    }

    /// The token of a pending query.
    #[must_use]
    pub fn query_token(&self, id: QueryId) -> Option<&T> {
        self.queries.get(&id).map(|pending| &pending.token)
    }

    /// A pending query, as originally submitted.
    #[must_use]
    pub fn pending_query(&self, id: QueryId) -> Option<Query> {
        self.queries.get(&id).map(|pending| pending.query)
    }

    /// The part of a pending query that is not answered yet.
    #[must_use]
    pub fn rest_of(&self, id: QueryId) -> Option<Query> {
        self.queries.get(&id).map(|pending| pending.query.rest(pending.done))
    }

    pub(crate) fn pending_commands(&self) -> impl Iterator<Item = &Bytes> {
        self.mutations.values().map(|mutation| &mutation.command)
    }

    /// Handles a mutation's outcome from the attachment with `epoch`.
    pub fn mutation_answered(
        &mut self,
        epoch: Epoch,
        seq: u64,
        outcome: Outcome,
    ) -> MutationResult<T> {
        if !self.is_current(epoch) {
            return MutationResult::Ignored;
        }
        let current = self.attachment == AttachmentState::Attached(epoch);
        match outcome {
            Outcome::Rejected(Rejection::StaleEpoch | Rejection::Moved) if current => {
                self.attachment = AttachmentState::Detached;
                return MutationResult::Detached;
            }
            Outcome::Rejected(Rejection::UnknownSession) if current => {
                self.attachment = AttachmentState::Gone;
                return MutationResult::Gone;
            }
            _ => {}
        }
        match self.mutations.remove(&seq) {
            Some(mutation) => MutationResult::Answered(mutation.token, outcome),
            None => MutationResult::Ignored,
        }
    }

    /// Handles a mutation that the attachment with `epoch` refused to propose. Returns its token,
    /// and never resends it. An earlier attachment may have applied the mutation, so its effect is
    /// unknown, as for any failed write.
    pub fn mutation_refused(&mut self, epoch: Epoch, seq: u64) -> Option<T> {
        if !self.is_current(epoch) {
            return None;
        }
        self.mutations.remove(&seq).map(|mutation| mutation.token)
    }

    /// Adds a pending query. Returns its id and whether to send it now.
    pub fn query(&mut self, query: Query, token: T) -> (QueryId, bool) {
        let id = QueryId(self.next_query);
        self.next_query += 1;
        self.queries.insert(id, PendingQuery { query, done: 0, token });
        (id, matches!(self.attachment, AttachmentState::Attached(_)))
    }

    /// Handles the next `len` bytes of a read from the attachment with `epoch`. A piece must be
    /// non-empty, stay within the read, and end at a sector boundary or at the read's end. An
    /// invalid piece detaches the session.
    pub fn read_piece(&mut self, epoch: Epoch, id: QueryId, len: u64) -> PieceResult<'_, T> {
        if !self.is_current(epoch) {
            return PieceResult::Ignored;
        }
        let Entry::Occupied(mut pending) = self.queries.entry(id) else {
            return PieceResult::Ignored;
        };
        if !pending.get().accepts_piece(len) {
            self.attachment = AttachmentState::Detached;
            return PieceResult::Detached;
        }
        let at = pending.get().done;
        pending.get_mut().done += len;
        if pending.get().rest() == 0 {
            return PieceResult::Last { at, token: pending.remove().token };
        }
        PieceResult::Part { at, token: &pending.into_mut().token }
    }

    /// Completes a block status or a failed query. Returns its token and the bytes read so far, or
    /// `None` if the reply must be ignored.
    pub fn query_answered(&mut self, epoch: Epoch, id: QueryId) -> Option<(T, u64)> {
        if !self.is_current(epoch) {
            return None;
        }
        self.queries.remove(&id).map(|pending| (pending.token, pending.done))
    }

    /// Drops all pending requests and returns their tokens: mutations before queries, oldest first.
    pub fn abandon(&mut self) -> Vec<T> {
        let mutations = std::mem::take(&mut self.mutations).into_values().map(|m| m.token);
        let queries = std::mem::take(&mut self.queries).into_values().map(|pending| pending.token);
        mutations.chain(queries).collect()
    }

    fn is_current(&self, epoch: Epoch) -> bool {
        let stale = epoch < self.epoch && is_planted(Fault::ForwardStaleReply);
        stale || self.attachment == AttachmentState::Attached(epoch)
    }
}

#[cfg(test)]
mod tests;
