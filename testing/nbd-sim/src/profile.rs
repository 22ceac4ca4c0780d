//! The parameters of a run: cluster size, workload, and the kinds and rates of faults.

mod situations;
mod snapshots;

use std::collections::BTreeMap;

use nbd_consensus::ReadMode;
use rand::RngExt;
use rand::rngs::StdRng;

pub use self::snapshots::SnapshotProfile;
use crate::random::{Draw, Purpose, Streams};
use crate::time::{MILLISECOND, Nanos, SECOND};

/// Sectors in one piece of a large read in production: 1 MiB.
const PIECE_SECTORS: u64 = 2_048;

/// A fault or an administrative operation that is injected periodically.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FaultKind {
    /// Some hosts cannot reach some others; both ways or one way.
    Partition,
    /// A leader is cut off from its followers, but not from the front end on its own node. The
    /// followers may consider the leader dead. Leases must keep reads correct.
    CutLeader,
    /// Like `CutLeader`, but one follower's election timer is about to expire. The other followers
    /// lose power and restart at once.
    CornerLeader,
    /// A leader is cut off from all other hosts right after a majority has renewed its lease. The
    /// lease then has its maximum remaining time, and followers receive nothing after the renewal.
    CutAfterRound,
    /// A leader pauses for longer than its lease, and its connections break.
    PauseLeader,
    /// A node loses power, and restarts.
    Crash,
    /// A node loses power in the middle of a checkpoint, and restarts.
    CrashInCheckpoint,
    /// Every node loses power at once.
    Blackout,
    /// A host pauses for a while.
    Pause,
    /// Connections between two live hosts break.
    Reset,
    /// A client's connection to its front end breaks.
    Disconnect,
    /// A load balancer crashes, which disconnects its clients, and restarts.
    FrontCrash,
    /// Leadership is handed over.
    Transfer,
    /// A follower is cut off for a while. Soon after it returns, leadership moves to another
    /// follower, and then to the returned one.
    Strand,
    /// A sync of a node's disk fails.
    FailedSync,
    /// A node's disk is almost full for a while.
    FullDisk,
    /// A node's disk stores nothing for some seconds, and returns no error.
    HungDisk,
    /// A bit flips in a node's data file.
    BitFlip,
    /// A node loses its disk, and rejoins.
    Wipe,
    /// A volume shrinks and grows back while clients use it.
    Resize,
    /// A volume is deleted by force while clients use it, and is recreated under the same name.
    Recreate,
    /// The leader's disk hangs for some seconds. The other disks work, so writes must still
    /// complete.
    HungLeader,
    /// A node loses power. One read during its recovery returns a flipped bit.
    Misread,
    /// An entry in the leader's log is damaged just when a follower needs it.
    DamagedLog,
    /// A node loses its disk. As soon as the leader reports the replacement replica as a voter, the
    /// leader loses its disk too.
    WipeAgain,
    /// A follower is cut off for so long that it may need a resync. The first messages that it
    /// misses may arrive long after its return, as from the buffers of an old connection.
    Absence,
    /// Other shards keep the log of one node busy, so that each write waits for theirs.
    BusyDisk,
    /// An operator removes a voter, preferably while a replica copies data. The node then rejoins.
    RemoveVoter,
    /// All links between nodes fail. Those of one node work only during its pre-votes, so its term
    /// rises unnoticed. This node returns long after the others.
    FlappingLink,
    /// A node gets a new disk, even while another node is away. Its new replica may then lead.
    Replace,
    /// The leader loses its disk while a follower copies from it. The other nodes may lose power,
    /// and thus forget how far the log is committed.
    WipeSource,
    /// Some disks need up to seconds for each sync and read, until all faults end. Without other
    /// faults, the leader also stops, or its links drop large messages.
    SickParts,
}

impl FaultKind {
    /// The kinds that random profiles draw from. Adding a kind would change the run of every known
    /// seed.
    pub const ALL: [Self; 20] = [
        Self::Partition,
        Self::CutLeader,
        Self::CornerLeader,
        Self::CutAfterRound,
        Self::PauseLeader,
        Self::Crash,
        Self::CrashInCheckpoint,
        Self::Blackout,
        Self::Pause,
        Self::Reset,
        Self::Disconnect,
        Self::FrontCrash,
        Self::Transfer,
        Self::Strand,
        Self::FailedSync,
        Self::FullDisk,
        Self::BitFlip,
        Self::Wipe,
        Self::Resize,
        Self::Recreate,
    ];

