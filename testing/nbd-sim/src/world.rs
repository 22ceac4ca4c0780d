//! The simulated world: nodes, clients and faults, driven by one event queue.
//!
//! ```text
//!   clients ──▶ front ends ──connections──▶ server side ──▶ ShardReplica ◀──Raft messages──▶ peers
//!  (workload)  (ClientSession)             (attachments)         │
//!      │                                                    log, checkpoints on a MemoryDisk
//!      ▼
//!   history ──▶ linear                     ledger ◀── what replicas log and commit
//! ```
//!
//! - `event`: the scheduled events, and their form in the trace.
//! - `node`: starts and stops nodes. `log`: the log thread and checkpoints.
//! - `server`: handles requests from front ends. `resync`: brings a replica up to date.
//! - `joining`: makes a node with a new disk a voter again.
//! - `front`: sessions and leader discovery. `clients`: the workload.
//! - `writers`: clients that compete for a volume. `guests`: clients of snapshots and clones.
//! - `local_reads`: read leases, and reads from the follower on a front end's machine.
//! - `hosts`: clients between which a virtual machine migrates.
//! - `snapshots`, `branches`: take, clone and restore snapshots. `levels`: raises the format level.
//! - `cuts`: takes snapshots of several volumes at one instant.
//! - `catalogue`: resizes and deletes volumes. `damage`: repairs damaged chunks.
//! - `nemesis`, `disks`, `links`: fault injection. `operator`: removes and replaces replicas.
//! - `sick_parts`: disks that stay slow, and links that drop large messages.
//! - `phases`: healing, and the final checks. `catch_up`: the checks of replicas that lagged.
//! - `contents`: compares replicas with the ledger. `leaks`: checks that all slots are freed.

mod branches;
mod catalogue;
mod catch_up;
mod changes;
mod clients;
mod contents;
mod cuts;
mod damage;
mod direct_writes;
mod disks;
mod event;
mod front;
mod guests;
mod hosts;
mod joining;
mod leaks;
mod levels;
mod links;
mod local_reads;
mod log;
mod naming;
mod nemesis;
mod node;
mod operator;
mod phases;
mod resync;
mod server;
mod sick_parts;
mod snapshots;
mod writers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use nbd_consensus::{OutMessage, Role, Timestamp};
use nbd_model::{
    Epoch, LogIndex, Outcome, Owner, ReadLease, Rejection, ReplicaId, SessionId, ShardId, VolumeId,
};
use nbd_planted::Fault;
use nbd_session::{Query, QueryId};
use nbd_shard::{Actions, LogTail, ReplicaEvent, ReplicaReply};
use nbd_store::{ChunkKey, SpaceReservation};
use rand::rngs::StdRng;

use self::clients::{Client, Workload};
use self::cuts::Cuts;
use self::event::{ScheduledEvent, TraceEvent, TracedRole};
use self::front::Front;
use self::nemesis::Nemesis;
use self::node::Node;
use self::phases::Phase;
use self::snapshots::User;
use crate::failure::{Failure, FailureKind};
use crate::history::{History, OperationId};
use crate::ledger::Ledger;
use crate::network::{ConnectionId, Host, Network, Packet, Side};
use crate::profile::Profile;
use crate::random::{Draw, Purpose, Streams};
use crate::schedule::Schedule;
use crate::time::{Nanos, SimTime};
use crate::trace::Trace;

/// Time limit of a run. Normal runs end much earlier.
const END: SimTime = SimTime(120 * crate::time::SECOND);

/// Events that were deferred by a pause are spread over this period after the pause.
const PAUSE_JITTER: Nanos = 200_000;

/// One piece of a read in progress at a leader.
#[derive(Debug, Clone)]
struct ReadJob {
    connection: ConnectionId,
    id: QueryId,
    shard: ShardId,
    volume: VolumeId,
    offset: u64,
    len: u64,
    /// End offset of the whole read. More pieces follow if this piece ends earlier.
    end: u64,
    /// The read started under the lease, which must still be valid when the read completes.
    leased: bool,
}

/// Identifies a mutation and the attachment that sent it.
#[derive(Debug, Clone, Copy)]
struct MutationKey {
    connection: ConnectionId,
    shard: ShardId,
    session: SessionId,
    epoch: Epoch,
    seq: u64,
}

