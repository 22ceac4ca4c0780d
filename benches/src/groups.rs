//! Checks the bounds of a snapshot group: 8 busy volumes in 4 shards, behind a load balancer.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use nbd_testkit::{Cluster, Snapshots, name_in_shard};

use crate::Paths;
use crate::bounds::{Bound, Report, print_ratios, print_values};
use crate::server::CLUSTER;
use crate::writes::{Span, Writes};

const SHARDS: u32 = 4;
const VOLUMES: u32 = 8;
const VOLUME_BYTES: u64 = 16 << 20;
const NODES: &[&str] = &["a", "b", "c"];

/// How long a round measures writes without cuts.
const REFERENCE: Duration = Duration::from_secs(3);

/// The pause before and after each cut. It keeps the deletion of a group away from held writes.
const PAUSE: Duration = Duration::from_millis(30);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds. Each measures writes without cuts, and then with them.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Number of groups in each round.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    groups: u32,
}

pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    let builder = Cluster::builder().name(CLUSTER).shards(&[NODES; SHARDS as usize]);
    let mut cluster = builder.program(&paths.replica).under(&paths.dir).start();
    cluster.wait_for_map();
    let report = Report::begin();
    report.attempt("groups", || measure(args, &cluster));
    report.finish()
}

fn measure(args: &Args, cluster: &Cluster) -> Result<()> {
    let (api, front) = (Snapshots::of(cluster), cluster.balancer());
    api.wait_for_groups();
    let name = |number| name_in_shard(&format!("busy{number}"), number % SHARDS, SHARDS);
    let volumes: Vec<_> = (0..VOLUMES).map(name).collect();
    volumes.iter().for_each(|volume| api.create_volume(volume, VOLUME_BYTES));
    let clients = || volumes.iter().map(|it| front.connect(it)).collect::<Result<Vec<_>, _>>();
    let cut = |_| {
        thread::sleep(PAUSE);
        let started = Instant::now();
        let id = api.create_group(&volumes, "measured");
        let call = started..Instant::now();
        thread::sleep(PAUSE);
        api.delete_group(&id);
        call
    };

    let [mut references, mut medians, mut tails, mut calls] = [const { Vec::new() }; 4];
    for _ in 0..args.rounds {
        let ((), writes) = Writes::timed(clients()?, |_| thread::sleep(REFERENCE))?;
        references.push(percentile(writes.iter().flatten().map(milliseconds).collect(), 99));
        let (cuts, writes) =
            Writes::timed(clients()?, |_| (0..args.groups).map(cut).collect::<Vec<_>>())?;
        let held = writes.iter().flat_map(|of| cuts.iter().map(move |cut| longest_in(of, cut)));
        let held: Vec<_> = held.collect();
        medians.push(percentile(held.clone(), 50));
        tails.push(percentile(held, 99));
        calls.extend(cuts.iter().map(milliseconds));
    }
    for (what, held) in [("median", medians), ("p99", tails)] {
        let what = format!("{what} of held writes against the p99 without cuts");
        print_ratios(&what, &held, &references, "ms", Bound::AtMost(5.0));
    }

    let (groups, attempts) = (f64::from(args.rounds) * f64::from(args.groups), attempts(cluster));
    ensure!(attempts >= groups, "the nodes report {attempts} attempts for {groups} groups");
    // Each further attempt counts as the failure of a first one, so this is a lower limit.
    let passed = 100.0 * (1.0 - (attempts - groups) / groups);
    let call = percentile(calls, 50);
    let details = format!("{attempts} attempts for {groups} groups; median call {call:.1} ms");
    print_values("first attempts that pass, %", vec![passed], Bound::AtLeast(99.0), &details);
    Ok(())
}

/// The number of cuts that the nodes have begun.
fn attempts(cluster: &Cluster) -> f64 {
    let of_node = |node| -> f64 {
        let page = cluster.at(node).get("/metrics").body;
        let series = page.lines().filter(|line| line.starts_with("snapshot_group_attempts_total"));
        series.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
    };
    (0..NODES.len()).map(of_node).sum()
}

/// The held write of a volume is its longest one that overlaps the call.
fn longest_in(writes: &[Span], call: &Span) -> f64 {
    let later = &writes[writes.partition_point(|write| write.end < call.start)..];
    later.iter().take_while(|write| write.start < call.end).map(milliseconds).fold(0.0, f64::max)
}

fn milliseconds(span: &Span) -> f64 {
    (span.end - span.start).as_secs_f64() * 1e3
}

fn percentile(mut values: Vec<f64>, percent: usize) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() * percent / 100).copied().unwrap_or(f64::NAN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writes_that_overlap_a_call_count_as_held() {
        let zero = Instant::now();
        let span = |from, to| zero + Duration::from_secs(from)..zero + Duration::from_secs(to);
        let writes = [span(0, 9), span(9, 11), span(11, 15), span(15, 30)];
        assert_eq!(longest_in(&writes, &span(10, 12)), 4000.0);
    }
}
