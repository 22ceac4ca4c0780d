//! Benchmarks. Most compare Cinderblock with another NBD server, in one run on one disk.
//!
//! Machine performance drifts, so absolute figures are unreliable. Each job alternates between
//! Cinderblock and its reference for several rounds, and the result is the median ratio. The client
//! is fio's nbd engine.
//!
//! | job | reference | aim, 1 replica | aim, 3 replicas on this machine |
//! | --- | --- | --- | --- |
//! | 4 KiB random writes, depth 64, durable | `qemu-nbd --cache=writethrough`, raw file | 3.0 | 1.5 |
//! | 4 KiB random writes, depth 1, durable | the same | 0.8 | 0.6 |
//! | 4 KiB random reads of cached data, depth 32 | `nbdkit file` | 0.6 | 0.6 |
//! | 1 MiB sequential writes, depth 8, durable | `qemu-nbd --cache=writethrough` | none | none |
//! | 1 MiB sequential reads, cached, depth 8 | `nbdkit file` | none | none |
//!
//! The same jobs also run through a load balancer. Their reference is the leader of a second
//! three-replica cluster. The aims are 0.8 at depth 64, 0.75 for reads at depth 32, and 0.85 for
//! large requests.
//!
//! The other servers always store one copy. With three replicas, the aims apply to clients of the
//! leader. Clients of a follower are measured without an aim.
//!
//! These benchmarks have no reference server: [`failover`], [`idle`], [`memory`], [`elections`],
//! [`away`], [`wiped`], [`control`] and [`tracing`]. [`carrying`] compares the two modes of the
//! load balancer. [`apart`] measures a load balancer that does not compete for CPU time.
//!
//! [`versus`] compares the I/O of two programs, and [`first_build`] the build time of two commits.

mod apart;
mod away;
mod carrying;
mod control;
mod elections;
mod failover;
mod fio;
mod first_build;
mod idle;
mod memory;
mod server;
mod tracing;
mod versus;
mod wiped;

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::{Parser, Subcommand};

use crate::fio::Job;
use crate::server::{Server, ServerKind};

/// Runs benchmarks and prints the results. Without a subcommand, compares Cinderblock with other
/// NBD servers.
#[derive(Debug, Parser)]
struct Args {
    #[command(flatten)]
    compare: CompareArgs,
    #[command(flatten)]
    paths: Paths,
    #[command(subcommand)]
    measurement: Option<Measurement>,
}

#[derive(Debug, clap::Args)]
struct CompareArgs {
    /// Number of rounds. Each round runs every job once against each server.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Seconds of each run. A warm-up of one fifth of this time comes first.
    #[arg(long, default_value_t = 5)]
    seconds: u32,
    /// Runs only the jobs whose name contains this.
    #[arg(long)]
    only: Option<String>,
    /// Runs only the servers whose description contains this: `1 replica`, `leader`, `follower`,
    /// `balancer`.
    #[arg(long)]
    server: Option<String>,
    /// Also prints each result as a line of JSON.
    #[arg(long)]
    json: bool,
}

/// The disk and the program under test.
#[derive(Debug, clap::Args)]
struct Paths {
    /// Directory for the servers' data. Put it on the disk that you want to measure.
    #[arg(long, global = true, default_value = "target/bench-data")]
    dir: PathBuf,
    /// The `nbd-replica` binary to measure. `nbd-lb` must be in the same directory.
    #[arg(long, global = true, default_value = "target/release/nbd-replica")]
    replica: PathBuf,
}

#[derive(Debug, Subcommand)]
enum Measurement {
    /// Client stalls when the leader fails.
    Failover(failover::Args),
    /// CPU and memory use of idle servers.
    Idle(idle::Args),
    /// Memory that servers retain after clients disconnect.
    Memory(memory::Args),
    /// How often the leader changes under full load.
    Elections(elections::Args),
    /// Data that a replica fetches after downtime with light writes.
    Away(away::Args),
    /// Time and data that a wiped replica needs to become a voter under full load.
    Wiped(wiped::Args),
    /// CPU use and throughput of a load balancer in each mode.
    Carrying(carrying::Args),
    /// Latency of the control API, and its effect on I/O.
    Control(control::Args),
    /// Overhead of a load balancer when each process has its own CPU quota.
    Apart(apart::Args),
    /// Overhead of tracing on small writes.
    Tracing(tracing::Args),
    /// I/O rates and CPU use of two `nbdctl` programs, side by side.
    Versus(versus::Args),
    /// Wall time and CPU time of the first build of two commits.
    FirstBuild(first_build::Args),
}

/// A job, the two servers that run it, and the target ratio.
struct Comparison {
    job: Job,
    ours: ServerKind,
    reference: ServerKind,
    aim: Option<f64>,
}

/// The standard jobs of all comparisons.
fn jobs(seconds: u32) -> [Job; 5] {
    let job = |name, rw, block_kib, depth| Job { name, rw, block_kib, depth, seconds };
    [
        job("4k-randwrite-qd64", "randwrite", 4, 64),
        job("4k-randwrite-qd1", "randwrite", 4, 1),
        job("4k-randread-qd32", "randread", 4, 32),
        job("1m-write-qd8", "write", 1024, 8),
        job("1m-read-qd8", "read", 1024, 8),
    ]
}