/// The recipient of a replica's answer.
#[derive(Debug)]
enum ReplyTo {
    /// The opening of an attachment.
    Open(ConnectionId),
    /// A mutation of an attachment. Its space reservation is held until the answer.
    Mutation { of: MutationKey, _reservation: Option<SpaceReservation> },
    /// A read waiting for its barrier.
    Barrier(ReadJob),
    /// A request for a read lease that waits for its barrier.
    Lease(ConnectionId, QueryId),
    /// A command that belongs to no attachment. One that may take a snapshot holds a reference to
    /// `HostedReplica::snapshots_in_flight` until the answer.
    Run { connection: ConnectionId, _snapshot: Option<Arc<()>> },
    /// A step in rejoining a wiped node, or the removal of a node's replica.
    Member { node: usize },
}

/// A message between a front end and a node. `ReadPiece` without bytes means that the read failed.
#[derive(Debug)]
enum Message {
    Hello { shard: ShardId, session: SessionId, epoch: Epoch, volume: VolumeId, owner: Owner },
    Mutation { seq: u64, command: Bytes },
    Query { id: QueryId, query: Query },
    Run { shard: ShardId, command: Bytes },
    Attached,
    Refused(RefusalReason),
    MutationDone { seq: u64, outcome: Outcome },
    NoSpace { seq: u64 },
    ReadPiece { id: QueryId, bytes: Option<Bytes> },
    CommandDone(Outcome),
    AskLease(QueryId),
    Lease(QueryId, Option<ReadLease>),
    Position(LogIndex),
}

/// Why a node refuses a front end's request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum RefusalReason {
    /// The node does not lead. Holds the leader's host, if known.
    NotLeader(Option<Host>),
    /// The outcome is unknown.
    Lost,
    /// The command was rejected with this code.
    Rejected(u8),
}

#[derive(Debug)]
struct Volume {
    shard: ShardId,
    name: String,
    /// `None` until the volume is created.
    id: Option<VolumeId>,
    /// A resize, deletion or recreation is in progress.
    busy: bool,
    /// The volume has been resized at least once.
    resized: bool,
    deleted: bool,
    is_clone: bool,
    /// Index of the volume that was recreated under the same name.
    successor: Option<usize>,
}

/// Event counts by name. They show whether runs reach the interesting code paths.
pub type EventCounts = BTreeMap<&'static str, u64>;

/// A simulated cluster with its clients.
#[derive(Debug)]
pub struct World {
    profile: Profile,
    schedule: Schedule<ScheduledEvent>,
    network: Network<Message>,
    nodes: Vec<Node>,
    fronts: Vec<Front>,
    clients: Vec<Client>,
    workload: Workload,
    user: User,
    cuts: Cuts,
    volumes: Vec<Volume>,
    /// The node of each replica. Replica ids are never reused.
    replica_nodes: BTreeMap<(ShardId, ReplicaId), usize>,
    /// The time until which each host is paused.
    paused: Vec<SimTime>,
    history: History,
    ledger: Ledger,
    nemesis: Nemesis,
    /// Chunks that a resync has copied with damaged blocks, because no peer could repair them.
    copied_damaged: BTreeSet<ChunkKey>,
    rng: StdRng,
    disks: StdRng,
    phase: Phase,
    /// The last committed entry of each shard when [`Phase::CatchingUp`] began.
    catch_up_to: BTreeMap<ShardId, LogIndex>,
    trace: Trace,
    failure: Option<Failure>,
    counts: EventCounts,
    /// Unanswered operations of sessions whose end is not confirmed yet, with the index and
    /// incarnation of their front end.
    unfenced: Vec<(usize, u32, ShardId, OperationId)>,
    /// Trims by session and sequence number. The ledger knows what they clear once they are
    /// applied.
    trims: BTreeMap<(SessionId, u64), OperationId>,
}

