//! The interface through which front ends use this node's replicas. The local front end calls it
//! directly. Others go through `relay_service` and `session_service`.
//!
//! - [`HostedShard`]: commands and look-ups that need no session.
//! - `local_attachment`: executes the requests of one attachment.
//! - `attachments`: the registry of all attachments and their I/O totals.
//! - `credit`: enforces the limits of volumes.
//! - [`read`]: reads under the leader's lease or after a barrier.
//! - `permit`: what a read checks before and after it has the data, also at a follower.
//! - `space`: reserves disk space for mutations.
//! - `quotas`: admits the commands that can grow a project.
//! - `splits`: what the leader refuses after a split.
//! - `trim`: zeroes the partly covered blocks of a trim.
//! - `snapshot_command`: proposes the commands that take snapshots.
//! - `cuts`: holds writes, and takes this shard's part of a group of snapshots.
//! - `recovered`: pauses the creation of volumes by attaches after a recovery.
//! - `expiry`: records how long sessions have had no attachment.
//! - `due_snapshots`: the automatic snapshots that are missing.
//! - `flattens`: the pace and the progress of flattens.
//! - `writers`: decides when a silent single writer must yield.

mod attachments;
mod credit;
mod cuts;
mod due_snapshots;
mod expiry;
mod flattens;
mod local_attachment;
mod permit;
mod quotas;
pub mod read;
mod recovered;
mod snapshot_command;
mod space;
mod splits;
mod trim;
mod writers;

use std::fmt;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use metrics::{Counter, counter};
use nbd_front::{
    AttachRequest, AttachmentEvent, BoxFuture, ClusterAccess, Described, LeaderAddress,
    LocalAttachment, LocalReplica, RunError, ShardClient, SnapshotDescription, Subject,
    WriterReport, WriterState,
};
use nbd_model::{
    Command, FormatLevel, Outcome, Rejection, VolumeId, VolumeInfo, WriterMode, decode_all,
    is_new_volume_name,
};
use nbd_service::trace::Tracer;
use nbd_service::{LiveCluster, Shutdown};
use parking_lot::Mutex;
use tokio::sync::{RwLock, Semaphore, mpsc};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::fairness::Admission;
use crate::group::disk_reads::ReadThreads;
use crate::group::handle::{GroupHandle, ReadPermit};
use crate::metrics::ReplyMetrics;

pub use attachments::{Attachments, ShardIoTotals, ShardRecentTotals, end_attachments};
pub use cuts::CutError;
pub use due_snapshots::{DueSnapshots, ScheduleFailure};
pub use expiry::{DetachedSessions, LostSession};
pub use flattens::Flattens;
pub use local_attachment::HostedAttachment;
pub(crate) use local_attachment::query_span_name;
pub use quotas::{Admitted, NotAdmitted, OtherShards, ProjectPart};
pub use read::{BlockFetch, BlockFetchError, BlockRepair};
pub use space::SpaceReservations;
pub use splits::{WrongShard, missing_split};
pub use writers::SilentWriters;

/// The settings of a node that its sessions depend on.
#[derive(Debug)]
pub struct HostingSettings {
    /// The number of shards at the creation of the cluster.
    pub shard_count: NonZeroU32,
    pub live: LiveCluster,
    /// All reads may use the lease, and not only those of exclusive sessions.
    pub shares_lease: bool,
    /// Leaders offer read leases, and followers answer reads.
    pub local_reads: bool,
    pub flatten_bytes_per_second: u64,
    pub session_expiry: Duration,
    pub writer_timeout: Duration,
}

/// The services that all hosted shards of a node share.
#[derive(Debug)]
pub struct HostingContext {
    pub settings: HostingSettings,
    /// When this node began to serve.
    pub(crate) started: Instant,
    pub reservations: SpaceReservations,
    pub(crate) admission: Admission,
    pub flattens: Flattens,
    pub(crate) repair: Arc<dyn BlockRepair>,
    /// Limits the repairs that no read waits for.
    repair_permits: Arc<Semaphore>,
    read_threads: ReadThreads,
    other_shards: Arc<dyn OtherShards>,
    quota_locks: quotas::Locks,
    pub shutdown: Shutdown,
    pub(crate) corrupt: CorruptReads,
    pub tracer: Tracer,
    pub(crate) replies: ReplyMetrics,
}