fn comparisons(seconds: u32) -> Vec<Comparison> {
    let (writethrough, file) = (ServerKind::QemuWritethrough, ServerKind::NbdkitFile);
    let [writes, write, reads, large_writes, large_reads] = jobs(seconds);
    // The last two columns are the aims for one replica and for three.
    let jobs = [
        (writes, writethrough, Some(3.0), Some(1.5)),
        (write, writethrough, Some(0.8), Some(0.6)),
        (reads, file, Some(0.6), Some(0.6)),
        (large_writes, writethrough, None, None),
        (large_reads, file, None, None),
    ];
    let mut comparisons = Vec::new();
    for ours in [ServerKind::Single, ServerKind::Leader, ServerKind::Follower] {
        comparisons.extend(jobs.map(|(job, reference, single, replicated)| {
            let aim = match ours {
                ServerKind::Single => single,
                ServerKind::Leader => replicated,
                _ => None,
            };
            Comparison { job, ours, reference, aim }
        }));
    }
    // Depth 1 has no aim, because it shows the latency that a load balancer adds.
    let aims = [Some(0.8), None, Some(0.75), Some(0.85), Some(0.85)];
    comparisons.extend(jobs.iter().zip(aims).map(|((job, ..), aim)| {
        let (ours, reference) = (ServerKind::Balanced, ServerKind::Leader);
        Comparison { job: *job, ours, reference, aim }
    }));
    comparisons
}

fn main() -> Result<()> {
    let Args { compare, paths, measurement } = Args::parse();
    std::fs::create_dir_all(&paths.dir).context("create the data directory")?;
    match measurement {
        None => compare_all(&compare, &paths),
        Some(Measurement::Failover(args)) => failover::run(&args, &paths),
        Some(Measurement::Idle(args)) => idle::run(&args, &paths),
        Some(Measurement::Memory(args)) => memory::run(&args, &paths),
        Some(Measurement::Elections(args)) => elections::run(&args, &paths),
        Some(Measurement::Away(args)) => away::run(&args, &paths),
        Some(Measurement::Wiped(args)) => wiped::run(&args, &paths),
        Some(Measurement::Carrying(args)) => carrying::run(&args, &paths),
        Some(Measurement::Control(args)) => control::run(&args, &paths),
        Some(Measurement::Apart(args)) => apart::run(&args, &paths),
        Some(Measurement::Tracing(args)) => tracing::run(&args, &paths),
        Some(Measurement::Versus(args)) => versus::run(&args, &paths),
        Some(Measurement::FirstBuild(args)) => first_build::run(&args, &paths),
    }
}

fn compare_all(args: &CompareArgs, paths: &Paths) -> Result<()> {
    println!(
        "job                  replicas       cinderblock    reference      ratio   aim   reference"
    );
    let lacks = |filter: &Option<String>, name: &str| {
        filter.as_ref().is_some_and(|part| !name.contains(part.as_str()))
    };
    let mut missed = 0;
    for comparison in comparisons(args.seconds) {
        let (job, server) = (comparison.job.name, comparison.ours.describe());
        if !lacks(&args.only, job) && !lacks(&args.server, server) {
            missed += usize::from(!run(args, paths, &comparison)?);
        }
    }
    if missed > 0 {
        println!("{missed} of the aims were missed in this run");
    }
    Ok(())
}

/// Runs one comparison. Returns `false` if it missed its aim.
fn run(args: &CompareArgs, paths: &Paths, comparison: &Comparison) -> Result<bool> {
    let ours = Server::start(comparison.ours, &paths.dir, &paths.replica)?;
    let reference = Server::start(comparison.reference, &paths.dir, &paths.replica)?;
    for server in [&ours, &reference] {
        comparison.job.prepare(&server.uri())?;
    }
    let term = ours.term();
    let mut rates = (Vec::new(), Vec::new());
    for round in 0..args.rounds {
        // Alternate the order, so that neither server always inherits a busy disk from the other.
        let order = if round % 2 == 0 { [true, false] } else { [false, true] };
        for first in order {
            let (server, into) =
                if first { (&ours, &mut rates.0) } else { (&reference, &mut rates.1) };
            into.push(comparison.job.run(&server.uri())?);
        }
    }
    let mut ratios: Vec<f64> = rates.0.iter().zip(&rates.1).map(|(a, b)| a / b).collect();
    let ratio = median(&mut ratios);
    let (ours_rate, reference_rate) = (median(&mut rates.0), median(&mut rates.1));
    let aim = comparison.aim.map_or_else(|| "-".to_owned(), |aim| format!("{aim}"));
    println!(
        "{:<20} {:<12} {:>8.0} {:<5} {:>8.0} {:<5} {:>5.2} {:>5}   {}",
        comparison.job.name,
        comparison.ours.describe(),
        ours_rate,
        comparison.job.unit(),
        reference_rate,
        comparison.job.unit(),
        ratio,
        aim,
        comparison.reference.describe(),
    );
    if ours.term() != term {
        println!("    the leader changed during the run: term {term:?}, then {:?}", ours.term());
    }
    if args.json {
        let line = serde_json::json!({
            "job": comparison.job.name,
            "replicas": comparison.ours.describe(),
            "unit": comparison.job.unit(),
            "cinderblock": rates.0,
            "reference": rates.1,
            "ratios": ratios,
        });
        println!("{line}");
    }
    Ok(comparison.aim.is_none_or(|aim| ratio >= aim))
}

fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
