//! Two shards on four nodes under load, and faults by a schedule that a seed gives.
//!
//! One fault after another hits a node, its disk or the network, often a leader; some come two at a
//! time, and some take everything down for a moment. Clients attach to the nodes, or through load
//! balancers, which are then hit as well. The shards have two nodes in common, so one shard can
//! lose its majority while the other must go on. Between faults a majority can always work.
//!
//! These are failures: whatever a load finds wrong, a process that ends by itself, and a shard
//! without a leader for more than 3 s while a majority of its replicas is healthy. When the time is
//! over everything is healed, all data is read through each node and load balancer, and held
//! against the loads' accounts, and the replicas' stores must be equal.
//!
//! The seed fixes the kinds, lengths and order of the faults and the loads' choices; real processes
//! do not take the same steps twice, though.
//!
//! - `kind`: what can happen. `plan`: what the seed says of each fault. `inject`: how it is done.
//! - `disks`: file systems that can hang. `loads`: a load for each shard.
//! - `leaders`: whether each shard has a leader. `report`: the table at the end.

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

use crate::cluster::Cluster;
use crate::load::LoadOptions;
use crate::server::{ServerProcess, Target};

use self::disks::Disks;
use self::kind::Kind;
use self::leaders::Leaders;
use self::loads::Loads;
use self::plan::Plan;

pub use self::report::Report;

/// Nodes.
const NODES: usize = 4;

/// The nodes of each shard, by their places. The first and the last node have one shard each.
const SHARDS: [[usize; 3]; 2] = [[0, 1, 2], [1, 2, 3]];

/// What makes checkpoints, log recycling and resyncs happen in a run of a minute. A copy takes long
/// enough for clients to write and trim meanwhile. A node that is to stop without a majority waits
/// for requests under way in vain: not for long here.
const FLAGS: [&str; 6] = [
    "--shutdown-deadline=2s",
    "--log-segment-bytes=4MiB",
    "--log-bytes-max=32MiB",
    "--checkpoint-log-bytes=4MiB",
    "--log-cache-bytes=4MiB",
    "--resync-bytes-per-second=16MiB",
];

/// For how long a load balancer that is to stop waits for its clients, who stay.
const DRAIN: &str = "--drain-deadline=1s";

/// Answers that each client must get after a fault before the next may come.
const ANSWERS_BETWEEN: u64 = 3;

/// Answers that each client must get when all faults are over.
const ANSWERS_AT_END: u64 = 50;

/// Time for a wiped replica to vote again, and for all replicas of a shard to become equal.
const COPY_MAX: Duration = Duration::from_secs(60);

/// What a run is to be.
#[derive(Debug, Clone)]
pub struct ChaosOptions {
    /// Where the schedule comes from.
    pub seed: u64,
    /// How long faults go on.
    pub duration: Duration,
    /// The load of each shard. The volumes' names begin with the one given.
    pub load: LoadOptions,
    /// Load balancers that it attaches through; 0: it attaches to the nodes.
    pub balancers: usize,
    /// The `nbd-replica` to run, with `nbd-lb` beside it. Default: those of this workspace, built
    /// if need be.
    pub program: Option<PathBuf>,
    /// Where the nodes keep their data. Default: the system's directory for temporary files.
    pub directory: Option<PathBuf>,
}

/// A fault that was.
#[derive(Debug, Clone)]
struct Event {
    kind: Kind,
    leader: bool,
    /// Whether another node failed within it.
    second: bool,
    /// Names of those whose clients it may stop.
    victims: Vec<String>,
    begin: Instant,
    /// When the last thread of the load had answers again, counted from the end of the fault.
    recovery: Duration,
}

/// Runs the schedule to its end.
///
/// # Errors
/// What was wrong.
///
/// # Panics
/// If a node does not start, or the replicas do not serve or become equal in time.
pub fn run(options: &ChaosOptions) -> Result<Report, String> {
    let mut chaos = Chaos::start(options);
    while chaos.started.elapsed() < options.duration {
        let plan = Plan::draw(&mut chaos.random, options.balancers > 0);
        chaos.fault(&plan)?;
    }
    chaos.finish()
}

