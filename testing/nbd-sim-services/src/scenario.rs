//! The shape of one simulated world, drawn from its seed.

use std::ops::RangeInclusive;
use std::time::Duration;

use nbd_sim::time::{MILLISECOND, SECOND};
use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::faults::Fault;
use crate::growth::{FOUNDERS, Room, Site};
use crate::host::Resolver;
use crate::life;
use crate::options::WorldOptions;

/// Usual duration of the fault in [`Profile::Outage`]. Longer than any pause that clients accept.
const OUTAGE: u64 = 9 * SECOND;

/// Duration of [`Fault::BrokenLink`] and [`Fault::CutOffBalancer`]. A leader permits no exit in its
/// first 35 s, and the request of a lost connection may take effect for 30 s.
const ISOLATION: u64 = 36 * SECOND;

/// Selects the faults of a world.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Profile {
    /// Overlapping faults of processes, disks and the network. No data is damaged.
    Mixed,
    /// Overlapping faults, and one node loses its disk or has damaged data.
    Damage,
    /// Overlapping faults, and an operator removes, replaces and adds replicas.
    Membership,
    /// Overlapping faults, and other programs fill the disks.
    FullDisks,
    /// One long fault. Shards that keep a majority must keep answering.
    Outage,
    /// Overlapping faults, and servers move between two releases while the format level rises.
    Upgrade,
    /// One fixed sequence of faults, with checks of its own.
    Incident,
    /// Overlapping faults, and the planner moves replicas while nodes join, die and are removed.
    /// An operator splits shards.
    Growth,
    /// Machines, disks, majorities and shards are lost one after another, and an operator follows
    /// the manual. Health must be honest, and the cluster must heal.
    Life,
    /// Overlapping faults, and virtual machines migrate between hosts.
    Migration,
    /// Overlapping faults, and a user takes snapshots of several volumes at one instant. Without
    /// `--fault`, one world in three also has all that `growth` has.
    Groups,
    /// Overlapping faults, and control APIs beside the load balancers run backups and restores.
    Jobs,
}

/// The cluster, its load and its faults. Machines are numbered from 1: nodes, load balancers, the
/// control API, and last the machine of all clients.
#[derive(Debug, Clone)]
pub(crate) struct Scenario {
    pub(crate) profile: Profile,
    pub(crate) nodes: usize,
    pub(crate) balancers: usize,
    /// The number of shards at the start.
    pub(crate) shards: usize,
    pub(crate) clients: usize,
    /// How long clients work while faults happen, in nanoseconds.
    pub(crate) duration: u64,
    pub(crate) network_delay_max: Duration,
    /// Duration of the single fault in [`Profile::Outage`], in nanoseconds.
    pub(crate) outage: u64,
    /// Mean time between two faults, in nanoseconds.
    pub(crate) fault_interval: u64,
    /// A random subset of the profile's faults. Rare combinations then dominate some worlds.
    pub(crate) faults: Vec<Fault>,
    /// Nodes are configured by host name instead of address.
    pub(crate) host_names: bool,
    /// How the resolvers of all machines behave without a fault.
    pub(crate) resolver: Resolver,
    /// Load balancers run with `--mode splice`.
    pub(crate) splice: bool,
    /// Services sample requests for traces.
    pub(crate) traces: bool,
    /// Clients also send large requests, which cause checkpoints and resyncs.
    pub(crate) large_requests: bool,
    /// A further client writes more at once than a load balancer has memory for.
    pub(crate) bursts: bool,
    /// A further user takes snapshots, clones them and rolls back to them.
    pub(crate) snapshots: bool,
    /// A further user renames and undeletes volumes, and the services keep a history.
    pub(crate) renames: bool,
    /// A further user takes groups of snapshots.
    pub(crate) groups: bool,
    /// Each shard prefers its last two nodes as leaders.
    pub(crate) preferred_leaders: bool,
    /// The size of the one disk of all nodes, if they share one.
    pub(crate) shared_disk_bytes: Option<u64>,
    /// The zone and the room of each node. Empty unless the cluster grows.
    pub(crate) sites: Vec<Site>,
    /// An operator splits shards.
    pub(crate) splits: bool,
    /// The lowest number in the names of volumes. Their hashes decide which of them a split moves.
    pub(crate) first_name: u32,
}

