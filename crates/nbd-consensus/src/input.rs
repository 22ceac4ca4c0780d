//! The events that a [`Group`](crate::Group) processes.

use bytes::Bytes;
use std::time::Duration;

use nbd_model::{EntryId, LogIndex, Membership, MembershipChange, ReplicaId, Term};

/// Nanoseconds of a monotonic clock that includes suspended time (`CLOCK_BOOTTIME`). Timestamps are
/// comparable only within one process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// A time that is never reached.
    pub const MAX: Self = Self(u64::MAX);

    /// Adds a duration, saturating at [`Self::MAX`].
    #[must_use]
    pub fn after(self, duration: Duration) -> Self {
        let nanoseconds = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add(nanoseconds))
    }
}

/// Identifies a proposal or read. The caller chooses tickets that are unique among pending
/// requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// The sequence number of an [`Append`](crate::Append). Numbers increase, and restart with each new
/// [`Group`](crate::Group).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadyNumber(pub u64);

/// What an entry carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryKind {
    /// A proposal's data, or nothing: a new leader's first entry is an empty command.
    Command,
    /// A single membership change, encoded by this crate.
    ConfChange,
    /// A membership change of several steps, encoded by this crate.
    ConfChangeV2,
}

/// One entry of the group's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The index in the log. Indexes are consecutive.
    pub index: LogIndex,
    /// The term of the leader that created the entry.
    pub term: Term,
    /// How to interpret `data`.
    pub kind: EntryKind,
    /// Opaque to this crate if `kind` is [`EntryKind::Command`]; shared, not copied.
    pub data: Bytes,
}

/// Data that the leader is asked to put into the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposal {
    /// Returned with the committed entry or with the rejection.
    pub ticket: Ticket,
    /// The entry's data, at most [`GroupConfig::entry_bytes_max`](crate::GroupConfig) bytes.
    pub data: Bytes,
}

/// One event. Any input may be stepped at any time; several [`Append`](crate::Append)s may be
/// outstanding meanwhile.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// At least [`GroupConfig::tick`](crate::GroupConfig::tick) has passed since the previous tick,
    /// by this replica's clock. After a pause, step one tick and then wait a full interval. Never
    /// replay missed ticks: leases are safe only if no follower ticks too fast.
    Tick,
    /// The exact bytes of a peer's [`OutMessage`](crate::OutMessage). The caller has received the
    /// whole message and verified its checksum.
    Message(Bytes),
    /// Like `Message`, while the caller can queue no further append. The group only answers the
    /// heartbeats of its leader, which would otherwise step down if it needs this replica.
    MessageWhileBusy(Bytes),
    /// Appends these proposals to the log, in order.
    Propose(Vec<Proposal>),
    /// This append and all earlier ones are durable. Numbers must increase, but may skip appends.
    Persisted(ReadyNumber),
    /// All entries up to this index are applied. The index must not decrease, or exceed the last
    /// entry of [`Effects::apply`](crate::Effects).
    Applied(LogIndex),
    /// A durable checkpoint covers exactly the entries up to `index`. A leader may offer the
    /// checkpoint as a snapshot. `index` must not exceed the applied index; older checkpoints are
    /// ignored.
    Checkpointed {
        /// The last entry covered.
        index: LogIndex,
        /// The term of the entry at `index`.
        term: Term,
    },
    /// Compacts the log up to this index, which a durable checkpoint must cover. The index must not
    /// exceed the applied index; a lower index than before is ignored. Compaction may lag behind
    /// the checkpoint to retain entries for followers.
    Compacted(LogIndex),
    /// The stream to this peer broke. Do not report a single dropped message, because the leader
    /// stops pipelining until the peer responds again.
    PeerUnreachable(ReplicaId),
    /// The connection to the leader broke, so the leader may have died. This replica skips the
    /// random election delay. It campaigns once the leader's lease has expired, or immediately if
    /// the leader holds no lease.
    LeaderLost,
    /// Requests a read index for linearizable reads that start now.
    Read(Vec<Ticket>),
    /// Starts an election now. A single voter becomes leader within the same step.
    Campaign,
    /// Transfers leadership to the given replica; ignored on a follower. The leader gives up its
    /// lease for the rest of the term even if the transfer fails, because the request may still
    /// arrive.
    TransferLeader(ReplicaId),
    /// Proposes a membership change, which takes effect when it appears in
    /// [`Effects::apply`](crate::Effects).
    ///
    /// The change is rejected if it has no effect, overlaps another change or endangers the
    /// majority. A new member must catch up as a learner before it becomes a voter.
    ChangeMembership {
        /// Returned with the committed entry or with the rejection.
        ticket: Ticket,
        /// The member to add, promote or remove.
        change: MembershipChange,
    },
    /// Freezes or unfreezes the log for a snapshot installation; ignored on a leader.
    ///
    /// While the log is frozen, the replica drops incoming entries and commit indexes, and does not
    /// campaign. It therefore acknowledges no entry that the installation would discard.
    /// `SnapshotInstalled` also unfreezes the log.
    FreezeLog(bool),
    /// The caller has durably installed a snapshot and discarded its entire log. Required order:
    ///
    /// 1. Freeze the log with [`Input::FreezeLog`].
    /// 2. Wait until all entries are durable and all emitted entries are applied.
    /// 3. Check [`Group::wants_snapshot`](crate::Group::wants_snapshot) again.
    /// 4. Install the snapshot, then step this input.
    SnapshotInstalled {
        /// The last entry the state machine covers.
        index: LogIndex,
        /// The term of the entry at `index`.
        term: Term,
        /// The members as of `index`. This replica is missing if it was added later.
        membership: Membership,
    },
    /// This follower cannot fetch the offered snapshot. The leader repeats the offer after the next
    /// heartbeat response. Ignored on a follower.
    SnapshotFailed(ReplicaId),
    /// Some replica has applied this entry, so it is committed. A leader that has the entry from an
    /// earlier term commits it at once. Otherwise ignored.
    AppliedElsewhere(EntryId),
    /// This entry is committed. A follower that has it commits it, although its leader can no
    /// longer compare their logs. Otherwise ignored.
    KnownCommitted(EntryId),
    /// The result of a [`Fetch`](crate::Fetch): a prefix of the requested entries. The prefix is
    /// empty only if the log could not be read.
    Fetched {
        /// The `first` of the request.
        first: LogIndex,
        /// The entries, as they are in the log.
        entries: Vec<Entry>,
    },
}
