//! Clients attach through a load balancer, and verify every reply. The result for each failover is
//! the longest stall of any client before the next failover. This includes stalls that the node's
//! return causes. Stalls below 20 ms count as zero.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use nbd_testkit::load::{Load, LoadOptions, Stall};
use nbd_testkit::{Cluster, ServerProcess, seed};

use super::logs::Logs;
use super::{Failover, LeaderFault};

/// Replies that each client must receive before and after each failover.
const ANSWERS_BETWEEN: u64 = 100;

/// Fails the leader `times` times.
///
/// # Errors
/// On a disconnect, an error reply, a missing reply or wrong data.
pub(super) fn run(
    cluster: &mut Cluster,
    fault: &LeaderFault,
    times: usize,
    rest: Duration,
) -> Result<Vec<Failover>> {
    let balancer = cluster.balancer();
    let seed = seed();
    let load = Load::start(&[balancer.target()], LoadOptions { seed, ..LoadOptions::default() });
    let (mut begins, mut logs, mut texts) = (Vec::new(), Logs::default(), Vec::new());
    for _ in 0..times {
        cluster.wait_until_serving();
        wait_for_answers(&load, &balancer)?;
        std::thread::sleep(rest);
        texts.push(logs.take(cluster, Some(&balancer)));
        let leader = cluster.wait_leader();
        begins.push(Instant::now());
        (fault.inject)(cluster.at_mut(leader));
        wait_for_answers(&load, &balancer)?;
        (fault.restore)(cluster.at_mut(leader));
    }
    cluster.wait_until_serving();
    wait_for_answers(&load, &balancer)?;
    texts.push(logs.take(cluster, Some(&balancer)));
    let mut finished = load.stop().map_err(|failure| anyhow!(failure))?;
    for target in cluster.targets().iter().chain([&balancer.target()]) {
        finished.verify(target).map_err(|failure| anyhow!(failure))?;
    }
    finished.check_history().map_err(|failure| anyhow!(failure))?;
    cluster.wait_until_equal();
    let stalls = longest_stalls(&begins, &finished.stalls);
    // The first text is from the start of the cluster.
    let failovers = begins.into_iter().zip(stalls).zip(texts.into_iter().skip(1));
    Ok(failovers.map(|((began, pause), log)| Failover { began, pause, log }).collect())
}

fn wait_for_answers(load: &Load, balancer: &ServerProcess) -> Result<()> {
    let explain = |failure| anyhow!("{failure}; the load balancer wrote:\n{}", balancer.tail());
    load.wait_for_answers(ANSWERS_BETWEEN).map_err(explain)
}

/// The longest stall between each failover and the next.
pub(crate) fn longest_stalls(begins: &[Instant], stalls: &[Stall]) -> Vec<Duration> {
    let of_one = |(index, begin): (usize, &Instant)| {
        let next = begins.get(index + 1);
        let within =
            |stall: &&Stall| stall.end >= *begin && next.is_none_or(|next| stall.end < *next);
        stalls.iter().filter(within).map(Stall::length).max().unwrap_or_default()
    };
    begins.iter().enumerate().map(of_one).collect()
}