    /// The default mean time between two faults of this kind.
    const fn mean_interval(self) -> Nanos {
        match self {
            Self::WipeSource => 30 * MILLISECOND,
            Self::Pause | Self::Reset | Self::Transfer => 700 * MILLISECOND,
            Self::Partition | Self::Crash | Self::Disconnect => SECOND,
            Self::CutLeader | Self::CornerLeader | Self::CutAfterRound | Self::PauseLeader => {
                1_500 * MILLISECOND
            }
            Self::CrashInCheckpoint | Self::Strand | Self::Resize | Self::Recreate => SECOND,
            Self::HungLeader | Self::Misread | Self::DamagedLog | Self::WipeAgain => SECOND,
            Self::BusyDisk | Self::RemoveVoter | Self::FlappingLink => 300 * MILLISECOND,
            Self::Absence | Self::Replace | Self::SickParts => 1_500 * MILLISECOND,
            Self::BitFlip | Self::FrontCrash | Self::FailedSync => 2 * SECOND,
            Self::FullDisk | Self::HungDisk | Self::Blackout | Self::Wipe => 3 * SECOND,
        }
    }
}

/// How the rates of nodes' clocks differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Drift {
    /// All clocks run at the true rate.
    None,
    /// Each clock has a random rate within the drift bound.
    Any,
    /// One clock is as slow as the bound allows, and the others are as fast. This is the worst case
    /// for a lease of the slow node.
    Opposed,
}

/// Where the requests of clients go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Most requests start in the hot sectors.
    Hot,
    /// Requests go to two neighbouring chunks, and soon move on to others.
    Wandering,
    /// Requests go to the first blocks of chunks, and half of the mutations are trims. The trim of
    /// one block then often frees a chunk.
    Sparse,
}

/// Latency and reliability of the network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkProfile {
    /// Probability that a message is lost, in parts per million.
    pub loss_ppm: u32,
    /// Probability that a message is duplicated, in parts per million.
    pub duplicate_ppm: u32,
    /// Probability that a bit flips in a payload of a Raft message, in parts per million. The
    /// transport does not notice it, as if the bit had flipped in the sender's memory.
    pub damage_ppm: u32,
    /// Minimum one-way delay.
    pub delay_min: Nanos,
    /// Maximum one-way delay, excluding spikes.
    pub delay_max: Nanos,
    /// Probability of an extra delay of up to `spike_max`, in parts per million.
    pub spike_ppm: u32,
    /// Longest extra delay.
    pub spike_max: Nanos,
}

/// Latency of the disks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskProfile {
    /// Minimum latency of a log write.
    pub write_min: Nanos,
    /// Maximum latency of a log write, excluding stalls.
    pub write_max: Nanos,
    /// Probability that a write stalls for up to `stall_max`, in parts per million.
    pub stall_ppm: u32,
    pub stall_max: Nanos,
    /// Maximum latency of a read.
    pub read_max: Nanos,
}

