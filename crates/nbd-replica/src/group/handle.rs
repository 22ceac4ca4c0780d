//! What the rest of the node has of a group: to propose, to read, and to tell its task.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use nbd_consensus::{Role, Status, Timestamp};
use nbd_front::{GroupStopped, Route, RunError};
use nbd_model::{LogIndex, MembershipChange, NodeName, ReplicaId, ShardId, Term};
use nbd_rpc::v1::{SpaceReport, TraceNote};
use nbd_shard::{Answer, Checkpointed};
use nbd_store::{Formation, Outcome, ShardReader, ShardSnapshot};
use tokio::sync::{Notify, mpsc, oneshot, watch};

use crate::disk::space::{Looked, ShardSpace};
use crate::group::clock;
use crate::group::reply::Reply;
use crate::limits::{GROUP_CONTROL_MAX, GROUP_MAILBOX_MAX};
use crate::repair::chunk_service::copies::Copies;
use crate::sessions::hosted::DiskReads;

/// What somebody asks of the shard.
#[derive(Debug)]
pub(super) enum Request {
    Propose { command: Bytes, reply: Reply },
    Barrier(Reply),
    Change(MembershipChange, Reply),
}

/// What the node tells the replica.
#[derive(Debug)]
pub(super) enum Control {
    Message(Bytes),
    Traces(Vec<TraceNote>),
    Space { from: ReplicaId, report: Box<SpaceReport> },
    SpaceLooked(Box<Looked>),
    ConnectionLost(NodeName),
    Newcomer { peer: ReplicaId, node: NodeName, directory: u128 },
    Unreachable(ReplicaId),
    PeerMoved,
    Checkpointed(Checkpointed),
    ReadBack(Vec<nbd_consensus::Entry>),
    Fetched { first: LogIndex, entries: Vec<nbd_consensus::Entry> },
    Transfer(ReplicaId),
    ResyncReady(Box<ShardSnapshot>),
    Installed,
    InstallRefused,
    Copying { peer: ReplicaId, upto: LogIndex },
    Renew(Box<Formation>),
    Status(oneshot::Sender<Status>),
}

/// What others may know of the replica at any time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct GroupStatus {
    /// Role of this replica.
    pub(crate) role: Role,
    /// Current term.
    pub(crate) term: Term,
    /// Highest index known committed.
    pub(crate) committed: LogIndex,
    /// Highest index applied. `applied <= committed`.
    pub(crate) applied: LogIndex,
    /// Whether this replica votes; if not, its copy does not count towards a majority.
    pub(crate) voter: bool,
    /// The replica's id if it has lost acknowledged entries, and must join again under a new one.
    pub(crate) outdated: Option<ReplicaId>,
}

/// Until when reads may be answered from this node's store alone, in nanoseconds of [`clock`]; 0:
/// not at all. Written by the group task, read by sessions.
#[derive(Debug, Default)]
pub(super) struct LeaseCell(pub(super) AtomicU64);

/// Permission to begin a read under the leader's lease.
#[derive(Debug, Clone)]
pub(crate) struct ReadPermit {
    lease: Arc<LeaseCell>,
    since: Timestamp,
}

impl ReadPermit {
    /// Whether the lease still runs. To be asked once the bytes were read, before they leave.
    pub(crate) fn holds(&self) -> bool {
        self.still().is_some()
    }

    /// The time, if the lease still runs.
    pub(crate) fn still(&self) -> Option<Timestamp> {
        let now = clock::now();
        (now.0 < self.lease.0.load(Ordering::Acquire)).then_some(now)
    }

    /// When it was given.
    pub(crate) const fn since(&self) -> Timestamp {
        self.since
    }
}

/// Proposes to a group and reads its shard.
#[derive(Debug, Clone)]
pub(crate) struct GroupHandle {
    shard: ShardId,
    mailbox: mpsc::WeakSender<Request>,
    control: mpsc::WeakSender<Control>,
    status: watch::Receiver<GroupStatus>,
    route: watch::Receiver<Route>,
    client_route: watch::Receiver<Route>,
    lease: Arc<LeaseCell>,
    space: Arc<ShardSpace>,
    copies: Arc<Copies>,
    disk_reads: Arc<DiskReads>,
    /// Told when sessions were ended by what was applied.
    pub(super) ended: Arc<Notify>,
    reader: ShardReader,
}

/// Keeps the group's task alive. Dropped at the end of a graceful shutdown.
#[derive(Debug)]
pub(crate) struct GroupKeeper {
    _mailbox: mpsc::Sender<Request>,
    _control: mpsc::Sender<Control>,
}

impl GroupHandle {
    pub(crate) const fn shard(&self) -> ShardId {
        self.shard
    }

    pub(crate) const fn reader(&self) -> &ShardReader {
        &self.reader
    }

    /// The replicas that copy the shard from this one.
    pub(crate) fn copies(&self) -> &Copies {
        &self.copies
    }

