//! A simulated node: its clock, its disk, and its in-memory state.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nbd_consensus::{GroupConfig, Timestamp, decode_change};
use nbd_log::io::{DiskLock, MemoryDisk};
use nbd_log::log::{LogPosition, LogReader, LogWriter, SegmentPool};
use nbd_model::limits::to_usize;
use nbd_model::{
    ClusterName, FormatLevel, Formation, LogIndex, Membership, NodeName, ReplicaAddresses,
    ReplicaId, ReplicaInfo, ShardId,
};
use nbd_shard::{LogWrite, ReplicaEvent, ShardReplica};
use nbd_store::{
    Checkpointer, FormError, NodeStore, RecoveredShard, ShardReader, SpaceGauge, StoreOptions,
};
use rand::RngExt;

use super::resync::Resync;
use super::server::Attachment;
use super::{ReplyTo, ScheduledEvent, TraceEvent, World};
use crate::failure::FailureKind;
use crate::ledger::LogMirror;
use crate::network::{ConnectionId, Packet, Side};
use crate::profile::{Drift, Profile};
use crate::random::Draw;
use crate::time::{DRIFT_PPM_MAX, MILLISECOND, Nanos, NodeClock, SECOND, SimTime};

/// Length of a Raft tick.
const TICK: Duration = Duration::from_millis(25);

/// Ticks without a leader before a follower starts an election.
const ELECTION_TICKS: u32 = 12;

/// Probability that a node takes a step of its reclaim at a tick, in parts per million.
const RECLAIM_PPM: u32 = 300_000;

/// The chance at each tick that a requested checkpoint runs. The product looks every 8 ticks, so it
/// waits for 4 on average.
const AWAITED_CHECKPOINT_PPM: u32 = 250_000;

#[derive(Debug)]
pub(super) struct Node {
    name: NodeName,
    pub(super) clock: NodeClock,
    pub(super) disk: MemoryDisk,
    /// Incremented at each start and each stop.
    pub(super) incarnation: u32,
    pub(super) running: Option<Box<RunningNode>>,
    /// A `FullDisk` fault is active.
    pub(super) disk_full: bool,
    /// The disk completes no writes before this time.
    pub(super) hangs_until: SimTime,
    /// Which read of the next start gets a flipped bit, and which bit.
    pub(super) misread: Option<(u64, u64)>,
    /// Positions of damaged entries in the log.
    pub(super) damaged: Vec<LogPosition>,
    /// The shards whose data a resync has changed since it was last checked.
    pub(super) unchecked: BTreeSet<ShardId>,
    /// For each shard, the last entry that was committed when a resync last changed chunks.
    pub(super) copied_upto: BTreeMap<ShardId, LogIndex>,
    /// The logs of the node's replicas at its last stop.
    mirrors: BTreeMap<ShardId, LogMirror>,
    /// Added to the election timeout of the node's replicas.
    extra_ticks: u32,
    /// The disk without the log writes that are still in its volatile cache. Used only by a planted
    /// fault.
    pub(super) cached_since: Option<MemoryDisk>,
}

/// The in-memory state of a running node.
#[derive(Debug)]
pub(super) struct RunningNode {
    pub(super) log: LogWriter,
    pub(super) log_reader: LogReader,
    pub(super) segments: Arc<SegmentPool>,
    pub(super) checkpointer: Checkpointer,
    pub(super) space: Arc<SpaceGauge>,
    pub(super) directory: u128,
    pub(super) groups: BTreeMap<ShardId, HostedReplica>,
    /// Shards that are not formed here yet.
    pub(super) unformed: BTreeMap<ShardId, RecoveredShard>,
    /// Writes that wait for the log thread.
    pub(super) queue: VecDeque<(ShardId, LogWrite)>,
    /// The batch that the log thread is writing.
    pub(super) writing: Vec<(ShardId, LogWrite)>,
    pub(super) attachments: BTreeMap<ConnectionId, Attachment>,
    /// The clock at the last tick. Precise enough for the first lease check of a read.
    pub(super) coarse: Timestamp,
    _lock: Box<dyn DiskLock>,
}

