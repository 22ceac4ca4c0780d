//! The scheduled events, and their form in the trace.

use std::fmt;
use std::hash::{Hash, Hasher};

use bytes::Bytes;
use nbd_consensus::Role;
use nbd_model::{Epoch, ReplicaId, ShardId};
use nbd_shard::{FetchPlan, InstallPlan};
use nbd_store::EntryLocation;

use super::local_reads::FollowerRead;
use super::{ReadJob, nemesis, resync};
use crate::network::{ConnectionId, Host, Side};
use crate::profile::FaultKind;

/// A scheduled event. Events for an earlier incarnation of a host are ignored.
#[derive(Debug)]
pub(super) enum ScheduledEvent {
    Tick {
        node: usize,
        incarnation: u32,
    },
    DrainMailbox {
        node: usize,
        incarnation: u32,
        shard: ShardId,
    },
    LogDone {
        node: usize,
        incarnation: u32,
    },
    Checkpoint {
        node: usize,
        incarnation: u32,
    },
    Restart {
        node: usize,
    },
    Raft {
        node: usize,
        shard: ShardId,
        to: ReplicaId,
        bytes: Bytes,
    },
    ConnectionLost {
        node: usize,
        incarnation: u32,
        peer: Host,
    },
    Fetched {
        node: usize,
        incarnation: u32,
        shard: ShardId,
        plan: FetchPlan,
    },
    Save {
        node: usize,
        incarnation: u32,
        shard: ShardId,
        entries: Vec<EntryLocation>,
    },
    ReadBack {
        node: usize,
        incarnation: u32,
        shard: ShardId,
        locations: Vec<EntryLocation>,
    },
    Read {
        node: usize,
        incarnation: u32,
        job: ReadJob,
    },
    ReadDone {
        node: usize,
        incarnation: u32,
        job: ReadJob,
        bytes: Option<Bytes>,
    },
    FollowerRead {
        node: usize,
        client: usize,
        read: FollowerRead,
    },
    FollowerAnswer {
        client: usize,
        read: FollowerRead,
        bytes: Option<Bytes>,
    },
    Resync {
        node: usize,
        incarnation: u32,
        shard: ShardId,
        step: u64,
        progress: Box<resync::ResyncProgress>,
    },
    SourceRequest {
        node: usize,
        requester: resync::Requester,
        request: Box<resync::SourceRequest>,
    },
    Install {
        node: usize,
        incarnation: u32,
        shard: ShardId,
        plan: Box<InstallPlan>,
    },
    Arrive {
        connection: ConnectionId,
        side: Side,
    },
    Attach {
        client: usize,
        generation: u32,
    },
    AttachTimeout {
        client: usize,
        generation: u32,
        epoch: Epoch,
    },
    CheckAttachment {
        client: usize,
        generation: u32,
    },
    ClientStep {
        client: usize,
        generation: u32,
    },
    FrontUp {
        front: usize,
    },
    Task {
        front: usize,
        incarnation: u32,
        task: u64,
        attempt: u32,
    },
    FaultDue(FaultKind),
    FaultStep(nemesis::FaultStep),
    Join {
        node: usize,
        incarnation: u32,
    },
    PollCuts,
    CheckPhase,
}

