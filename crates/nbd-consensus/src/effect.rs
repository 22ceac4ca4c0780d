//! The effects that a [`Group`](crate::Group) asks its caller to perform, and the group's status.

use nbd_model::{LogIndex, Membership, MembershipChange, ReplicaId, Term};

use crate::error::MessageError;
use crate::input::{Entry, ReadyNumber, Ticket, Timestamp};
use crate::message_bytes::MessageBytes;

/// The part of Raft's state that must survive a restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HardState {
    /// Highest term seen. Never decreases.
    pub term: Term,
    /// The candidate that this replica voted for in `term`, if any.
    pub vote: Option<ReplicaId>,
    /// A lower bound of the group's commit index. On stable storage, `applied <= commit <= last`
    /// always holds.
    pub commit: LogIndex,
}

/// An update of the log. The caller writes appends in the order of [`Effects::appends`], and may
/// batch them.
///
/// The caller must write `hard_state` before `entries`, or both atomically. `hard_state.commit`
/// therefore never covers an entry of the same append.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Append {
    /// To be reported in [`Input::Persisted`](crate::Input::Persisted).
    pub ready: ReadyNumber,
    /// Consecutive entries. They replace all existing entries from the first one's index on.
    pub entries: Vec<Entry>,
    /// The hard state, if it changed since the last append.
    pub hard_state: Option<HardState>,
    /// Whether this append needs its own flush. An append that carries only messages does not: it
    /// counts as durable once all earlier appends are.
    pub must_sync: bool,
    /// Messages to send only when this append is durable. Votes and append responses promise that
    /// it is. Heartbeat responses promise this only for the term. A candidate must first step
    /// `Persisted`, because it drops votes that arrive earlier.
    pub send_after_persist: Vec<OutMessage>,
}

impl Append {
    /// Whether there is nothing to write: the append only holds messages back until its
    /// predecessors are durable.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.hard_state.is_none()
    }
}

/// A message for a peer. The network may lose, delay, duplicate or reorder it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutMessage {
    /// The receiver.
    pub to: ReplicaId,
    /// Whether the message belongs to the ordered stream of appends, which may have a long queue.
    /// Heartbeats, votes and responses are small and should bypass this queue.
    pub bulk: bool,
    /// The encoded message, for the receiver's [`Input::Message`](crate::Input::Message).
    pub bytes: MessageBytes,
}

/// A committed entry, to be applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommittedEntry {
    /// The entry, which is already durable on this replica.
    pub entry: Entry,
    /// The entry's ticket, if this replica proposed the entry since its last restart.
    pub ticket: Option<Ticket>,
    /// The entry's membership change, if the change has an effect.
    pub change: Option<MembershipChange>,
    /// The new membership, if the entry changed it. The group uses it from this step on.
    pub membership: Option<Membership>,
}

/// A leader's offer of a snapshot, because it has compacted entries that this replica needs.
///
/// The offer itself changes nothing. The caller fetches and installs the contents, then steps
/// [`Input::SnapshotInstalled`](crate::Input::SnapshotInstalled). The leader repeats the offer
/// until this replica has caught up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotOffer {
    /// The leader that made the offer.
    pub from: ReplicaId,
    /// The last entry in the leader's checkpoint. The contents may come from a later checkpoint.
    pub index: LogIndex,
    /// The term of the entry at `index`.
    pub term: Term,
}

/// Why a proposal or a read failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RejectReason {
    /// Not the leader. Nothing was logged; ask `leader` if known, else wait for an election.
    #[error("not the leader")]
    NotLeader {
        /// The leader as far as this replica knows.
        leader: Option<ReplicaId>,
    },
    /// Too many bytes uncommitted, or too many reads waiting. Nothing was logged; hold the request
    /// and try again after the next commit.
    #[error("too many proposals or reads are pending")]
    Full,
    /// The previous membership change is not yet applied or settled, or this leader has not yet
    /// applied an entry of its term. Nothing was logged; try again.
    #[error("an earlier membership change is in progress")]
    MembershipBusy,
    /// The membership change would change nothing, or leave no voter. Nothing was logged.
    #[error("the membership change has no effect")]
    NoEffect,
    /// The change would exceed the maximum number of voters or learners. Nothing was logged.
    #[error("the group has the maximum number of members")]
    TooManyMembers,
    /// The group would stall, because no majority of the remaining voters is active and nearly up
    /// to date. Nothing was logged; try again when they have caught up.
    #[error("too few of the remaining voters are active and up to date")]
    QuorumAtRisk,
    /// The new voter is not a learner whose log has nearly caught up. Nothing was logged; add it as
    /// a learner, and try again later.
    #[error("the new voter has to catch up as a learner first")]
    NotCaughtUp,
    /// A leadership transfer is in progress. Nothing was logged; try again.
    #[error("leadership is being transferred")]
    Transferring,
    /// The data is longer than [`GroupConfig::entry_bytes_max`](crate::GroupConfig). Nothing was
    /// logged; trying again does not help.
    #[error("the proposal exceeds the maximum entry size")]
    TooLarge,
    /// The proposal was logged, but a later leader committed an entry at or before its index. The
    /// proposal will never take effect.
    #[error("another leader's entry was committed instead")]
    Superseded,
    /// The proposal was logged, but a snapshot then replaced that part of the log. This replica
    /// cannot know whether the proposal took effect.
    #[error("the outcome is unknown because a snapshot replaced the log")]
    Unknown,
}

