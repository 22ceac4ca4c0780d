//! The handle through which other tasks propose to a group, read its shard and notify its task.
//!
//! Most modules depend on this one. To avoid import cycles, it imports only modules that do not use
//! the handle.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use nbd_consensus::{RaftStatus, Role, Timestamp};
use nbd_front::{GroupStopped, Route, RunError};
use nbd_model::{
    EntryId, Epoch, Formation, LogIndex, MembershipChange, NodeName, Outcome, ReadLease, Rejection,
    ReplicaId, SessionId, ShardId, Split, Term, decode_all,
};
use nbd_rpc::Credentials;
use nbd_rpc::v1::{SpaceReport, TraceNote};
use nbd_shard::{Checkpointed, ReplicaReply};
use nbd_store::{ShardReader, ShardSnapshot, Supersession};
use tokio::sync::{Mutex, MutexGuard, Notify, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use crate::disk::space::shard::{Recount, ShardSpace};
use crate::group::clock;
use crate::group::disk_reads::DiskReads;
use crate::group::reply::Reply;
use crate::group::silences::Silences;
use crate::group::standing::Standing;
use crate::group::write_throttle::WriteThrottle;
use crate::limits::{GROUP_CONTROL_MAX, GROUP_MAILBOX_MAX};

/// A request to the group. Waits in the mailbox while the replica accepts no proposals.
#[derive(Debug)]
pub(super) enum GroupRequest {
    Propose { command: Bytes, reply: Reply },
    // The box keeps the requests of writes small.
    ProposeIn { term: Term, command: Box<Bytes>, reply: Reply },
    Barrier(Reply),
    Change(MembershipChange, Reply),
}

/// An event for the group task. Handled even while the replica accepts no proposals.
#[derive(Debug)]
pub(super) enum ControlEvent {
    Message(Bytes),
    Traces(Vec<TraceNote>),
    Space { from: ReplicaId, report: Box<SpaceReport> },
    SpaceRecounted(Box<Recount>),
    ConnectionLost(NodeName),
    Newcomer { peer: ReplicaId, node: NodeName, directory: u128 },
    Unreachable(ReplicaId),
    PeerMoved,
    Checkpointed(Checkpointed),
    ReadBack(Vec<nbd_consensus::Entry>),
    Saved { is_ok: bool },
    Fetched { first: LogIndex, entries: Vec<nbd_consensus::Entry> },
    Transfer(ReplicaId, oneshot::Sender<Duration>),
    GrantLease(SessionId, Epoch, oneshot::Sender<Option<ReadLease>>),
    ReturnLease(SessionId, Epoch),
    ResyncReady(Box<ShardSnapshot>),
    Installed,
    InstallRefused,
    AppliedElsewhere(EntryId),
    SplitElsewhere(LogIndex, ShardId),
    Copying { peer: ReplicaId, upto: LogIndex },
    Renew(Box<Formation>),
    Status(oneshot::Sender<RaftStatus>),
}

/// The replica's state, as the group task publishes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupStatus {
    pub role: Role,
    pub term: Term,
    /// Highest index known committed.
    pub committed: LogIndex,
    /// Highest index applied. `applied <= committed`.
    pub applied: LogIndex,
    /// Whether this replica votes. Only voters count towards a majority.
    pub voter: bool,
    /// The replica's id if it has lost acknowledged entries, and must join again under a new one.
    pub outdated: Option<ReplicaId>,
    /// Whether the replica recently gave up leadership because of its disk.
    pub is_disk_suspect: bool,
}

/// The end of the read lease, in nanoseconds of [`clock`], or 0 without a lease. The group task
/// writes the value, and attachments read it.
#[derive(Debug, Default)]
pub(super) struct LeaseCell(pub(super) AtomicU64);

/// Permission to begin a read under the leader's lease.
#[derive(Debug, Clone)]
pub struct ReadPermit {
    lease: Arc<LeaseCell>,
    since: Timestamp,
}

impl ReadPermit {
    /// Whether the lease is still valid. Check this after reading the data and before sending it.
    pub fn is_valid(&self) -> bool {
        self.now_if_valid().is_some()
    }

    /// Returns the current time if the lease is still valid.
    pub(crate) fn now_if_valid(&self) -> Option<Timestamp> {
        let now = clock::now();
        (now.0 < self.lease.0.load(Ordering::Acquire)).then_some(now)
    }

    /// When the permit was issued.
    pub(crate) const fn since(&self) -> Timestamp {
        self.since
    }
}