    /// Reads of clients that wait for this replica's disk.
    pub(crate) const fn disk_reads(&self) -> &Arc<DiskReads> {
        &self.disk_reads
    }

    pub(crate) fn status(&self) -> GroupStatus {
        self.status.borrow().clone()
    }

    /// What the shard's replicas have disk space for.
    pub(crate) const fn space(&self) -> &Arc<ShardSpace> {
        &self.space
    }

    /// Where the leader is as this replica knows it, now and as it changes.
    pub(crate) fn route(&self) -> watch::Receiver<Route> {
        self.route.clone()
    }

    /// Where the leader is for those who are to reach it from this node: as [`Self::route`], or,
    /// while this replica knows no leader, as other nodes say. See [`crate::sessions::leader_search`].
    pub(crate) fn client_route(&self) -> watch::Receiver<Route> {
        self.client_route.clone()
    }

    /// The same group with another [`Self::client_route`].
    pub(crate) fn with_client_route(self, client_route: watch::Receiver<Route>) -> Self {
        Self { client_route, ..self }
    }

    /// Told when sessions were ended by what this replica has applied. For one who waits.
    pub(crate) fn sessions_ended(&self) -> Arc<Notify> {
        Arc::clone(&self.ended)
    }

    /// The same group, but with its leader where a test says.
    #[cfg(test)]
    pub(crate) fn with_route(&self, route: watch::Receiver<Route>) -> Self {
        Self { client_route: route.clone(), route, ..self.clone() }
    }

    /// Hands a command to the group; waits in turn when the mailbox is full. A replica that does
    /// not lead answers so at once.
    pub(crate) async fn propose(&self, command: Bytes, reply: Reply) -> Result<(), GroupStopped> {
        self.ask(Request::Propose { command, reply }).await
    }

    /// Proposes a command here and waits for its outcome.
    pub(crate) async fn run(&self, command: Bytes) -> Result<Outcome, RunError> {
        let (reply, answer) = oneshot::channel();
        self.propose(command, Reply::Once(reply)).await?;
        match answer.await.map_err(|_| GroupStopped)? {
            Answer::Outcome(outcome) => Ok(outcome),
            Answer::NotLeader(_) => Err(RunError::NotLeader),
            Answer::Lost | Answer::Ready | Answer::Changed | Answer::Refused(_) => {
                Err(RunError::Lost)
            }
        }
    }

    /// Permission to read from this replica's store without asking its peers, if it holds a lease.
    pub(crate) fn read_permit(&self) -> Option<ReadPermit> {
        let since = clock::now();
        let holds = since.0 < self.lease.0.load(Ordering::Acquire);
        holds.then(|| ReadPermit { lease: Arc::clone(&self.lease), since })
    }

    /// Waits until a read that starts afterwards sees everything acknowledged before this call.
    pub(crate) async fn barrier(&self) -> Result<(), RunError> {
        let (reply, answer) = oneshot::channel();
        self.ask(Request::Barrier(Reply::Once(reply))).await?;
        match answer.await.map_err(|_| GroupStopped)? {
            Answer::Ready => Ok(()),
            _ => Err(RunError::NotLeader),
        }
    }

    /// Changes who belongs to the group. [`Answer::Changed`] comes once a majority of the voters
    /// knows that the change is committed. From then on a replica may be taken away for good, even
    /// the leader.
    pub(crate) async fn change_membership(
        &self,
        change: MembershipChange,
    ) -> Result<Answer, GroupStopped> {
        let (reply, answer) = oneshot::channel();
        self.ask(Request::Change(change, Reply::Once(reply))).await?;
        answer.await.map_err(|_| GroupStopped)
    }

    /// How the group stands in detail.
    pub(crate) async fn details(&self) -> Result<Status, GroupStopped> {
        let (reply, answer) = oneshot::channel();
        self.tell(Control::Status(reply)).await?;
        answer.await.map_err(|_| GroupStopped)
    }

    /// Hands leadership to another replica, if this one leads.
    pub(crate) async fn transfer(&self, to: ReplicaId) -> Result<(), GroupStopped> {
        self.tell(Control::Transfer(to)).await
    }

    /// A checkpoint is durable.
    pub(crate) fn checkpointed(&self, checkpoint: Checkpointed) {
        // Only memory and log are at stake, and the next checkpoint says it again.
        self.try_tell(Control::Checkpointed(checkpoint));
    }

    /// A Raft message of a peer, whole. Dropped when too many wait.
    pub(crate) fn message(&self, bytes: Bytes) {
        self.try_tell(Control::Message(bytes));
    }

    /// Entries to come are traced.
    pub(crate) fn traces(&self, notes: Vec<TraceNote>) {
        self.try_tell(Control::Traces(notes));
    }

    /// Another replica says how much disk space it has.
    pub(crate) fn space_reported(&self, from: ReplicaId, report: SpaceReport) {
        self.try_tell(Control::Space { from, report: Box::new(report) });
    }