/// A replica's Raft role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Takes entries from a leader, or waits for one.
    Follower,
    /// Requests pre-votes, which test whether it could win without raising the term.
    PreCandidate,
    /// Requests votes in a new term.
    Candidate,
    /// Accepts proposals and replicates the log.
    Leader,
}

/// Who leads, as far as this replica knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leadership {
    /// This replica's role.
    pub role: Role,
    /// The term in which `role` and `leader` hold.
    pub term: Term,
    /// The leader, if one is known.
    pub leader: Option<ReplicaId>,
}

/// Entries that a follower needs and that are no longer in memory, to be read from the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fetch {
    /// The first requested entry.
    pub first: LogIndex,
    /// The last requested entry; `first <= last`.
    pub last: LogIndex,
    /// Maximum total data size. The first entry is always included.
    pub bytes_max: u64,
}

/// The effects of one step. Each list is ordered, but the caller may process the lists in any
/// order. Only [`Append::send_after_persist`] must wait for its append.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Effects {
    /// Log updates, usually at most one. Each `Ready` of raft-rs gets its own append, because
    /// merging would delay the first one's messages until the last one's flush.
    pub appends: Vec<Append>,
    /// Messages to send immediately.
    pub send_now: Vec<OutMessage>,
    /// Committed entries that are also durable on this replica. A `Group` emits each entry exactly
    /// once, in index order. Only an installed snapshot causes a gap.
    pub apply: Vec<CommittedEntry>,
    /// Proposals and reads that failed.
    pub rejected: Vec<(Ticket, RejectReason)>,
    /// Reads that may be served as soon as everything up to the index is applied.
    pub reads_ready: Vec<(Ticket, LogIndex)>,
    /// Set if role, term or leader changed.
    pub role_changed: Option<Leadership>,
    /// Entries to be read for followers that lag.
    pub fetch: Vec<Fetch>,
    /// Set if the leader's log no longer has the entries that this replica needs.
    pub snapshot_offered: Option<SnapshotOffer>,
    /// Set if the input was an invalid peer message, which had no effect.
    pub refused: Option<MessageError>,
}

impl Effects {
    /// Whether nothing is to be done.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A follower, voter or learner, as its leader sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerStatus {
    /// The follower's id.
    pub replica: ReplicaId,
    /// The highest index at which the follower's log is known to match the leader's.
    pub matched: LogIndex,
    /// Whether the follower responded within the last election timeout, and its disk keeps up.
    pub active: bool,
    /// Whether the follower is a learner.
    pub learner: bool,
    /// Whether the follower was offered a snapshot and has not caught up yet.
    pub snapshot: bool,
    /// Whether the follower answers, but has lacked the same committed entry for seconds.
    pub stalled: bool,
    /// The peer is active, but so far behind that its entries come from the caller's backlog. Only
    /// the caller sets this.
    pub replaying: bool,
}

/// The part of [`RaftStatus`] that is cheap enough to read after every step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftSummary {
    /// This replica's role.
    pub role: Role,
    /// The current term.
    pub term: Term,
    /// The leader, if known.
    pub leader: Option<ReplicaId>,
    /// Highest index known to be committed.
    pub committed: LogIndex,
    /// Highest index the caller has applied.
    pub applied: LogIndex,
    /// Whether this replica leads and has applied an entry of its own term.
    pub serving: bool,
    /// Whether this replica is a voter, as opposed to a learner or a non-member.
    pub voter: bool,
}

/// The full status of a group. `applied <= min(committed, persisted)`, `committed <= last`,
/// `persisted <= last`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftStatus {
    /// This replica's role.
    pub role: Role,
    /// The current term.
    pub term: Term,
    /// The leader, if known.
    pub leader: Option<ReplicaId>,
    /// Whether this replica leads and has applied an entry of its own term. Only then is its state
    /// machine known to contain every acknowledged write.
    pub serving: bool,
    /// The highest compacted index. Only this entry's term is still known.
    pub compacted: LogIndex,
    /// Highest index the caller has applied.
    pub applied: LogIndex,
    /// Highest index emitted in [`Effects::apply`].
    pub handed_out: LogIndex,
    /// Highest index known to be committed.
    pub committed: LogIndex,
    /// Highest index on this replica's stable storage.
    pub persisted: LogIndex,
    /// Highest index in the log.
    pub last: LogIndex,
    /// Appends not yet reported as persisted.
    pub appends_outstanding: usize,
    /// Local proposals whose outcome is not yet known.
    pub proposals_pending: usize,
    /// Reads waiting for a barrier.
    pub reads_waiting: usize,
    /// Bytes of proposals logged by this leader and not yet committed.
    pub uncommitted_bytes: usize,
    /// The current membership, as of the last entry in [`Effects::apply`].
    pub membership: Membership,
    /// See [`Group::is_membership_settled`](crate::Group::is_membership_settled).
    pub membership_settled: bool,
    /// The target of a leadership transfer in progress.
    pub transferring: Option<ReplicaId>,
    /// When the lease expires; see [`Group::read_lease`](crate::Group::read_lease).
    pub lease_until: Option<Timestamp>,
    /// The followers, by id; empty unless leader.
    pub peers: Vec<PeerStatus>,
}
