//! Chaos runs: two shards on four nodes under load, with a seeded schedule of faults.
//!
//! Each fault hits a node (often a leader), its disk or the network. Some faults overlap with a
//! second one, and some stop all nodes briefly. If clients attach through load balancers, faults
//! hit those too. The shards share two nodes, so one shard can lose its majority while the other
//! must keep serving. Between faults, a majority is always healthy.
//!
//! A run fails if a load detects an error or a process exits unexpectedly. It also fails if a shard
//! with a healthy majority has no leader for more than 3 s. At the end, all faults are healed, and
//! all data is verified through each node and load balancer. The replicas' stores must be equal.
//!
//! The seed determines the kind, length and order of the faults, and the choices of the loads. Real
//! processes are not deterministic, so runs with the same seed still differ.
//!
//! - `kind`: the kinds of faults. `plan`: the parameters of one fault. `inject`: fault injection.
//! - `disks`: file systems that can hang. `loads`: one load for each shard.
//! - `leaders`: checks that each shard has a leader. `report`: the final table.

mod disks;
mod inject;
mod kind;
mod leaders;
mod loads;
mod plan;
mod report;

use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use rand::SeedableRng as _;
use rand::rngs::StdRng;

use nbd_testkit::load::LoadOptions;
use nbd_testkit::{Cluster, ServerProcess, Target};

use self::kind::FaultKind;
use self::leaders::LeaderMonitor;
use self::loads::Loads;
use self::plan::FaultPlan;

pub use self::disks::Disks;
pub use self::report::Report;

const NODES: usize = 4;

/// The node indexes of each shard. The first and the last node host only one shard each.
const SHARDS: [[usize; 3]; 2] = [[0, 1, 2], [1, 2, 3]];

/// Small limits cause checkpoints, log recycling and resyncs within a one-minute run. A resync is
/// slow enough to overlap with writes and trims. The shutdown deadline is short because a node
/// without a majority cannot finish its in-flight requests.
const FLAGS: [&str; 6] = [
    "--shutdown-deadline=2s",
    "--log-segment-bytes=4MiB",
    "--log-bytes-max=32MiB",
    "--checkpoint-log-bytes=4MiB",
    "--log-cache-bytes=4MiB",
    "--resync-bytes-per-second=16MiB",
];

/// The clients never disconnect, so a stopping load balancer always waits for the whole deadline.
const DRAIN: &str = "--drain-deadline=1s";

/// Replies that each client must receive after a fault before the next fault starts.
const ANSWERS_BETWEEN: u64 = 3;

/// Replies that each client must receive after the last fault.
const ANSWERS_AT_END: u64 = 50;

/// Timeout for a wiped replica to become a voter, and for all replicas of a shard to converge.
const RESYNC_TIMEOUT: Duration = Duration::from_secs(60);

/// Settings of a chaos run.
#[derive(Debug, Clone)]
pub struct ChaosOptions {
    /// Seed of the fault schedule and the loads.
    pub seed: u64,
    /// How long faults are injected.
    pub duration: Duration,
    /// The load on each shard. Its volume name is the prefix of the actual volume names.
    pub load: LoadOptions,
    /// Number of load balancers. With 0, clients attach directly to the nodes.
    pub balancers: usize,
    /// The `nbd-replica` to run; `nbd-lb` must be in the same directory. By default, both are built
    /// from this workspace.
    pub program: Option<PathBuf>,
    /// Where the nodes keep their data. Default: the system's directory for temporary files.
    pub directory: Option<PathBuf>,
}

/// A completed fault.
#[derive(Debug, Clone)]
struct FaultRecord {
    kind: FaultKind,
    leader: bool,
    /// Whether a second node failed during the fault.
    second: bool,
    /// Names of the affected processes, whose clients are expected to stall.
    victims: Vec<String>,
    begin: Instant,
    /// Time from the end of the fault until every load thread received replies again.
    recovery: Duration,
}

/// Runs the schedule to its end.
///
/// # Errors
/// Describes the first failure.
///
/// # Panics
/// If a node does not start, or the replicas do not serve or become equal in time.
pub fn run(options: &ChaosOptions) -> Result<Report, String> {
    let mut chaos = Chaos::start(options);
    while chaos.started.elapsed() < options.duration {
        let plan = FaultPlan::draw(&mut chaos.random, options.balancers > 0);
        chaos.fault(&plan)?;
    }
    chaos.finish()
}

struct Chaos {
    // Dropped first, because a process that writes to a frozen disk cannot be killed.
    disks: Option<Disks>,
    // Dropped before the cluster, whose directory holds the balancers' output.
    balancers: Vec<ServerProcess>,
    leaders: LeaderMonitor,
    cluster: Cluster,
    loads: Loads,
    random: StdRng,
    started: Instant,
    events: Vec<FaultRecord>,
}

impl Chaos {
    fn start(options: &ChaosOptions) -> Self {
        let disks = Disks::mount(NODES, options.directory.as_deref());
        let disks = disks.inspect_err(|why| println!("skipping disk faults: {why}")).ok();
        let mut cluster = cluster(options, disks.as_ref());
        cluster.wait_until_serving();
        let balancers: Vec<_> =
            (0..options.balancers).map(|_| cluster.balancer_with(&[DRAIN])).collect();
        let targets = |shard: usize| match &balancers[..] {
            [] => targets(&cluster, shard),
            some => some.iter().map(ServerProcess::target).collect(),
        };
        let load = LoadOptions { seed: options.seed, ..options.load.clone() };
        let loads = Loads::start(targets, &load);
        let addresses = cluster.nodes().iter().map(|node| node.http_address()).collect();
        Self {
            disks,
            balancers,
            leaders: LeaderMonitor::watch(addresses),
            cluster,
            loads,
            random: StdRng::seed_from_u64(options.seed),
            started: Instant::now(),
            events: Vec::new(),
        }
    }