/// A replica, with the state that its group task would hold.
#[derive(Debug)]
pub(super) struct HostedReplica {
    pub(super) id: ReplicaId,
    pub(super) replica: ShardReplica<ReplyTo>,
    pub(super) reader: ShardReader,
    pub(super) mirror: LogMirror,
    /// Commands that wait to be proposed.
    pub(super) mailbox: Vec<(Bytes, ReplyTo)>,
    pub(super) drain_scheduled: bool,
    /// Has one more reference for each unanswered command that may take a snapshot.
    pub(super) snapshots_in_flight: Arc<()>,
    pub(super) resync: Option<Resync>,
    /// Number of resync steps started. Results of all but the latest step are ignored.
    pub(super) resync_steps: u64,
    /// The last entry that was applied at the start, or came with a snapshot.
    pub(super) log_start: LogIndex,
}

impl Node {
    pub(super) fn replica_id(&self, shard: ShardId) -> Option<ReplicaId> {
        self.running.as_ref()?.groups.get(&shard).map(|group| group.id)
    }

    pub(super) fn group(&self, shard: ShardId) -> Option<&HostedReplica> {
        self.running.as_ref()?.groups.get(&shard)
    }

    pub(super) fn options(&self, profile: &Profile) -> StoreOptions {
        let mut seed = [0; 32];
        seed[..4].copy_from_slice(&self.incarnation.to_le_bytes());
        seed[4..4 + self.name.as_str().len()].copy_from_slice(self.name.as_str().as_bytes());
        StoreOptions {
            cluster: name::<ClusterName>("sim"),
            node: self.name.clone(),
            shards: (0..profile.shards).map(ShardId).collect(),
            segment_bytes: profile.segment_bytes,
            log_bytes_max: 6 * profile.segment_bytes,
            log_cache_bytes: profile.log_cache_bytes,
            checkpoint_log_bytes: profile.segment_bytes,
            meta_cache_bytes: 1 << 20,
            space_reserve_bytes: 0,
            level_max: FormatLevel::LATEST,
            decode_change,
            rng_seed: seed,
        }
    }

    fn info(&self, id: ReplicaId, directory: u128) -> ReplicaInfo {
        let addresses = ReplicaAddresses::default();
        ReplicaInfo { id, node: self.name.clone(), directory, addresses }
    }

    pub(super) const fn name(&self) -> &NodeName {
        &self.name
    }
}

fn name<N: std::str::FromStr>(text: &str) -> N {
    let Ok(name) = text.parse() else { unreachable!("{text} is a valid name") };
    name
}

/// The id of node `n`'s first replica of any shard.
pub(super) fn initial_id(node: usize) -> ReplicaId {
    let Some(id) = ReplicaId::new(node as u64 + 1) else { unreachable!("ids begin at 1") };
    id
}

impl World {
    pub(super) fn make_nodes(&mut self) {
        let slowest = match self.profile.drift {
            Drift::Opposed => self.rng.random_range(0..self.profile.nodes),
            Drift::None | Drift::Any => 0,
        };
        for n in 0..self.profile.nodes {
            let offset = self.rng.span(0, 1_000 * SECOND);
            let rate_ppm = match self.profile.drift {
                Drift::None => self.rng.random_range(0..=0),
                Drift::Any => self.rng.random_range(-DRIFT_PPM_MAX..=DRIFT_PPM_MAX),
                Drift::Opposed if n == slowest => -DRIFT_PPM_MAX,
                Drift::Opposed => DRIFT_PPM_MAX,
            };
            let clock = NodeClock::new(offset, rate_ppm);
            let disk = MemoryDisk::new(self.disks.random());
            disk.set_capacity(self.profile.disk_bytes());
            self.nodes.push(Node {
                name: name(&format!("n{n}")),
                clock,
                disk,
                incarnation: 0,
                running: None,
                disk_full: false,
                hangs_until: SimTime::default(),
                misread: None,
                damaged: Vec::new(),
                unchecked: BTreeSet::new(),
                copied_upto: BTreeMap::new(),
                mirrors: BTreeMap::new(),
                extra_ticks: 0,
                cached_since: None,
            });
        }
        for node in 0..self.profile.nodes {
            self.start_node(node);
            for shard in 0..self.profile.shards {
                self.form(node, ShardId(shard));
            }
        }
    }