/// The parameters of one run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Profile {
    /// Nodes, each with a replica of every shard.
    pub nodes: usize,
    /// Number of load balancers. Each node also has a front end.
    pub balancers: usize,
    pub shards: u32,
    /// Number of volumes, assigned to the shards round-robin.
    pub volumes: usize,
    /// Size of a volume, in sectors. A multiple of 8.
    pub sectors: u64,
    /// Most requests start in the first `hot_sectors` sectors.
    pub hot_sectors: u64,
    pub access: Access,
    pub clients: usize,
    /// Number of clients that only read.
    pub readers: usize,
    /// Clients compete for their volume as single writers.
    pub single_writers: bool,
    /// Clients are the hosts of a virtual machine, and wait in the queue of writers.
    pub migrates: bool,
    /// Probability that a client connects to a node instead of a load balancer, in parts per
    /// million.
    pub at_nodes_ppm: u32,
    /// Total number of requests of all clients.
    pub operations: u32,
    /// Clients continue after the faults end, until every replica has caught up.
    pub steady_load: bool,
    /// Bits flip on all nodes, so that all copies of a block can be damaged.
    pub flips_everywhere: bool,
    /// Maximum number of in-flight requests of a client.
    pub depth: usize,
    /// Maximum pause between two requests of a client.
    pub think_max: Nanos,
    /// Probability that a request is a read, in parts per million. Most others are writes.
    pub reads_ppm: u32,
    /// Probability that a request may be long, in parts per million.
    pub long_writes_ppm: u32,
    /// Probability that a write is extended to whole chunks, in parts per million. Only runs with
    /// such writes reach the format level of direct writes.
    pub large_writes_ppm: u32,
    /// The most chunks by which a write is extended. The write must fit into half a segment.
    pub large_write_chunks_max: u64,
    /// Size of a log segment. The sizes of entries, logs and disks are in proportion to it.
    pub segment_bytes: u64,
    /// Probability that a mutation trims a whole chunk, in parts per million.
    pub chunk_trims_ppm: u32,
    /// Leaders answer reads in pieces that end at multiples of this number of sectors.
    pub piece_sectors: u64,
    /// Read modes, assigned to the nodes round-robin.
    pub read_modes: Vec<ReadMode>,
    /// All reads may use the lease. Otherwise only exclusive sessions do, as in the service's read
    /// mode `exclusive`.
    pub shares_lease: bool,
    /// Front ends read from the follower on their machine. Each load balancer is beside a node.
    pub local_reads: bool,
    /// The clock of a paused leader stops, as in a virtual machine.
    pub stops_clocks: bool,
    /// How clocks differ in rate.
    pub drift: Drift,
    /// Bytes of log entries that nodes keep in memory.
    pub log_cache_bytes: usize,
    /// Bytes of log kept for lagging followers, assigned to the nodes round-robin.
    pub retention_bytes: Vec<u64>,
    /// The limit for the backlogs of each node; 0 turns them off.
    pub backlog_bytes: u64,
    /// Mean time between two checkpoints of a node.
    pub checkpoint_interval: Nanos,
    /// Maximum delay of one resync step at either end: a lookup, or the wait for the checkpoint
    /// thread.
    pub transfer_delay_max: Nanos,
    /// Chunks in one manifest page of a resync.
    pub page_chunks: usize,
    /// Probability that fetched chunks find no space while faults happen, in parts per million.
    pub fetch_no_space_ppm: u32,
    /// `None` in runs that take no snapshots.
    pub snapshots: Option<SnapshotProfile>,
    /// A further user takes snapshots of several volumes at one instant.
    pub takes_groups: bool,
    pub network: NetworkProfile,
    pub disk: DiskProfile,
    /// The enabled faults, each with its mean interval.
    pub faults: BTreeMap<FaultKind, Nanos>,
}

impl Profile {
    /// Draws the random profile of a seed.
    #[must_use]
    pub fn draw(seed: u64) -> Self {
        let mut rng = Streams::new(seed).of(Purpose::Profile);
        let mut profile = Self::calm(&mut rng);
        // Runs with a few kinds of faults reach deeper states than runs with all kinds.
        let kinds = rng.random_range(0..=5);
        for _ in 0..kinds {
            let kind = FaultKind::ALL[rng.random_range(0..FaultKind::ALL.len())];
            let mean = kind.mean_interval();
            profile.faults.insert(kind, rng.span(mean / 3, mean * 2));
        }
        if rng.chance(500_000) {
            profile.network.loss_ppm = rng.random_range(0..100_000);
            profile.network.duplicate_ppm = rng.random_range(0..50_000);
        }
        if rng.chance(400_000) {
            profile.network.spike_ppm = rng.random_range(0..100_000);
            profile.network.spike_max = rng.span(MILLISECOND, 400 * MILLISECOND);
        }
        if rng.chance(400_000) {
            profile.disk.stall_ppm = rng.random_range(0..50_000);
        }
        if rng.chance(500_000) {
            profile.split_reads(&mut rng);
        }
        if seed % 16 == 9 {
            profile.add_situation("sick", &mut rng);
        } else {
            profile.maybe_add_situation(&mut rng);
        }
        if seed % 8 == 6 {
            profile.local_reads = true;
            // A single writer does not follow its volume to a successor.
            profile.single_writers = !profile.faults.contains_key(&FaultKind::Recreate);
        }
        if seed % 4 == 2 {
            profile.backlog_bytes = 2 * profile.segment_bytes;
        }
        profile.maybe_add_snapshots(seed);
        profile
    }

