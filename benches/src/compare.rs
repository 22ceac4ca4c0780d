//! Compares Cinderblock with other storage systems and with the raw disk, in one run.
//!
//! The first system is Cinderblock. Each ratio divides its rate by that of another system.

mod plot;
mod report;

use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context as _, Result};
use clap::value_parser;
use nbd_testkit::tools::tool;

use self::report::Report;
use crate::counters::Disk;
use crate::rounds::Rounds;
use crate::server::{Services, VOLUME_BYTES};
use crate::system::{Attachment, System};
use crate::workload::{Seconds, Workload, select};
use crate::{Paths, table};

#[derive(Debug, clap::Args)]
#[group(id = "compare")]
pub(crate) struct Args {
    /// Takes minutes instead of hours. Its runs are too short to show the cost of checkpoints.
    #[arg(long)]
    quick: bool,
    /// Number of rounds, by default 3, or 1 with --quick. A round runs a job once on each system.
    #[arg(long, value_parser = value_parser!(u32).range(1..))]
    rounds: Option<u32>,
    /// Seconds of each run. The defaults are 60 for writes, 300 at depth 16, and 10 for reads. With
    /// --quick, they are 3, 6 and 2.
    #[arg(long, value_parser = value_parser!(u32).range(1..))]
    seconds: Option<u32>,
    /// Ends the runs of all systems but the first after this many seconds. This saves hours, but
    /// can hide the background work of etcd and Ceph.
    #[arg(long, value_parser = value_parser!(u32).range(1..))]
    reference_seconds: Option<u32>,
    /// Runs only these jobs: names or parts of names, with commas between them.
    #[arg(long, default_value = "")]
    only: String,
    /// Where the client attaches: `balancer`, `leader`, `follower`, `local reads` or `1 replica`.
    /// If repeated, each has its own cluster, and the first is compared with the others.
    #[arg(long, default_value = "balancer")]
    server: Vec<String>,
    /// Also measures small writes without checkpoints, and on tmpfs. Needs 10 GiB in /dev/shm, and
    /// --reference-seconds, because runs of more than about 20 s can contain checkpoints.
    #[arg(long, requires = "reference_seconds")]
    limits: bool,
    /// Also measures this `nbdctl`, such as an earlier release, through a load balancer.
    #[arg(long, value_name = "NBDCTL")]
    before: Option<PathBuf>,
    /// Also measures Ceph RBD with three OSDs. Needs ceph-mon, ceph-osd, ceph-common and 15 GiB.
    #[arg(long)]
    ceph: bool,
    /// Does not measure etcd, even if it is installed.
    #[arg(long)]
    no_etcd: bool,
    /// Leaves out the raw disk, the bare model, qemu-nbd and nbdkit. This saves time, and keeps the
    /// runs equally long.
    #[arg(long)]
    no_baselines: bool,
    /// Directory for bench.json and bench.svg.
    #[arg(long, default_value = "target/bench-results")]
    out: PathBuf,
    /// Also prints each ratio as a line of JSON.
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    let started = Instant::now();
    let (count, seconds) = if args.quick { (1, Seconds::QUICK) } else { (3, Seconds::FULL) };
    let workloads = select(&args.only, args.seconds.map_or(seconds, Seconds::all))?;
    let rounds = Rounds {
        count: args.rounds.unwrap_or(count),
        disk: Disk::of(&paths.dir)?,
        filled_bytes: VOLUME_BYTES,
        reference_seconds: args.reference_seconds,
        interleaves: false,
    };
    let attachments = attachments(&args.server)?;
    fs::create_dir_all(&args.out).with_context(|| format!("create {}", args.out.display()))?;
    let before =
        args.before.as_ref().map(|nbdctl| Services::link(nbdctl, &paths.dir)).transpose()?;
    let mut systems = start(args, &attachments, before.as_ref(), paths)?;
    retain_needed(&mut systems, &workloads);
    let mut report = Report::new(&systems, rounds.count)?;
    println!("{}", report.introduction());
    let minutes = minutes_of_runs(&systems, &workloads, &rounds);
    println!("The runs take {minutes} min, without their preparation.\n\n{}\n", table::LEGEND);
    let (json, svg) = (args.out.join("bench.json"), args.out.join("bench.svg"));
    for (index, workload) in workloads.iter().enumerate() {
        retain_needed(&mut systems, &workloads[index..]);
        let outcome = rounds.run(workload, &mut systems)?;
        println!("{}", report::details(&outcome));
        if args.json {
            println!("{}", report::json_lines(&outcome, attachments[0].describe()));
        }
        report.outcomes.push(outcome);
        // Write after each workload, so that a later failure does not lose hours of results.
        for (path, text) in [(&json, format!("{:#}\n", report.json())), (&svg, plot::svg(&report))]
        {
            fs::write(path, text).with_context(|| format!("write {}", path.display()))?;
        }
    }
    println!("{}\n{}", report.rates(), report.costs());
    println!("Wrote {} and {} after {:.0?}.", json.display(), svg.display(), started.elapsed());
    Ok(())
}

