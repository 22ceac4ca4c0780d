//! The ways in which a simulation run can fail.

use std::fmt;

use nbd_consensus::HardState;
use nbd_model::cut::{CutId, CutState};
use nbd_model::{LogIndex, ReplicaId, ShardId, Term, VolumeId, WriteRight};

use crate::history::{OperationId, Value};
use crate::linear::Violation;
use crate::time::SimTime;

/// A violated safety or liveness property.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FailureKind {
    #[error("not linearizable: {0}")]
    NotLinearizable(Box<Violation>),
    /// The linearizability search exceeded its limits.
    #[error("the history of sector {sector} of volume {volume} is too complex to check")]
    Undecided {
        /// Index of the volume.
        volume: usize,
        sector: u64,
    },
    #[error("replicas {leaders:?} both lead in term {term}")]
    TwoLeaders {
        term: Term,
        /// In the order in which they were observed.
        leaders: [ReplicaId; 2],
    },
    /// Two replicas committed different entries at the same index.
    #[error("committed entry {index} of replica {replica} is missing or differs from its peers")]
    CommittedDiffer { replica: ReplicaId, index: LogIndex },
    /// A durable term or vote is missing after a restart.
    #[error("after a restart the newest term is {found}, before it was {before:?}")]
    VoteLost {
        /// The durable state before the restart.
        before: HardState,
        /// The term after the restart.
        found: Term,
    },
    /// A durable entry is missing after a restart.
    #[error("entry {index} of term {term} is gone after a restart")]
    EntryLost { index: LogIndex, term: Term },
    #[error("operation {0:?} was answered, but its command never took effect")]
    AnsweredWithoutEffect(OperationId),
    /// A replica accepted a mutation that the reference model rejects.
    #[error("mutation {seq} of session {session} was wrongly accepted in epoch {epoch}")]
    WronglyAccepted {
        session: nbd_model::SessionId,
        /// The epoch of the attachment that sent the mutation.
        epoch: nbd_model::Epoch,
        seq: u64,
    },
    /// The log rejected a valid mutation.
    #[error("operation {0:?} was rejected: {1}")]
    Rejected(OperationId, nbd_model::Rejection),
    /// A session disappeared although it was never closed.
    #[error("the session of client {0} is gone")]
    SessionLost(u32),
    /// A replica's data differs from the committed data. The volume may be a snapshot.
    #[error("node {node} holds {found:?} in sector {sector} of volume {volume}, not {expected:?}")]
    ReplicaDiffers { node: usize, volume: VolumeId, sector: u64, expected: Value, found: Value },
    #[error("node {node} misses the change of sector {sector} in {snapshot} since {since:?}")]
    ChangeMissed { node: usize, snapshot: VolumeId, since: Option<VolumeId>, sector: usize },
    /// A replica's list of volumes differs from the committed list.
    #[error("node {node} has volumes {found:?}, not {expected:?}")]
    CatalogueDiffers {
        node: usize,
        /// Id, name and size in sectors of each committed volume.
        expected: Vec<(VolumeId, (String, u64))>,
        found: Vec<(VolumeId, (String, u64))>,
    },
    #[error("node {node} has the writers {found:?} of volume {volume}, not {expected:?}")]
    WritersDiffer {
        node: usize,
        volume: VolumeId,
        expected: Vec<WriteRight>,
        found: Vec<WriteRight>,
    },
    /// A leader whose clock stops would hide the holder's writes from this session.
    #[error("the waiting session {0} reads under the lease in the read mode `exclusive`")]
    WaitingReadLeased(nbd_model::SessionId),
    #[error("the session {0} has ended, and still has a read lease")]
    LeaseOutlivesSession(nbd_model::SessionId),
    #[error("node {0} has answered a read during its resync")]
    ReadInResync(usize),
    #[error("node {node} keeps chunks of volume {volume}, which was deleted")]
    ChunksKept { node: usize, volume: VolumeId },
    #[error("node {node} has the snapshots {found:?}, not {expected:?}")]
    SnapshotsDiffer { node: usize, expected: Vec<VolumeId>, found: Vec<VolumeId> },
    #[error("node {node} has the pending snapshots {found:?}, not {expected:?}")]
    PendingDiffer {
        node: usize,
        expected: Vec<(VolumeId, CutState)>,
        found: Vec<(VolumeId, CutState)>,
    },
    #[error("the snapshot group {cut} {reason}")]
    BadGroup { cut: CutId, reason: &'static str },
    #[error("node {node} occupies {used} slots, but {needed} are needed")]
    SlotsLeaked { node: usize, used: u64, needed: u64 },
    /// A replica's volume cannot be read, or holds data that was never written.
    #[error("node {node}: {reason}")]
    Unreadable { node: usize, reason: String },
    /// The chunk metadata of two replicas differs.
    #[error("digests of shard {shard} differ between nodes {nodes:?}")]
    DigestsDiffer { shard: ShardId, nodes: [usize; 2] },
    #[error("node {node} does not start: {reason}")]
    StartFailed { node: usize, reason: String },
    /// Writes wait for one hung disk although a majority has stored them.
    #[error("no write was answered for {0} ms although only one node's disk hangs")]
    WaitsForOneDisk(u64),
    #[error("no new leader has committed for {waited_ms} ms, although syncs take {sync_ms} ms")]
    NoLeader { waited_ms: u64, sync_ms: u64 },
    /// The leader accepted a removal although the remaining voters cannot commit.
    #[error("entry {index} was not committed for {waited_ms} ms after the removal of a voter")]
    RemovalStopsWrites { index: LogIndex, waited_ms: u64 },
    /// A replica's memory use grows while its disk hangs.
    #[error("{writes} log writes of one replica wait for the disk of node {node}")]
    LogQueueTooLong { node: usize, writes: usize },
    /// A checkpoint could not move the chunks of the log's slots on a full disk.
    #[error("the log of node {node} holds {lent} slots, but only {free} slots are free")]
    TooManySlotsLent { node: usize, lent: u64, free: u64 },
    /// An earlier release would take the first direct write for the end of the log.
    #[error("the log of node {node} holds slots, but an earlier release still opens the directory")]
    SlotsLentUnprepared { node: usize },
    /// A checkpoint pauses while writers wait for the space that it frees.
    #[error("node {node} paces a checkpoint although its log slows writers down")]
    PacedWithFullLog { node: usize },
    /// The work of a checkpoint grows with the size of a deleted or rolled back volume.
    #[error("a checkpoint of node {node} removes {rows} rows of ended branches in one step")]
    CheckpointTooLong { node: usize, rows: usize },
    /// A replica stays behind while clients write, although all faults are healed.
    #[error("node {node} does not catch up while clients write: {state}")]
    StaysBehind { node: usize, state: String },
    /// The cluster makes no progress although all faults are healed.
    #[error("stuck: {0}")]
    Stuck(String),
    /// An assertion failed.
    #[error("panicked: {0}")]
    Panicked(String),
}

/// A violated property, and the time at which it was detected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    pub at: SimTime,
    pub kind: FailureKind,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at {}: {}", self.at, self.kind)
    }
}