/// Proposes to a group and reads its shard.
#[derive(Debug, Clone)]
pub struct GroupHandle {
    shard: ShardId,
    mailbox: mpsc::WeakSender<GroupRequest>,
    control: mpsc::WeakSender<ControlEvent>,
    status: watch::Receiver<GroupStatus>,
    route: watch::Receiver<Route>,
    client_route: watch::Receiver<Route>,
    lease: Arc<LeaseCell>,
    standing: Arc<Standing>,
    silences: Arc<Silences>,
    space: Arc<ShardSpace>,
    write_throttle: Arc<WriteThrottle>,
    disk_reads: Arc<DiskReads>,
    /// Notified when an applied entry ends sessions.
    pub(super) ended: Arc<Notify>,
    volumes_changed: Arc<Notify>,
    membership_lock: Arc<Mutex<()>>,
    reader: ShardReader,
}

/// Keeps the group's task alive. Dropped at the end of a graceful shutdown.
#[derive(Debug)]
pub struct GroupKeeper {
    _mailbox: mpsc::Sender<GroupRequest>,
    _control: mpsc::Sender<ControlEvent>,
}

impl GroupHandle {
    pub const fn shard(&self) -> ShardId {
        self.shard
    }

    pub const fn reader(&self) -> &ShardReader {
        &self.reader
    }

    /// Limits client writes while other replicas resync from this one.
    pub fn write_throttle(&self) -> &WriteThrottle {
        &self.write_throttle
    }

    /// Counts the client reads that wait for this replica's disk.
    pub(crate) const fn disk_reads(&self) -> &Arc<DiskReads> {
        &self.disk_reads
    }

    pub fn status(&self) -> GroupStatus {
        self.status.borrow().clone()
    }

    pub fn standing(&self) -> &Standing {
        &self.standing
    }

    pub(crate) fn shared_standing(&self) -> Arc<Standing> {
        Arc::clone(&self.standing)
    }

    /// Cancelling this token stops the replica for good, and **deletes its data**. A shutdown does
    /// not cancel it.
    pub fn ended(&self) -> &CancellationToken {
        &self.standing.ended
    }

    pub fn silences(&self) -> &Silences {
        &self.silences
    }

    /// Why the node's present replica does not serve, if it is superseded.
    pub fn supersession(&self) -> Option<Supersession> {
        self.standing.supersession(self.reader.formation()?.replica)
    }

    /// Whether nothing is known against an exchange of data with `peer`.
    pub fn shares_history_with(&self, peer: ReplicaId) -> bool {
        self.supersession().is_none() && !self.standing.conflicts_with(peer)
    }

    /// The shard's limit for space reservations.
    pub const fn space(&self) -> &Arc<ShardSpace> {
        &self.space
    }

    /// Watches the route to the leader, as this replica knows it.
    pub fn route(&self) -> watch::Receiver<Route> {
        self.route.clone()
    }

    /// Watches the route that this node's clients use. Equals [`Self::route`], but comes from other
    /// nodes while this replica knows no leader. See [`crate::sessions::leader_search`].
    pub fn client_route(&self) -> watch::Receiver<Route> {
        self.client_route.clone()
    }

    /// Replaces the source of [`Self::client_route`].
    pub(crate) fn with_client_route(self, client_route: watch::Receiver<Route>) -> Self {
        Self { client_route, ..self }
    }

    /// Notified when an applied entry ends sessions or changes a volume. Supports only one waiter.
    pub(crate) fn sessions_affected(&self) -> Arc<Notify> {
        Arc::clone(&self.ended)
    }

    /// Waits until [`Self::run`] has changed or deleted a volume, or deleted a snapshot. Misses a
    /// command whose caller has stopped waiting. Supports only one waiter.
    pub async fn volumes_changed(&self) {
        self.volumes_changed.notified().await;
    }

    /// Returns a handle whose route is controlled by a test.
    #[doc(hidden)]
    pub fn with_route(&self, route: watch::Receiver<Route>) -> Self {
        Self { client_route: route.clone(), route, ..self.clone() }
    }

    /// Proposes a command, and waits if the mailbox is full. A replica that does not lead rejects
    /// the command at once.
    pub(crate) async fn propose(&self, command: Bytes, reply: Reply) -> Result<(), GroupStopped> {
        self.send_request(GroupRequest::Propose { command, reply }).await
    }

    /// Proposes a command here and waits for its outcome. Several commands, back to back, get one
    /// entry, and the outcome is that of the first.
    ///
    /// A command above the shard's format level never enters the log, because it would stop the
    /// replicas of an earlier release.
    pub async fn run(&self, command: Bytes) -> Result<Outcome, RunError> {
        self.run_in(None, command).await
    }

