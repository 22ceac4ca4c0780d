//! A cluster of replicas on in-memory disks. The test drives every log write and message delivery.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use nbd_consensus::{Entry, GroupConfig, OutMessage, Role, SnapshotOffer, Timestamp};
use nbd_log::io::{CrashStyle, MemoryDisk};
use nbd_log::log::{AppendError, LogReader, LogWriter, SegmentPool};
use nbd_model::checksum::crc32c;
use nbd_model::{
    FormatLevel, Formation, LogIndex, Membership, ReplicaAddresses, ReplicaId, ReplicaInfo, ShardId,
};
use nbd_shard::{
    Actions, Checkpointed, FetchPlan, InstallPlan, LogTail, LogWrite, Persisted, ReplicaEvent,
    ReplicaReply, ShardReplica, from_backlog, raft_kind,
};
use nbd_store::{
    Checkpointer, EntryLocation, NodeStore, RaftRecovered, RecoveredShard, ShardReader,
    ShardSnapshot, SpaceGauge, StoreOptions,
};

pub(crate) const SHARD: ShardId = ShardId(0);
const TICK_NANOS: u64 = 25_000_000;
const MIB: u64 = 1 << 20;

/// Identifies a request to a replica.
pub(crate) type Tag = u32;

pub(crate) struct Node {
    pub(crate) disk: MemoryDisk,
    pub(crate) space: Arc<SpaceGauge>,
    pub(crate) replica: ShardReplica<Tag>,
    pub(crate) reader: ShardReader,
    pub(crate) checkpointer: Checkpointer,
    pub(crate) segments: Arc<SegmentPool>,
    log: LogWriter,
    log_reader: LogReader,
    /// Pending writes, each with the earliest tick at which it can become durable.
    pub(crate) log_writes: VecDeque<(u64, LogWrite)>,
    /// An entry that cannot be read from the log, and how often that was tried.
    pub(crate) damaged: Option<LogIndex>,
    pub(crate) damaged_reads: usize,
    checkpoint_wanted: bool,
    pub(crate) unknown_entries: Vec<nbd_store::UnknownEntry>,
    fetches: VecDeque<FetchPlan>,
    saves: VecDeque<Vec<EntryLocation>>,
    read_backs: VecDeque<Vec<EntryLocation>>,
    pub(crate) answers: BTreeMap<Tag, ReplicaReply>,
    pub(crate) offered: Option<SnapshotOffer>,
    pub(crate) install: Option<InstallPlan>,
    /// The replicas that the caller can send to. It reloads them when the replica reports a change.
    pub(crate) peers: Vec<ReplicaInfo>,
}

pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    network: VecDeque<(usize, OutMessage)>,
    /// Isolated replicas, which neither send nor receive messages.
    pub(crate) cut: BTreeSet<usize>,
    /// Replicas that receive no message above 4 KiB.
    pub(crate) small_mtu: BTreeSet<usize>,
    pub(crate) now: u64,
    /// Log reads for followers that lagged.
    pub(crate) fetches: usize,
    /// Replicas whose disks hang.
    pub(crate) hung: BTreeSet<usize>,
    /// Ticks that a log write takes, by replica; none by default.
    pub(crate) disk_ticks: BTreeMap<usize, u64>,
    /// Messages that each replica got, in order.
    pub(crate) delivered: BTreeMap<usize, Vec<Bytes>>,
    /// The number of messages that each replica sent, including lost ones.
    pub(crate) sent: BTreeMap<usize, usize>,
}

fn id(at: usize) -> ReplicaId {
    ReplicaId::new(at as u64 + 1).unwrap()
}

fn formation(at: usize, replicas: usize) -> Formation {
    let info = |at: usize| ReplicaInfo {
        id: id(at),
        node: format!("node-{at}").parse().unwrap(),
        directory: at as u128 + 1,
        addresses: ReplicaAddresses::default(),
    };
    Formation {
        replica: id(at),
        membership: Membership::of_voters((0..replicas).map(id)),
        replicas: (0..replicas).map(info).collect(),
        next_replica: replicas as u64 + 1,
        level: FormatLevel::FIRST,
        cluster_id: None,
        lineage: Arc::default(),
    }
}

