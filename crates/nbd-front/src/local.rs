//! The front end's interface to a replica in the same process.
//!
//! This is the leader's hot path. A mutation is one call, which returns once the mutation is in the
//! group's mailbox. Cached data is read on the caller's task.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::time::{Duration, Instant};

use bytes::Bytes;
use nbd_model::{
    EntryId, Epoch, FormatLevel, Outcome, SessionId, ShardId, VolumeId, VolumeInfo, WriteRight,
    WriterQueue,
};
use nbd_relay::{Caller, Credit};
use nbd_service::trace::Context;
use nbd_session::{Query, QueryId};
use tokio::sync::mpsc;

use crate::attachment::{AttachmentEvent, BudgetShare, ReadBuffer, ReservedMutation};
use crate::route::{GroupStopped, RunError};

/// A boxed future, for methods of trait objects.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Identifies the session that is being attached.
#[derive(Debug, Clone)]
pub struct AttachRequest {
    pub session: SessionId,
    /// The epoch with which the log opens or resumes the session.
    pub epoch: Epoch,
    pub volume: VolumeId,
    /// Describes the client for operators.
    pub caller: Caller,
}

/// What a call is about. If a split has taken that away, the leader answers [`RunError::Moved`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    /// The name or the id in the call itself.
    Named,
    /// This volume or snapshot, whichever shard owns its name.
    Volume(VolumeId),
    /// The whole shard, without what its first `splits_known` splits have taken.
    Shard { splits_known: u32 },
}

/// What a shard knows about the name of a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Described {
    Volume(Box<VolumeInfo>),
    /// The name leads to this volume, which was last seen in this other shard. The volume may be a
    /// pending clone, or deleted already.
    Redirect(VolumeId, ShardId),
    Unknown,
}

impl Described {
    /// The volume, if it is in this shard.
    #[must_use]
    pub fn volume(self) -> Option<Box<VolumeInfo>> {
        match self {
            Self::Volume(volume) => Some(volume),
            Self::Redirect(..) | Self::Unknown => None,
        }
    }
}

/// What a front end must know to attach a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotDescription {
    /// The session of a reader takes this id in place of a volume's id.
    pub id: VolumeId,
    pub size: u64,
}

/// What a front end must know before it opens a reader or a single writer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriterState {
    /// The shard's format level.
    pub level: FormatLevel,
    /// The session of the volume's last single writer, or [`SessionId::NONE`].
    pub last_session: SessionId,
    /// The volume's last single writer.
    pub right: WriteRight,
    /// The writers that wait behind it.
    pub queue: WriterQueue,
    /// Names the single writer that holds the volume, if it is silent or has no connection.
    pub absent_holder: Option<String>,
    /// The volume's branch. `None` if there is no such volume, or the leader is too old to tell.
    pub branch: Option<VolumeId>,
}

/// A front end's report on the client of a session that may be a single writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriterReport {
    pub volume: VolumeId,
    pub session: SessionId,
    /// The client has sent `NBD_CMD_DISC`. Otherwise, its machine still answers.
    pub has_left: bool,
}

/// A shard's replica in this process. A load balancer has none.
///
/// The front end calls the replica only while the [`Route`](crate::Route) shows it as the serving
/// leader. The replica returns an error if it has lost leadership since.
pub trait LocalReplica: fmt::Debug + Send + Sync {
    /// Proposes a command and waits for its outcome.
    fn run(&self, command: Bytes, subject: Subject) -> BoxFuture<'_, Result<Outcome, RunError>>;

    /// Looks up the current state of a volume by name.
    fn describe<'a>(
        &'a self,
        name: &'a str,
        subject: Subject,
    ) -> BoxFuture<'a, Result<Described, RunError>>;

    /// Whether the replica knows that no volume has or can get `@` in its name. Unlike the other
    /// methods, this one also works in a replica that does not lead.
    fn excludes_at_names(&self) -> bool;

    /// Looks up a snapshot of `volume` by name.
    fn describe_snapshot<'a>(
        &'a self,
        volume: VolumeId,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Option<SnapshotDescription>, RunError>>;

    /// Lists the shard's current volumes, oldest first.
    fn volumes(&self, subject: Subject) -> BoxFuture<'_, Result<Vec<VolumeInfo>, RunError>>;

    /// Looks up the format level, and the last single writer of `volume`.
    fn writer(&self, volume: VolumeId) -> BoxFuture<'_, Result<WriterState, RunError>>;

    /// Takes a report. Returns the time until the next one is due, or `None` if none is needed.
    fn report_writer(
        &self,
        report: WriterReport,
    ) -> BoxFuture<'_, Result<Option<Duration>, RunError>>;

    /// Attaches a session that the log has opened. Results go to `answers`. The channel has
    /// capacity for all in-flight requests and for [`AttachmentEvent::Ended`], so sending never
    /// waits.
    fn attach(
        &self,
        session: AttachRequest,
        answers: mpsc::Sender<AttachmentEvent>,
    ) -> Box<dyn LocalAttachment>;

    /// Like [`Self::attach`], for reads from a replica that does not lead. `None` if it refuses.
    fn follow(
        &self,
        _session: AttachRequest,
        _answers: mpsc::Sender<AttachmentEvent>,
    ) -> Option<Box<dyn LocalAttachment>> {
        None
    }
}

/// An attachment to the replica in this process. Dropping it does not cancel mutations that were
/// already proposed.
pub trait LocalAttachment: fmt::Debug + Send + Sync {
    /// Reserves disk space for a mutation and proposes it. If the reservation must wait, sends
    /// [`AttachmentEvent::Reserved`] later instead of proposing. Waits while the group's mailbox is
    /// full. `trace` is the parent span.
    fn mutate(
        &self,
        command: Bytes,
        share: BudgetShare,
        trace: Option<Context>,
    ) -> BoxFuture<'_, Result<(), GroupStopped>>;

    /// Proposes a mutation that came back in [`AttachmentEvent::Reserved`].
    fn propose(&self, reserved: ReservedMutation) -> BoxFuture<'_, Result<(), GroupStopped>>;

    /// Asks for the credit that the next request lacks. [`AttachmentEvent::Granted`] follows.
    fn ask_credit(&self, wanted: Credit);

    /// Names the entry that a [follower](LocalReplica::follow) needs for the next reads.
    fn require(&mut self, _entry: EntryId) {}

    /// Starts a query in the background. `trace` is the parent span.
    fn query(&self, id: QueryId, query: Query, trace: Option<Context>);

    /// Reads into `data` if this needs neither other replicas nor the disk. After `false`, `data`
    /// is unspecified and the caller falls back to [`Self::query`].
    fn try_read(&self, offset: u64, len: u64, holes: bool, data: &mut ReadBuffer) -> bool;

    /// Records that the session has received an [`AttachmentEvent::Mutation`] sent at `sent_at`.
    fn record_delivery(&self, sent_at: Instant);
}