    /// Like [`Self::run`]. With a `term`, the command enters the log only in that term.
    pub(crate) async fn run_in(
        &self,
        term: Option<Term>,
        command: Bytes,
    ) -> Result<Outcome, RunError> {
        self.run_and_notify(term, command, &|| ()).await
    }

    /// Like [`Self::run_in`]. Calls `queued` as soon as no later command can overtake this one.
    pub(crate) async fn run_and_notify(
        &self,
        term: Option<Term>,
        command: Bytes,
        queued: &(dyn Fn() + Sync),
    ) -> Result<Outcome, RunError> {
        let header = decode_all(&command).next().and_then(Result::ok).map(|first| first.header);
        let is_too_new = || header.is_some_and(|it| !it.is_allowed_at(self.reader.format_level()));
        if is_too_new() {
            // A new leader may not have applied the raise yet.
            self.barrier().await?;
            if is_too_new() {
                return Ok(Outcome::Rejected(Rejection::LevelTooLow));
            }
        }
        let (reply, answer) = oneshot::channel();
        let reply = Reply::Once(reply);
        let request = match term {
            Some(term) => GroupRequest::ProposeIn { term, command: Box::new(command), reply },
            None => GroupRequest::Propose { command, reply },
        };
        self.send_request(request).await?;
        queued();
        match answer.await.map_err(|_| GroupStopped)? {
            ReplicaReply::Outcome(outcome) => {
                if let Outcome::VolumeChanged(_)
                | Outcome::FillChanged(_)
                | Outcome::VolumeDeleted { .. }
                | Outcome::SnapshotDeleted { .. } = outcome
                {
                    self.volumes_changed.notify_one();
                }
                Ok(outcome)
            }
            ReplicaReply::NotLeader(_) => Err(RunError::NotLeader),
            ReplicaReply::Lost
            | ReplicaReply::Ready
            | ReplicaReply::Changed
            | ReplicaReply::Refused(_) => Err(RunError::Lost),
        }
    }

    /// Permits a local read without asking peers, if this replica holds a lease.
    pub fn read_permit(&self) -> Option<ReadPermit> {
        let since = clock::now();
        let is_valid = since.0 < self.lease.0.load(Ordering::Acquire);
        is_valid.then(|| ReadPermit { lease: Arc::clone(&self.lease), since })
    }

    /// Waits until a read that starts afterwards sees everything acknowledged before this call.
    pub async fn barrier(&self) -> Result<(), RunError> {
        let (reply, answer) = oneshot::channel();
        self.send_request(GroupRequest::Barrier(Reply::Once(reply))).await?;
        match answer.await.map_err(|_| GroupStopped)? {
            ReplicaReply::Ready => Ok(()),
            _ => Err(RunError::NotLeader),
        }
    }

    /// Changes the membership. [`ReplicaReply::Changed`] means that a majority of the voters knows
    /// that the change is committed. After that, any one replica may be shut down permanently, even
    /// the leader.
    pub async fn change_membership(
        &self,
        change: MembershipChange,
    ) -> Result<ReplicaReply, GroupStopped> {
        let (reply, answer) = oneshot::channel();
        self.send_request(GroupRequest::Change(change, Reply::Once(reply))).await?;
        answer.await.map_err(|_| GroupStopped)
    }