    /// Sleeps, but returns early if the run fails.
    fn wait(&mut self, length: Duration) -> Result<(), String> {
        let until = Instant::now() + length;
        while Instant::now() < until {
            self.check()?;
            let left = until.saturating_duration_since(Instant::now());
            thread::sleep(left.min(Duration::from_millis(50)));
        }
        Ok(())
    }

    /// Returns an error if the run has failed.
    fn check(&mut self) -> Result<(), String> {
        if let Some(failure) = self.loads.failure() {
            return Err(self.with_logs(&failure));
        }
        if let Err(failure) = self.leaders.longest_leaderless() {
            return Err(self.with_logs(&failure));
        }
        for server in servers(&mut self.cluster, &mut self.balancers) {
            if let Some(status) = server.ended_by_itself() {
                let (name, tail) = (server.name(), server.tail());
                return Err(format!("{name} exited unexpectedly: {status}; {tail}"));
            }
        }
        Ok(())
    }

    /// Waits until every replica has caught up and is a voter.
    fn wait_until_voters(&mut self) -> Result<(), String> {
        let started = Instant::now();
        loop {
            self.check()?;
            let votes = |role: &str| role == "leader" || role == "follower";
            let healths: Vec<_> = self.cluster.nodes().iter().map(|node| node.health()).collect();
            let voters = healths.iter().flatten().filter(|health| {
                health.is_ok() && health.shards.iter().all(|shard| votes(&shard.role))
            });
            if voters.count() == NODES {
                return Ok(());
            }
            if started.elapsed() > RESYNC_TIMEOUT {
                return Err(self.with_logs(&format!("not all replicas are voters: {healths:?}")));
            }
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// Appends the end of each server's log to a failure message.
    fn with_logs(&mut self, failure: &str) -> String {
        let servers = servers(&mut self.cluster, &mut self.balancers);
        let tail =
            |server: &mut ServerProcess| format!("\n--- {}\n{}", server.name(), server.tail());
        format!("{failure}{}", servers.map(tail).collect::<String>())
    }

    fn finish(mut self) -> Result<Report, String> {
        self.cluster.network().heal();
        self.wait_until_voters()?;
        self.loads.wait_for_answers(ANSWERS_AT_END).map_err(|why| self.with_logs(&why))?;
        let leaderless = self.leaders.longest_leaderless()?;
        let Self { disks, mut balancers, leaders, mut cluster, loads, events, .. } = self;
        let mut finished = loads.stop()?;
        let mut checked = 0;
        for (shard, load) in finished.iter_mut().enumerate() {
            let balancers = balancers.iter().map(ServerProcess::target);
            for target in targets(&cluster, shard).into_iter().chain(balancers) {
                load.verify(&target)?;
            }
            checked += load.check_history()?;
        }
        wait_until_equal(&cluster)?;
        for server in servers(&mut cluster, &mut balancers) {
            if server.stderr().contains("panicked at") {
                return Err(format!("{} panicked: {}", server.name(), server.tail()));
            }
        }
        drop((leaders, disks));
        Ok(Report::new(&events, &finished, checked, leaderless))
    }
}

/// Starts four nodes. If `disks` is given, each node gets its own disk.
fn cluster(options: &ChaosOptions, disks: Option<&Disks>) -> Cluster {
    let size = format!("{}B", options.load.volume_bytes());
    let names: [String; NODES] = std::array::from_fn(|index| format!("nbd-1-{}", index + 1));
    let shards = SHARDS.map(|indexes| indexes.map(|index| names[index].as_str()));
    let shards: Vec<&[&str]> = shards.iter().map(|names| names.as_slice()).collect();
    let mut builder = Cluster::builder().shards(&shards).proxied().default_size(&size);
    for flag in FLAGS {
        builder = builder.argument(flag);
    }
    if let Some(program) = &options.program {
        builder = builder.program(program);
    }
    if let Some(directory) = &options.directory {
        builder = builder.under(directory);
    }
    let mut cluster = builder.prepare();
    for (index, node) in cluster.nodes().iter_mut().enumerate() {
        if let Some(disks) = disks {
            node.set_data_directory(&disks.path(index).join("data"));
        }
        node.spawn();
    }
    cluster.nodes().iter_mut().for_each(|node| node.wait_ready());
    cluster
}

/// The nodes that serve the volumes of a shard.
fn targets(cluster: &Cluster, shard: usize) -> Vec<Target> {
    SHARDS[shard].iter().map(|index| cluster.at(*index).target()).collect()
}

/// Waits until the replicas of each shard have equal digests. All writers must have stopped.
fn wait_until_equal(cluster: &Cluster) -> Result<(), String> {
    let started = Instant::now();
    loop {
        let all: Vec<_> = (0..NODES).map(|index| cluster.at(index).digests()).collect();
        let digest = |index: usize, shard: usize| {
            all[index].iter().flatten().find(|digest| digest.shard == shard as u64)
        };
        let equal = SHARDS.iter().enumerate().all(|(shard, indexes)| {
            let first = digest(indexes[0], shard);
            first.is_some() && indexes.iter().all(|index| digest(*index, shard) == first)
        });
        if equal {
            return Ok(());
        }
        if started.elapsed() > RESYNC_TIMEOUT {
            return Err(format!("the replicas of a shard differ: {all:?}"));
        }
        thread::sleep(Duration::from_millis(50));
    }
}

/// All processes of a run.
fn servers<'a>(
    cluster: &'a mut Cluster,
    balancers: &'a mut [ServerProcess],
) -> impl Iterator<Item = &'a mut ServerProcess> {
    cluster.nodes().iter_mut().map(|node| &mut **node).chain(balancers)
}
