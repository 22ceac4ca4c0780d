//! Compares the load balancer modes `--mode splice` and `--mode replay`, in front of the same three
//! replicas.
//!
//! The CPU figure is the load balancer's user and kernel time per GiB transferred. It excludes the
//! replicas. If replicas and clients share the machine, CPU time is more meaningful than
//! throughput.

use std::time::Duration;

use anyhow::Result;
use nbd_testkit::ServerProcess;
use nbd_testkit::process::cpu_time;

use crate::fio::Job;
use crate::server::{self, EXPORT};
use crate::{Paths, median};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds. Each round runs every job once in each mode.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Seconds of each run.
    #[arg(long, default_value_t = 5)]
    seconds: u32,
    /// Runs only the jobs whose name contains this.
    #[arg(long)]
    only: Option<String>,
}

/// The result of one run.
struct RunResult {
    mib_per_second: f64,
    cpu_seconds_per_gib: f64,
}

fn jobs(seconds: u32) -> [Job; 4] {
    let job = |name, rw, block_kib, depth| Job { name, rw, block_kib, depth, seconds };
    [
        job("1m-read-qd8", "read", 1024, 8),
        job("1m-write-qd8", "write", 1024, 8),
        job("4k-randread-qd32", "randread", 4, 32),
        job("4k-randwrite-qd64", "randwrite", 4, 64),
    ]
}

pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    let cluster = server::cluster(3, &paths.dir, &paths.replica);
    let replay = cluster.balancer_with(&["--mode=replay"]);
    let splice = cluster.balancer_with(&["--mode=splice"]);
    println!("                    MiB/s                     CPU seconds a GiB");
    println!("job                 replay   splice   ratio   replay   splice   ratio");
    for job in jobs(args.seconds) {
        if args.only.as_ref().is_none_or(|part| job.name.contains(part)) {
            compare(&job, args.rounds, &replay, &splice)?;
        }
    }
    Ok(())
}

/// Runs one job in both modes. Prints the median results and the median ratios.
fn compare(job: &Job, rounds: usize, replay: &ServerProcess, splice: &ServerProcess) -> Result<()> {
    job.prepare(&replay.uri(EXPORT))?;
    let (mut replay_runs, mut splice_runs) = (Vec::new(), Vec::new());
    for round in 0..rounds {
        // Alternate the order, so that neither mode always runs second.
        for second in [round % 2 == 1, round % 2 == 0] {
            let (program, into) =
                if second { (splice, &mut splice_runs) } else { (replay, &mut replay_runs) };
            into.push(measure(job, program)?);
        }
    }
    let median_of = |runs: &[RunResult], of: fn(&RunResult) -> f64| {
        median(&mut runs.iter().map(of).collect::<Vec<_>>())
    };
    let ratio = |of: fn(&RunResult) -> f64| {
        median(
            &mut splice_runs
                .iter()
                .zip(&replay_runs)
                .map(|(a, b)| of(a) / of(b))
                .collect::<Vec<_>>(),
        )
    };
    let rate: fn(&RunResult) -> f64 = |run| run.mib_per_second;
    let cpu: fn(&RunResult) -> f64 = |run| run.cpu_seconds_per_gib;
    println!(
        "{:<18} {:>7.0} {:>8.0} {:>7.2} {:>8.3} {:>8.3} {:>7.2}",
        job.name,
        median_of(&replay_runs, rate),
        median_of(&splice_runs, rate),
        ratio(rate),
        median_of(&replay_runs, cpu),
        median_of(&splice_runs, cpu),
        ratio(cpu),
    );
    Ok(())
}

fn measure(job: &Job, balancer: &ServerProcess) -> Result<RunResult> {
    let before = cpu_time(balancer.pid());
    let transferred = job.run_counted(&balancer.uri(EXPORT))?;
    let cpu: Duration = cpu_time(balancer.pid()) - before;
    Ok(RunResult {
        mib_per_second: transferred.bytes_per_second / f64::from(1 << 20),
        cpu_seconds_per_gib: cpu.as_secs_f64() / (transferred.bytes / f64::from(1 << 30)),
    })
}
