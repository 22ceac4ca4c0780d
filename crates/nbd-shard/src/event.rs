//! The input events and output actions of a [`ShardReplica`](crate::ShardReplica).

use std::time::Duration;

use bytes::Bytes;
use nbd_consensus::{Entry, OutMessage, ReadyNumber, SnapshotOffer};
use nbd_log::log::{HardState, LogPosition};
use nbd_model::{EntryId, LogIndex, MembershipChange, Outcome, ReplicaId, ShardId, Term};
use nbd_store::{EntryLocation, ShardSnapshot, UnknownEntry};

use crate::log_write::LogWrite;

/// An input of a replica. `R` identifies the caller that gets the reply.
#[derive(Debug)]
pub enum ReplicaEvent<R> {
    /// One tick interval has passed. After a pause, step one tick and skip the missed ones.
    Tick,
    /// Client reads are waiting for this replica's disk, and none completed since the last tick.
    ReadsStalled,
    /// A complete message from a peer. The group rejects the message if a payload is damaged.
    Message(Bytes),
    /// Proposes these commands in order. Each command gets a reply.
    Propose(Vec<(Bytes, R)>),
    /// Requests a read barrier. Reads after the reply see all writes acknowledged before this
    /// event.
    Barrier(R),
    /// Proposes a membership change. The reply comes when the change is settled or has failed.
    ChangeMembership(MembershipChange, R),
    /// A log write, and all earlier ones, are on stable storage.
    Persisted(Persisted),
    /// The entries of a [`FetchPlan`], up to the first unreadable one. An empty list means that the
    /// plan's first entry is permanently unreadable.
    Fetched {
        /// The `first` of the plan.
        first: LogIndex,
        /// The entries, with index, term and kind from the plan.
        entries: Vec<Entry>,
    },
    /// The entries of [`Actions::read_back`], or none if the log could not be read.
    ReadBack(Vec<Entry>),
    /// The request of [`Actions::save`] has ended.
    Saved {
        /// Whether the save succeeded.
        is_ok: bool,
    },
    /// A checkpoint is durable.
    Checkpointed(Checkpointed),
    /// The connection to the leader broke. The leader may still be alive.
    LeaderLost,
    /// The stream to this peer broke.
    PeerUnreachable(ReplicaId),
    /// Transfers leadership to the given replica.
    TransferLeader(ReplicaId),
    /// Starts an election now, for a group with a single voter.
    Campaign,
    /// The store has all chunks of this snapshot, which can now be installed.
    ResyncReady(ShardSnapshot),
    /// The store has durably installed the snapshot of an [`InstallPlan`].
    Installed,
    /// The store rejected the snapshot of an [`InstallPlan`] and is unchanged.
    InstallRefused,
    /// A peer needs a snapshot that covers this entry, which an earlier source has applied.
    AppliedElsewhere(EntryId),
    /// The source of a resync has applied the running split with this index and new shard.
    SplitElsewhere(LogIndex, ShardId),
    /// A peer is copying a snapshot, and will need all later entries from the log.
    Copying {
        /// The peer that is resyncing.
        peer: ReplicaId,
        /// The last entry that the snapshot covers.
        upto: LogIndex,
    },
}

/// One group's view of a durable checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Checkpointed {
    /// The last entry that the checkpoint covers.
    pub applied: LogIndex,
    /// The term of the entry at `applied`.
    pub term: Term,
    /// The group's first entry in the node's log, or the next index if the log has none.
    pub first_kept: LogIndex,
    /// Whether this group's entries keep a half-full log from freeing its oldest segment; see
    /// [`nbd_log::log::SegmentPool::is_blocked_by`] and
    /// [`nbd_log::log::SegmentPool::slots_need_relocation`].
    pub blocks_log: bool,
}

/// A [`LogWrite`] of the group is on stable storage, together with all earlier ones.
#[derive(Debug)]
pub struct Persisted {
    /// The number of the Raft append, or `None` for relocated copies.
    pub ready: Option<ReadyNumber>,
    /// The location of each written entry, in index order.
    pub locations: Vec<EntryLocation>,
}

impl Persisted {
    /// The result for relocated copies that were dropped because the log had no space.
    #[must_use]
    pub const fn relocation_dropped() -> Self {
        Self { ready: None, locations: Vec::new() }
    }
}