    /// Forms a shard of a new cluster, as if every initial member had answered.
    fn form(&mut self, node: usize, shard: ShardId) {
        let members = (0..self.profile.nodes).map(initial_id);
        let replicas =
            (0..self.profile.nodes).map(|n| self.nodes[n].info(initial_id(n), n as u128));
        let formation = Formation {
            replica: initial_id(node),
            membership: Membership::of_voters(members),
            replicas: replicas.collect(),
            next_replica: self.profile.nodes as u64 + 1,
            level: self.profile.first_level(),
            cluster_id: None,
            lineage: Arc::default(),
        };
        self.form_as(node, shard, &formation, false);
    }

    /// Forms a shard on a node and starts its group.
    pub(super) fn form_as(
        &mut self,
        node: usize,
        shard: ShardId,
        formation: &Formation,
        restarted: bool,
    ) {
        let Some(running) = &mut self.nodes[node].running else { return };
        let Some(mut recovered) = running.unformed.remove(&shard) else { return };
        match running.checkpointer.form(shard, formation) {
            Ok(()) => {}
            Err(FormError::Store(_)) => {
                self.fail_node(node);
                return;
            }
            Err(error) => {
                self.fail(FailureKind::StartFailed { node, reason: format!("{error:?}") });
                return;
            }
        }
        recovered.raft.membership = formation.membership.clone();
        self.start_group(node, recovered, formation.replica, restarted);
    }

    /// Opens a node's store, and starts the recovered replicas.
    pub(super) fn start_node(&mut self, n: usize) {
        // Each node gets a different election timeout, so that split votes cannot repeat forever.
        let taken: Vec<u32> = self.nodes.iter().map(|node| node.extra_ticks).collect();
        let node = &mut self.nodes[n];
        if node.running.is_some() {
            return;
        }
        node.incarnation += 1;
        node.extra_ticks = loop {
            let extra = self.rng.random_range(0..ELECTION_TICKS);
            if !taken.contains(&extra) {
                break extra;
            }
        };
        let incarnation = node.incarnation;
        if let Some((read, bit)) = node.misread.take() {
            node.disk.flip_bit_in_read(node.disk.reads() + read, bit);
        }
        let store = NodeStore::open(Arc::new(node.disk.clone()), node.options(&self.profile));
        let store = match store {
            Ok(store) => store,
            Err(_) if node.disk_full => {
                self.schedule.after(100 * MILLISECOND, ScheduledEvent::Restart { node: n });
                return;
            }
            Err(error) => {
                self.fail(FailureKind::StartFailed { node: n, reason: format!("{error:?}") });
                return;
            }
        };
        let NodeStore {
            log,
            log_reader,
            segments,
            mut checkpointer,
            space,
            identity,
            lock,
            shards,
            ..
        } = store;
        space.set_backlog_bytes_max(self.profile.backlog_bytes);
        if let Some(rows) = self.profile.step_rows() {
            checkpointer.set_step_rows(rows);
        }
        node.running = Some(Box::new(RunningNode {
            log,
            log_reader,
            segments,
            checkpointer,
            space,
            directory: identity.directory,
            groups: BTreeMap::new(),
            unformed: BTreeMap::new(),
            queue: VecDeque::new(),
            writing: Vec::new(),
            attachments: BTreeMap::new(),
            coarse: Timestamp(node.clock.read(self.schedule.now())),
            _lock: lock,
        }));
        self.count("node starts");
        self.record(&TraceEvent::NodeStarted { node: n, incarnation });
        for recovered in shards {
            let shard = recovered.shard;
            if let Some(before) = self.nodes[n].mirrors.remove(&shard)
                && let Err(kind) = before.check_kept(&recovered.raft)
            {
                self.fail(kind);
                return;
            }
            self.check_entries(n, &recovered.raft.kept);
            match recovered.formation.as_ref().map(|formation| formation.replica) {
                Some(id) => self.start_group(n, recovered, id, true),
                None => {
                    if let Some(running) = &mut self.nodes[n].running {
                        running.unformed.insert(shard, recovered);
                    }
                }
            }
            self.check_recovered(n, shard);
        }
        let wait = self.tick_offset(n);
        self.schedule.after(wait, ScheduledEvent::Tick { node: n, incarnation });
        let wait = self.rng.span(0, 2 * self.profile.checkpoint_interval);
        self.schedule.after(wait, ScheduledEvent::Checkpoint { node: n, incarnation });
        self.start_front_of_node(n);
        self.schedule_join(n);
    }

