//! Measures limits and fair shares, and compares each figure with its bound.

use std::thread;

use anyhow::{Result, anyhow};
use clap::{ValueEnum, value_parser};
use nbd_testkit::{Cluster, ServerProcess, Snapshots, name_in_shard};

use crate::Paths;
use crate::bounds::{Bound, Report, print_ratios, print_values};
use crate::fio::{Job, REPEAT, Target, Transferred};
use crate::median;
use crate::server::CLUSTER;
use crate::snapshots::interleaved;
use crate::spread::rounded;

const VOLUME_BYTES: u64 = 256 << 20;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds of each measurement.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u32).range(1..))]
    rounds: u32,
    /// Seconds of each run, after two seconds of warm-up.
    #[arg(long, default_value_t = 30, value_parser = value_parser!(u32).range(1..))]
    seconds: u32,
    /// The size of the writes in the part `busy`.
    #[arg(long, default_value_t = 1024, value_parser = value_parser!(u32).range(4..=4096))]
    busy_kib: u32,
    /// Puts the two volumes into different shards on the same nodes.
    #[arg(long)]
    two_shards: bool,
    /// Runs only these parts, with commas between them.
    #[arg(long, value_delimiter = ',', default_value = "limits,stream,busy")]
    only: Vec<Part>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Part {
    /// The rate of a volume with a limit, with four connections over two load balancers.
    Limits,
    /// The latency of small writes beside a stream of large ones.
    Stream,
    /// The shares of two volumes that write at depths 8 and 64.
    Busy,
}

/// Prints the table. A missed bound is no error.
pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    let report = Report::begin();
    for part in &args.only {
        report.attempt(&format!("{part:?}").to_lowercase(), || {
            let servers = Servers::start(args, paths);
            match part {
                Part::Limits => limits(args, &servers),
                Part::Stream => stream(args, &servers, &Servers::start(args, paths)),
                Part::Busy => busy(args, &servers),
            }
        });
    }
    report.finish()
}

fn limits(args: &Args, servers: &Servers) -> Result<()> {
    let (second, volume) = (servers.cluster.balancer(), &servers.volumes[0]);
    for (block_kib, iops, mebibytes) in [(4, 1000_u32, 0_u32), (128, 0, 20)] {
        servers.api.limit(volume, iops.into(), u64::from(mebibytes) << 20);
        let write = args.writes(block_kib, 4);
        let jobs = [write, Job { rw: "randread", ..write }];
        let clients = [&servers.balancer, &second]
            .map(|balancer| jobs.map(|job| (Target::Nbd(balancer.uri(volume)), job)));
        let [rates] = interleaved(args.rounds, |_| {
            Ok(together(clients.as_flattened())?.iter().map(|client| write.rate(client)).sum())
        })?;
        let (limit, unit) = (f64::from(iops + mebibytes), write.unit());
        let what = format!("rate against a limit of {limit} {unit}");
        print_ratios(&what, &rates, &vec![limit; rates.len()], unit, Bound::NearOne(0.05));
    }
    Ok(())
}

fn stream(args: &Args, own: &Servers, second: &Servers) -> Result<()> {
    let streams = [(own, 64), (second, 1)];
    let [beside, reference] = interleaved(args.rounds, |subject| {
        let (servers, depth) = streams[subject];
        let (small, large) = (args.writes(4, 1), args.writes(1024, depth));
        let runs = together(&[(own.target(0), small), (servers.target(1), large)])?;
        let (iops, rate, p99) = (small.rate(&runs[0]), large.rate(&runs[1]), runs[0].p99_ms);
        eprintln!("{iops:.0} IOPS with p99 {p99:.1} ms, beside {rate:.0} MiB/s at depth {depth}");
        Ok(p99)
    })?;
    let what = "p99 of 4 KiB writes: a stream at depth 64, against depth 1 in a second cluster";
    print_ratios(what, &beside, &reference, "ms", Bound::AtMost(2.0));
    Ok(())
}

fn busy(args: &Args, servers: &Servers) -> Result<()> {
    let (shallow, deep) = (args.writes(args.busy_kib, 8), args.writes(args.busy_kib, 64));
    let (mut shares, mut totals) = (Vec::new(), Vec::new());
    for _ in 0..args.rounds {
        let runs = together(&[(servers.target(0), shallow), (servers.target(1), deep)])?;
        let (first, second) = (shallow.rate(&runs[0]), deep.rate(&runs[1]));
        shares.push(first.min(second) / (first + second));
        totals.push(first + second);
    }
    let details = format!("together {} {}", rounded(median(&mut totals)), deep.unit());
    print_values("smaller share at depths 8 and 64", shares, Bound::AtLeast(0.4), &details);
    Ok(())
}

/// Runs all jobs at the same time.
fn together(clients: &[(Target, Job)]) -> Result<Vec<Transferred>> {
    let flags = &[&REPEAT[..], &["--ramp_time=2"]].concat();
    thread::scope(|scope| {
        let running = clients
            .iter()
            .map(|(target, job)| scope.spawn(move || target.run(job, VOLUME_BYTES, flags)));
        let running = Vec::from_iter(running).into_iter();
        running.map(|client| client.join().map_err(|_| anyhow!("a client has panicked"))?).collect()
    })
}

impl Args {
    const fn writes(&self, block_kib: u32, depth: u32) -> Job {
        Job { name: "shares", rw: "randwrite", block_kib, depth, seconds: self.seconds }
    }
}

/// Three nodes with two volumes, a load balancer and a control API.
struct Servers {
    api: Snapshots,
    balancer: ServerProcess,
    cluster: Cluster,
    volumes: [String; 2],
}

impl Servers {
    fn start(args: &Args, paths: &Paths) -> Self {
        let last = u32::from(args.two_shards);
        let shards = Vec::from_iter((0..=last).map(|_| &["a", "b", "c"][..]));
        let builder = Cluster::builder().name(CLUSTER).shards(&shards).program(&paths.replica);
        let mut cluster = builder.under(&paths.dir).start();
        cluster.wait_until_serving();
        let api = Snapshots::of(&cluster);
        let volumes = [("first", 0), ("second", last)];
        let volumes = volumes.map(|(prefix, shard)| name_in_shard(prefix, shard, last + 1));
        volumes.iter().for_each(|name| api.create_volume(name, VOLUME_BYTES));
        Self { api, balancer: cluster.balancer(), cluster, volumes }
    }

    fn target(&self, volume: usize) -> Target {
        Target::Nbd(self.balancer.uri(&self.volumes[volume]))
    }
}