impl World {
    /// Creates a world whose nodes start with empty disks.
    #[must_use]
    pub fn new(seed: u64, profile: Profile, plant: Option<Fault>, with_text: bool) -> Self {
        nbd_planted::plant(plant);
        let streams = Streams::new(seed);
        let hosts = profile.nodes + profile.balancers;
        let network = Network::new(hosts, profile.network.clone(), streams.of(Purpose::Network));
        let mut world = Self {
            schedule: Schedule::default(),
            network,
            nodes: Vec::new(),
            fronts: Vec::new(),
            clients: Vec::new(),
            workload: Workload::new(streams.of(Purpose::Workload), profile.operations),
            user: User::new(streams.of(Purpose::Snapshots)),
            cuts: Cuts::default(),
            volumes: Vec::new(),
            replica_nodes: BTreeMap::new(),
            paused: vec![SimTime::default(); hosts],
            history: History::default(),
            ledger: Ledger::default(),
            nemesis: Nemesis::new(streams.of(Purpose::Nemesis)),
            copied_damaged: BTreeSet::new(),
            rng: streams.of(Purpose::Nodes),
            disks: streams.of(Purpose::Disks),
            phase: Phase::Busy,
            catch_up_to: BTreeMap::new(),
            trace: Trace::new(with_text),
            failure: None,
            counts: EventCounts::default(),
            unfenced: Vec::new(),
            trims: BTreeMap::new(),
            profile,
        };
        world.make_nodes();
        world.make_volumes();
        world.make_fronts();
        world.make_clients();
        world.schedule_faults();
        if world.profile.takes_groups {
            world.schedule.after(0, ScheduledEvent::PollCuts);
        }
        world.schedule.after(phases::PHASE_CHECK_INTERVAL, ScheduledEvent::CheckPhase);
        world
    }

    /// Runs the simulation to its end, and returns the first failure.
    pub fn run(&mut self) -> Option<Failure> {
        while self.failure.is_none() && self.phase != Phase::Over {
            let Some(scheduled) = self.schedule.next_before(END) else {
                self.fail(FailureKind::Stuck("the run exceeded its time limit".into()));
                break;
            };
            let now = self.schedule.now();
            if let Some(until) = self.host_of(&scheduled).map(|host| self.paused[host])
                && until > now
            {
                // Deferred events run in random order after the pause.
                let wait = until.0 - now.0 + self.rng.span(0, PAUSE_JITTER);
                self.schedule.after(wait, scheduled);
                continue;
            }
            self.dispatch(scheduled);
        }
        self.failure.clone()
    }

    #[must_use]
    pub const fn trace(&self) -> &Trace {
        &self.trace
    }

    #[must_use]
    pub const fn history(&self) -> &History {
        &self.history
    }

    /// The current simulated time.
    #[must_use]
    pub const fn now(&self) -> SimTime {
        self.schedule.now()
    }

    #[must_use]
    pub const fn counts(&self) -> &EventCounts {
        &self.counts
    }

    fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    fn record(&mut self, event: &TraceEvent<'_>) {
        self.trace.record(self.schedule.now(), event);
    }

    fn fail(&mut self, kind: FailureKind) {
        let at = self.schedule.now();
        self.failure.get_or_insert(Failure { at, kind });
    }

    /// The host on which an event runs. The event is deferred while this host is paused.
    fn host_of(&self, scheduled: &ScheduledEvent) -> Option<Host> {
        match scheduled {
            ScheduledEvent::Tick { node, .. }
            | ScheduledEvent::DrainMailbox { node, .. }
            | ScheduledEvent::LogDone { node, .. }
            | ScheduledEvent::Checkpoint { node, .. }
            | ScheduledEvent::Raft { node, .. }
            | ScheduledEvent::ConnectionLost { node, .. }
            | ScheduledEvent::Fetched { node, .. }
            | ScheduledEvent::Save { node, .. }
            | ScheduledEvent::ReadBack { node, .. }
            | ScheduledEvent::Read { node, .. }
            | ScheduledEvent::FollowerRead { node, .. }
            | ScheduledEvent::ReadDone { node, .. }
            | ScheduledEvent::Resync { node, .. }
            | ScheduledEvent::SourceRequest { node, .. }
            | ScheduledEvent::Install { node, .. }
            | ScheduledEvent::Join { node, .. } => Some(*node),
            ScheduledEvent::Arrive { connection, side } => self.network.host(*connection, *side),
            ScheduledEvent::Attach { client, .. }
            | ScheduledEvent::AttachTimeout { client, .. }
            | ScheduledEvent::FollowerAnswer { client, .. }
            | ScheduledEvent::CheckAttachment { client, .. }
            | ScheduledEvent::ClientStep { client, .. } => {
                Some(self.fronts[self.clients[*client].front].host)
            }
            ScheduledEvent::Task { front, .. } => Some(self.fronts[*front].host),
            ScheduledEvent::Restart { .. }
            | ScheduledEvent::FrontUp { .. }
            | ScheduledEvent::FaultDue(_)
            | ScheduledEvent::FaultStep(_)
            | ScheduledEvent::PollCuts
            | ScheduledEvent::CheckPhase => None,
        }
    }

