//! Measures the CPU and memory use of idle servers.

use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use nbd_testkit::{Cluster, NbdClient, ServerProcess, process};

use crate::Paths;
use crate::server::{EXPORT, cluster};

/// Time for background work to finish after start-up, and after clients attach.
const SETTLE: Duration = Duration::from_secs(3);

/// Bytes that each client reads, like a probe for a file system.
const READ_BYTES: usize = 4096;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Length of the idle period, in seconds.
    #[arg(long, default_value_t = 30)]
    for_seconds: u64,
    /// Number of clients that attach through a load balancer, each to its own volume. With 0, one
    /// client attaches to the leader.
    #[arg(long, default_value_t = 0)]
    clients: usize,
}

/// Starts three replicas, attaches clients that do nothing, and prints a table.
///
/// # Errors
/// If a client's request fails, before or after the idle period.
pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    let cluster = cluster(3, &paths.dir, &paths.replica);
    let balancer = (args.clients > 0).then(|| cluster.balancer());
    let leader = cluster.wait_leader();
    let servers = servers(&cluster, leader, balancer.as_ref());
    thread::sleep(SETTLE);
    let before = resident_mib(&servers);

    let mut clients = Vec::new();
    match &balancer {
        None => clients.push(cluster.at(leader).connect(EXPORT)?),
        Some(balancer) => {
            // Each client needs a file descriptor.
            nbd_service::open_files::raise_limit();
            for number in 0..args.clients {
                clients.push(balancer.connect(&format!("idle-{number}"))?);
            }
        }
    }
    read_all(&mut clients)?;
    thread::sleep(SETTLE);
    let cpu_before = cpu(&servers);
    let watched = Duration::from_secs(args.for_seconds.max(1));
    thread::sleep(watched);
    let cpu_after = cpu(&servers);
    let attached = resident_mib(&servers);
    read_all(&mut clients).context("read after having been idle")?;

    println!("{} clients, idle for {} s", clients.len(), watched.as_secs());
    println!("                 role         CPU %    resident MiB before    with clients");
    for (index, (server, role)) in servers.iter().enumerate() {
        let used = cpu_after[index].saturating_sub(cpu_before[index]);
        println!(
            "{:<16} {:<13} {:>4.2} {:>22.1} {:>15.1}",
            server.name(),
            role,
            used.as_secs_f64() / watched.as_secs_f64() * 100.0,
            before[index],
            attached[index],
        );
    }
    Ok(())
}

/// All server processes with their roles.
pub(crate) fn servers<'a>(
    cluster: &'a Cluster,
    leader: usize,
    balancer: Option<&'a ServerProcess>,
) -> Vec<(&'a ServerProcess, &'static str)> {
    let role = |index| if index == leader { "leader" } else { "follower" };
    let nodes = (0..3).map(|index| (&**cluster.at(index), role(index)));
    nodes.chain(balancer.map(|balancer| (balancer, "balancer"))).collect()
}

#[expect(clippy::cast_precision_loss, reason = "sizes of processes are far below 2^53")]
pub(crate) fn resident_mib(servers: &[(&ServerProcess, &str)]) -> Vec<f64> {
    let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    servers.iter().map(|(server, _)| mib(server.rss_bytes())).collect()
}

fn cpu(servers: &[(&ServerProcess, &str)]) -> Vec<Duration> {
    servers.iter().map(|(server, _)| process::cpu_time(server.pid())).collect()
}

/// Checks that each client can read.
fn read_all(clients: &mut [NbdClient]) -> Result<()> {
    for client in clients {
        client.read(0, READ_BYTES)?;
    }
    Ok(())
}