    /// Splits reads into small pieces, so that attachments are lost in the middle of reads.
    fn split_reads(&mut self, rng: &mut StdRng) {
        self.piece_sectors = rng.random_range(1..=8);
    }

    /// Draws a profile without faults.
    #[must_use]
    pub fn calm(rng: &mut StdRng) -> Self {
        let nodes = [3, 3, 3, 3, 4, 5][rng.random_range(0..6)];
        let shards = if rng.chance(150_000) { 2 } else { 1 };
        let sectors = 8 * rng.random_range(2..=64_u64);
        let delay_min = rng.span(20_000, MILLISECOND);
        Self {
            nodes,
            balancers: rng.random_range(1..=2),
            shards,
            volumes: rng.random_range(1..=2).max(shards as usize),
            sectors,
            hot_sectors: rng.random_range(4..=48).min(sectors),
            access: Access::Hot,
            clients: rng.random_range(2..=4),
            readers: 0,
            single_writers: false,
            migrates: false,
            at_nodes_ppm: 300_000,
            operations: rng.random_range(80..=300),
            steady_load: false,
            flips_everywhere: false,
            depth: rng.random_range(1..=4),
            think_max: rng.span(MILLISECOND, 60 * MILLISECOND),
            reads_ppm: rng.random_range(200_000..=700_000),
            long_writes_ppm: if rng.chance(200_000) { 400_000 } else { 30_000 },
            large_writes_ppm: 0,
            large_write_chunks_max: 6,
            segment_bytes: 1 << 20,
            chunk_trims_ppm: 0,
            piece_sectors: PIECE_SECTORS,
            read_modes: vec![if rng.chance(200_000) { ReadMode::Quorum } else { ReadMode::Lease }],
            shares_lease: true,
            local_reads: false,
            stops_clocks: false,
            drift: if rng.chance(700_000) { Drift::Any } else { Drift::None },
            log_cache_bytes: if rng.chance(500_000) { 0 } else { 1 << 20 },
            retention_bytes: vec![[0, 64 << 10, 1 << 20][rng.random_range(0..3)]],
            backlog_bytes: 0,
            checkpoint_interval: rng.span(30 * MILLISECOND, 2 * SECOND),
            transfer_delay_max: 3 * MILLISECOND,
            page_chunks: 2,
            fetch_no_space_ppm: 0,
            snapshots: None,
            takes_groups: false,
            network: NetworkProfile {
                loss_ppm: 0,
                duplicate_ppm: 0,
                damage_ppm: 0,
                delay_min,
                delay_max: delay_min + rng.span(0, 3 * MILLISECOND),
                spike_ppm: 0,
                spike_max: 0,
            },
            disk: DiskProfile {
                write_min: rng.span(30_000, 500_000),
                write_max: rng.span(500_000, 4 * MILLISECOND),
                stall_ppm: 0,
                stall_max: 300 * MILLISECOND,
                read_max: rng.span(50_000, 2 * MILLISECOND),
            },
            faults: BTreeMap::new(),
        }
    }
}

impl Profile {
    /// The names that [`Self::named`] accepts.
    pub const NAMES: [&'static str; 40] = [
        "calm",
        "elections",
        "cut",
        "corner",
        "leases",
        "pauses",
        "migrations",
        "sessions",
        "checkpoints",
        "log",
        "transfers",
        "trims",
        "volumes",
        "disks",
        "modes",
        "hangs",
        "misreads",
        "damages",
        "successors",
        "payloads",
        "holes",
        "steady",
        "busy",
        "removals",
        "returns",
        "queues",
        "losses",
        "writers",
        "hosts",
        "snapshots",
        "histories",
        "flattens",
        "crowded",
        "sources",
        "direct",
        "megabytes",
        "backlogs",
        "groups",
        "followers",
        "sick",
    ];