    /// A closer look at this node's disk space is done.
    pub(crate) fn space_looked(&self, looked: Looked) {
        self.try_tell(Control::SpaceLooked(Box::new(looked)));
    }

    /// A replica that this one does not know as a member has sent a message: this one may have been
    /// away while it joined.
    pub(crate) fn newcomer(&self, peer: ReplicaId, node: &NodeName, directory: u128) {
        self.try_tell(Control::Newcomer { peer, node: node.clone(), directory });
    }

    /// The connection to this node broke.
    pub(crate) fn connection_lost(&self, node: &NodeName) {
        self.try_tell(Control::ConnectionLost(node.clone()));
    }

    /// A node is reached at another address than before.
    pub(crate) fn peer_moved(&self) {
        self.try_tell(Control::PeerMoved);
    }

    /// Messages for this peer were dropped.
    pub(crate) fn unreachable(&self, peer: ReplicaId) {
        self.try_tell(Control::Unreachable(peer));
    }

    /// Everything that this snapshot needs is in the store.
    pub(crate) async fn resync_ready(&self, snapshot: ShardSnapshot) -> Result<(), GroupStopped> {
        self.tell(Control::ResyncReady(Box::new(snapshot))).await
    }

    /// The store was switched to the snapshot asked for.
    pub(crate) async fn installed(&self) -> Result<(), GroupStopped> {
        self.tell(Control::Installed).await
    }

    /// The store cannot take the snapshot asked for.
    pub(crate) async fn install_refused(&self) -> Result<(), GroupStopped> {
        self.tell(Control::InstallRefused).await
    }

    /// A peer copies what entries up to `upto` made, and needs the log behind them.
    pub(crate) async fn copying(
        &self,
        peer: ReplicaId,
        upto: LogIndex,
    ) -> Result<(), GroupStopped> {
        self.tell(Control::Copying { peer, upto }).await
    }

    /// The group has removed this replica, and has taken this node in again under the id that the
    /// formation names.
    pub(crate) async fn renew(&self, formation: Formation) -> Result<(), GroupStopped> {
        self.tell(Control::Renew(Box::new(formation))).await
    }

    /// Entries read from the log.
    pub(crate) async fn fetched(
        &self,
        first: LogIndex,
        entries: Vec<nbd_consensus::Entry>,
    ) -> Result<(), GroupStopped> {
        self.tell(Control::Fetched { first, entries }).await
    }

    /// Entries read from the log to be written once more.
    pub(crate) async fn read_back(
        &self,
        entries: Vec<nbd_consensus::Entry>,
    ) -> Result<(), GroupStopped> {
        self.tell(Control::ReadBack(entries)).await
    }

    async fn ask(&self, request: Request) -> Result<(), GroupStopped> {
        let mailbox = self.mailbox.upgrade().ok_or(GroupStopped)?;
        mailbox.send(request).await.map_err(|_| GroupStopped)
    }

    async fn tell(&self, control: Control) -> Result<(), GroupStopped> {
        let mailbox = self.control.upgrade().ok_or(GroupStopped)?;
        mailbox.send(control).await.map_err(|_| GroupStopped)
    }

    fn try_tell(&self, control: Control) {
        if let Some(mailbox) = self.control.upgrade() {
            let _ = mailbox.try_send(control);
        }
    }
}

/// The two ends of a group that is not started yet: the node is wired before its shards are formed.
pub(crate) struct GroupMailbox {
    pub(super) requests: mpsc::Receiver<Request>,
    pub(super) control: mpsc::Receiver<Control>,
    pub(super) status: watch::Sender<GroupStatus>,
    pub(super) route: watch::Sender<Route>,
    pub(super) lease: Arc<LeaseCell>,
    pub(super) space: Arc<ShardSpace>,
}

impl GroupMailbox {
    /// Drops what the task before was told and has not taken in: that is about another replica.
    pub(crate) fn forget_controls(&mut self) {
        while self.control.try_recv().is_ok() {}
    }
}

/// Makes a group's handle, what keeps it alive, and the mailbox of the task to come.
pub(crate) fn mailbox(
    reader: ShardReader,
    pass_bytes_max: u64,
) -> (GroupHandle, GroupKeeper, GroupMailbox) {
    let (mailbox, requests) = mpsc::channel(GROUP_MAILBOX_MAX);
    let (control_tx, control) = mpsc::channel(GROUP_CONTROL_MAX);
    let status = watch::Sender::new(GroupStatus {
        role: Role::Follower,
        term: Term::ZERO,
        committed: LogIndex::ZERO,
        applied: reader.applied(),
        voter: false,
        outdated: None,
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
        space: Arc::clone(&space),
        copies: Arc::new(Copies::new(reader.shard(), pass_bytes_max)),
        disk_reads: Arc::default(),
        ended: Arc::default(),
        reader,
    };
    let keeper = GroupKeeper { _mailbox: mailbox, _control: control_tx };
    (handle, keeper, GroupMailbox { requests, control, status, route, lease, space })
}
