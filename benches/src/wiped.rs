//! Measures how long a wiped replica takes to become a voter again, under full write load.
//!
//! The replica must become a voter at any write rate. It may copy at most 1.5 times the sum of the
//! shard's data and the concurrent writes. The clients attach through a load balancer, and verify
//! every byte ([`load`]).

mod load;

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use nbd_testkit::{Cluster, NodeProcess, ServerProcess};

pub(crate) use self::load::Load;
use crate::Paths;
use crate::server::{EXPORT, cluster_with_volumes_of};

pub(crate) const MIB: f64 = 1_048_576.0;

/// Maximum ratio of copied bytes to the shard's data plus the concurrent writes.
const RATIO_MAX: f64 = 1.5;

/// Time at full load before the disk is lost.
const WARM_UP: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Volume size in GiB. The volume is prefilled, and then overwritten continuously.
    #[arg(long, default_value_t = 1.0)]
    gib: f64,
    /// KiB of each write; a divisor of 1024.
    #[arg(long, default_value_t = 1024)]
    write_kib: u64,
    /// Number of clients. Each has one connection and 8 writes in flight.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=64))]
    clients: u64,
    /// Fail if the replica is not a voter after this many minutes.
    #[arg(long, default_value_t = 30.0)]
    minutes_max: f64,
}

/// Measurements from the wipe until the replica was a voter again.
struct Recovery {
    took: Duration,
    /// Bytes that clients wrote.
    written: u64,
    /// Bytes of chunks that the replica fetched.
    copied: f64,
    /// Number of elections. Each new leader lets clients write at full speed again.
    elections: f64,
}

/// Wipes a follower under load, waits until it is a voter again, and prints the results.
///
/// # Errors
/// If the replica does not become a voter, or a client gets an error or wrong data.
pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    let is_divisor = args.write_kib >= 4 && 1024_u64.is_multiple_of(args.write_kib);
    ensure!(is_divisor, "--write-kib must be 4, 8, 16, ... or 1024");
    let timeout =
        Duration::try_from_secs_f64(args.minutes_max * 60.0).context("invalid --minutes-max")?;
    let size = (args.gib * 1024.0).round();
    ensure!((1.0..=1_048_576.0).contains(&size), "--gib must be between 0.001 and 1024");
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "in range")]
    let size = (size as u64) << 20;
    let mut cluster = cluster_with_volumes_of(size, 3, &paths.dir, &paths.replica, &[]);
    let balancer = cluster.balancer();
    let load = Load::start(&balancer, EXPORT, size, args.write_kib << 10, args.clients)?;
    load.wait_until_full()?;
    let before = rate_of(&load, WARM_UP)?;

    let wiped = cluster.followers()[0];
    let done = lose_disk(&mut cluster, wiped, &load, timeout);
    let done = done.map_err(|error| with_logs(&error, &mut cluster, &balancer))?;
    let after = rate_of(&load, WARM_UP)?;
    load.finish(&balancer, EXPORT)?;
    cluster.wait_until_equal();
    print(size, before, &done, after);
    Ok(())
}

/// Measures the clients' write rate in bytes per second.
pub(crate) fn rate_of(load: &Load, time: Duration) -> Result<f64> {
    let (started, written) = (Instant::now(), load.written()?);
    thread::sleep(time);
    Ok(float(load.written()? - written) / started.elapsed().as_secs_f64())
}

/// Kills, wipes and restarts a node, and waits until its replica is a voter.
fn lose_disk(cluster: &mut Cluster, at: usize, load: &Load, timeout: Duration) -> Result<Recovery> {
    let term_before = term(cluster)?;
    let node = cluster.at_mut(at);
    node.kill_9();
    node.wipe();
    let (started, written) = (Instant::now(), load.written()?);
    node.spawn();
    let (mut printed_at, mut printed_bytes) = (started, written);
    loop {
        let node = cluster.at(at);
        let now = load.written()?;
        let copied = node.metric("resync_received_bytes_total").unwrap_or_default();
        if votes(node) {
            let (took, written) = (started.elapsed(), now - written);
            let elections = term(cluster)? - term_before;
            return Ok(Recovery { took, written, copied, elections });
        }
        if started.elapsed() > timeout {
            bail!("the replica is not a voter after {:.0} s", timeout.as_secs_f64());
        }
        if printed_at.elapsed() >= PROGRESS_INTERVAL {
            let rate = float(now - printed_bytes) / printed_at.elapsed().as_secs_f64();
            println!(
                "{:>6.0} s: {:.0} MiB copied, clients write {:.0} MiB/s",
                started.elapsed().as_secs_f64(),
                copied / MIB,
                rate / MIB,
            );
            (printed_at, printed_bytes) = (Instant::now(), now);
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Whether the replica of this node counts towards a majority.
fn votes(node: &NodeProcess) -> bool {
    let role = |role: &str| role == "leader" || role == "follower";
    node.health().is_some_and(|health| {
        health.is_ok() && health.shards.first().is_some_and(|shard| role(&shard.role))
    })
}

/// Appends the end of each server's log to an error.
fn with_logs(
    error: &anyhow::Error,
    cluster: &mut Cluster,
    balancer: &ServerProcess,
) -> anyhow::Error {
    let nodes = cluster.nodes().iter().map(|node| &**node).chain([balancer]);
    let tails = nodes.map(|server| format!("\n--- {}\n{}", server.name(), server.tail()));
    anyhow!("{error:#}{}", tails.collect::<String>())
}

fn print(size: u64, before: f64, done: &Recovery, after: f64) {
    let Recovery { took, written, copied, elections } = done;
    let to_copy = float(size + written);
    let (seconds, ratio) = (took.as_secs_f64(), copied / to_copy);
    println!("vote again after    {seconds:>10.1} s");
    println!("data of the shard   {:>10.0} MiB", float(size) / MIB);
    println!("written meanwhile   {:>10.0} MiB", float(*written) / MIB);
    println!("copied              {:>10.0} MiB", copied / MIB);
    println!("copied / both       {ratio:>10.2}     aim: at most {RATIO_MAX}");
    println!("elections meanwhile {elections:>10}");
    println!("clients: {:.0} MiB/s before", before / MIB);
    println!("         {:.0} MiB/s until the vote", float(*written) / seconds / MIB);
    println!("         {:.0} MiB/s after", after / MIB);
    if ratio > RATIO_MAX {
        println!("the aim was missed in this run");
    }
}

#[expect(clippy::cast_precision_loss, reason = "a rate of bytes needs no last digit")]
const fn float(bytes: u64) -> f64 {
    bytes as f64
}

/// The highest term that any node knows.
pub(crate) fn term(cluster: &Cluster) -> Result<f64> {
    let terms = (0..3).filter_map(|at| cluster.at(at).metric("raft_term{shard=\"0\"}"));
    terms.max_by(f64::total_cmp).context("no node reports its term")
}