    fn tick_offset(&mut self, node: usize) -> u64 {
        let tick = self.nodes[node].clock.true_span(TICK);
        self.rng.span(0, tick)
    }

    fn start_group(&mut self, n: usize, recovered: RecoveredShard, id: ReplicaId, restarted: bool) {
        let RecoveredShard { shard, writer, reader, raft, .. } = recovered;
        // Registered here, because formation can be durable even if power failed before `form`
        // returned.
        self.replica_nodes.insert((shard, id), n);
        let node = &mut self.nodes[n];
        let mut config = GroupConfig::new(shard, id);
        config.tick = TICK;
        config.election_ticks = ELECTION_TICKS;
        config.election_ticks_jitter = false;
        config.election_ticks_extra = node.extra_ticks;
        let modes = &self.profile.read_modes;
        config.read_mode = modes[n % modes.len()];
        config.restarted = restarted;
        config.verify_payload = nbd_model::verify_entry;
        config.cache_bytes_max = self.profile.log_cache_bytes;
        // Small compared with the log, which cannot free unapplied entries.
        config.uncommitted_bytes_max = to_usize(self.profile.segment_bytes / 2);
        config.entry_bytes_max = config.uncommitted_bytes_max;
        let (mirror, compacted) = (LogMirror::of(&raft), raft.compacted.0);
        let retention = &self.profile.retention_bytes;
        let retention = retention[n % retention.len()];
        let replica = ShardReplica::new(config, writer, raft, retention);
        let replica = match replica {
            // The other runs stand for earlier releases, whose leaders open no term.
            Ok(replica) if self.profile.snapshots.is_some() => {
                replica.with_nonce(nbd_model::SessionId(u128::MAX - u128::from(id.get())))
            }
            Ok(replica) => replica,
            Err(error) => {
                self.fail(FailureKind::StartFailed { node: n, reason: format!("{error:?}") });
                return;
            }
        };
        let Some(running) = &mut node.running else { return };
        running.segments.retain(shard, compacted);
        let hosted = HostedReplica {
            id,
            log_start: replica.applied(),
            replica,
            reader,
            mirror,
            mailbox: Vec::new(),
            drain_scheduled: false,
            snapshots_in_flight: Arc::default(),
            resync: None,
            resync_steps: 0,
        };
        running.groups.insert(shard, hosted);
    }

    /// A node's election timeout in true time.
    pub(super) fn election_wait(&self, n: usize) -> Nanos {
        let node = &self.nodes[n];
        node.clock.true_span(TICK * (ELECTION_TICKS + node.extra_ticks))
    }

    pub(super) fn on_tick(&mut self, n: usize, incarnation: u32) {
        let now = self.schedule.now();
        let node = &mut self.nodes[n];
        if node.incarnation != incarnation {
            return;
        }
        let (wait, coarse) = (node.clock.true_span(TICK), Timestamp(node.clock.read(now)));
        let Some(running) = &mut node.running else { return };
        let shards: Vec<ShardId> = running.groups.keys().copied().collect();
        for shard in shards {
            self.step(n, shard, ReplicaEvent::Tick);
        }
        if let Some(running) = &mut self.nodes[n].running {
            running.coarse = coarse;
        }
        if self.nodes[n].running.as_ref().is_some_and(|it| it.checkpointer.gauge().is_awaited())
            && self.hangs_for(n).is_none()
            && self.rng.chance(AWAITED_CHECKPOINT_PPM)
        {
            self.checkpoint(n);
        }
        if self.user.rng.chance(RECLAIM_PPM) {
            self.reclaim(n);
        }
        self.schedule.after(wait, ScheduledEvent::Tick { node: n, incarnation });
    }

    /// Proposes the commands in the mailbox, or retries later if the replica accepts none now.
    pub(super) fn on_drain_mailbox(&mut self, n: usize, incarnation: u32, shard: ShardId) {
        if self.nodes[n].incarnation != incarnation {
            return;
        }
        let Some(running) = &mut self.nodes[n].running else { return };
        let Some(group) = running.groups.get_mut(&shard) else { return };
        group.drain_scheduled = false;
        if group.mailbox.is_empty() {
            return;
        }
        if !group.replica.accepts_proposals() {
            group.drain_scheduled = true;
            self.schedule.after(
                MILLISECOND / 4,
                ScheduledEvent::DrainMailbox { node: n, incarnation, shard },
            );
            return;
        }
        let commands = std::mem::take(&mut group.mailbox);
        self.step(n, shard, ReplicaEvent::Propose(commands));
    }