impl Scenario {
    /// Draws a scenario. The options replace what the seed selects.
    pub(crate) fn draw(rng: &mut StdRng, options: WorldOptions) -> Self {
        use Profile::{Damage, FullDisks, Incident, Membership, Mixed, Outage, Upgrade};
        let weighted = [
            Mixed, Mixed, Damage, Damage, Membership, FullDisks, Outage, Outage, Upgrade, Incident,
        ];
        let drawn = weighted[rng.random_range(0..weighted.len())];
        let profile = options.profile.unwrap_or(drawn);
        let groups = profile == Profile::Groups;
        let also_grows = groups && options.fault.is_none() && rng.random_ratio(1, 3);
        let profile = if also_grows { Profile::Growth } else { profile };
        let mut faults = Fault::specific_to(profile).to_vec();
        if let Some(fault) = options.fault {
            faults = vec![fault];
        } else if matches!(profile, Outage | Incident) {
            faults = vec![faults[rng.random_range(0..faults.len())]];
        } else if profile == Profile::Life {
            faults =
                (0..life::EPISODES).map(|_| faults[rng.random_range(0..faults.len())]).collect();
        } else {
            faults.extend(Fault::COMMON.into_iter().filter(|_| rng.random()));
        }
        let isolates = faults == [Fault::BrokenLink];
        let cuts_off = faults == [Fault::CutOffBalancer];
        let outage = if isolates || cuts_off { ISOLATION } else { OUTAGE };
        // An isolated node stays up while it leads another shard.
        let shards = if isolates || cuts_off { 1 } else { rng.random_range(1..=3) };
        let host_names = rng.random_bool(0.4) || faults == [Fault::LostResolver];
        let has_dead_address = rng.random_bool(0.3);
        // The waiting requests of a shard without a majority must not delay other shards.
        let bursts = matches!(faults[..], [Fault::LostMajority | Fault::SmallDisk])
            || rng.random_bool(0.1) && outage == OUTAGE;
        let duration = rng.random_range(if profile == Upgrade { 8..15 } else { 3..15 }) * SECOND;
        let mut scenario = Self {
            profile,
            // With more nodes, one node would host no replica.
            nodes: rng.random_range(3..=shards + 2),
            balancers: if cuts_off { 2 } else { rng.random_range(1..=2) },
            shards,
            clients: if isolates { 1 } else { rng.random_range(1..=4) },
            outage,
            duration: if profile == Outage { outage + 4 * SECOND } else { duration },
            network_delay_max: Duration::from_millis([0, 2, 10][rng.random_range(0..3)]),
            fault_interval: [300, 1_000, 3_000][rng.random_range(0..3)] * MILLISECOND,
            faults,
            host_names,
            resolver: if has_dead_address { Resolver::DeadAddressFirst } else { Resolver::Healthy },
            splice: rng.random_bool(0.2) && profile != Outage,
            traces: rng.random_bool(0.2),
            // Damage needs data that a checkpoint has flushed.
            large_requests: rng.random_bool(if profile == Damage { 0.6 } else { 0.3 }),
            bursts,
            snapshots: !options.no_snapshots,
            // Full disks free deleted volumes early, and the other profiles prescribe their load.
            renames: options.renames
                && matches!(profile, Mixed | Damage | Membership | Profile::Growth),
            groups,
            preferred_leaders: matches!(profile, Mixed | FullDisks) && rng.random_bool(0.3),
            shared_disk_bytes: None,
            sites: Vec::new(),
            splits: false,
            first_name: 0,
        };
        if scenario.preferred_leaders {
            // A node gets leadership only after it has been healthy for 10 s.
            scenario.duration = scenario.duration.max(14 * SECOND);
        }
        if profile == Profile::Migration {
            // This is well below the writer timeout, so that no host becomes silent.
            scenario.duration = 15 * SECOND;
        }
        if profile == Profile::Groups {
            (scenario.shards, scenario.duration) = (shards.max(2), 12 * SECOND);
            // Further faults are aimed at the cuts.
            (scenario.fault_interval, scenario.bursts) = (3 * SECOND, false);
        }
        if profile == Profile::Jobs {
            // The lease of a dead runner lasts 10 s. Further faults are aimed at the runners.
            (scenario.duration, scenario.fault_interval) = (45 * SECOND, 8 * SECOND);
            (scenario.balancers, scenario.clients) = (2, 1);
            (scenario.bursts, scenario.snapshots, scenario.large_requests) = (false, false, false);
        }
        if profile == Incident {
            scenario.fit_to_incident(rng);
        }
        if profile == Profile::Life {
            scenario.grow_to(Site::in_zones(life::ZONES), rng.random_range(1..=2));
            (scenario.balancers, scenario.splice, scenario.traces) = (1, false, false);
            (scenario.network_delay_max, scenario.first_name) = (Duration::ZERO, rng.random());
        }
        if profile == Profile::Growth {
            scenario.grow_to(Site::draw_all(rng), rng.random_range(2..=3));
            // A repair needs 18 s in which shard 0 keeps its leader.
            scenario.duration = rng.random_range(10..30) * SECOND;
            scenario.fault_interval = [1_000, 3_000, 6_000][rng.random_range(0..3)] * MILLISECOND;
            if !options.no_splits {
                (scenario.splits, scenario.first_name) = (true, rng.random_range(0..1_000_000));
                scenario.shards = rng.random_range(1..=scenario.shards);
            }
        }
        scenario
    }

