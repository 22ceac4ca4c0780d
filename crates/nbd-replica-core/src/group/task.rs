//! The task that owns one replica of a shard. It feeds events to the replica and executes the
//! resulting actions.
//!
//! ```text
//!  sessions, health ──request──▶ ┌──────────────┐ ──LogJob──▶ log thread
//!  peers, checkpoints ──event──▶ │  group task  │ ◀──Persisted──     ▼ acknowledgements
//!  clock ─────────────Tick─────▶ │ ShardReplica │ ──OutMessage─▶ transport
//!                                │              │ ──reply──────▶ caller
//!                                └──────────────┘ ──Route──────▶ sessions, health (watch)
//! ```
//!
//! The task exits when the last [`GroupKeeper`](super::handle::GroupKeeper) is dropped, the node
//! fails, or shutdown stops waiting. Waiting callers then see a closed channel. The task also exits
//! when a new replica replaces a removed one. The new replica's task inherits the mailbox.
//!
//! The task receives requests only while the replica accepts proposals. Requests that queue up
//! meanwhile are batched into the next entry. Control events are always received.
//!
//! The log thread wakes the task only if the replica [awaits its log](ShardReplica::awaits_log).
//! Otherwise the task takes the results of log writes when anything else wakes it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use nbd_consensus::{Role, SnapshotOffer, Timestamp, sender_of};
use nbd_front::finder::send_changed;
use nbd_front::{BoxFuture, LeaderAddress, Route};
use nbd_model::limits::CHUNK_BYTES;
use nbd_model::{Formation, NodeName, ReplicaId, ReplicaInfo, ShardId, Term};
use nbd_rpc::RecentWarnings;
use nbd_service::trace::{Span, Tracer};
use nbd_shard::limits::DEFERRED_RESULTS_MAX;
use nbd_shard::{Actions, LogWrite, Persisted, ReplicaEvent, ReplicaReply, ShardReplica};
use nbd_store::ShardReader;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::handle::{ControlEvent, GroupHandle, GroupMailbox, GroupRequest, GroupStatus};
use crate::disk::failure::Failure;
use crate::disk::log_thread::{LogHandle, LogJob};
use crate::disk::space::NodeSpace;
use crate::disk::space::keeper::SpaceKeeper;
use crate::disk::space::shares::unclaimed_slots;
use crate::group::clock;
use crate::group::disk_reads::DiskReadWatch;
use crate::group::fetch::LogFetcher;
use crate::group::newcomers::Newcomers;
use crate::group::peers::{Addresses, peer_addresses};
use crate::group::reply::Reply;
use crate::group::resync::ResyncHandle;
use crate::group::stalls::Stalls;
use crate::group::ticks::Ticks;
use crate::group::trace::{Follower, GroupTrace};
use crate::metrics::{GroupMetrics, ReplicationTimer};
use crate::transport::{Piggyback, TransportHandle};

/// Maximum number of requests in one iteration of the loop.
const BATCH_REQUESTS_MAX: usize = 256;

/// Maximum number of control events in one iteration of the loop.
const BATCH_EVENTS_MAX: usize = 64;

/// A delay of more than this many ticks is logged. Half of an election timeout.
const LATE_TICKS: u32 = 6;

/// Capacity of the queue of results of log writes. The log thread waits while the queue is full.
const PERSISTED_MAX: usize = 64;

const _: () = assert!(PERSISTED_MAX > DEFERRED_RESULTS_MAX);