    fn dispatch(&mut self, scheduled: ScheduledEvent) {
        if let Some(event) = scheduled.to_trace(self.host_of(&scheduled)) {
            self.record(&event);
        }
        match scheduled {
            ScheduledEvent::Tick { node, incarnation } => self.on_tick(node, incarnation),
            ScheduledEvent::DrainMailbox { node, incarnation, shard } => {
                self.on_drain_mailbox(node, incarnation, shard)
            }
            ScheduledEvent::LogDone { node, incarnation } => self.on_log_done(node, incarnation),
            ScheduledEvent::Checkpoint { node, incarnation } => {
                self.on_checkpoint(node, incarnation)
            }
            ScheduledEvent::Restart { node } => self.start_node(node),
            ScheduledEvent::Raft { node, shard, to, bytes } => {
                if self.nodes[node].replica_id(shard) == Some(to) {
                    self.step(node, shard, ReplicaEvent::Message(bytes));
                }
            }
            ScheduledEvent::ConnectionLost { node, incarnation, peer } => {
                self.on_connection_lost(node, incarnation, peer);
            }
            ScheduledEvent::Fetched { node, incarnation, shard, plan } => {
                self.on_fetched(node, incarnation, shard, &plan);
            }
            ScheduledEvent::Save { node, incarnation, shard, entries } => {
                self.on_save(node, incarnation, shard, &entries);
            }
            ScheduledEvent::ReadBack { node, incarnation, shard, locations } => {
                self.on_read_back(node, incarnation, shard, &locations);
            }
            ScheduledEvent::Read { node, incarnation, job } => self.on_read(node, incarnation, job),
            ScheduledEvent::ReadDone { node, incarnation, job, bytes } => {
                self.on_read_done(node, incarnation, job, bytes);
            }
            ScheduledEvent::FollowerRead { node, client, read } => {
                self.on_follower_read(node, client, read)
            }
            ScheduledEvent::FollowerAnswer { client, read, bytes } => {
                self.on_follower_answer(client, read, bytes)
            }
            ScheduledEvent::Resync { node, incarnation, shard, step, progress } => {
                self.on_resync(node, incarnation, (shard, step), *progress);
            }
            ScheduledEvent::SourceRequest { node, requester, request } => {
                self.on_source_request(node, requester, &request)
            }
            ScheduledEvent::Install { node, incarnation, shard, plan } => {
                self.on_install(node, incarnation, shard, &plan);
            }
            ScheduledEvent::Arrive { connection, side } => self.on_arrive(connection, side),
            ScheduledEvent::Attach { client, generation } => self.on_attach(client, generation),
            ScheduledEvent::AttachTimeout { client, generation, epoch } => {
                self.on_attach_timeout(client, generation, epoch);
            }
            ScheduledEvent::CheckAttachment { client, generation } => {
                self.on_check_attachment(client, generation)
            }
            ScheduledEvent::ClientStep { client, generation } => {
                self.on_client_step(client, generation)
            }
            ScheduledEvent::FrontUp { front } => self.on_front_up(front),
            ScheduledEvent::Task { front, incarnation, task, attempt } => {
                self.on_task(front, incarnation, task, attempt);
            }
            ScheduledEvent::FaultDue(kind) => self.on_fault_due(kind),
            ScheduledEvent::FaultStep(step) => self.on_fault_step(step),
            ScheduledEvent::Join { node, incarnation } => self.on_join(node, incarnation),
            ScheduledEvent::PollCuts => self.on_poll_cuts(),
            ScheduledEvent::CheckPhase => self.on_check_phase(),
        }
    }