    fn grow_to(&mut self, sites: Vec<Site>, shards: usize) {
        // The data of a burst would not fit on the nodes.
        (self.nodes, self.shards, self.clients, self.bursts) = (sites.len(), shards, shards, false);
        self.sites = sites;
    }

    /// Gives the cluster the shape that its incident needs.
    fn fit_to_incident(&mut self, rng: &mut StdRng) {
        let fault = self.faults[0];
        (self.shards, self.nodes) = match fault {
            Fault::LateNetwork | Fault::MovedNode | Fault::LostSuccessor => {
                (self.shards, self.nodes)
            }
            Fault::NewBalancer => (2, 4),
            Fault::TwoIsolatedNodes => (3, 5),
            _ => (1, 3),
        };
        if fault == Fault::TwoIsolatedNodes {
            // The longest world gets the lightest load.
            (self.clients, self.balancers, self.large_requests) = (1, 1, false);
        }
        if fault == Fault::SharedDisk {
            // This holds three logs, and a few MiB of data for each node. The exact size decides
            // how much the last segment leaves free.
            self.shared_disk_bytes = Some(rng.random_range(200 << 20..204 << 20));
        }
        // The incident needs to know how much data the disks hold.
        self.large_requests &= !matches!(fault, Fault::SharedDisk | Fault::ReusedSpace);
        self.splits = matches!(
            fault,
            Fault::RepeatedWrite | Fault::LateLeader | Fault::MissedSplit | Fault::LostSplit
        );
        // A spliced client loses its connection when its node stops.
        self.splice = fault == Fault::LostSuccessor && rng.random();
        self.host_names |= fault == Fault::Panic;
        self.bursts = false;
        match fault {
            Fault::BadOrders => {
                self.grow_to(Site::in_zones("abcadd"), 2);
                self.sites[4].room = Room::NoReplica;
            }
            Fault::LostFirstShard => self.grow_to(Site::in_zones("abcabc"), 2),
            Fault::UnconfirmedRemoval => self.grow_to(Site::in_zones("abca"), 2),
            Fault::FailedMove => self.grow_to(Site::in_zones("abca"), 1),
            Fault::RemovedFounders => self.grow_to(Site::in_zones("abcabc"), 1),
            Fault::MissedSplit => self.grow_to(Site::in_zones("abcab"), 2),
            _ if self.splits => self.grow_to(Site::in_zones("abc"), 2),
            _ => {}
        }
        if self.has_lasting_fault() {
            // The user of snapshots expects its requests to end within seconds.
            self.snapshots = false;
        }
        if self.is_quiet() {
            (self.clients, self.snapshots) = (0, false);
        }
    }

