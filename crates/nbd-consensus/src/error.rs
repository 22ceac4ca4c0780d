//! Errors of [`Group::new`](crate::Group::new) and of peer messages.

use std::time::Duration;

use nbd_model::{CommandError, LogIndex, ReplicaId, Term};

use crate::limits::{LEARNERS_MAX, TICK_MAX, VOTERS_MAX};

/// Why a group cannot start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum GroupError {
    /// The group needs 1 to [`VOTERS_MAX`] voters and at most [`LEARNERS_MAX`] learners.
    #[error(
        "a group has 1 to {VOTERS_MAX} voters and at most {LEARNERS_MAX} learners, \
         not {voters} and {learners}"
    )]
    Members {
        /// The recovered number of voters.
        voters: usize,
        /// The recovered number of learners.
        learners: usize,
    },
    /// `0 < tick <= TICK_MAX` does not hold.
    #[error("invalid tick of {tick:?}: it must be above 0 and at most {TICK_MAX:?}")]
    Tick {
        /// The configured tick interval.
        tick: Duration,
    },
    /// `0 < heartbeat_ticks < election_ticks` does not hold, or ticks are above 2^30.
    #[error(
        "heartbeat of {heartbeat} ticks and election timeout of {election}: \
         0 < heartbeat < election <= 2^30 must hold"
    )]
    Ticks {
        /// The configured heartbeat interval, in ticks.
        heartbeat: u32,
        /// The configured election timeout, in ticks.
        election: u32,
    },
    /// `0 < entry_bytes_max <= uncommitted_bytes_max` does not hold, or the latter is less than one
    /// message ([`MESSAGE_BYTES_MAX`](crate::limits::MESSAGE_BYTES_MAX)).
    #[error("entries of {entry} bytes do not fit into {uncommitted} uncommitted bytes")]
    Sizes {
        /// The configured `entry_bytes_max`.
        entry: usize,
        /// The configured `uncommitted_bytes_max`.
        uncommitted: usize,
    },
    /// The recovered state violates `compacted <= applied <= commit <= last`.
    #[error(
        "recovered log is inconsistent: \
         compacted {compacted}, applied {applied}, commit {commit}, last {last}"
    )]
    Indexes {
        /// The highest compacted index.
        compacted: LogIndex,
        /// The highest applied index.
        applied: LogIndex,
        /// The commit index of the hard state.
        commit: LogIndex,
        /// Last index, from the number of terms.
        last: LogIndex,
    },
    /// A recovered entry's term is less than its predecessor's, or more than the hard state's.
    #[error(
        "recovered entry {index} has term {term}, which is below the previous entry's \
         or above the current term {current}"
    )]
    Terms {
        /// The entry's index.
        index: LogIndex,
        /// The entry's term.
        term: Term,
        /// The hard state's term.
        current: Term,
    },
    /// The recovered tail is not exactly the entries above the applied index.
    #[error("recovered entries above {applied} have a gap or a wrong term at {index}")]
    Tail {
        /// The highest applied index.
        applied: LogIndex,
        /// The first index that is missing, out of order or has an unexpected term.
        index: LogIndex,
    },
}

/// Why a peer's message was rejected: a replica is faulty, belongs to another cluster, or has lost
/// data. The peer gets no response, so Raft treats the message as lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    /// The bytes are not a Raft message.
    #[error("message cannot be decoded")]
    Malformed,
    /// Peers never send this message type. It is a local event of raft-rs, or a request that the
    /// sender should have rejected instead of forwarding.
    #[error("unexpected message type {kind}")]
    Kind {
        /// The protobuf number of the message type.
        kind: i32,
    },
    /// Meant for another replica.
    #[error("message is for replica {to}")]
    Recipient {
        /// The id in the message.
        to: u64,
    },
    /// The sender is not a member, or is this replica. Late responses from a removed member cause
    /// this error. Messages from an unknown leader or candidate are accepted, because the sender
    /// may be a new member.
    #[error("message is from replica {from}, which is not a peer in this group")]
    Sender {
        /// The id in the message.
        from: u64,
    },
    /// A term or index is too large to increment safely, or the message's term is 0.
    #[error("term or index {value} is out of range")]
    Range {
        /// The number in the message.
        value: u64,
    },
    /// Entries are out of order, or have a later term than the message.
    #[error("entries are out of order at index {index}")]
    Entries {
        /// Index of the first invalid entry.
        index: u64,
    },
    /// An entry larger than [`GroupConfig::entry_bytes_max`](crate::GroupConfig).
    #[error("entry {index} is too large: {bytes} bytes")]
    EntryTooLarge {
        /// The entry's index.
        index: u64,
        /// The size of the entry's data.
        bytes: usize,
    },
    /// An entry failed [`GroupConfig::verify_payload`](crate::GroupConfig::verify_payload), so it
    /// was damaged at the sender.
    #[error("checksum mismatch in entry {index}")]
    Damaged {
        /// The entry's index.
        index: u64,
    },
    /// An entry has a command that only a later release understands.
    #[error(
        "entry {index} needs a newer release ({command}): install a newer release on this node"
    )]
    Unknown {
        /// The entry's index.
        index: u64,
        /// What this program does not understand.
        command: CommandError,
    },
    /// This replica has acknowledged a committed entry that it no longer has. Its data directory
    /// was replaced by an old copy under its old id, or its disk has lost writes.
    #[error("this replica has acknowledged entry {commit}, but its log ends at {last}")]
    CommitBeyondLog {
        /// The last committed entry that this replica acknowledged, according to the leader.
        commit: u64,
        /// The last index of this replica's log.
        last: u64,
        /// The leader, if it reports that the group has two voters.
        only_other_voter: Option<ReplicaId>,
    },
    /// A snapshot lacks its index, term or voters, has a later term than the message, or carries
    /// data. Raft snapshots never carry data here.
    #[error("snapshot at index {index} is invalid")]
    Snapshot {
        /// The snapshot's index.
        index: u64,
    },
    /// A follower's response refers to an index that this leader does not have.
    #[error("follower reports index {index}, but the log ends at {last}")]
    IndexBeyondLog {
        /// The index in the message.
        index: u64,
        /// The last index of the leader's log.
        last: u64,
    },
}