impl HostingContext {
    pub fn new(
        settings: HostingSettings,
        reservations: SpaceReservations,
        admission: Admission,
        repair: Arc<dyn BlockRepair>,
        other_shards: Arc<dyn OtherShards>,
        shutdown: &Shutdown,
        tracer: &Tracer,
    ) -> Self {
        Self {
            started: Instant::now(),
            reservations,
            admission,
            flattens: Flattens::new(settings.flatten_bytes_per_second),
            repair,
            repair_permits: Arc::new(Semaphore::new(read::BACKGROUND_REPAIRS_MAX)),
            read_threads: ReadThreads::new(),
            other_shards,
            quota_locks: quotas::Locks::default(),
            shutdown: shutdown.clone(),
            corrupt: CorruptReads::new(),
            tracer: tracer.clone(),
            replies: ReplyMetrics::new(),
            settings,
        }
    }
}

/// Counts reads that found a damaged block.
#[derive(Clone)]
pub(crate) struct CorruptReads(Counter);

impl fmt::Debug for CorruptReads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CorruptReads")
    }
}

impl CorruptReads {
    pub(crate) fn new() -> Self {
        Self(counter!("store_corrupt_reads_total"))
    }

    fn increment(&self) {
        self.0.increment(1);
    }
}

/// This node's replica of one shard. Clones are cheap and share state.
#[derive(Debug, Clone)]
pub struct HostedShard {
    pub group: GroupHandle,
    /// The current attachments, while this replica leads.
    pub attached: Attachments,
    /// The open sessions without an attachment.
    pub detached: DetachedSessions,
    pub writers: SilentWriters,
    /// The volumes that a waiting writer has taken, until the history records them.
    pub taken_over: Arc<Mutex<Vec<VolumeId>>>,
    pub due: DueSnapshots,
    /// The latest time at which the shard can have been recovered.
    pub recovered_by: Instant,
    /// An automatic deletion holds this lock from its look at a snapshot's labels to its outcome.
    /// Changes of these labels share it. So no snapshot expires after a user has kept it.
    pub snapshot_expiry: Arc<RwLock<()>>,
    /// Cancelled when the shutdown begins, or the replica ends. Queries clone this struct, and
    /// cloning a bare token takes a lock.
    pub stopping: Arc<CancellationToken>,
    pub hosting: Arc<HostingContext>,
}

impl HostedShard {
    pub fn new(group: GroupHandle, hosting: Arc<HostingContext>) -> Self {
        let settings = &hosting.settings;
        let is_refilling =
            settings.live.map().is_some_and(|map| map.copies_of(group.shard()).is_refilling);
        Self {
            recovered_by: if is_refilling { Instant::now() } else { hosting.started },
            group,
            attached: Attachments::default(),
            detached: DetachedSessions::new(settings.session_expiry),
            writers: SilentWriters::new(settings.writer_timeout),
            taken_over: Arc::default(),
            due: DueSnapshots::default(),
            snapshot_expiry: Arc::default(),
            stopping: Arc::new(hosting.shutdown.token().child_token()),
            hosting,
        }
    }

    /// Whether `name` would create a volume that the shard's level does not allow. The log cannot
    /// decide this, because a joining replica replays old entries at the newest level.
    pub async fn is_reserved_name(&self, name: &str) -> Result<bool, RunError> {
        if is_new_volume_name(name, self.group.reader().format_level()) {
            return Ok(false);
        }
        self.read_as_leader(|| self.group.reader().volume_by_name(name).is_none()).await
    }