    /// Returns a profile that focuses on one scenario. The seed determines the other parameters.
    ///
    /// | name | scenario |
    /// | --- | --- |
    /// | `calm` | no faults |
    /// | `elections` | elections while nodes lose power |
    /// | `cut` | reads while the leader is cut off |
    /// | `corner` | reads while the leader is cut off and followers restart |
    /// | `pauses` | reads while the leader is paused |
    /// | `migrations` | like `pauses`, but the leader's clock stops; the read mode is `exclusive` |
    /// | `leases` | a new leader right at the end of a lease |
    /// | `sessions` | sessions that reattach |
    /// | `checkpoints` | power loss during checkpoints |
    /// | `log` | recycling of log segments |
    /// | `transfers` | resyncs that the log overtakes |
    /// | `trims` | a few chunks are trimmed and written again while a replica copies them |
    /// | `volumes` | resizing and deleting volumes, also while a replica is away |
    /// | `disks` | hung disks |
    /// | `modes` | nodes with different read modes |
    /// | `hangs` | only the leader's disk hangs |
    /// | `misreads` | flipped bits in reads during recovery |
    /// | `damages` | damaged entries that followers need |
    /// | `successors` | replicas that are replaced in quick succession |
    /// | `payloads` | payloads are damaged on their way to followers |
    /// | `holes` | trims of single blocks free chunks while a replica copies them |
    /// | `steady` | replicas catch up while clients keep writing |
    /// | `busy` | like `steady`, while other shards keep one log busy |
    /// | `removals` | an operator removes voters while a replica copies data |
    /// | `returns` | a replica returns with a later term, and others were replaced meanwhile |
    /// | `queues` | disks hang while connections break |
    /// | `losses` | all copies of some blocks are damaged while a replica needs a resync |
    /// | `writers` | single writers compete for one volume through different front ends |
    /// | `hosts` | a virtual machine migrates beside fences; the read mode is `exclusive` |
    /// | `snapshots` | many snapshots and clones while nodes lose power in checkpoints |
    /// | `histories` | snapshots and clones come and go while a replica copies them |
    /// | `flattens` | clones are flattened during resyncs, which the log may overtake |
    /// | `crowded` | like `histories` or `flattens`, and resyncs often find their disk full |
    /// | `sources` | like `histories` or `flattens`, and the source of a resync loses its disk |
    /// | `direct` | large and small writes while nodes lose power, and followers lag |
    /// | `megabytes` | like `direct`, with writes of up to 1 MiB |
    /// | `backlogs` | absent and new replicas replay backlogs, while leaders change and disks fill |
    /// | `followers` | single writers read from followers that lag or resync, and are replaced |
    /// | `sick` | leaders are lost while disks stay slow |
    /// | `groups` | cuts across shards, whose calls arrive late, twice or never |
    #[must_use]
    pub fn named(name: &str, seed: u64) -> Option<Self> {
        let mut rng = Streams::new(seed).of(Purpose::Profile);
        let mut profile = Self::calm(&mut rng);
        let faults: &[(FaultKind, Nanos)] = match name {
            "calm" => &[],
            "elections" => {
                profile.disk.write_max = rng.span(MILLISECOND, 15 * MILLISECOND);
                profile.network.loss_ppm = 50_000;
                &[
                    (FaultKind::Crash, 250 * MILLISECOND),
                    (FaultKind::CornerLeader, 1_500 * MILLISECOND),
                    (FaultKind::Blackout, 1_500 * MILLISECOND),
                    (FaultKind::Transfer, 500 * MILLISECOND),
                ]
            }
            "cut" | "corner" | "pauses" => {
                profile.stress_leases(&mut rng);
                match name {
                    "cut" => &[(FaultKind::CutLeader, 1_200 * MILLISECOND)],
                    "corner" => &[(FaultKind::CornerLeader, 1_800 * MILLISECOND)],
                    _ => &[(FaultKind::PauseLeader, 1_200 * MILLISECOND)],
                }
            }
            "migrations" => {
                profile.stress_leases(&mut rng);
                (profile.stops_clocks, profile.shares_lease) = (true, false);
                (profile.single_writers, profile.operations) = (seed.is_multiple_of(2), 2_000);
                &[(FaultKind::PauseLeader, 1_200 * MILLISECOND)]
            }
            "leases" => {
                profile.stress_lease_expiry(&mut rng);
                &[(FaultKind::CutAfterRound, 700 * MILLISECOND)]
            }
            "sessions" => {
                (profile.hot_sectors, profile.reads_ppm) = (4, 400_000);
                profile.think_max = 8 * MILLISECOND;
                profile.split_reads(&mut rng);
                &[
                    (FaultKind::Reset, 120 * MILLISECOND),
                    (FaultKind::Transfer, 500 * MILLISECOND),
                    (FaultKind::Partition, 700 * MILLISECOND),
                    (FaultKind::Disconnect, 600 * MILLISECOND),
                    (FaultKind::FrontCrash, 900 * MILLISECOND),
                ]
            }
            "checkpoints" => {
                profile.sectors = 512;
                profile.hot_sectors = 500;
                profile.reads_ppm = 200_000;
                profile.checkpoint_interval = rng.span(50 * MILLISECOND, 200 * MILLISECOND);
                &[(FaultKind::CrashInCheckpoint, 250 * MILLISECOND)]
            }
            "log" => {
                profile.sectors = 512;
                profile.hot_sectors = 500;
                (profile.clients, profile.depth, profile.operations) = (4, 4, 500);
                (profile.reads_ppm, profile.long_writes_ppm) = (100_000, 700_000);
                profile.think_max = 5 * MILLISECOND;
                profile.checkpoint_interval = rng.span(400 * MILLISECOND, 1_500 * MILLISECOND);
                &[
                    (FaultKind::FailedSync, 300 * MILLISECOND),
                    (FaultKind::CrashInCheckpoint, 500 * MILLISECOND),
                ]
            }
            "transfers" => {
                profile.stress_resyncs(&mut rng);
                &[(FaultKind::Strand, 500 * MILLISECOND)]
            }
            "volumes" => {
                profile.stress_resyncs(&mut rng);
                profile.volumes = 2;
                (profile.sectors, profile.hot_sectors) = (1_024, 1_000);
                (profile.operations, profile.long_writes_ppm) = (800, 300_000);
                profile.transfer_delay_max = rng.span(MILLISECOND, 50 * MILLISECOND);
                &[
                    (FaultKind::Resize, 250 * MILLISECOND),
                    (FaultKind::Recreate, 600 * MILLISECOND),
                    (FaultKind::Strand, 900 * MILLISECOND),
                    (FaultKind::Crash, 900 * MILLISECOND),
                ]
            }
            "disks" => {
                profile.think_max = 30 * MILLISECOND;
                profile.operations = 600;
                &[(FaultKind::HungDisk, 3 * SECOND), (FaultKind::Crash, 4 * SECOND)]
            }
            "modes" => {
                profile.stress_leases(&mut rng);
                profile.read_modes = vec![ReadMode::Lease, ReadMode::Quorum, ReadMode::Quorum];
                &[(FaultKind::CutLeader, 1_200 * MILLISECOND)]
            }
            "hangs" => {
                (profile.operations, profile.think_max) = (3_000, 30 * MILLISECOND);
                &[(FaultKind::HungLeader, SECOND)]
            }
            "misreads" => {
                profile.think_max = 20 * MILLISECOND;
                profile.checkpoint_interval = rng.span(400 * MILLISECOND, 2 * SECOND);
                &[(FaultKind::Misread, 400 * MILLISECOND)]
            }
            "damages" => {
                (profile.log_cache_bytes, profile.operations) = (0, 600);
                profile.think_max = 10 * MILLISECOND;
                &[
                    (FaultKind::DamagedLog, 400 * MILLISECOND),
                    (FaultKind::Strand, 700 * MILLISECOND),
                ]
            }
            "successors" => {
                (profile.nodes, profile.shards, profile.operations) = (3, 1, 600);
                profile.think_max = 30 * MILLISECOND;
                &[(FaultKind::WipeAgain, 700 * MILLISECOND)]
            }
            "writers" | "hosts" => {
                if name == "hosts" {
                    (profile.migrates, profile.shares_lease, profile.operations) =
                        (true, false, 800);
                    profile.faults.insert(FaultKind::Recreate, 4 * SECOND);
                }
                (profile.single_writers, profile.clients, profile.balancers) =
                    (!profile.migrates, 4, 2);
                (profile.shards, profile.volumes, profile.hot_sectors) = (1, 1, 4);
                (profile.reads_ppm, profile.think_max) = (300_000, 40 * MILLISECOND);
                &[
                    (FaultKind::Disconnect, 200 * MILLISECOND),
                    (FaultKind::Pause, 500 * MILLISECOND),
                    (FaultKind::Reset, 400 * MILLISECOND),
                    (FaultKind::Transfer, 700 * MILLISECOND),
                    (FaultKind::FrontCrash, 900 * MILLISECOND),
                    (FaultKind::Crash, 1_500 * MILLISECOND),
                    (FaultKind::Strand, 1_500 * MILLISECOND),
                ]
            }
            "payloads" => {
                profile.network.damage_ppm = 100_000;
                &[(FaultKind::Transfer, 500 * MILLISECOND)]
            }
            _ => profile.add_situation(name, &mut rng).then_some(&[])?,
        };
        profile.local_reads |= (profile.single_writers || profile.migrates) && seed % 4 >= 2;
        profile.faults.extend(faults.iter().copied());
        profile.maybe_add_snapshots(seed);
        Some(profile)
    }