    /// Steps a replica and executes the resulting actions.
    fn step(&mut self, node: usize, shard: ShardId, event: ReplicaEvent<ReplyTo>) {
        let now = self.schedule.now();
        let at = &mut self.nodes[node];
        let local = Timestamp(at.clock.read(now));
        let Some(running) = &mut at.running else { return };
        let Some(group) = running.groups.get_mut(&shard) else { return };
        let before = group.replica.summary();
        let mut actions = Actions::default();
        group.replica.step(local, event, &mut actions);
        for write in &actions.log_writes {
            group.mirror.write(write);
        }
        let after = group.replica.summary();
        let seen = self.ledger.observe(group.id, &group.replica, &mut group.mirror);
        if let Err(kind) = seen {
            self.fail(kind);
            return;
        }
        self.volumes_changed();
        self.check_copied_data(node, shard);
        self.watch_writers(node, shard);
        if self.profile.takes_groups
            && before.applied != after.applied
            && let Err(kind) = self.check_cuts(node, shard)
        {
            self.fail(kind);
        }
        if (before.role, before.term) != (after.role, after.term) {
            let (role, term) = (TracedRole(after.role), after.term.0);
            self.record(&TraceEvent::RoleChanged { node, shard: shard.0, role, term });
            if after.role == Role::Leader {
                self.count("elections won");
            }
            self.flap(node, shard, after.role);
        }
        if before.committed != after.committed {
            let index = after.committed.0;
            self.record(&TraceEvent::Committed { node, shard: shard.0, index });
        }
        self.execute(node, shard, actions);
    }

    fn execute(&mut self, node: usize, shard: ShardId, actions: Actions<ReplyTo>) {
        let incarnation = self.nodes[node].incarnation;
        for message in actions.send {
            self.send_raft(node, shard, &message);
        }
        self.queue_writes(node, shard, actions.log_writes);
        for plan in actions.fetch {
            let wait = self.read_delay() + self.slow_disk_delay(node);
            self.schedule.after(wait, ScheduledEvent::Fetched { node, incarnation, shard, plan });
        }
        if let Some(entries) = actions.save {
            let wait = self.write_delay();
            self.schedule.after(wait, ScheduledEvent::Save { node, incarnation, shard, entries });
        }
        if let Some(locations) = actions.read_back {
            let wait = self.read_delay();
            self.schedule
                .after(wait, ScheduledEvent::ReadBack { node, incarnation, shard, locations });
        }
        if let Some(LogTail { applied, from }) = actions.log_tail
            && let Some(running) = &self.nodes[node].running
        {
            running.segments.set_tail_start(shard, applied, from);
        }
        if let Some(above) = actions.keep_above
            && let Some(running) = &self.nodes[node].running
        {
            running.segments.retain(shard, above);
        }
        for (reply, answer) in actions.answers {
            self.answer(node, reply, answer);
        }
        if let Some(offer) = actions.snapshot_offered {
            self.on_snapshot_offered(node, shard, offer);
        }
        if actions.resync_dropped {
            self.drop_resync(node, shard);
        }
        if let Some(plan) = actions.install {
            self.schedule_install(node, shard, plan);
        }
    }

    fn send_raft(&mut self, from: usize, shard: ShardId, message: &OutMessage) {
        let (to, bytes) = (message.to, self.as_received(&message.bytes));
        let Some(&node) = self.replica_nodes.get(&(shard, to)) else { return };
        if self.nemesis.sick.drops((from, node), bytes.len()) {
            return;
        }
        if let Some(wait) = self.late_arrival(node) {
            self.schedule.after(wait, ScheduledEvent::Raft { node, shard, to, bytes });
            return;
        }
        for wait in self.network.send(from, node).into_iter().flatten() {
            let bytes = bytes.clone();
            self.schedule.after(wait, ScheduledEvent::Raft { node, shard, to, bytes });
        }
    }