struct Chaos {
    // First: a process that writes to a frozen disk cannot be killed.
    disks: Option<Disks>,
    // Above the cluster, whose directory holds their output.
    balancers: Vec<ServerProcess>,
    leaders: Leaders,
    cluster: Cluster,
    loads: Loads,
    random: StdRng,
    started: Instant,
    events: Vec<Event>,
}

impl Chaos {
    fn start(options: &ChaosOptions) -> Self {
        let disks = Disks::mount(NODES, options.directory.as_deref());
        let disks = disks.inspect_err(|why| println!("no faults of disks: {why}")).ok();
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
            leaders: Leaders::watch(addresses),
            cluster,
            loads,
            random: StdRng::seed_from_u64(options.seed),
            started: Instant::now(),
            events: Vec::new(),
        }
    }

    /// Lets time pass, and the loads fail.
    fn wait(&mut self, length: Duration) -> Result<(), String> {
        let until = Instant::now() + length;
        while Instant::now() < until {
            self.check()?;
            let left = until.saturating_duration_since(Instant::now());
            thread::sleep(left.min(Duration::from_millis(50)));
        }
        Ok(())
    }

    /// Nothing has gone wrong so far.
    fn check(&mut self) -> Result<(), String> {
        if let Some(failure) = self.loads.failure() {
            return Err(self.explain(&failure));
        }
        if let Err(failure) = self.leaders.longest_vacancy() {
            return Err(self.explain(&failure));
        }
        for server in servers(&mut self.cluster, &mut self.balancers) {
            if let Some(status) = server.ended_by_itself() {
                let (name, tail) = (server.name(), server.tail());
                return Err(format!("{name} ended by itself: {status}; {tail}"));
            }
        }
        Ok(())
    }

    /// Every node's copies are complete again and count.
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
            if started.elapsed() > COPY_MAX {
                return Err(self.explain(&format!("not all replicas are voters: {healths:?}")));
            }
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// A failure, with what the servers said last.
    fn explain(&mut self, failure: &str) -> String {
        let servers = servers(&mut self.cluster, &mut self.balancers);
        let tail =
            |server: &mut ServerProcess| format!("\n--- {}\n{}", server.name(), server.tail());
        format!("{failure}{}", servers.map(tail).collect::<String>())
    }

    fn finish(mut self) -> Result<Report, String> {
        self.cluster.network().heal();
        self.wait_until_voters()?;
        self.loads.wait_for_answers(ANSWERS_AT_END).map_err(|why| self.explain(&why))?;
        let vacancy = self.leaders.longest_vacancy()?;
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
        Ok(Report::new(&events, &finished, checked, vacancy))
    }
}

/// Four nodes, each with a disk of its own if there are disks.
fn cluster(options: &ChaosOptions, disks: Option<&Disks>) -> Cluster {
    let size = format!("{}B", options.load.volume_bytes());
    let names: [String; NODES] = std::array::from_fn(|place| format!("nbd-1-{}", place + 1));
    let shards = SHARDS.map(|places| places.map(|place| names[place].as_str()));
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
    for (place, node) in cluster.nodes().iter_mut().enumerate() {
        if let Some(disks) = disks {
            node.put_data_in(&disks.path(place).join("data"));
        }
        node.spawn();
    }
    cluster.nodes().iter_mut().for_each(|node| node.wait_ready());
    cluster
}

/// The nodes that serve the volumes of a shard.
fn targets(cluster: &Cluster, shard: usize) -> Vec<Target> {
    SHARDS[shard].iter().map(|place| cluster.at(*place).target()).collect()
}

/// Waits until the replicas of each shard hold the same. Nothing may write.
fn wait_until_equal(cluster: &Cluster) -> Result<(), String> {
    let started = Instant::now();
    loop {
        let all: Vec<_> = (0..NODES).map(|place| cluster.at(place).digests()).collect();
        let digest = |place: usize, shard: usize| {
            all[place].iter().flatten().find(|digest| digest.shard == shard as u64)
        };
        let equal = SHARDS.iter().enumerate().all(|(shard, places)| {
            let first = digest(places[0], shard);
            first.is_some() && places.iter().all(|place| digest(*place, shard) == first)
        });
        if equal {
            return Ok(());
        }
        if started.elapsed() > COPY_MAX {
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
