//! Measures what a follower receives to catch up, and how much that slows the clients.
//!
//! The shard is many times as large as the log, as real shards are. Each node has its own host, so
//! the kernel counts its bytes, whichever way the program sends them.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::{ValueEnum, value_parser};
use nbd_testkit::Cluster;

use crate::Paths;
use crate::bounds::Bound;
use crate::counters::bytes_written_by;
use crate::hosts::{Hosts, Site};
use crate::programs::Programs;
use crate::server::EXPORT;
use crate::side_by_side::{SideBySide, in_turn};
use crate::wiped::{Load, MIB, rate_of, term};

const WRITE_BYTES: u64 = 4096;

/// Together they have 16 writes in flight.
const CLIENTS: u64 = 2;

/// A follower has caught up when it lags by less than this.
const LAG_MAX: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    programs: Programs,
    /// Runs only these parts, with commas between them.
    #[arg(long, value_delimiter = ',', default_value = "reboot,new-disk")]
    only: Vec<Part>,
    /// Number of rounds. Each run has a new cluster.
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(1..))]
    rounds: u32,
    /// The maximum size of the log.
    #[arg(long, default_value_t = 64, value_parser = value_parser!(u64).range(16..=4096))]
    log_mib: u64,
    /// The data of the shard, as a multiple of the log.
    #[arg(long, default_value_t = 25, value_parser = value_parser!(u64).range(1..=1000))]
    shard_logs: u64,
    /// What the clients write while the node is away. Default: a sixth of the shard.
    #[arg(long)]
    missed_mib: Option<u32>,
    /// The limit for the rate of the copy, in MiB/s.
    #[arg(long, default_value_t = 32, value_parser = value_parser!(u32).range(1..))]
    copy_mib: u32,
    /// Seconds of the two runs with all replicas, before and after the catch-up.
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(1..))]
    seconds: u64,
    /// Fails if the node has not caught up after this many seconds.
    #[arg(long, default_value_t = 1800)]
    seconds_max: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// A follower misses writes, and returns with its data.
    Reboot,
    /// A follower returns at once, without its data.
    NewDisk,
}

/// Prints a table for each part. A missed bound is no error.
pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    let programs = args.programs.list(paths)?;
    let hosts = Hosts::create_and_enter(None)?;
    for &part in &args.only {
        let (name, received_max) = match part {
            Part::Reboot => ("reboot", Some(Bound::AtMost(2.0))),
            Part::NewDisk => ("new disk", None),
        };
        let title = format!("{name}, shard of {} MiB", args.shard_bytes() >> 20);
        let table = SideBySide::begin(&title, programs.iter().map(|it| it.name));
        let figures = in_turn(args.rounds, &programs, |it| measure(args, part, &hosts, &it.paths))?;
        let rows = [
            ("time to catch up, s", None),
            ("written by clients since the node left, MiB", None),
            ("received by the node, MiB", None),
            ("received against written", received_max),
            ("disk writes of the node, MiB", None),
            ("writes a second with all replicas", None),
            ("writes a second during the catch-up", None),
            ("share of the rate that remains", Some(Bound::AtLeast(0.7))),
            ("elections", Some(Bound::AtMost(0.0))),
        ];
        for ((what, bound), values) in rows.into_iter().zip(figures) {
            table.print(what, &values, bound);
        }
    }
    Ok(())
}

/// Returns the figures in the order of the rows.
fn measure(args: &Args, part: Part, hosts: &Hosts, paths: &Paths) -> Result<[f64; 9]> {
    let (size, reference_time) = (args.shard_bytes(), Duration::from_secs(args.seconds));
    let mut site = Site::start(hosts, paths, size, false, &args.node_flags())?;
    site.target(site.cluster.wait_leader(), EXPORT)?.fill(size)?;
    site.cluster.wait_until_equal();
    let cluster = &mut site.cluster;
    let (balancer, away) = (&site.balancers[cluster.wait_leader()], cluster.followers()[0]);
    let load = Load::overwrite(balancer, EXPORT, size, WRITE_BYTES, CLIENTS)?;
    let before = rate_of(&load, reference_time)?;

    let (first_term, left_at) = (term(cluster)?, load.written()?);
    cluster.at_mut(away).kill_9();
    let received_before = hosts.received_bytes(away)?;
    if part == Part::NewDisk {
        cluster.at_mut(away).wipe();
    } else {
        let missed = args.missed_mib.map_or(size / 6, |mib| u64::from(mib) << 20);
        while load.written()? < left_at + missed {
            sleep(Duration::from_millis(10));
        }
    }

    let (returned, returned_at) = (Instant::now(), load.written()?);
    hosts.spawn(away, cluster.at_mut(away))?;
    while !has_caught_up(cluster, away) {
        load.written()?;
        let (node, seconds) = (cluster.at_mut(away), returned.elapsed().as_secs());
        ensure!(
            node.is_running() && seconds < args.seconds_max,
            "the node has not caught up after {seconds} s; it wrote:\n{}",
            node.tail()
        );
    }
    let (seconds, ended_at) = (returned.elapsed().as_secs_f64(), load.written()?);
    let received = hosts.received_bytes(away)? - received_before;
    let stored = bytes_written_by(&[cluster.at(away).pid()])? as f64;
    let elections = term(cluster)? - first_term;

    let usual = f64::midpoint(before, rate_of(&load, reference_time)?);
    drop(load);
    cluster.wait_until_equal();
    let (written, during) =
        ((ended_at - left_at) as f64, (ended_at - returned_at) as f64 / seconds);
    Ok([
        seconds,
        written / MIB,
        received / MIB,
        received / written,
        stored / MIB,
        usual / WRITE_BYTES as f64,
        during / WRITE_BYTES as f64,
        during / usual,
        elections,
    ])
}

/// Readiness alone is not enough, because it ignores the writes since the node's start.
fn has_caught_up(cluster: &Cluster, node: usize) -> bool {
    let shard = |index: usize| cluster.at(index).health()?.shards.into_iter().next();
    let other = if cluster.at(node).is_ready() { shard((node + 1) % 3) } else { None };
    sleep(LAG_MAX);
    other.is_some_and(|other| shard(node).is_some_and(|own| own.applied >= other.committed))
}

impl Args {
    const fn shard_bytes(&self) -> u64 {
        (self.log_mib * self.shard_logs) << 20
    }

    /// Segments and checkpoints have the same share of the log as with the default settings.
    fn node_flags(&self) -> [String; 4] {
        [
            format!("--log-bytes-max={}MiB", self.log_mib),
            format!("--log-segment-bytes={}MiB", (self.log_mib / 16).max(4)),
            format!("--checkpoint-log-bytes={}MiB", self.log_mib / 4),
            format!("--resync-bytes-per-second={}MiB", self.copy_mib),
        ]
    }
}
