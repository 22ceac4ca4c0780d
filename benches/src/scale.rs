//! Measures how the total rate grows with the number of disks, and the pause of a split.
//!
//! A round starts three machines with one shard, and adds a disk to each of them twice. The planner
//! splits and moves the shards. While fio runs, each disk's node has the same small share of a core
//! and of the real disk. So the nodes limit the rate.

use anyhow::Result;
use nbd_model::cluster_map::DiskName;
use nbd_testkit::{Cluster, Layout};

use crate::Paths;
use crate::bounds::{Bound, Report, print_ratios, print_values};
use crate::cgroup::Cgroup;
use crate::fio::{Job, REPEAT, Target};
use crate::growth::{FOUNDERS, turn_placement_on};
use crate::writes::Writes;

const VOLUMES: usize = 96;

/// The clients that write during the first splits.
const WRITERS: usize = 16;

/// Each size of the cluster, in disks for each machine.
const STEPS: [u8; 3] = [1, 2, 3];

/// The name of each job, its pattern, and its block size in KiB.
const JOBS: [(&str, &str, u32); 2] =
    [("4 KiB random writes", "randwrite", 4), ("128 KiB sequential writes", "write", 128)];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Seconds of each run.
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
    /// Fraction of one core for each node, at least 0.1. The clients need what nine nodes leave.
    #[arg(long, default_value_t = 0.12)]
    share: f64,
    /// Disk rate of each node, in MiB/s.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
    disk_mib: u32,
    /// Data in each of the 96 volumes, in MiB.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(16..))]
    volume_mib: u32,
}

struct Round {
    pause_ms: f64,
    /// For each step, the rate of each job.
    rates: Vec<Vec<f64>>,
}

/// # Errors
/// If a client gets an error, or loses its connection.
pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    let rounds = (0..args.rounds).map(|_| round(args, paths)).collect::<Result<Vec<_>>>()?;
    let report = Report::begin();
    for (index, job) in jobs(args, 1).iter().enumerate() {
        let rates = |step: usize| rounds.iter().map(|it| it.rates[step][index]).collect::<Vec<_>>();
        for (step, nodes, ratio) in [(1, 6, 1.6), (2, 9, 2.4)] {
            let what = format!("{}, {nodes} nodes against 3", job.name);
            print_ratios(&what, &rates(step), &rates(0), job.unit(), Bound::AtLeast(ratio));
        }
    }
    let pauses = rounds.iter().map(|round| round.pause_ms).collect();
    let details = format!("a shard of {} MiB", args.volume_mib as usize * VOLUMES);
    print_values("longest pause during splits, ms", pauses, Bound::AtMost(2000.0), &details);
    report.finish()
}

#[expect(clippy::cast_precision_loss, reason = "the pause is far below 2^53")]
fn round(args: &Args, paths: &Paths) -> Result<Round> {
    let bytes = u64::from(args.volume_mib) << 20;
    let mut cluster = Cluster::builder()
        .program(&paths.replica)
        .under(&paths.dir)
        .shards(&[&FOUNDERS])
        .default_size(&bytes.to_string())
        .argument(&capacity(args))
        .start();
    cluster.wait_for_map();
    let (balancer, control) = (cluster.balancer(), cluster.control());
    let names: Vec<_> = (0..VOLUMES).map(|number| format!("bench-{number}")).collect();
    let volumes = Target::Volumes(names.iter().map(|name| balancer.uri(name)).collect());
    names.iter().try_for_each(|name| Target::Nbd(balancer.uri(name)).fill(bytes))?;

    let clients = names[..WRITERS].iter().map(|name| balancer.connect(name));
    let (_, pause_ms) = Writes::beside(clients.collect::<Result<_, _>>()?, |writes| {
        turn_placement_on(&control)?;
        anyhow::Ok(writes.during(|| drop(Layout::at_rest(&control, |it| it.0.len() > 1))))
    })??;

    let mut rates = Vec::new();
    for step in STEPS {
        let joining = FOUNDERS.iter().filter(|_| step > 1).map(|machine| {
            let name = DiskName { number: step, machine }.node();
            cluster.add_node(&name, &[]);
            name
        });
        let joining: Vec<_> = joining.collect();
        let layout = Layout::at_rest(&control, |it| joining.iter().all(|n| it.voters_on(n) > 0));
        let measured = measure(args, &mut cluster, &volumes, step.into())?;
        eprintln!("{} nodes, {} shards: {measured:.0?}", cluster.nodes().len(), layout.0.len());
        rates.push(measured);
    }
    Ok(Round { pause_ms: pause_ms as f64, rates })
}

/// Twice the data, so that a founder is half full.
fn capacity(args: &Args) -> String {
    format!("--capacity={}MiB", args.volume_mib as usize * VOLUMES * 2)
}

/// The depth grows with the cluster, so that each node has the same number of requests.
fn jobs(args: &Args, step: u32) -> [Job; JOBS.len()] {
    JOBS.map(|(name, rw, block_kib)| Job {
        name,
        rw,
        block_kib,
        depth: step,
        seconds: args.seconds,
    })
}

/// The quotas hold only here, so that the cluster grows at full speed.
fn measure(args: &Args, cluster: &mut Cluster, volumes: &Target, step: u32) -> Result<Vec<f64>> {
    let mut groups = Vec::new();
    for node in cluster.nodes() {
        let mut group = Cgroup::with_cpu(node.name(), args.share)?;
        group.limit_disk(node.data_directory(), u64::from(args.disk_mib) << 20)?;
        group.add_process(node.pid())?;
        groups.push(group);
    }
    let (bytes, flags) =
        (u64::from(args.volume_mib) << 20, [&REPEAT[..], &["--ramp_time=5"]].concat());
    jobs(args, step).iter().map(|job| Ok(job.rate(&volumes.run(job, bytes, &flags)?))).collect()
}
