//! Measures what a join and a repair cost, against their bounds.
//!
//! Each round starts three nodes in three zones, and adds two nodes to one zone, one after the
//! other. Then it kills the founder of that zone. One client for each shard writes all the time.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nbd_testkit::{Cluster, Layout, ServerProcess, name_in_shard, noise, process, wait_for};

use crate::spread::{Spread, rounded};
use crate::writes::Writes;
use crate::{Paths, table};

const SHARDS: u32 = 16;

/// On loopback, the name of a founder is also its zone.
pub(crate) const FOUNDERS: [&str; 3] = ["a", "b", "c"];

const REPLACE_AFTER_SECONDS: u32 = 20;

/// A new node is not idle yet: it fills a spare log segment, and hands over leaderships.
const SETTLE: Duration = Duration::from_secs(5);

const IDLE: Duration = Duration::from_secs(5);

const FIGURES: [(&str, &str); 9] = [
    ("CPU of an idle node with 16 replicas, % of a core", "at most 8"),
    ("from `--join` to the first move, s", "at most 30"),
    ("fullest node above the mean of its zone, points", "at most 10"),
    ("difference in leaderships among equal nodes", "at most 2"),
    ("bytes moved, against the fair part", "at most 1.5"),
    ("write rate during the moves, against the rate afterwards", "at least 0.5"),
    ("longest pause during the moves, ms", "at most 500"),
    ("longest pause afterwards, ms", ""),
    ("from `replace-after` until both other nodes repair, s", "at most 30"),
];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Data in each of the 16 shards, in MiB.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(16..))]
    shard_mib: u32,
}

/// # Errors
/// If a client gets an error, or loses its connection.
pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    let rounds = (0..args.rounds).map(|_| round(args.shard_mib.into(), paths));
    let rounds = rounds.collect::<Result<Vec<_>>>()?;
    let mut rows = vec![["figure", "median", "range", "bound"].map(str::to_owned).to_vec()];
    for (index, (name, bound)) in FIGURES.into_iter().enumerate() {
        let values = rounds.iter().map(|round| round[index]).collect();
        let Spread { median, min, max } = Spread::of(values).context("no round has run")?;
        let range = format!("{} to {}", rounded(min), rounded(max));
        rows.push(vec![name.to_owned(), rounded(median), range, bound.to_owned()]);
    }
    print!("{}", table::markdown(&rows));
    Ok(())
}

fn round(shard_mib: u64, paths: &Paths) -> Result<[f64; FIGURES.len()]> {
    let mut cluster = Cluster::builder()
        .program(&paths.replica)
        .under(&paths.dir)
        .shards(&[&FOUNDERS[..]; SHARDS as usize])
        .default_size(&format!("{shard_mib}MiB"))
        .argument(&format!("--capacity={}MiB", shard_mib * u64::from(SHARDS) * 2))
        .start();
    cluster.wait_for_map();
    let (balancer, control) = (cluster.balancer(), cluster.control());
    turn_placement_on(&control)?;
    let idle = idle_percent(&cluster);

    let (mut clients, data) = (Vec::new(), noise(1, 1 << 20));
    for shard in 0..SHARDS {
        let mut client = balancer.connect(&name_in_shard("bench", shard, SHARDS))?;
        (0..shard_mib).try_for_each(|mib| client.write(mib << 20, &data))?;
        clients.push(client);
    }
    Writes::beside(clients, |writes| {
        let [first, fill, leaders, moved, rate, pause, calm] =
            join(&mut cluster, &control, writes, shard_mib);
        [idle, first, fill, leaders, moved, rate, pause, calm, repair(&mut cluster, &control)]
    })
}

pub(crate) fn turn_placement_on(control: &ServerProcess) -> Result<()> {
    let body = format!(r#"{{"placement":"auto","replace_after_seconds":{REPLACE_AFTER_SECONDS}}}"#);
    let set =
        control.send("PATCH", "/api/v1/cluster", &[("content-type", "application/json")], &body);
    ensure!(set.status == 200, "cannot turn placement on: {}", set.body);
    Ok(())
}

/// The CPU use of the busiest founder.
fn idle_percent(cluster: &Cluster) -> f64 {
    let cpu = || [0, 1, 2].map(|index| process::cpu_time(cluster.at(index).pid()));
    thread::sleep(SETTLE);
    let before = cpu();
    thread::sleep(IDLE);
    let used = cpu().into_iter().zip(before).map(|(after, before)| after - before).max();
    used.unwrap_or_default().div_duration_f64(IDLE) * 100.0
}

#[expect(clippy::cast_precision_loss, reason = "the numbers are far below 2^53")]
fn join(
    cluster: &mut Cluster,
    control: &ServerProcess,
    writes: &Writes,
    shard_mib: u64,
) -> [f64; 7] {
    let (started, shards) = (Instant::now(), SHARDS as usize);
    let new = cluster.add_node("a2", &["--zone=a"]);
    wait_for_layout(control, |layout| replicas_on(layout, "a2") > 0);
    let first = started.elapsed();
    // The planner rests once the fills differ by 10 points, which is up to three shards.
    let is_even = |layout: &Layout| layout.voters_on("a") <= shards / 2 + 1;
    let (during, pause) = writes.during(|| wait_for_layout(control, is_even));
    let length = started.elapsed() - first;
    let layout = Layout::at_rest(control, is_even);
    let (after, calm) = writes.during(|| thread::sleep(length));

    let fullest = layout.voters_on("a").max(layout.voters_on("a2"));
    let gap = |one, other| layout.leaders_on(one).abs_diff(layout.leaders_on(other));
    let shard_bytes = (shard_mib << 20) as f64;
    // A replica that is young enough replays the log, and receives no chunks.
    let received = cluster.at(new).metric("resync_received_bytes_total").unwrap_or_default();
    let moved = (received / shard_bytes).max(layout.voters_on("a2") as f64);
    [
        first.as_secs_f64(),
        (fullest - shards / 2) as f64 * 50.0 / shards as f64,
        gap("a", "a2").max(gap("b", "c")) as f64,
        moved / (shards / 2) as f64,
        during as f64 / after as f64,
        pause as f64,
        calm as f64,
    ]
}

fn repair(cluster: &mut Cluster, control: &ServerProcess) -> f64 {
    cluster.add_node("a3", &["--zone=a"]);
    let before = Layout::at_rest(control, |layout| layout.voters_on("a3") > 0);
    cluster.at_mut(0).kill_9();
    let killed = Instant::now();
    wait_for_layout(control, |layout| {
        ["a2", "a3"].iter().all(|node| replicas_on(layout, node) > before.voters_on(node))
    });
    let delay = killed.elapsed().as_secs_f64() - f64::from(REPLACE_AFTER_SECONDS);
    wait_for_layout(control, |layout| layout.voters_on("a") == 0);
    delay
}

fn replicas_on(layout: &Layout, node: &str) -> usize {
    layout.voters_on(node) + layout.0.iter().filter(|shard| shard.learners.contains(node)).count()
}

fn wait_for_layout(control: &ServerProcess, wanted: impl Fn(&Layout) -> bool) {
    wait_for("the planner", || {
        // Each look costs the nodes CPU time, which the clients would miss.
        thread::sleep(Duration::from_millis(250));
        let layout = Layout::of(control)?;
        wanted(&layout).then_some(()).ok_or_else(|| format!("{layout:?}"))
    });
}