/// The reply to a command, a read barrier or a membership change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicaReply {
    /// The command was applied.
    Outcome(Outcome),
    /// A read that starts now sees all writes acknowledged before the barrier was requested.
    Ready,
    /// The membership change is in effect, and a majority of voters knows that it is committed.
    Changed,
    /// The membership change was rejected. The reason shows whether a retry can succeed.
    Refused(nbd_consensus::RejectReason),
    /// Nothing was logged, because this replica does not lead. Contains the leader, if known.
    NotLeader(Option<ReplicaId>),
    /// The replica lost leadership, so the outcome is unknown. The request may still take effect.
    Lost,
}

/// Entries to be read from the log for a follower that lags.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchPlan {
    /// The first requested entry.
    pub first: LogIndex,
    /// The locations of the entries; empty if at most the backlog has them.
    pub locations: Vec<EntryLocation>,
}

/// Where a group's unapplied entries start in the node's log. Earlier copies are no longer needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogTail {
    /// The last entry applied.
    pub applied: LogIndex,
    /// All current entries above `applied` are at or after this position.
    pub from: LogPosition,
}

/// A request to install a snapshot with [`nbd_store::Checkpointer::install`].
#[derive(Debug)]
pub struct InstallPlan {
    /// The snapshot to install.
    pub snapshot: ShardSnapshot,
    /// Newest term and vote of this replica.
    pub hard_state: HardState,
}

/// The actions that the caller must perform. Each list is ordered, but the lists are independent.
#[derive(Debug)]
pub struct Actions<R> {
    /// Log writes, in order. The replica itself defers the messages that depend on them, except
    /// for [`LogWrite::acks`].
    pub log_writes: Vec<LogWrite>,
    /// Messages to send immediately.
    pub send: Vec<OutMessage>,
    /// Replies, each with its recipient.
    pub answers: Vec<(R, ReplicaReply)>,
    /// Entries to read for lagging followers.
    pub fetch: Vec<FetchPlan>,
    /// Entries to read for relocation to the end of the log.
    pub read_back: Option<Vec<EntryLocation>>,
    /// Entries to copy to the replica's backlog, with [`nbd_store::Backlog::save`].
    pub save: Option<Vec<EntryLocation>>,
    /// Set after a relocation, so that the log can free old copies of unapplied entries.
    pub log_tail: Option<LogTail>,
    /// The leader has compacted entries that this replica needs, so a resync is required.
    pub snapshot_offered: Option<SnapshotOffer>,
    /// The last step of a resync. The replica accepts no entries until [`ReplicaEvent::Installed`]
    /// or [`ReplicaEvent::InstallRefused`].
    pub install: Option<InstallPlan>,
    /// The last [`ReplicaEvent::ResyncReady`] was dropped, for example because the log covers its
    /// snapshot.
    pub resync_dropped: bool,
    /// Members were added, removed or promoted, or a replica was registered.
    pub membership_changed: bool,
    /// Applied entries closed sessions, or removed them with their owner or volume.
    pub sessions_ended: bool,
    /// Applied entries changed the record of a volume, and so perhaps its limits.
    pub volumes_changed: bool,
    /// The time from packing to commit, for each locally proposed entry that was applied.
    pub commit_times: Vec<Duration>,
    /// The node's log should retain entries above this index.
    pub keep_above: Option<LogIndex>,
    /// Whether another member may need retained entries. Reported periodically.
    pub has_lagging_follower: Option<bool>,
    /// A checkpoint is needed soon, even if nothing has changed since the last one.
    pub checkpoint_wanted: bool,
    /// An applied entry has split the shard. Clients wait for a checkpoint that begins afterwards.
    pub was_split: bool,
    /// A committed entry needs a later release. The replica has stopped, and so must its node.
    pub unknown_entry: Option<UnknownEntry>,
}

impl<R> Default for Actions<R> {
    fn default() -> Self {
        Self {
            log_writes: Vec::new(),
            send: Vec::new(),
            answers: Vec::new(),
            fetch: Vec::new(),
            read_back: None,
            save: None,
            log_tail: None,
            snapshot_offered: None,
            install: None,
            resync_dropped: false,
            membership_changed: false,
            sessions_ended: false,
            volumes_changed: false,
            commit_times: Vec::new(),
            keep_above: None,
            has_lagging_follower: None,
            checkpoint_wanted: false,
            was_split: false,
            unknown_entry: None,
        }
    }
}