fn options(at: usize) -> StoreOptions {
    StoreOptions {
        cluster: "test".parse().unwrap(),
        node: format!("node-{at}").parse().unwrap(),
        shards: vec![SHARD],
        segment_bytes: MIB,
        log_bytes_max: 16 * MIB,
        log_cache_bytes: 0,
        checkpoint_log_bytes: 2 * MIB,
        meta_cache_bytes: 1 << 16,
        space_reserve_bytes: 0,
        level_max: FormatLevel::LATEST,
        decode_change: nbd_consensus::decode_change,
        rng_seed: [7; 32],
    }
}

impl Node {
    /// Opens a replica on this disk, and forms the shard if necessary.
    fn open(disk: MemoryDisk, at: usize, replicas: usize, retention_bytes: u64) -> Self {
        let store = NodeStore::open(Arc::new(disk.clone()), options(at)).unwrap();
        let NodeStore { log, log_reader, segments, mut checkpointer, mut shards, space, .. } =
            store;
        let RecoveredShard { writer, reader, mut raft, formation: formed, .. } = shards.remove(0);
        if formed.is_none() {
            checkpointer.form(SHARD, &formation(at, replicas)).unwrap();
            raft.membership = writer.membership();
        }
        let mut config = GroupConfig::new(SHARD, id(at));
        config.election_ticks_jitter = false;
        config.election_ticks_extra = 4 * u32::try_from(at).unwrap();
        config.restarted = formed.is_some();
        config.cache_bytes_max = 2000;
        // Unknown commands pass, as if a later release had stored them.
        config.verify_payload = |data| match nbd_model::verify_entry(data) {
            Err(nbd_model::EntryDefect::Unknown(_)) => Ok(()),
            verified => verified,
        };
        let replica = ShardReplica::new(config, writer, raft, retention_bytes).unwrap();
        Self {
            peers: reader.replicas(),
            disk,
            space,
            replica,
            reader,
            checkpointer,
            segments,
            log,
            log_reader,
            log_writes: VecDeque::new(),
            damaged: None,
            damaged_reads: 0,
            checkpoint_wanted: false,
            unknown_entries: Vec::new(),
            read_backs: VecDeque::new(),
            fetches: VecDeque::new(),
            saves: VecDeque::new(),
            answers: BTreeMap::new(),
            offered: None,
            install: None,
        }
    }

    /// Makes a write durable.
    pub(crate) fn write(&mut self, write: &LogWrite) -> Persisted {
        self.try_write(write).unwrap()
    }

    fn try_write(&mut self, write: &LogWrite) -> Result<Persisted, AppendError> {
        let records: Vec<_> = write.records(SHARD).collect();
        let positions = if records.is_empty() { Vec::new() } else { self.log.append(&records)? };
        Ok(write.persisted(&self.log, &mut positions.into_iter()))
    }

    /// The entries before the first damaged one.
    fn read_intact(&mut self, places: &[EntryLocation]) -> Vec<Entry> {
        let damaged = places.iter().position(|location| Some(location.index) == self.damaged);
        self.damaged_reads += usize::from(damaged.is_some());
        self.read(&places[..damaged.unwrap_or(places.len())])
    }

    fn read(&self, places: &[EntryLocation]) -> Vec<Entry> {
        let entry = |location: &EntryLocation| {
            let mut data = BytesMut::zeroed(location.len);
            self.log_reader.read(location.position, &mut data).ok()?;
            assert_eq!(crc32c(&data), location.crc);
            let (index, term, kind) = (location.index, location.term, raft_kind(location.kind));
            Some(Entry { index, term, kind, data: data.freeze() })
        };
        places.iter().map(entry).collect::<Option<_>>().unwrap_or_default()
    }
}

impl Cluster {
    /// The Raft state that a replica would recover after a power loss now.
    pub(crate) fn after_crash(&self, at: usize) -> RaftRecovered {
        let store = NodeStore::open(Arc::new(self.copy_of(at)), options(at)).unwrap();
        store.shards.into_iter().next().unwrap().raft
    }

    /// A copy of a replica's data directory.
    pub(crate) fn copy_of(&self, at: usize) -> MemoryDisk {
        self.nodes[at].disk.after_crash_as(CrashStyle::Clean, 0)
    }

    /// Restarts a replica with this data directory.
    pub(crate) fn restore(&mut self, at: usize, disk: MemoryDisk) {
        self.nodes[at] = Node::open(disk, at, self.nodes.len(), 1 << 20);
    }