    /// Keeps other tasks from removing or replacing a replica between a check and its change.
    pub async fn lock_membership(&self) -> MutexGuard<'_, ()> {
        self.membership_lock.lock().await
    }

    /// Asks the group task for the full Raft status.
    pub async fn details(&self) -> Result<RaftStatus, GroupStopped> {
        let (reply, answer) = oneshot::channel();
        self.notify(ControlEvent::Status(reply)).await?;
        answer.await.map_err(|_| GroupStopped)
    }

    /// Starts a leadership transfer, if this replica leads. Returns once the read leases of front
    /// ends no longer delay it.
    pub async fn transfer(&self, to: ReplicaId) -> Result<(), GroupStopped> {
        let (reply, answer) = oneshot::channel();
        self.notify(ControlEvent::Transfer(to, reply)).await?;
        let delay = answer.await.map_err(|_| GroupStopped)?;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        Ok(())
    }

    /// Lets a session read from a follower for a short time, or for one read.
    pub(crate) async fn grant_lease(&self, session: SessionId, epoch: Epoch) -> Option<ReadLease> {
        let grant = || async move {
            let (reply, answer) = oneshot::channel();
            self.notify(ControlEvent::GrantLease(session, epoch, reply)).await.ok()?;
            answer.await.ok()?
        };
        let lease = grant().await?;
        if !lease.time.is_zero() {
            return Some(lease);
        }
        self.barrier().await.ok()?;
        grant().await
    }

    /// Reports that the front end of a session has stopped reading.
    pub(crate) fn return_lease(&self, session: SessionId, epoch: Epoch) {
        // Without the event, the lease only ends a moment later.
        self.try_notify(ControlEvent::ReturnLease(session, epoch));
    }

    /// Reports that a checkpoint is durable.
    pub(crate) fn checkpointed(&self, checkpoint: Checkpointed) {
        // A lost event only holds memory and log space until the next checkpoint.
        self.try_notify(ControlEvent::Checkpointed(checkpoint));
    }

    /// Delivers a complete Raft message from a peer. Drops the message if the queue is full.
    pub(crate) fn message(&self, bytes: Bytes) {
        self.try_notify(ControlEvent::Message(bytes));
    }

    /// Delivers the trace contexts of upcoming entries.
    pub(crate) fn traces(&self, notes: Vec<TraceNote>) {
        self.try_notify(ControlEvent::Traces(notes));
    }

    /// Delivers the space report of another replica.
    pub(crate) fn space_reported(&self, from: ReplicaId, report: SpaceReport) {
        self.try_notify(ControlEvent::Space { from, report: Box::new(report) });
    }

    /// Delivers the result of a local recount of disk space.
    pub(crate) fn space_recounted(&self, recount: Recount) {
        self.try_notify(ControlEvent::SpaceRecounted(Box::new(recount)));
    }

    /// Whether the caller has proved that it is a node with a replica of this shard.
    pub fn has_member(&self, caller: &Credentials) -> bool {
        self.reader().replicas().iter().any(|member| caller.node() == Some(member.node.as_str()))
    }

    /// Reports a message from an unknown replica, which may have joined while this one was offline.
    pub(crate) fn newcomer(&self, peer: ReplicaId, node: &NodeName, directory: u128) {
        self.try_notify(ControlEvent::Newcomer { peer, node: node.clone(), directory });
    }

    /// Reports that the connection to `node` broke.
    pub(crate) fn connection_lost(&self, node: &NodeName) {
        self.try_notify(ControlEvent::ConnectionLost(node.clone()));
    }

    /// Reports that the address of a node has changed.
    pub(crate) fn peer_moved(&self) {
        self.try_notify(ControlEvent::PeerMoved);
    }

    /// Reports that the configured addresses may have changed. Waits if the mailbox is full,
    /// because no later event repeats this one.
    pub(crate) async fn addresses_reloaded(&self) {
        let _ = self.notify(ControlEvent::PeerMoved).await;
    }

    /// Reports that messages for `peer` were dropped.
    pub(crate) fn unreachable(&self, peer: ReplicaId) {
        self.try_notify(ControlEvent::Unreachable(peer));
    }

    /// Reports that the store has all chunks of `snapshot`.
    pub async fn resync_ready(&self, snapshot: ShardSnapshot) -> Result<(), GroupStopped> {
        self.notify(ControlEvent::ResyncReady(Box::new(snapshot))).await
    }

    /// Reports that the store has installed the requested snapshot.
    pub async fn installed(&self) -> Result<(), GroupStopped> {
        self.notify(ControlEvent::Installed).await
    }

    /// Reports that the store has rejected the requested snapshot.
    pub async fn install_refused(&self) -> Result<(), GroupStopped> {
        self.notify(ControlEvent::InstallRefused).await
    }

    /// Commits a running split if the log has it. Returns whether it is committed here.
    pub async fn commit_split(&self, split: &Split) -> Result<bool, GroupStopped> {
        self.notify(ControlEvent::SplitElsewhere(split.index, split.origin.shard)).await?;
        Ok(self.details().await?.committed >= split.index)
    }

    /// Reports that the source of an earlier resync has applied `entry`.
    pub async fn applied_elsewhere(&self, entry: EntryId) -> Result<(), GroupStopped> {
        self.notify(ControlEvent::AppliedElsewhere(entry)).await
    }

    /// Reports that `peer` is copying the state as of `upto`, and will need all later entries.
    pub async fn copying(&self, peer: ReplicaId, upto: LogIndex) -> Result<(), GroupStopped> {
        self.notify(ControlEvent::Copying { peer, upto }).await
    }

    /// Replaces the removed replica with a new one. `formation` has the id under which the group
    /// has readmitted this node.
    pub async fn renew(&self, formation: Formation) -> Result<(), GroupStopped> {
        self.notify(ControlEvent::Renew(Box::new(formation))).await
    }

    /// Delivers entries that were read from the log for a follower.
    pub(crate) async fn fetched(
        &self,
        first: LogIndex,
        entries: Vec<nbd_consensus::Entry>,
    ) -> Result<(), GroupStopped> {
        self.notify(ControlEvent::Fetched { first, entries }).await
    }

    /// Delivers entries that were read from the log for relocation.
    pub(crate) async fn read_back(
        &self,
        entries: Vec<nbd_consensus::Entry>,
    ) -> Result<(), GroupStopped> {
        self.notify(ControlEvent::ReadBack(entries)).await
    }

    pub(crate) async fn saved(&self, is_ok: bool) -> Result<(), GroupStopped> {
        self.notify(ControlEvent::Saved { is_ok }).await
    }

    async fn send_request(&self, request: GroupRequest) -> Result<(), GroupStopped> {
        let mailbox = self.mailbox.upgrade().ok_or(GroupStopped)?;
        mailbox.send(request).await.map_err(|_| GroupStopped)
    }

    async fn notify(&self, control: ControlEvent) -> Result<(), GroupStopped> {
        let mailbox = self.control.upgrade().ok_or(GroupStopped)?;
        mailbox.send(control).await.map_err(|_| GroupStopped)
    }

    fn try_notify(&self, control: ControlEvent) {
        if let Some(mailbox) = self.control.upgrade() {
            let _ = mailbox.try_send(control);
        }
    }
}

