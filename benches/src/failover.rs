//! Measures how long clients stall when the leader fails.
//!
//! Each iteration fails the leader, restores it once the clients have resumed, and waits until all
//! replicas serve. Clients attach to a surviving replica ([`attached`]) or through a load balancer
//! ([`balanced`]).

mod attached;
mod balanced;

use std::time::Duration;

use anyhow::{Context, Result};
use clap::ValueEnum;
use nbd_testkit::NodeProcess;

use crate::Paths;
use crate::server::cluster;

pub(crate) use self::balanced::longest_stalls;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// How often to stop the leader with SIGKILL, and how often with SIGTERM.
    #[arg(long, default_value_t = 50)]
    kills: usize,
    /// How often to freeze the leader with SIGSTOP. Default: the value of --kills.
    #[arg(long)]
    freezes: Option<usize>,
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
        aim: Duration::from_millis(1500),
        times: |args| args.freezes.unwrap_or(args.kills),
        inject: |node| node.pause(),
        restore: |node| node.resume(),
    },
    LeaderFault {
        name: "SIGTERM",
        aim: Duration::from_millis(500),
        times: |args| args.kills,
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
    println!("leader lost by    times    p50 ms    p99 ms    max ms    aim p99 ms");
    for fault in &LEADER_FAULTS {
        let times = (fault.times)(args);
        if times == 0 {
            continue;
        }
        let (mut stalls, note) = match args.via {
            Via::Follower => {
                let mut cluster = cluster(3, &paths.dir, &paths.replica);
                let stalls = (0..times).map(|_| attached::fail_leader(&mut cluster, fault));
                (stalls.collect::<Result<Vec<_>>>()?, None)
            }
            Via::Balancer => {
                let done = balanced::run(fault, times, paths);
                let done =
                    done.with_context(|| format!("measure failover after {}", fault.name))?;
                let note = format!(
                    "    {} answers, 0 disconnects, 0 errors, 0 wrong bytes; {} operations on \
                     shared sectors linearizable",
                    done.answers, done.checked
                );
                (done.stalls, Some(note))
            }
        };
        stalls.sort_unstable();
        let at = |percent: usize| {
            let index = (stalls.len() * percent).div_ceil(100).max(1) - 1;
            stalls.get(index).map_or(f64::NAN, |stall| stall.as_secs_f64() * 1000.0)
        };
        println!(
            "{:<15} {:>7} {:>9.1} {:>9.1} {:>9.1} {:>13}",
            fault.name,
            stalls.len(),
            at(50),
            at(99),
            at(100),
            fault.aim.as_millis(),
        );
        if let Some(note) = note {
            println!("{note}");
        }
    }
    Ok(())
}