/// One line of the trace. The printed name and the hashed number are both derived from the variant,
/// so two kinds of event cannot be confused.
#[derive(Debug, Hash)]
pub(super) enum TraceEvent<'a> {
    // Scheduled events, without their payloads.
    Tick { node: usize },
    DrainMailbox { node: usize, shard: u32 },
    LogDone { node: usize },
    Checkpoint { node: usize },
    Restart { node: usize },
    Raft { node: usize, shard: u32, to_replica: u64, bytes: usize },
    ConnectionLost { node: usize, peer: Host },
    Fetched { node: usize, first: u64 },
    Save { node: usize },
    ReadBack { node: usize, entries: usize },
    Read { node: usize, query: u64 },
    ReadDone { node: usize, query: u64 },
    FollowerRead { node: usize, client: usize },
    FollowerAnswer { client: usize },
    Resync { node: usize, step: u64 },
    SourceRequest { node: usize },
    Install { node: usize },
    Arrive { side: Side, host: Option<Host>, connection: u64 },
    Attach { client: usize },
    AttachTimeout { client: usize },
    CheckAttachment { client: usize },
    ClientStep { client: usize },
    FrontUp { front: usize },
    Task { front: usize, task: u64 },
    Join { node: usize },
    FaultDue(FaultKind),
    FaultStep(&'a nemesis::FaultStep),

    // Effects of scheduled events.
    RoleChanged { node: usize, shard: u32, role: TracedRole, term: u64 },
    Committed { node: usize, shard: u32, index: u64 },
    Request { client: usize, operation: usize },
    MutationAnswered { client: usize, operation: usize },
    ReadAnswered { client: usize, operation: usize, checksum: u64 },
    RequestFailed { client: usize, operation: usize },
    FaultInjected { kind: FaultKind, host: Host },
    NodeStarted { node: usize, incarnation: u32 },
    NodeStopped { node: usize, incarnation: u32 },
}

impl ScheduledEvent {
    /// The trace line of this event, which runs on `host`. Polls and phase checks are not traced.
    pub(super) fn to_trace(&self, host: Option<Host>) -> Option<TraceEvent<'_>> {
        Some(match *self {
            Self::Tick { node, .. } => TraceEvent::Tick { node },
            Self::DrainMailbox { node, shard, .. } => {
                TraceEvent::DrainMailbox { node, shard: shard.0 }
            }
            Self::LogDone { node, .. } => TraceEvent::LogDone { node },
            Self::Checkpoint { node, .. } => TraceEvent::Checkpoint { node },
            Self::Restart { node } => TraceEvent::Restart { node },
            Self::Raft { node, shard, to, ref bytes } => {
                TraceEvent::Raft { node, shard: shard.0, to_replica: to.get(), bytes: bytes.len() }
            }
            Self::ConnectionLost { node, peer, .. } => TraceEvent::ConnectionLost { node, peer },
            Self::Fetched { node, ref plan, .. } => {
                TraceEvent::Fetched { node, first: plan.first.0 }
            }
            Self::Save { node, .. } => TraceEvent::Save { node },
            Self::ReadBack { node, ref locations, .. } => {
                TraceEvent::ReadBack { node, entries: locations.len() }
            }
            Self::Read { node, ref job, .. } => TraceEvent::Read { node, query: job.id.0 },
            Self::ReadDone { node, ref job, .. } => TraceEvent::ReadDone { node, query: job.id.0 },
            Self::FollowerRead { node, client, .. } => TraceEvent::FollowerRead { node, client },
            Self::FollowerAnswer { client, .. } => TraceEvent::FollowerAnswer { client },
            Self::Resync { node, step, .. } => TraceEvent::Resync { node, step },
            Self::SourceRequest { node, .. } => TraceEvent::SourceRequest { node },
            Self::Install { node, .. } => TraceEvent::Install { node },
            Self::Arrive { connection, side } => {
                TraceEvent::Arrive { side, host, connection: connection.0 }
            }
            Self::Attach { client, .. } => TraceEvent::Attach { client },
            Self::AttachTimeout { client, .. } => TraceEvent::AttachTimeout { client },
            Self::CheckAttachment { client, .. } => TraceEvent::CheckAttachment { client },
            Self::ClientStep { client, .. } => TraceEvent::ClientStep { client },
            Self::FrontUp { front } => TraceEvent::FrontUp { front },
            Self::Task { front, task, .. } => TraceEvent::Task { front, task },
            Self::Join { node, .. } => TraceEvent::Join { node },
            Self::FaultDue(kind) => TraceEvent::FaultDue(kind),
            Self::FaultStep(ref step) => TraceEvent::FaultStep(step),
            Self::PollCuts | Self::CheckPhase => return None,
        })
    }
}

/// Adds `Hash` to a [`Role`], and prints its name.
pub(super) struct TracedRole(pub(super) Role);

impl fmt::Debug for TracedRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Hash for TracedRole {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u8(self.0 as u8);
    }
}
