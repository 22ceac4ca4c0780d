//! Measures the cost of a load balancer as if it had its own machine. Client, load balancer and
//! leader each get the same share of one core.
//!
//! On a machine with few cores, the load balancer competes with the other processes for CPU time.
//! For large requests, which mostly cost copying, this alone lowers throughput by a third. On
//! separate machines, the slowest process in the chain limits throughput instead. CPU quotas
//! reproduce this if they add up to less than the machine has. The followers, which are idle during
//! reads, use the rest.

use anyhow::{Result, bail};

use crate::cgroup::Cgroup;
use crate::fio::Job;
use crate::server::{self, EXPORT};
use crate::{Paths, median};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds. Each round runs every job through the load balancer and at the leader.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Seconds of each run.
    #[arg(long, default_value_t = 5)]
    seconds: u32,
    /// Fraction of one core for each of client, load balancer and leader.
    #[arg(long, default_value_t = 0.4)]
    share: f64,
    /// Runs only the jobs whose name contains this.
    #[arg(long)]
    only: Option<String>,
}

fn jobs(seconds: u32) -> [Job; 5] {
    let job = |name, rw, block_kib, depth| Job { name, rw, block_kib, depth, seconds };
    [
        job("4k-randwrite-qd64", "randwrite", 4, 64),
        job("4k-randwrite-qd1", "randwrite", 4, 1),
        job("4k-randread-qd32", "randread", 4, 32),
        job("1m-write-qd8", "write", 1024, 8),
        job("1m-read-qd8", "read", 1024, 8),
    ]
}

pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    let cluster = server::cluster(3, &paths.dir, &paths.replica);
    let balancer = cluster.balancer();
    let leader = cluster.wait_leader();
    let (through, at_leader) = (balancer.uri(EXPORT), cluster.at(leader).uri(EXPORT));
    println!("each of client, balancer and leader has {} of one core", args.share);
    println!("job                  balancer       leader         ratio");
    for job in jobs(args.seconds) {
        if args.only.as_ref().is_some_and(|part| !job.name.contains(part)) {
            continue;
        }
        job.prepare(&through)?;
        // Apply the quotas only now, so that the preparation runs at full speed.
        let groups = ["client", "balancer", "leader"];
        let [client, balancer_group, leader_group] =
            groups.map(|name| Cgroup::with_cpu(name, args.share));
        let (client, balancer_group, leader_group) = (client?, balancer_group?, leader_group?);
        client.add_process(std::process::id())?;
        balancer_group.add_process(balancer.pid())?;
        leader_group.add_process(cluster.at(leader).pid())?;
        compare(&job, args.rounds, &through, &at_leader)?;
        if cluster.wait_leader() != leader {
            bail!("the leader changed, so the results are invalid; run the benchmark again");
        }
    }
    Ok(())
}

/// Runs one job over both paths. Prints the median rates and the median ratio.
fn compare(job: &Job, rounds: usize, through: &str, at_leader: &str) -> Result<()> {
    let (mut balancer_rates, mut leader_rates) = (Vec::new(), Vec::new());
    for round in 0..rounds {
        // Alternate the order, so that neither path always runs second.
        for second in [round % 2 == 1, round % 2 == 0] {
            let (uri, into) = if second {
                (at_leader, &mut leader_rates)
            } else {
                (through, &mut balancer_rates)
            };
            into.push(job.run(uri)?);
        }
    }
    let mut ratios: Vec<f64> =
        balancer_rates.iter().zip(&leader_rates).map(|(a, b)| a / b).collect();
    println!(
        "{:<20} {:>8.0} {:<5} {:>8.0} {:<5} {:>5.2}",
        job.name,
        median(&mut balancer_rates),
        job.unit(),
        median(&mut leader_rates),
        job.unit(),
        median(&mut ratios),
    );
    Ok(())
}