pub struct GroupParts {
    pub replica_id: ReplicaId,
    pub replica: ShardReplica<Reply>,
    pub reader: ShardReader,
    pub log: LogHandle,
    pub fetcher: LogFetcher,
    pub addresses: Addresses,
    pub transport: TransportHandle,
    pub resync: ResyncHandle,
    pub failure: Failure,
    /// Time of one Raft tick.
    pub tick: Duration,
    /// The instant from which all groups of the node count their ticks.
    pub tick_epoch: tokio::time::Instant,
    /// Whether a split has just created the group, and this node has led its parent.
    pub inherits_leadership: bool,
    /// Whether this group has no other voter, and so may elect itself at once.
    pub sole_voter: bool,
    /// Cancelled when shutdown stops waiting for in-flight requests.
    pub abandon: CancellationToken,
    pub tracer: Tracer,
    pub space: NodeSpace,
    /// The group's present part of the log for uncommitted entries.
    pub uncommitted_bytes_max: Box<dyn Fn() -> usize + Send + Sync>,
    pub stalls: Stalls,
}

/// The state that a stopped replica passes to its replacement.
pub struct Renewal {
    /// The initial state of the new replica.
    pub formation: Formation,
    pub mailbox: GroupMailbox,
}

/// Owner of the replica.
pub struct GroupTask {
    parts: GroupParts,
    shard: ShardId,
    handle: GroupHandle,
    mailbox: GroupMailbox,
    persisted_tx: mpsc::Sender<Persisted>,
    persisted: mpsc::Receiver<Persisted>,
    /// The members and their addresses, from the shard's replicated state.
    members: Vec<ReplicaInfo>,
    /// Members that the local replicated state does not list yet.
    newcomers: Newcomers,
    /// The unconfigured nodes that the log has named.
    strangers: RecentWarnings,
    actions: Actions<Reply>,
    /// Set when a new replica must replace this one.
    renewal: Option<Formation>,
    /// Term, leader and serving flag of the last published route.
    routed: Option<(Term, Option<ReplicaId>, bool)>,
    metrics: GroupMetrics,
    replication_timer: ReplicationTimer,
    trace: GroupTrace,
    space: SpaceKeeper,
    disk_reads: DiskReadWatch,
}

impl GroupTask {
    pub fn new(parts: GroupParts, handle: GroupHandle, mailbox: GroupMailbox) -> Self {
        let (persisted_tx, persisted) = mpsc::channel(PERSISTED_MAX);
        let shard = parts.replica.shard();
        let (node, space) = (parts.space.clone(), Arc::clone(&mailbox.space));
        let mut task = Self {
            shard,
            handle,
            mailbox,
            persisted_tx,
            persisted,
            members: Vec::new(),
            newcomers: Newcomers::default(),
            strangers: RecentWarnings::default(),
            actions: Actions::default(),
            renewal: None,
            routed: None,
            metrics: GroupMetrics::new(shard),
            replication_timer: ReplicationTimer::default(),
            trace: GroupTrace::new(parts.tracer.clone()),
            space: SpaceKeeper::new(parts.reader.clone(), parts.replica_id, node, space),
            disk_reads: DiskReadWatch::default(),
            parts,
        };
        task.reload_members();
        task
    }

