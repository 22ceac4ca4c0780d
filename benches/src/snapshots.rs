//! Measures snapshots, rollback and clones, and compares each figure with its bound.
//!
//! The parts [`calls`], [`writes`] and [`history`] each start a cluster of their own. A part that
//! fails therefore does not spoil the next one. [`Report`] prints each row as soon as it is known.

mod calls;
mod history;
mod writes;

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::{ValueEnum, value_parser};
use nbd_service::ByteSize;
use nbd_testkit::{Cluster, ServerProcess, Snapshots};

use crate::Paths;
use crate::bounds::Report;
use crate::counters::bytes_written_by;
use crate::fio::{Job, Target};
use crate::server::CLUSTER;

const MIB: u64 = 1 << 20;

/// Replicas that have written nothing for this long count as idle.
const QUIET_TIME: Duration = Duration::from_secs(3);

/// Timeout for background work. An idle replica makes its checkpoint after 30 s.
const SETTLE_MAX: Duration = Duration::from_secs(35);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The time limit of a job that ends with its data.
const PASS_SECONDS_MAX: u32 = 3600;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The data in the large volume. It is reduced if the disk has too little space.
    #[arg(long, default_value = "8GiB", value_name = "SIZE")]
    data: ByteSize,
    /// The size of the volumes for reads and random writes: 4MiB to 2GiB.
    #[arg(long, default_value = "64MiB", value_name = "SIZE")]
    region: ByteSize,
    /// Number of rounds of each measurement.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u32).range(1..))]
    rounds: u32,
    /// Seconds of each run that measures reads or the latency of writes.
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(1..))]
    seconds: u32,
    /// Number of snapshots in the part `history`.
    #[arg(long, default_value_t = 200, value_parser = value_parser!(u32).range(2..=256))]
    snapshots: u32,
    /// Number of replicas.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u8).range(1..=5))]
    replicas: u8,
    /// Runs only these parts, with commas between them.
    #[arg(long, value_delimiter = ',', default_value = "calls,writes,history")]
    only: Vec<Part>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Part {
    /// The time and the disk writes of a snapshot, and the time of a clone and a rollback.
    Calls,
    /// Random writes after a snapshot.
    Writes,
    /// Reads, deletions and space with many snapshots.
    History,
}

/// Runs the measurements, and prints their table.
///
/// # Errors
/// A flag is out of range, or a measurement has failed. A missed bound is no error.
pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    let (data, region) = (args.data.bytes(), args.region.bytes());
    ensure!(data >= MIB && data.is_multiple_of(MIB), "--data must be a multiple of 1MiB");
    let is_valid = (4 * MIB..=2048 * MIB).contains(&region) && region.is_multiple_of(MIB);
    ensure!(is_valid, "--region must be a multiple of 1MiB, from 4MiB to 2GiB");
    let report = Report::begin();
    for part in &args.only {
        let started = Instant::now();
        report.attempt(&format!("{part:?}").to_lowercase(), || match part {
            Part::Calls => calls::run(args, paths, &report),
            Part::Writes => writes::run(args, paths),
            Part::History => history::run(args, paths, &report),
        });
        eprintln!("{part:?} took {} s", started.elapsed().as_secs());
    }
    report.finish()
}

/// A cluster with one shard, a load balancer and a control API.
struct Servers {
    api: Snapshots,
    balancer: ServerProcess,
    cluster: Cluster,
    replicas: usize,
}

impl Servers {
    /// Starts the servers with default settings, except for the replicas' `flags`.
    fn start(args: &Args, paths: &Paths, flags: &[String]) -> Self {
        let replicas = usize::from(args.replicas);
        let builder = Cluster::builder().name(CLUSTER).replicas(replicas).program(&paths.replica);
        let builder = flags.iter().fold(builder, |builder, flag| builder.argument(flag));
        let mut cluster = builder.under(&paths.dir).start();
        cluster.wait_until_serving();
        Self { api: Snapshots::of(&cluster), balancer: cluster.balancer(), cluster, replicas }
    }

    /// Starts servers that make four checkpoints while a client writes `--region` once. With the
    /// default settings, this holds for 1 GiB.
    fn with_scaled_checkpoints(args: &Args, paths: &Paths) -> Self {
        Self::start(args, paths, &[format!("--checkpoint-log-bytes={}B", args.region.bytes() / 4)])
    }

    fn target(&self, export: &str) -> Target {
        Target::Nbd(self.balancer.uri(export))
    }

    /// Creates a volume, and writes all of it.
    fn create_filled(&self, name: &str, bytes: u64) -> Result<()> {
        const FILL: Job =
            Job { name: "fill", rw: "write", block_kib: 1024, depth: 8, seconds: PASS_SECONDS_MAX };
        self.api.create_volume(name, bytes);
        self.target(name).run(&FILL, bytes, &[]).map(drop)
    }

    /// The bytes that a replica has written to files so far, as the mean of all replicas.
    fn bytes_written(&self) -> Result<u64> {
        let pids: Vec<u32> = (0..self.replicas).map(|at| self.cluster.at(at).pid()).collect();
        Ok(bytes_written_by(&pids)? / pids.len() as u64)
    }

    /// Waits until the replicas have stopped writing.
    fn settle(&self) -> Result<()> {
        let started = Instant::now();
        let (mut written, mut last_write) = (self.bytes_written()?, started);
        while last_write.elapsed() < QUIET_TIME {
            if started.elapsed() > SETTLE_MAX {
                eprintln!("the replicas still write after {SETTLE_MAX:?}, and slow the next run");
                break;
            }
            sleep(POLL_INTERVAL);
            if std::mem::replace(&mut written, self.bytes_written()?) != written {
                last_write = Instant::now();
            }
        }
        Ok(())
    }
}

/// Measures each of `N` subjects once in each round. Returns the figures of each subject.
pub(crate) fn interleaved<const N: usize>(
    rounds: u32,
    mut measure: impl FnMut(usize) -> Result<f64>,
) -> Result<[Vec<f64>; N]> {
    let mut figures = [const { Vec::new() }; N];
    for round in 0..rounds {
        for subject in crate::rounds::order(round, N) {
            figures[subject].push(measure(subject)?);
        }
    }
    Ok(figures)
}

/// The time that `call` takes in milliseconds, and its result.
pub(crate) fn timed<T>(call: impl FnOnce() -> T) -> (f64, T) {
    let started = Instant::now();
    let result = call();
    (started.elapsed().as_secs_f64() * 1e3, result)
}

#[expect(clippy::cast_precision_loss, reason = "the figures are far below 2^53")]
pub(crate) const fn float(count: u64) -> f64 {
    count as f64
}
