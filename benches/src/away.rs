//! Measures how much data a replica fetches to catch up after downtime.

use std::collections::HashSet;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nbd_testkit::{Cluster, NbdClient};

use crate::Paths;
use crate::server::{EXPORT, cluster};

/// The unit in which a resync copies data.
const CHUNK_BYTES: u64 = 64 << 10;

const WRITE_BYTES: u64 = 4 << 10;

/// Size of the writes that prefill the region.
const FILL_BYTES: u64 = 1 << 20;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Minutes for which a follower is down.
    #[arg(long, default_value_t = 10.0)]
    minutes: f64,
    /// Number of 4 KiB writes per second while the follower is down.
    #[arg(long, default_value_t = 100)]
    writes_per_second: u32,
    /// Size of the written region, in MiB. The region is prefilled.
    #[arg(long, default_value_t = 512)]
    region_mib: u64,
}

/// Kills one follower of three replicas, writes, and restarts the follower. Prints the ratio of
/// fetched to changed data, which is zero if the follower can catch up from the log.
pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    ensure!(args.writes_per_second > 0 && args.region_mib > 0, "nothing to write");
    let away = Duration::try_from_secs_f64(args.minutes * 60.0).context("invalid --minutes")?;
    let mut cluster = cluster(3, &paths.dir, &paths.replica);
    let (leader, follower) = (cluster.wait_leader(), cluster.followers()[0]);
    let mut client = cluster.at(leader).connect(EXPORT)?;
    let region = args.region_mib << 20;
    ensure!(region <= client.size(), "the volume has {} bytes", client.size());
    for offset in (0..region).step_by(1 << 20) {
        client.write(offset, &content(offset, FILL_BYTES))?;
    }
    cluster.wait_until_equal();
    cluster.at_mut(follower).kill_9();
    let (writes, changed) = write_for(&mut client, args, away)?;

    let started = Instant::now();
    cluster.at_mut(follower).start();
    cluster.wait_until_equal();
    let took = started.elapsed();
    let transferred = fetched(&cluster, follower)?;
    #[expect(clippy::cast_precision_loss, reason = "a ratio of sizes needs no last digit")]
    let changed = changed as f64;
    println!("away                {:>10.0} s", away.as_secs_f64());
    println!("writes of 4 KiB     {writes:>10}");
    println!("changed, in chunks  {:>10.1} MiB", changed / f64::from(1 << 20));
    println!("fetched             {:>10.1} MiB", transferred / f64::from(1 << 20));
    println!("fetched / changed   {:>10.3}", transferred / changed);
    println!("equal again after   {:>10.1} s", took.as_secs_f64());
    Ok(())
}

/// Writes at a constant rate. Returns the number of writes and the total size of the changed
/// chunks.
fn write_for(client: &mut NbdClient, args: &Args, time: Duration) -> Result<(u64, u64)> {
    let pause = Duration::from_secs(1) / args.writes_per_second;
    let blocks = (args.region_mib << 20) / WRITE_BYTES;
    let (started, mut writes, mut chunks) = (Instant::now(), 0_u64, HashSet::new());
    let mut next = started;
    while started.elapsed() < time {
        // The multiplier is coprime to the number of blocks, so the writes visit every block.
        let offset = writes.wrapping_mul(2_654_435_761) % blocks * WRITE_BYTES;
        client.write(offset, &content(writes, WRITE_BYTES))?;
        chunks.insert(offset / CHUNK_BYTES);
        writes += 1;
        next += pause;
        thread::sleep(next.saturating_duration_since(Instant::now()));
    }
    Ok((writes, chunks.len() as u64 * CHUNK_BYTES))
}

/// Nonzero content that differs for each `number`.
fn content(number: u64, len: u64) -> Vec<u8> {
    (0..len / 8).flat_map(|at| (number ^ at << 40 ^ 0xa5a5).to_le_bytes()).collect()
}

/// Bytes of chunks that a node has fetched since its start.
fn fetched(cluster: &Cluster, at: usize) -> Result<f64> {
    let bytes = cluster.at(at).metric("resync_received_bytes_total");
    bytes.context("the node does not report resync_received_bytes_total")
}