    /// Proposes a command of a front end. A refusal is an outcome, because front ends retry after
    /// an error.
    pub async fn run(&self, command: Bytes, subject: Subject) -> Result<Outcome, RunError> {
        if self.lacks_split() {
            return Err(RunError::NotLeader);
        }
        let first = decode_all(&command).next().and_then(Result::ok);
        let subject = match (subject, &first) {
            (Subject::Named, Some(first)) => Subject::Volume(first.header.volume),
            _ => subject,
        };
        let parsed = first.and_then(|first| first.parse(&command));
        self.check_not_moved(subject)?;
        let mut new_name = None;
        if let Some(Command::CreateVolume { body, .. }) = &parsed {
            match self.admit_volume(body.name) {
                Ok(()) => new_name = Some(body.name),
                Err(WrongShard::Moved(to)) => return Err(RunError::Moved(to)),
                Err(WrongShard::Foreign { .. }) => {
                    return Ok(Outcome::Rejected(Rejection::BadCommand));
                }
            }
        }
        let outcome = self.run_admitted(command.clone(), parsed).await?;
        if matches!(outcome, Outcome::Rejected(_)) {
            self.check_not_moved(subject)?;
            new_name.map_or(Ok(()), |name| self.check_name_not_moved(name))?;
        }
        Ok(outcome)
    }

    async fn run_admitted(
        &self,
        command: Bytes,
        parsed: Option<Command<'_>>,
    ) -> Result<Outcome, RunError> {
        let has_writers = || self.group.reader().format_level() >= FormatLevel::WRITERS;
        let has_queues = || self.group.reader().format_level() >= FormatLevel::HEALING;
        // A front end of an earlier release takes the name of a snapshot for a new volume.
        let may_hide_snapshot =
            |name: &str| !is_new_volume_name(name, self.group.reader().format_level());
        let refused = Ok(Outcome::Rejected(Rejection::BadCommand));
        match parsed {
            Some(Command::CreateVolume { body, .. }) if may_hide_snapshot(body.name) => {
                return refused;
            }
            Some(Command::CreateVolume { body, .. }) if self.may_have_lost(body.name) => {
                return Ok(Outcome::Rejected(Rejection::UnknownVolume));
            }
            Some(Command::CreateVolume { .. }) => return self.create_for_attach(command).await,
            Some(Command::OpenReader { .. } | Command::OpenWriter(_)) if !has_writers() => {
                return refused;
            }
            Some(Command::QueueWriter { .. } | Command::TakeOver { .. }) if !has_queues() => {
                return refused;
            }
            Some(Command::OpenWriter(claim)) if writers::needs_queues(&claim) && !has_queues() => {
                return Ok(Outcome::Rejected(Rejection::RightChanged));
            }
            Some(Command::OpenWriter(claim)) => {
                self.make_way_for(&claim, WriterMode::Plain).await?
            }
            Some(Command::QueueWriter { claim, is_incoming }) => {
                let mode = if is_incoming { WriterMode::Incoming } else { WriterMode::Migratable };
                self.make_way_for(&claim, mode).await?;
            }
            // A front end closes only its own sessions, and has stopped reading by then.
            Some(Command::CloseSession { session, epoch }) => {
                self.group.return_lease(session, epoch)
            }
            Some(Command::TakeOver { volume, .. }) => return self.take_over(command, volume).await,
            _ => {}
        }
        self.group.run(command).await
    }

    /// The leader on another node, if the local replica follows one.
    pub(crate) fn remote_leader(&self) -> Option<LeaderAddress> {
        let leader = self.group.route().borrow().leader.clone();
        leader.filter(|leader| !leader.local)
    }

    /// Creates a client that follows the shard's leader.
    pub fn client(&self, access: Arc<ClusterAccess>) -> ShardClient {
        let (shard, route) = (self.group.shard(), self.group.client_route());
        ShardClient::new(shard, route, Some(Arc::new(self.clone())), access)
    }

    /// Permits a read under the lease, if the read mode allows it.
    ///
    /// A lease outlasts a pause in which the clock stops, although another replica leads by then.
    /// An exclusive session still misses nothing: it writes only through its current attachment,
    /// and each attachment begins with an entry that its leader has applied.
    fn read_permit(&self, is_exclusive: bool) -> Option<ReadPermit> {
        if is_exclusive || self.hosting.settings.shares_lease {
            self.group.read_permit()
        } else {
            None
        }
    }