/// The group task's ends of the channels. They exist before the task, because the node is wired up
/// before its shards are formed.
pub struct GroupMailbox {
    pub(super) requests: mpsc::Receiver<GroupRequest>,
    pub(super) control: mpsc::Receiver<ControlEvent>,
    pub(super) status: watch::Sender<GroupStatus>,
    pub(super) route: watch::Sender<Route>,
    pub(super) lease: Arc<LeaseCell>,
    pub(super) space: Arc<ShardSpace>,
}

impl GroupMailbox {
    /// Removes the queued control events, up to the first [`GroupHandle::applied_elsewhere`].
    #[doc(hidden)]
    pub fn next_applied_elsewhere(&mut self) -> Option<EntryId> {
        std::iter::from_fn(|| self.control.try_recv().ok()).find_map(|event| match event {
            ControlEvent::AppliedElsewhere(entry) => Some(entry),
            _ => None,
        })
    }

    /// Discards queued control events, because they concern the previous replica.
    pub fn discard_control_events(&mut self) {
        while self.control.try_recv().is_ok() {}
    }
}

/// Creates the handle, the keeper and the mailbox of a group whose task starts later.
pub fn mailbox(
    reader: ShardReader,
    pass_bytes_max: u64,
) -> (GroupHandle, GroupKeeper, GroupMailbox) {
    let (mailbox, requests) = mpsc::channel(GROUP_MAILBOX_MAX);
    let (control_tx, control) = mpsc::channel(GROUP_CONTROL_MAX);
    let status = watch::Sender::new(GroupStatus {
        role: Role::Follower,
        // Peers must see a recovery even before the group has started.
        term: reader.applied_term(),
        committed: LogIndex::ZERO,
        applied: reader.applied(),
        voter: false,
        outdated: None,
        is_disk_suspect: false,
    });
    let route = watch::Sender::new(Route::default());
    let lease = Arc::new(LeaseCell::default());
    let space = Arc::new(ShardSpace::default());
    let handle = GroupHandle {
        shard: reader.shard(),
        mailbox: mailbox.downgrade(),
        control: control_tx.downgrade(),
        status: status.subscribe(),
        route: route.subscribe(),
        client_route: route.subscribe(),
        lease: Arc::clone(&lease),
        standing: Arc::default(),
        silences: Arc::default(),
        space: Arc::clone(&space),
        write_throttle: Arc::new(WriteThrottle::new(reader.shard(), pass_bytes_max)),
        disk_reads: Arc::default(),
        ended: Arc::default(),
        volumes_changed: Arc::default(),
        membership_lock: Arc::default(),
        reader,
    };
    let keeper = GroupKeeper { _mailbox: mailbox, _control: control_tx };
    (handle, keeper, GroupMailbox { requests, control, status, route, lease, space })
}