    /// Runs the replica. Returns a [`Renewal`] if a new replica must replace this one. Returns
    /// `None` when the replica ends, the last keeper is dropped, or the node fails.
    ///
    /// The future is boxed, so that it is compiled here, with the optimization of the data path.
    pub fn run(self) -> BoxFuture<'static, Option<Renewal>> {
        Box::pin(self.serve())
    }

    async fn serve(mut self) -> Option<Renewal> {
        let mut ticks = Ticks::new(self.parts.tick, self.parts.tick_epoch);
        let failure = self.parts.failure.clone();
        let failed = failure.wait();
        let abandoned = self.parts.abandon.clone().cancelled_owned();
        tokio::pin!(failed, abandoned);
        let mut batch = Vec::with_capacity(BATCH_REQUESTS_MAX);
        let mut events = Vec::with_capacity(BATCH_EVENTS_MAX);
        if self.parts.sole_voter {
            self.step(ReplicaEvent::Campaign);
        }
        let ends_replica = loop {
            // A snapshot installation must report back to the replica that requested it.
            if self.renewal.is_some() && !self.parts.replica.is_installing() {
                break true;
            }
            let accepting = self.parts.replica.accepts_proposals();
            // Spans must end when their work does.
            let awaits_log = self.parts.replica.awaits_log() || self.trace.is_active();
            tokio::select! {
                biased;
                _ = &mut failed => break false,
                () = &mut abandoned => break false,
                // Ticks come before the queues, so that a busy queue cannot delay heartbeats.
                due = ticks.next() => {
                    if self.handle.ended().is_cancelled() {
                        self.renewal = None;
                        break true;
                    }
                    self.parts.replica.limit_uncommitted((self.parts.uncommitted_bytes_max)());
                    self.log_late_tick(due.into_std(), due.elapsed());
                    self.take_persisted();
                    if self.disk_reads.is_stalled(self.handle.disk_reads()) {
                        self.step(ReplicaEvent::ReadsStalled);
                    }
                    self.step(ReplicaEvent::Tick);
                    self.campaign_as_heir();
                    self.publish_cordon();
                    self.space.tick(|| self.parts.replica.status(), &self.handle);
                    let throttle = self.handle.write_throttle();
                    let (now, replica) = (Instant::now(), &self.parts.replica);
                    throttle.watch_backlog(now, replica.backlog(), || replica.status());
                    throttle.tick(now, || replica.status());
                    if self.trace.is_active() {
                        self.trace.expire();
                    }
                }
                Some(persisted) = self.persisted.recv(), if awaits_log => {
                    self.step(ReplicaEvent::Persisted(persisted));
                }
                count = self.mailbox.control.recv_many(&mut events, BATCH_EVENTS_MAX) => {
                    if count == 0 {
                        break false;
                    }
                    self.take_persisted();
                    for control in events.drain(..) {
                        self.on_control(control);
                    }
                }
                count = self.mailbox.requests.recv_many(&mut batch, BATCH_REQUESTS_MAX),
                    if accepting => {
                    if count == 0 {
                        break false;
                    }
                    self.take_persisted();
                    self.on_requests(&mut batch);
                }
            }
        };
        self.mailbox.lease.0.store(0, Ordering::Release);
        self.handle.standing().set_readable(None);
        self.handle.write_throttle().clear();
        if ends_replica { self.end_replica().await } else { None }
    }

    /// Asks for votes at each tick until the new shard has had a leader. The other voters start at
    /// any moment, and clients must not wait for an election timeout.
    fn campaign_as_heir(&mut self) {
        if self.parts.inherits_leadership {
            let summary = self.parts.replica.summary();
            self.parts.inherits_leadership =
                summary.term == self.parts.reader.applied_term() && summary.leader.is_none();
            if self.parts.inherits_leadership {
                self.step(ReplicaEvent::Campaign);
            }
        }
    }

    /// Steps the results of log writes that did not wake the task.
    fn take_persisted(&mut self) {
        while !self.persisted.is_empty()
            && let Ok(persisted) = self.persisted.try_recv()
        {
            self.step(ReplicaEvent::Persisted(persisted));
        }
    }

    /// Closes the replica, ends its resync, and waits for its pending log writes.
    async fn end_replica(self) -> Option<Renewal> {
        let Self { parts, mailbox, persisted_tx, mut persisted, renewal, .. } = self;
        let now = (clock::now(), Instant::now());
        for reply in parts.replica.close() {
            reply.send(ReplicaReply::Lost, now);
        }
        parts.resync.abandon().await;
        // Each pending log write holds a sender.
        drop(persisted_tx);
        let written = async { while persisted.recv().await.is_some() {} };
        tokio::select! {
            _ = parts.failure.wait() => return None,
            () = parts.abandon.cancelled() => return None,
            () = written => {}
        }
        Some(Renewal { formation: renewal?, mailbox })
    }

    /// Logs a tick so late that peers may consider this replica dead. The line helps operators find
    /// the cause of an election.
    fn log_late_tick(&self, due: Instant, late: Duration) {
        if late > self.parts.tick * LATE_TICKS && self.parts.stalls.is_new(due, due + late) {
            warn!(
                shard = %self.shard, late_ms = late.as_millis(),
                "group task stalled: the CPUs are overloaded, or the process was paused"
            );
        }
    }

    fn on_control(&mut self, control: ControlEvent) {
        match control {
            ControlEvent::Message(bytes) if self.ignores(&bytes) => {}
            ControlEvent::Message(bytes) => self.step(ReplicaEvent::Message(bytes)),
            ControlEvent::Traces(notes) => self.trace.on_notes(notes),
            ControlEvent::Space { from, report } => {
                let bytes = unclaimed_slots(&report).saturating_mul(CHUNK_BYTES);
                self.parts.replica.set_shared_free_bytes(from, bytes, report.shards);
                self.space.on_report(from, *report, &self.handle)
            }
            ControlEvent::SpaceRecounted(recount) => self.space.on_recount(*recount),
            ControlEvent::ConnectionLost(node) => self.on_connection_lost(&node),
            ControlEvent::Newcomer { peer, node, directory } => {
                self.on_newcomer(peer, node, directory)
            }
            ControlEvent::Unreachable(peer) => self.step(ReplicaEvent::PeerUnreachable(peer)),
            ControlEvent::PeerMoved => self.reload_members(),
            ControlEvent::Checkpointed(checkpoint) => {
                self.step(ReplicaEvent::Checkpointed(checkpoint))
            }
            ControlEvent::Saved { is_ok } => self.step(ReplicaEvent::Saved { is_ok }),
            ControlEvent::ReadBack(entries) => self.step(ReplicaEvent::ReadBack(entries)),
            ControlEvent::Fetched { first, entries } => {
                self.step(ReplicaEvent::Fetched { first, entries })
            }
            ControlEvent::Transfer(to, reply) => {
                self.step(ReplicaEvent::TransferLeader(to));
                let _ = reply.send(self.parts.replica.read_leases_left(clock::now()));
            }
            ControlEvent::GrantLease(session, epoch, reply) => {
                let lease = self.parts.replica.grant_read_lease(clock::now(), session, epoch);
                let _ = reply.send(lease.filter(|_| !self.is_superseded()));
            }
            ControlEvent::ReturnLease(session, epoch) => {
                self.parts.replica.return_read_lease(session, epoch);
            }
            ControlEvent::ResyncReady(snapshot) => self.step(ReplicaEvent::ResyncReady(*snapshot)),
            ControlEvent::Installed => self.step(ReplicaEvent::Installed),
            ControlEvent::InstallRefused => self.step(ReplicaEvent::InstallRefused),
            ControlEvent::AppliedElsewhere(id) => self.step(ReplicaEvent::AppliedElsewhere(id)),
            ControlEvent::SplitElsewhere(at, new) => {
                self.step(ReplicaEvent::SplitElsewhere(at, new))
            }
            ControlEvent::Copying { peer, upto } => self.step(ReplicaEvent::Copying { peer, upto }),
            ControlEvent::Renew(formation) => {
                if formation.replica > self.parts.replica_id {
                    self.renewal = Some(*formation);
                }
            }
            ControlEvent::Status(reply) => {
                let _ = reply.send(self.parts.replica.status());
            }
        }
    }

    fn on_connection_lost(&mut self, node: &NodeName) {
        let leader = self.parts.replica.summary().leader;
        let replicas: Vec<_> =
            self.members.iter().filter(|member| member.node == *node).map(|m| m.id).collect();
        for replica in replicas {
            self.step(ReplicaEvent::PeerUnreachable(replica));
            if leader == Some(replica) {
                self.step(ReplicaEvent::LeaderLost);
            }
        }
    }

    /// Adds a possible new member to the peers, so that the replicas can exchange the log that
    /// confirms it. Accepts only nodes whose address this node already knows.
    fn on_newcomer(&mut self, peer: ReplicaId, node: NodeName, directory: u128) {
        if !self.newcomers.should_add(peer, self.next_replica()) {
            return;
        }
        let Some(addresses) = self.parts.addresses.of(&node) else {
            if self.strangers.is_due(node.as_str(), Instant::now()) {
                warn!(shard = %self.shard, %peer, %node, "message from an unconfigured node");
            }
            return;
        };
        info!(shard = %self.shard, %peer, %node, "new replica discovered");
        self.newcomers.add(ReplicaInfo { id: peer, node, directory, addresses });
        self.reload_members();
    }

    /// The lowest unassigned replica id, according to the applied log.
    fn next_replica(&self) -> u64 {
        self.parts.reader.formation().map_or(0, |formed| formed.next_replica)
    }

    /// A superseded replica exchanges no messages and answers no request. It keeps running, because
    /// it must relocate its uncommitted entries in the log that other shards share.
    fn is_superseded(&self) -> bool {
        self.handle.standing().supersession(self.parts.replica_id).is_some()
    }

    /// Replicas with different histories exchange no messages, because Raft would mix their data.
    fn ignores(&self, message: &Bytes) -> bool {
        let standing = self.handle.standing();
        let conflicts = || sender_of(message).is_some_and(|from| standing.conflicts_with(from));
        self.is_superseded() || (standing.has_conflicts() && conflicts())
    }

    fn on_requests(&mut self, batch: &mut Vec<GroupRequest>) {
        let mut commands = Vec::with_capacity(batch.len());
        let now = clock::now();
        if self.is_superseded() {
            for request in batch.drain(..) {
                let (GroupRequest::Propose { reply, .. }
                | GroupRequest::ProposeIn { reply, .. }
                | GroupRequest::Barrier(reply)
                | GroupRequest::Change(_, reply)) = request;
                reply.send(ReplicaReply::NotLeader(None), (now, Instant::now()));
            }
        }
        for request in batch.drain(..) {
            match request {
                GroupRequest::Propose { command, reply } => {
                    if let Some(arrived) = reply.arrived() {
                        let waited = now.0.saturating_sub(arrived.0);
                        self.metrics.waited(Duration::from_nanos(waited));
                    }
                    if let Some((span, in_flight)) = reply.trace() {
                        self.trace.arrived(&command, span, in_flight);
                    }
                    commands.push((command, reply));
                }
                GroupRequest::ProposeIn { term, command, reply } => {
                    if term == self.parts.replica.summary().term {
                        commands.push((*command, reply));
                    } else {
                        reply.send(ReplicaReply::NotLeader(None), (now, Instant::now()));
                    }
                }
                GroupRequest::Barrier(reply) => self.step(ReplicaEvent::Barrier(reply)),
                GroupRequest::Change(change, reply) => {
                    self.step(ReplicaEvent::ChangeMembership(change, reply));
                }
            }
        }
        if !commands.is_empty() {
            self.step(ReplicaEvent::Propose(commands));
        }
    }

    /// Steps the replica and executes the resulting actions.
    fn step(&mut self, event: ReplicaEvent<Reply>) {
        let now = clock::now();
        let traced = self.trace.is_active().then(SystemTime::now);
        self.parts.replica.step(now, event, &mut self.actions);
        let traced = traced.map(|began| (began, SystemTime::now()));
        let mut actions = std::mem::take(&mut self.actions);
        if let Some(unknown) = actions.unknown_entry {
            self.parts.failure.set(unknown.to_string());
        }
        // Update the lease before sending messages. A message may transfer leadership, and lease
        // reads must stop before that.
        let mut lease = self.parts.replica.read_lease().map_or(0, |until| until.0);
        if self.is_superseded() {
            lease = 0;
            actions.send.clear();
            actions.log_writes.iter_mut().for_each(|write| write.acks.clear());
        }
        actions.send.retain(|message| !self.handle.standing().conflicts_with(message.to));
        self.mailbox.lease.0.store(lease, Ordering::Release);
        let is_readable = self.parts.replica.serves_follower_reads();
        self.handle.standing().set_readable(is_readable.then_some(self.parts.replica_id));
        if !actions.commit_times.is_empty() {
            // One clock read covers all entries applied in this step.
            let took = clock::now().0.saturating_sub(now.0);
            self.metrics.applied(Duration::from_nanos(took));
        }
        if actions.membership_changed {
            self.reload_members();
        }
        self.time_replication(now, &actions.log_writes);
        let mut appends = match traced {
            Some(_) => self.trace_writes(&actions.log_writes),
            None => Vec::new(),
        }
        .into_iter();
        // The disk starts first, because this task may write the messages to their sockets itself.
        for write in actions.log_writes {
            self.parts.log.submit(LogJob {
                shard: self.shard,
                write,
                transport: self.parts.transport.clone(),
                replica: self.parts.replica_id,
                queued_at: Instant::now(),
                persisted: self.persisted_tx.clone(),
                traced: appends.next().unwrap_or_default(),
            });
        }
        self.space.set_awaits_checkpoint(self.parts.replica.awaits_checkpoint());
        let mut space = self.space.reports(&actions.send, self.parts.replica.summary().applied);
        let piggyback = Piggyback { traces: self.trace.notes(), space: &mut space };
        let from = self.parts.replica_id;
        self.parts.transport.send_with(self.shard, from, actions.send, piggyback);
        if let Some(times) = traced {
            let replica = &self.parts.replica;
            self.trace.stepped(replica.summary(), || replica.status().peers, times);
        }
        if !actions.answers.is_empty() {
            let sent_at = Instant::now();
            for (reply, answer) in actions.answers {
                reply.send(answer, (now, sent_at));
            }
        }
        for elapsed in actions.commit_times {
            self.metrics.commit(elapsed);
        }
        for plan in actions.fetch {
            self.parts.fetcher.fetch(plan, &self.parts.replica, self.handle.clone());
        }
        if let Some(entries) = actions.save {
            let backlog = Arc::clone(self.parts.replica.backlog());
            self.parts.fetcher.save(entries, backlog, self.handle.clone());
        }
        if let Some(locations) = actions.read_back {
            self.parts.fetcher.read_back(locations, self.handle.clone());
        }
        if let Some(tail) = actions.log_tail {
            self.parts.log.tail_begins(self.shard, tail);
        }
        if let Some(above) = actions.keep_above {
            self.parts.log.retain(self.shard, above);
        }
        if let Some(is_lagging) = actions.has_lagging_follower {
            self.parts.log.set_lagging(self.shard, is_lagging);
        }
        if actions.checkpoint_wanted {
            self.parts.log.request_checkpoint();
        }
        if actions.was_split {
            self.parts.space.checkpoints.request_another();
        }
        if let Some(offer) = actions.snapshot_offered {
            self.begin_resync(offer);
        }
        if let Some(plan) = actions.install {
            self.parts.resync.install(plan);
        }
        if actions.resync_dropped {
            self.parts.resync.dropped();
        }
        if actions.sessions_ended || actions.volumes_changed {
            self.handle.ended.notify_one();
        }
        self.publish();
    }

    /// On the leader, measures how long new entries take to reach enough followers.
    fn time_replication(&mut self, now: Timestamp, writes: &[LogWrite]) {
        let Some(replicated) = self.parts.replica.replicated() else {
            self.replication_timer.clear();
            return;
        };
        // Relocated entries are not sent to followers.
        let sent = writes.iter().rev().filter(|write| write.ready.is_some());
        if let Some(newest) = sent.filter_map(|write| write.entries.last()).next() {
            self.replication_timer.sent(newest.index, now);
        }
        for elapsed in self.replication_timer.took(replicated, now) {
            self.metrics.replicated(elapsed);
        }
    }

    /// Returns the `append` spans of the traced entries in each write.
    #[cold]
    fn trace_writes(&mut self, writes: &[LogWrite]) -> Vec<Vec<Span>> {
        let Self { trace, members, parts, .. } = self;
        let followers = || {
            let peers = parts.replica.status().peers;
            let is_active = |id| peers.iter().any(|peer| peer.replica == id && peer.active);
            let others = members.iter().filter(|member| member.id != parts.replica_id);
            let follower = |member: &ReplicaInfo| Follower {
                id: member.id,
                node: member.node.clone(),
                active: is_active(member.id),
            };
            others.map(follower).collect()
        };
        writes.iter().map(|write| trace.logged(write, followers)).collect()
    }

    fn begin_resync(&self, offer: SnapshotOffer) {
        let Some(source) = self.members.iter().find(|member| member.id == offer.from) else {
            warn!(shard = %self.shard, from = %offer.from, "snapshot offer from unknown replica");
            return;
        };
        self.parts.resync.offered(offer, source.clone());
    }

    /// Reloads the member list and passes it to the transport.
    fn reload_members(&mut self) {
        let mut members = self.parts.reader.replicas();
        self.newcomers.forget_below(self.next_replica());
        members.extend(self.newcomers.iter().cloned());
        self.members = self.parts.addresses.resolve(members);
        self.routed = None;
        let peers = peer_addresses(&self.members);
        self.parts.transport.set_peers(self.shard, self.parts.replica_id, peers);
        debug!(shard = %self.shard, members = self.members.len(), "members reloaded");
    }

    fn publish_cordon(&self) {
        let own = self.members.iter().find(|member| member.id == self.parts.replica_id);
        let is_cordoned = own.is_some_and(|own| self.parts.reader.is_cordoned(&own.node));
        self.handle.standing().set_cordoned(is_cordoned);
    }

    /// Publishes the replica's status and route.
    fn publish(&mut self) {
        let mut summary = self.parts.replica.summary();
        if self.is_superseded() {
            (summary.role, summary.leader, summary.serving) = (Role::Follower, None, false);
        }
        self.handle.standing().set_unchecked_copy(self.parts.replica.is_unchecked_copy());
        self.space.set_role(summary.role, || self.parts.replica.status());
        let now = GroupStatus {
            role: summary.role,
            term: summary.term,
            committed: summary.committed,
            applied: summary.applied,
            voter: summary.voter,
            outdated: self.parts.replica.is_outdated().then_some(self.parts.replica_id),
            is_disk_suspect: self.parts.replica.is_disk_suspect(),
        };
        let changed = self.mailbox.status.send_if_modified(|status| {
            let changed = *status != now;
            if status.role != now.role {
                info!(shard = %self.shard, role = ?now.role, term = %now.term, "role changed");
            }
            *status = now.clone();
            changed
        });
        if changed {
            self.metrics.status(&now);
        }
        // A paused replica would miss a leader change. Publishing no leader makes front ends ask
        // other nodes.
        let leader = summary.leader.filter(|_| !self.parts.replica.is_paused());
        let routed = (summary.term, leader, summary.serving);
        if self.routed != Some(routed) {
            self.routed = Some(routed);
            let leader = leader.and_then(|id| self.leader_at(id));
            let route = Route { term: summary.term, serving: summary.serving, leader };
            send_changed(&self.mailbox.route, route);
        }
    }

    fn leader_at(&self, id: ReplicaId) -> Option<LeaderAddress> {
        let member = self.members.iter().find(|member| member.id == id)?;
        Some(LeaderAddress {
            replica: id,
            node: member.node.clone(),
            grpc: member.addresses.grpc.clone(),
            local: id == self.parts.replica_id,
            forwarded: false,
        })
    }
}