    /// Puts a command into a replica's mailbox.
    pub(super) fn propose(&mut self, n: usize, shard: ShardId, command: Bytes, reply: ReplyTo) {
        let incarnation = self.nodes[n].incarnation;
        let Some(running) = &mut self.nodes[n].running else { return };
        let Some(group) = running.groups.get_mut(&shard) else { return };
        group.mailbox.push((command, reply));
        if !group.drain_scheduled {
            group.drain_scheduled = true;
            let wait = self.rng.span(1_000, 50_000);
            self.schedule.after(wait, ScheduledEvent::DrainMailbox { node: n, incarnation, shard });
        }
    }

    pub(super) fn on_connection_lost(&mut self, n: usize, incarnation: u32, peer: usize) {
        if self.nodes[n].incarnation != incarnation || peer >= self.nodes.len() {
            return;
        }
        let Some(running) = &self.nodes[n].running else { return };
        let shards: Vec<(ShardId, Option<ReplicaId>)> = running
            .groups
            .iter()
            .map(|(shard, group)| (*shard, group.replica.summary().leader))
            .collect();
        for (shard, leader) in shards {
            let lost = |id: ReplicaId| self.replica_nodes.get(&(shard, id)) == Some(&peer);
            let leader_lost = leader.is_some_and(lost);
            let ids: Vec<ReplicaId> = self
                .replica_nodes
                .iter()
                .filter(|((of, _), node)| *of == shard && **node == peer)
                .map(|((_, id), _)| *id)
                .collect();
            for id in ids {
                self.step(n, shard, ReplicaEvent::PeerUnreachable(id));
            }
            if leader_lost {
                self.step(n, shard, ReplicaEvent::LeaderLost);
            }
        }
    }

    /// Stops a node and discards its in-memory state. Its connections break, but peers are notified
    /// only if `noticed` is true.
    pub(super) fn stop_node(&mut self, n: usize, noticed: bool) {
        let node = &mut self.nodes[n];
        let Some(running) = node.running.take() else { return };
        // The database writes when it is dropped, and would wait for ever on a full disk.
        running.checkpointer.space_waits().stop();
        node.incarnation += 1;
        let incarnation = node.incarnation;
        for (shard, group) in running.groups {
            node.mirrors.insert(shard, group.mirror);
        }
        self.record(&TraceEvent::NodeStopped { node: n, incarnation });
        self.nemesis.last_fault = self.schedule.now();
        let peers: Vec<usize> = (0..self.nodes.len()).filter(|peer| *peer != n).collect();
        for peer in peers {
            if noticed && !self.network.is_blocked(n, peer) {
                let wait = self.rng.span(50_000, 20 * MILLISECOND);
                let incarnation = self.nodes[peer].incarnation;
                self.schedule.after(
                    wait,
                    ScheduledEvent::ConnectionLost { node: peer, incarnation, peer: n },
                );
            }
        }
        for (connection, side) in self.network.ends_at(n) {
            self.network.close(connection, side);
            if noticed {
                self.send_packet(connection, side.other(), Packet::Closed);
            }
            let _: Side = side;
        }
        self.kill_front_of_node(n);
    }

    /// Applies the effects of a power loss to the node's disk.
    pub(super) fn lose_power(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        let disk = node.cached_since.take().unwrap_or_else(|| node.disk.clone());
        node.disk = disk.after_crash(self.disks.random());
        node.disk.set_capacity(self.profile.disk_bytes());
    }

    /// Stops a node after a fatal error, and schedules its restart.
    pub(super) fn fail_node(&mut self, n: usize) {
        self.stop_node(n, true);
        self.lose_power(n);
        let wait = self.rng.span(20 * MILLISECOND, SECOND);
        self.schedule.after(wait, ScheduledEvent::Restart { node: n });
    }

    /// Discards the records of a node's log after its disk was replaced.
    pub(super) fn forget_log(&mut self, n: usize) {
        self.nodes[n].mirrors.clear();
        self.nodes[n].cached_since = None;
        self.nodes[n].damaged.clear();
    }
}