    /// Reads in-memory state linearizably: under the lease, or else after a barrier.
    pub async fn read_as_leader<T>(&self, read: impl Fn() -> T) -> Result<T, RunError> {
        // Check first, because the repeated split can end this state during the read.
        if self.lacks_split() {
            return Err(RunError::NotLeader);
        }
        if let Some(permit) = self.read_permit(false) {
            let found = read();
            if permit.is_valid() {
                return Ok(found);
            }
        }
        self.group.barrier().await?;
        Ok(read())
    }

    /// Like [`Self::read_as_leader`], but fails if a split has taken `subject` away.
    pub(crate) async fn read_about<T>(
        &self,
        subject: Subject,
        read: impl Fn() -> T,
    ) -> Result<T, RunError> {
        let found = self.read_as_leader(read).await?;
        self.check_not_moved(subject)?;
        Ok(found)
    }

    /// Looks up a volume by name. The result is never stale.
    pub(crate) async fn describe(
        &self,
        name: &str,
        subject: Subject,
    ) -> Result<Described, RunError> {
        let reader = self.group.reader();
        let elsewhere = || {
            let redirect = reader.redirect(name);
            redirect.map_or(Described::Unknown, |to| Described::Redirect(to.volume, to.shard))
        };
        let read =
            || reader.volume_by_name(name).map(Box::new).map_or_else(elsewhere, Described::Volume);
        let found = self.read_about(subject, read).await?;
        // A volume stays with its family, even if its name has moved.
        if subject == Subject::Named && found == Described::Unknown {
            self.check_name_not_moved(name)?;
        }
        Ok(found)
    }

    /// Looks up a snapshot of `volume` by name. The result is never stale.
    pub async fn describe_snapshot(
        &self,
        volume: VolumeId,
        name: &str,
    ) -> Result<Option<SnapshotDescription>, RunError> {
        let read = || self.group.reader().snapshot_by_name(volume, name);
        let found = self.read_about(Subject::Volume(volume), read);
        Ok(found.await?.map(|info| SnapshotDescription { id: info.id, size: info.size }))
    }

    /// Lists the shard's volumes, oldest first. The result is never stale.
    pub(crate) async fn volumes(&self, subject: Subject) -> Result<Vec<VolumeInfo>, RunError> {
        self.read_about(subject, || self.group.reader().volumes()).await
    }
}

impl LocalReplica for HostedShard {
    fn run(&self, command: Bytes, subject: Subject) -> BoxFuture<'_, Result<Outcome, RunError>> {
        Box::pin(self.run(command, subject))
    }

    fn describe<'a>(
        &'a self,
        name: &'a str,
        subject: Subject,
    ) -> BoxFuture<'a, Result<Described, RunError>> {
        Box::pin(self.describe(name, subject))
    }

    fn excludes_at_names(&self) -> bool {
        self.group.reader().excludes_at_names()
    }

    fn describe_snapshot<'a>(
        &'a self,
        volume: VolumeId,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Option<SnapshotDescription>, RunError>> {
        Box::pin(self.describe_snapshot(volume, name))
    }

    fn volumes(&self, subject: Subject) -> BoxFuture<'_, Result<Vec<VolumeInfo>, RunError>> {
        Box::pin(self.volumes(subject))
    }

    fn writer(&self, volume: VolumeId) -> BoxFuture<'_, Result<WriterState, RunError>> {
        Box::pin(self.writer(volume))
    }

    fn report_writer(
        &self,
        report: WriterReport,
    ) -> BoxFuture<'_, Result<Option<Duration>, RunError>> {
        Box::pin(self.report_writer(report))
    }

    fn attach(
        &self,
        session: AttachRequest,
        answers: mpsc::Sender<AttachmentEvent>,
    ) -> Box<dyn LocalAttachment> {
        Box::new(HostedAttachment::new(self.clone(), session, answers))
    }

    fn follow(
        &self,
        session: AttachRequest,
        answers: mpsc::Sender<AttachmentEvent>,
    ) -> Option<Box<dyn LocalAttachment>> {
        if !self.accepts_local_reads() {
            return None;
        }
        Some(Box::new(HostedAttachment::at_follower(self.clone(), session, answers)))
    }
}
