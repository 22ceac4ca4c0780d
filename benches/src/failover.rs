//! Measures how long clients stall when the leader fails.
//!
//! Each iteration fails the leader, restores it once the clients have resumed, and waits until all
//! replicas serve. Clients attach to a surviving replica ([`attached`]) or through a load balancer
//! ([`balanced`]).

mod attached;
mod balanced;
mod logs;

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::ValueEnum;
use jiff::Timestamp;
use nbd_testkit::NodeProcess;

use crate::Paths;
use crate::bounds::Bound;
use crate::programs::{Program, Programs};
use crate::rounds::order;
use crate::server::cluster;
use crate::side_by_side::{SideBySide, Values};

pub(crate) use self::balanced::longest_stalls;

/// The programs take turns, so that both see the same machine.
const FAILOVERS_PER_TURN: usize = 25;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    programs: Programs,
    /// How often to stop the leader with SIGKILL.
    #[arg(long, default_value_t = 50)]
    kills: usize,
    /// How often to freeze the leader with SIGSTOP. Default: the value of --kills.
    #[arg(long)]
    freezes: Option<usize>,
    /// How often to stop the leader with SIGTERM. Default: the value of --kills.
    #[arg(long)]
    stops: Option<usize>,
    /// Time for which all replicas serve before each failover.
    #[arg(long, default_value_t = 0)]
    rest_ms: u64,
    /// Keeps the servers' logs of each longer pause. Default: the bound of the fault.
    #[arg(long)]
    slow_ms: Option<u64>,
    /// The directory for those logs. RUST_LOG sets their level.
    #[arg(long, default_value = "target/bench-results/failovers")]
    logs: PathBuf,
    /// Where clients attach.
    #[arg(long, value_enum, default_value_t = Via::Follower)]
    via: Via,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Via {
    /// One writing client at a surviving replica.
    Follower,
    /// Four clients through a load balancer. Every reply is verified.
    Balancer,
}

struct Failover {
    began: Instant,
    pause: Duration,
    /// What the servers logged until the next failover.
    log: String,
}

/// A way to fail the leader, and the target for the p99 stall.
struct LeaderFault {
    name: &'static str,
    aim: Duration,
    times: fn(&Args) -> usize,
    inject: fn(&mut NodeProcess),
    restore: fn(&mut NodeProcess),
}

const LEADER_FAULTS: [LeaderFault; 3] = [
    LeaderFault {
        name: "kill -9",
        aim: Duration::from_millis(500),
        times: |args| args.kills,
        inject: |node| node.kill_9(),
        restore: |node| node.start(),
    },
    LeaderFault {
        name: "SIGSTOP",
        aim: Duration::from_millis(600),
        times: |args| args.freezes.unwrap_or(args.kills),
        inject: |node| node.pause(),
        restore: |node| node.resume(),
    },
    LeaderFault {
        name: "SIGTERM",
        aim: Duration::from_millis(500),
        times: |args| args.stops.unwrap_or(args.kills),
        inject: |node| assert!(node.terminate().success(), "the node failed on SIGTERM"),
        restore: |node| node.start(),
    },
];

/// Measures each kind of leader fault and prints a table.
///
/// # Errors
/// If clients do not resume. Through a load balancer, also on a disconnect, an error reply or wrong
/// data.
pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    let programs = args.programs.list(paths)?;
    let table = SideBySide::begin("pause of the clients", programs.iter().map(|it| it.name));
    for fault in &LEADER_FAULTS {
        let times = (fault.times)(args);
        let mut pauses: Values = vec![Vec::new(); programs.len()];
        for (round, done) in (0..).zip((0..times).step_by(FAILOVERS_PER_TURN)) {
            for index in order(round, programs.len()) {
                let times = FAILOVERS_PER_TURN.min(times - done);
                pauses[index].extend(take_turn(args, fault, times, &programs[index])?);
            }
        }
        if times > 0 {
            print(&table, fault, pauses);
        }
    }
    Ok(())
}

/// Returns the pauses of a new cluster in milliseconds, and keeps the logs of the slow ones.
fn take_turn(
    args: &Args,
    fault: &LeaderFault,
    times: usize,
    program: &Program,
) -> Result<Vec<f64>> {
    let Program { name, paths, .. } = program;
    let mut cluster = cluster(3, &paths.dir, &paths.replica);
    let rest = Duration::from_millis(args.rest_ms);
    let failovers = match args.via {
        Via::Follower => attached::run(&mut cluster, fault, times, rest),
        Via::Balancer => balanced::run(&mut cluster, fault, times, rest),
    };
    let failovers = failovers.with_context(|| format!("{} of the {name} program", fault.name))?;
    let slow = args.slow_ms.map_or(fault.aim, Duration::from_millis);
    for Failover { began, pause, log } in failovers.iter().filter(|it| it.pause > slow) {
        let (time, ms) = (Timestamp::now() - began.elapsed(), pause.as_millis());
        let file = args.logs.join(format!("{name}-{}-{ms}ms.log", time.as_millisecond()));
        let text = format!("{time:.6} the leader fails by {}\n{log}", fault.name);
        let written = fs::create_dir_all(&args.logs).and_then(|()| fs::write(&file, text));
        written.with_context(|| format!("write {}", file.display()))?;
        eprintln!("slow failover after {}: {}", fault.name, file.display());
    }
    Ok(failovers.iter().map(|it| it.pause.as_secs_f64() * 1e3).collect())
}

fn print(table: &SideBySide, fault: &LeaderFault, mut pauses: Values) {
    pauses.iter_mut().for_each(|it| it.sort_by(f64::total_cmp));
    let (aim, times) = (fault.aim.as_secs_f64() * 1e3, pauses[0].len());
    for (what, percent) in
        [("shortest", 0_usize), ("p50", 50), ("p90", 90), ("p99", 99), ("longest", 100)]
    {
        let index = (times * percent).div_ceil(100).max(1) - 1;
        let values: Values = pauses.iter().map(|it| vec![it[index]]).collect();
        let bound = (percent == 99).then_some(Bound::AtMost(aim));
        table.print(&format!("{}: {what}, ms", fault.name), &values, bound);
    }
    let slow = pauses.iter().map(|all| vec![all.iter().filter(|it| **it > aim).count() as f64]);
    let what = format!("{}: pauses above {aim} ms, of {times}", fault.name);
    table.print(&what, &slow.collect::<Values>(), None);
}