    pub(crate) fn new(replicas: usize, retention_bytes: u64) -> Self {
        let node = |at| Node::open(MemoryDisk::new(at as u64), at, replicas, retention_bytes);
        let nodes = (0..replicas).map(node).collect();
        Self {
            nodes,
            network: VecDeque::new(),
            cut: BTreeSet::new(),
            small_mtu: BTreeSet::new(),
            now: 1_000_000_000,
            fetches: 0,
            hung: BTreeSet::new(),
            disk_ticks: BTreeMap::new(),
            delivered: BTreeMap::new(),
            sent: BTreeMap::new(),
        }
    }

    /// A cluster whose first replica leads.
    pub(crate) fn with_leader(replicas: usize, retention_bytes: u64) -> Self {
        let mut cluster = Self::new(replicas, retention_bytes);
        cluster.run(15);
        assert_eq!(cluster.leader(), Some(0));
        cluster
    }

    /// A cluster whose first replica leads, and whose last replica is a learner.
    pub(crate) fn with_learner(voters: usize) -> Self {
        let mut cluster = Self::new(voters + 1, MIB);
        let membership = Membership::new((0..voters).map(id), [id(voters)]).unwrap();
        for at in 0..=voters {
            cluster.form_anew(at, |formation| formation.membership = membership.clone());
        }
        cluster.run(40);
        assert_eq!(cluster.leader(), Some(0));
        cluster
    }

    /// Gives a replica an empty disk, and a formation that `change` has adapted.
    pub(crate) fn form_anew(&mut self, at: usize, change: impl FnOnce(&mut Formation)) {
        let disk = MemoryDisk::new(at as u64);
        let mut store = NodeStore::open(Arc::new(disk.clone()), options(at)).unwrap();
        let mut formed = formation(at, self.nodes.len());
        change(&mut formed);
        store.checkpointer.form(SHARD, &formed).unwrap();
        drop(store);
        self.restore(at, disk);
    }

    pub(crate) fn leader(&self) -> Option<usize> {
        let leads = |at: &usize| self.nodes[*at].replica.summary().role == Role::Leader;
        (0..self.nodes.len()).filter(leads).max_by_key(|at| self.nodes[*at].replica.summary().term)
    }

    pub(crate) fn step(&mut self, at: usize, event: ReplicaEvent<Tag>) {
        let mut actions = Actions::default();
        let node = &mut self.nodes[at];
        node.replica.step(Timestamp(self.now), event, &mut actions);
        let due = self.now / TICK_NANOS + self.disk_ticks.get(&at).copied().unwrap_or(0);
        node.log_writes.extend(actions.log_writes.into_iter().map(|write| (due, write)));
        node.checkpoint_wanted |= actions.checkpoint_wanted;
        node.unknown_entries.extend(actions.unknown_entry);
        node.read_backs.extend(actions.read_back);
        if let Some(LogTail { applied, from }) = actions.log_tail {
            node.segments.set_tail_start(SHARD, applied, from);
        }
        node.fetches.extend(actions.fetch);
        node.saves.extend(actions.save);
        for (tag, answer) in actions.answers {
            assert_eq!(node.answers.insert(tag, answer), None, "{tag} is answered twice");
        }
        if actions.snapshot_offered.is_some() {
            node.offered = actions.snapshot_offered;
        }
        if actions.install.is_some() {
            node.install = actions.install;
        }
        if actions.membership_changed {
            node.peers = node.reader.replicas();
        }
        if let Some(above) = actions.keep_above {
            node.segments.retain(SHARD, above);
        }
        self.send(at, actions.send);
    }

    pub(crate) fn send(&mut self, at: usize, messages: Vec<OutMessage>) {
        *self.sent.entry(at).or_default() += messages.len();
        if !self.cut.contains(&at) {
            self.network.extend(messages.into_iter().map(|message| (at, message)));
        }
    }

    pub(crate) fn propose(&mut self, at: usize, commands: Vec<(Bytes, Tag)>) {
        self.step(at, ReplicaEvent::Propose(commands));
    }

    /// Makes the oldest append of a replica durable.
    pub(crate) fn persist(&mut self, at: usize) -> bool {
        let (node, tick) = (&mut self.nodes[at], self.now / TICK_NANOS);
        if self.hung.contains(&at) {
            return false;
        }
        let Some((_, write)) = node.log_writes.pop_front_if(|(due, _)| *due <= tick) else {
            return false;
        };
        let persisted = match node.try_write(&write) {
            // The service's log thread also waits for a checkpoint.
            Err(AppendError::Full) => {
                self.checkpoint(at);
                self.nodes[at].write(&write)
            }
            written => written.unwrap(),
        };
        self.send(at, write.acks);
        self.step(at, ReplicaEvent::Persisted(persisted));
        true
    }

