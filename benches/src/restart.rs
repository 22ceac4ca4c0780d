//! Measures how long a killed replica needs to replay a full log.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};

use crate::Paths;
use crate::fio::{Job, Target};
use crate::server::{EXPORT, NO_CHECKPOINTS, cluster_with_volumes_of, directory};
use crate::spread::Spread;

/// Small writes give the log the most records. The job ends when it has written each block once.
const WRITES: Job = Job { name: "fill", rw: "randwrite", block_kib: 4, depth: 64, seconds: 0 };

/// The reference reads as many bytes from the raw disk as the client has written.
const RAW_READ: Job = Job { name: "read", rw: "read", block_kib: 1024, depth: 1, seconds: 0 };

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// MiB of small writes that the replica must replay. By default, a log holds at most 1024.
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(1..=1536))]
    log_mib: u64,
    /// Number of restarts, each with a new replica.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
}

/// Prints the time of a restart, and its ratio to a read of the raw disk.
pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    let bytes = args.log_mib << 20;
    let (mut restarts, mut reads) = (Vec::new(), Vec::new());
    for _ in 0..args.rounds {
        restarts.push(restart_seconds(bytes, paths)?);
        reads.push(raw_read_seconds(bytes, paths)?);
    }
    let ratios = restarts.iter().zip(&reads).map(|(restart, read)| restart / read).collect();
    for (figure, values) in [("restart, s", restarts), ("raw read, s", reads), ("ratio", ratios)] {
        println!("{figure:<12} {}", Spread::of(values).context("no round ran")?);
    }
    Ok(())
}

/// The time from the start of a killed replica to its first answered write.
fn restart_seconds(bytes: u64, paths: &Paths) -> Result<f64> {
    let mut cluster =
        cluster_with_volumes_of(bytes, 1, &paths.dir, &paths.replica, &NO_CHECKPOINTS);
    Target::Nbd(cluster.node().uri(EXPORT)).run(&WRITES, bytes, &[])?;
    let copied = cluster.node().metric("checkpoint_bytes_total");
    cluster.node_mut().kill_9();
    let copied = copied.context("the replica does not report checkpoint_bytes_total")?;
    ensure!(copied < 1.0, "a checkpoint has shortened the log: use a smaller --log-mib");

    let started = Instant::now();
    cluster.node_mut().start();
    cluster.node().connect(EXPORT)?.write(0, &[1; 4096])?;
    Ok(started.elapsed().as_secs_f64())
}

fn raw_read_seconds(bytes: u64, paths: &Paths) -> Result<f64> {
    let files = directory("raw", &paths.dir)?;
    let disk = Target::Files { directory: files.path().to_owned(), writers: 1 };
    disk.fill(bytes)?;
    let read = disk.run(&RAW_READ, bytes, &[])?;
    Ok(read.bytes / read.bytes_per_second)
}