    fn answer(&mut self, node: usize, reply: ReplyTo, answer: ReplicaReply) {
        match reply {
            ReplyTo::Open(connection) => self.on_opened(node, connection, answer),
            ReplyTo::Mutation { of, .. } => self.on_mutated(node, of, answer),
            ReplyTo::Barrier(job) => self.on_barrier(node, job, answer),
            ReplyTo::Lease(connection, id) if answer == ReplicaReply::Ready => {
                self.grant_lease(node, connection, id, true)
            }
            ReplyTo::Lease(connection, _) => self.close_server_side(node, connection),
            ReplyTo::Run { connection, .. } => self.on_command_done(node, connection, answer),
            ReplyTo::Member { node } => self.on_member_answer(node, answer),
        }
    }

    /// Sends a packet, and schedules its arrival.
    fn send_packet(&mut self, connection: ConnectionId, to: Side, packet: Packet<Message>) {
        let now = self.schedule.now().0;
        if let Some(wait) = self.network.transmit(connection, to, packet, now) {
            self.schedule.after(wait, ScheduledEvent::Arrive { connection, side: to });
        }
    }

    fn on_arrive(&mut self, connection: ConnectionId, side: Side) {
        if self.network.is_refused(connection, side) {
            self.network.close(connection, side);
            self.on_broken(connection, side.other());
            return;
        }
        if self.network.is_stuck(connection, side, self.schedule.now().0) {
            // TCP retransmits the packet until it gets through.
            let wait: Nanos = 40 * crate::time::MILLISECOND;
            self.schedule.after(wait, ScheduledEvent::Arrive { connection, side });
            return;
        }
        let Some(packet) = self.network.take(connection, side) else { return };
        match side {
            Side::Server => self.on_request(connection, packet),
            Side::Client => self.on_reply(connection, packet),
        }
    }
}

/// Encodes a rejection for a message.
const fn code(rejection: Rejection) -> u8 {
    rejection as u8
}

#[cfg(test)]
mod tests {
    use nbd_consensus::SnapshotOffer;
    use nbd_log::io::MemoryDisk;
    use nbd_model::{Formation, Membership, Term};

    use super::*;

    const SHARD: ShardId = ShardId(0);

    fn id(id: u64) -> ReplicaId {
        ReplicaId::new(id).expect("not 0")
    }

    fn world() -> World {
        let profile = Profile::named("calm", 1).expect("the profile exists");
        World::new(1, profile, None, false)
    }

    #[test]
    fn a_replica_is_reachable_after_power_loss_during_formation() {
        let mut found = 0;
        for syncs in 1..=8 {
            let mut world = world();
            world.stop_node(0, true);
            world.nodes[0].disk = MemoryDisk::new(1);
            world.forget_log(0);
            world.start_node(0);
            let new = id(world.nodes.len() as u64 + 1);
            let formation = Formation {
                replica: new,
                membership: Membership::of_voters((1..new.get()).map(id)),
                replicas: Vec::new(),
                next_replica: new.get() + 1,
                level: nbd_model::FormatLevel::FIRST,
                cluster_id: None,
                lineage: Arc::default(),
            };
            let disk = &world.nodes[0].disk;
            disk.crash_at(disk.sync_points() + syncs);
            world.form_as(0, SHARD, &formation, false);
            if world.nodes[0].running.is_some() {
                continue;
            }
            world.start_node(0);
            if world.nodes[0].replica_id(SHARD) == Some(new) {
                found += 1;
                assert_eq!(world.replica_nodes.get(&(SHARD, new)), Some(&0), "after {syncs} syncs");
            }
        }
        assert!(found > 0, "no power failure left a formed replica");
    }

    #[test]
    fn a_failed_read_is_damage_only_if_the_disk_has_power() {
        let mut world = world();
        world.nodes[0].disk.crash();
        world.check_damage_is_expected(0, &"unreadable block");
        assert_eq!(world.failure, None);
        world.check_damage_is_expected(1, &"unreadable block");
        assert!(world.failure.is_some());
    }

    #[test]
    fn steps_of_two_resyncs_have_different_numbers() {
        let mut world = world();
        let offer = SnapshotOffer { from: id(2), index: LogIndex(100), term: Term(1) };
        let mut begin = || {
            world.on_snapshot_offered(0, SHARD, offer);
            let group = world.nodes[0].running.as_mut()?.groups.get_mut(&SHARD)?;
            group.resync.take().map(|resync| resync.step())
        };
        let (first, second) = (begin(), begin());
        assert!(first.is_some() && first != second, "{first:?}, then {second:?}");
    }
}