    /// Runs all pending work without advancing time.
    pub(crate) fn settle(&mut self) {
        loop {
            let mut busy = false;
            while let Some((_, message)) = self.network.pop_front() {
                busy = true;
                let to = usize::try_from(message.to.get()).unwrap() - 1;
                let bytes = message.bytes.to_bytes();
                let is_too_large = self.small_mtu.contains(&to) && bytes.len() > 4096;
                if !self.cut.contains(&to) && !is_too_large {
                    self.delivered.entry(to).or_default().push(bytes.clone());
                    self.step(to, ReplicaEvent::Message(bytes));
                }
            }
            for at in 0..self.nodes.len() {
                busy |= self.persist(at);
                if let Some(plan) = self.nodes[at].fetches.pop_front() {
                    let mut entries = self.nodes[at].read_intact(&plan.locations);
                    if entries.is_empty() {
                        let saved = self.nodes[at].replica.backlog().read(plan.first);
                        entries = from_backlog(saved.unwrap_or_default());
                    }
                    self.fetches += usize::from(!entries.is_empty());
                    self.step(at, ReplicaEvent::Fetched { first: plan.first, entries });
                    busy = true;
                }
                if let Some(entries) = self.nodes[at].saves.pop_front() {
                    let is_ok = self.nodes[at].replica.backlog().save(&entries).is_ok();
                    self.step(at, ReplicaEvent::Saved { is_ok });
                    busy = true;
                }
                if let Some(places) = self.nodes[at].read_backs.pop_front() {
                    let entries = self.nodes[at].read(&places);
                    self.step(at, ReplicaEvent::ReadBack(entries));
                    busy = true;
                }
                if std::mem::take(&mut self.nodes[at].checkpoint_wanted) {
                    self.checkpoint(at);
                    busy = true;
                }
            }
            if !busy {
                return;
            }
        }
    }

    pub(crate) fn run(&mut self, ticks: usize) {
        for _ in 0..ticks {
            self.now += TICK_NANOS;
            for at in 0..self.nodes.len() {
                self.step(at, ReplicaEvent::Tick);
            }
            self.settle();
        }
    }

    /// Takes a checkpoint of a replica and notifies the replica.
    pub(crate) fn checkpoint(&mut self, at: usize) {
        let checkpoint = self.take_checkpoint(at);
        self.step(at, ReplicaEvent::Checkpointed(checkpoint));
    }

    /// Takes a checkpoint of a replica.
    pub(crate) fn take_checkpoint(&mut self, at: usize) -> Checkpointed {
        let node = &mut self.nodes[at];
        node.checkpointer.run().unwrap();
        let snapshot = node.reader.stored().snapshot().unwrap();
        let (applied, term) = (snapshot.applied, snapshot.applied_term);
        let first_kept = node.segments.first_kept(SHARD).unwrap_or_else(|| applied.next());
        let blocks_log = node.segments.is_blocked_by(SHARD);
        Checkpointed { applied, term, first_kept, blocks_log }
    }

    /// Copies the checkpointed chunks of `from` that `to` lacks, and returns the matching snapshot.
    pub(crate) fn copy_chunks(&mut self, from: usize, to: usize) -> ShardSnapshot {
        let since = self.nodes[to].replica.applied();
        self.nodes[to].checkpointer.run().unwrap();
        let reader = self.nodes[from].reader.clone();
        let source = reader.stored();
        let snapshot = source.snapshot().unwrap();
        self.step(from, ReplicaEvent::Copying { peer: id(to), upto: snapshot.applied });
        let page = source.manifest(since, None, 1000).unwrap();
        let image = |stamp: &nbd_store::ChunkVersion| {
            source.read_chunk(stamp.volume, stamp.chunk).unwrap().unwrap()
        };
        let images: Vec<_> = page.chunks.iter().map(image).collect();
        let (checkpointer, upto) = (&mut self.nodes[to].checkpointer, snapshot.applied);
        checkpointer.write_chunks(SHARD, upto, images).unwrap();
        assert_eq!(page.next, None);
        checkpointer.remove_absent(SHARD, upto, None, None, &page.present).unwrap();
        snapshot
    }
}