    /// The flags that replace the random settings of all nodes when the world begins.
    pub(crate) fn node_flags(&self) -> &'static [&'static str] {
        match self.faults[..] {
            _ if self.profile == Profile::Life => {
                &["--log-retention-bytes=0", "--checkpoint-log-bytes=1MiB", "--scrub-interval=1h"]
            }
            [Fault::SmallerLog] => &["--log-bytes-max=48MiB", "--checkpoint-log-bytes=24MiB"],
            [Fault::FullDiskInResync] => {
                &["--log-retention-bytes=0", "--checkpoint-log-bytes=1MiB"]
            }
            [Fault::LateLeader] => &["--read-mode=lease"],
            [Fault::ReadsInResync] => {
                &["--log-retention-bytes=0", "--resync-bytes-per-second=4MiB"]
            }
            [Fault::MissedSplit] => &["--log-retention-bytes=0"],
            [Fault::ReusedSpace] => &["--log-bytes-max=16MiB"],
            [Fault::SharedDisk] => &["--log-bytes-max=48MiB", "--checkpoint-log-bytes=24MiB"],
            _ => &[],
        }
    }

    pub(crate) const fn grows(&self) -> bool {
        !self.sites.is_empty()
    }

    /// The number of nodes in `cluster.toml`. The others start with `--join`.
    pub(crate) const fn founders(&self) -> usize {
        if self.grows() { FOUNDERS } else { self.nodes }
    }

    /// Whether all nodes have their data directories on one file system.
    pub(crate) const fn shares_disk(&self) -> bool {
        self.shared_disk_bytes.is_some()
    }

    /// Whether faults never overlap. Shards that keep a majority must then keep answering.
    pub(crate) const fn has_single_fault(&self) -> bool {
        matches!(self.profile, Profile::Outage | Profile::Incident)
    }

    /// Whether an isolated node may exit. All other faults end long before a leader permits that.
    pub(crate) fn isolates_nodes(&self) -> bool {
        matches!(self.faults[..], [Fault::BrokenLink | Fault::TwoIsolatedNodes])
    }

    /// Whether the usual clients cannot take part. The incident loses acknowledged writes, cuts off
    /// their load balancer, or must control the next entries of a log.
    pub(crate) fn is_quiet(&self) -> bool {
        matches!(self.faults[..], [Fault::ForkedHistory | Fault::DiscardedLog | Fault::CutOffHosts])
            || matches!(self.faults[..], [Fault::LocalReads | Fault::ReadsInResync])
            || self.faults == [Fault::LostForwarderLink]
            || self.splits && self.profile == Profile::Incident
    }

    /// Whether a sick part stays so until health names it.
    fn has_lasting_fault(&self) -> bool {
        use Fault::{BalancerBlackHole, LastingBlackHole, LastingSlowDisk, SlowElection};
        matches!(
            self.faults[..],
            [SlowElection | LastingSlowDisk | LastingBlackHole | BalancerBlackHole]
        )
    }

    pub(crate) fn has_small_disk(&self) -> bool {
        self.faults.contains(&Fault::SmallDisk)
    }

    /// The number of machines that serve NBD: nodes and load balancers.
    pub(crate) const fn servers(&self) -> usize {
        self.nodes + self.balancers
    }

    pub(crate) const fn balancer_machines(&self) -> RangeInclusive<usize> {
        self.nodes + 1..=self.servers()
    }

    pub(crate) const fn control_machine(&self) -> usize {
        self.servers() + 1
    }

    pub(crate) const fn client_machine(&self) -> usize {
        self.servers() + 2
    }

    /// The machines that host the replicas of a shard at the start.
    pub(crate) fn nodes_of(&self, shard: usize) -> [usize; 3] {
        [0, 1, 2].map(|rank| (shard + rank) % self.founders() + 1)
    }
}