    /// Sends many short requests for a few sectors directly to nodes, which may be deposed leaders.
    fn stress_leases(&mut self, rng: &mut StdRng) {
        self.nodes = 3;
        (self.clients, self.volumes, self.shards) = (4, 1, 1);
        (self.hot_sectors, self.reads_ppm, self.operations) = (3, 600_000, 4_000);
        (self.depth, self.think_max, self.long_writes_ppm) = (2, 10 * MILLISECOND, 0);
        (self.read_modes, self.drift) = (vec![ReadMode::Lease], Drift::Any);
        self.at_nodes_ppm = 900_000;
        self.network.spike_ppm = if rng.random() { 100_000 } else { 0 };
        self.network.spike_max = 250 * MILLISECOND;
    }

    /// Like `stress_leases`, with maximum clock drift and a fast network and disks. The next leader
    /// then acts within a few milliseconds of the end of a lease.
    fn stress_lease_expiry(&mut self, rng: &mut StdRng) {
        self.stress_leases(rng);
        self.drift = Drift::Opposed;
        (self.clients, self.readers, self.operations) = (8, 4, 12_000);
        (self.hot_sectors, self.reads_ppm) = (2, 500_000);
        (self.depth, self.think_max) = (2, 6 * MILLISECOND);
        let delay_min = rng.span(10_000, 100_000);
        self.network.delay_min = delay_min;
        self.network.delay_max = delay_min + rng.span(0, 300_000);
        self.network.spike_ppm = 0;
        self.disk.write_min = rng.span(20_000, 100_000);
        self.disk.write_max = rng.span(100_000, 400_000);
        self.disk.read_max = rng.span(20_000, 500_000);
    }

    /// Allocates and frees many chunks, and slows resyncs. Some nodes retain a long log, and others
    /// retain none.
    fn stress_resyncs(&mut self, rng: &mut StdRng) {
        (self.nodes, self.shards, self.volumes) = (3, 1, 1);
        (self.sectors, self.hot_sectors) = (4_096, 4_000);
        (self.clients, self.depth, self.operations) = (4, 4, 1_500);
        (self.reads_ppm, self.think_max) = (200_000, 25 * MILLISECOND);
        self.chunk_trims_ppm = 120_000;
        let long = 4 << 20;
        self.retention_bytes = if rng.random() { vec![0, long] } else { vec![long, 0] };
        self.checkpoint_interval = rng.span(10 * MILLISECOND, 40 * MILLISECOND);
        self.page_chunks = if rng.random() { 8 } else { 64 };
        self.transfer_delay_max = rng.span(20 * MILLISECOND, 150 * MILLISECOND);
    }
}