/// The attachments whose descriptions contain the `parts`, in the order of the parts.
fn attachments(parts: &[String]) -> Result<Vec<Attachment>> {
    let mut found = Vec::new();
    for part in parts {
        let matching = Attachment::ALL.into_iter().filter(|it| it.describe().contains(part));
        let matching: Vec<_> = matching.collect();
        let hint = "use balancer, leader, follower, local or \"1 replica\"";
        anyhow::ensure!(!matching.is_empty(), "no server matches {part:?}; {hint}");
        for attachment in matching {
            if !found.contains(&attachment) {
                found.push(attachment);
            }
        }
    }
    Ok(found)
}

fn start(
    args: &Args,
    attachments: &[Attachment],
    before: Option<&Services>,
    paths: &Paths,
) -> Result<Vec<System>> {
    let (dir, replica) = (&paths.dir, &paths.replica);
    anyhow::ensure!(replica.exists(), "{} does not exist; use --nbdctl", replica.display());
    let mut systems = Vec::new();
    for (index, at) in attachments.iter().enumerate() {
        let name = if index == 0 { "Cinderblock" } else { at.describe() };
        systems.push(System::cinderblock(name, *at, dir, replica));
    }
    // The limits are measured next to Cinderblock, because the speed of a disk drifts too.
    if args.limits {
        systems.extend(System::limits(dir, replica));
    }
    if !args.no_baselines {
        systems.extend([System::raw_disk(dir)?, System::bare(dir)?]);
    }
    if let Some(before) = before {
        systems.push(System::cinderblock("before", Attachment::Balancer, dir, &before.replica()));
    }
    if !args.no_baselines {
        systems.extend([System::qemu_nbd(dir)?, System::nbdkit(dir)?]);
    }
    if !args.no_etcd {
        match tool("etcd") {
            Some(_) => systems.push(System::etcd(dir)?),
            None => eprintln!("etcd is not measured; install etcd-server to include it"),
        }
    }
    if args.ceph {
        systems.push(System::ceph(dir)?);
    }
    Ok(systems)
}

/// Stops the systems that support none of the `workloads`. This frees their memory and disk space.
fn retain_needed(systems: &mut Vec<System>, workloads: &[Workload]) {
    systems.retain(|system| workloads.iter().any(|workload| system.supports(workload)));
}

fn minutes_of_runs(systems: &[System], workloads: &[Workload], rounds: &Rounds) -> u64 {
    let mut seconds = 0;
    for workload in workloads {
        let count = systems.iter().filter(|system| system.supports(workload)).count();
        let runs = (0..count).map(|index| rounds.workload_of(index, workload).job.seconds);
        seconds += runs.map(u64::from).sum::<u64>();
    }
    (seconds * u64::from(rounds.count)).div_ceil(60)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_selected_by_a_part_of_their_description() {
        use Attachment::{Balancer, Follower, Leader, Single};
        let select =
            |parts: &str| attachments(&parts.split(',').map(String::from).collect::<Vec<_>>());
        assert_eq!(select("1 replica").unwrap(), [Single]);
        assert_eq!(select("leader,3").unwrap(), [Leader, Balancer, Follower]);
        assert!(select("proxy").is_err());
    }
}
