//! Measures the memory that servers retain after their clients disconnect.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use nbd_testkit::{NbdClient, ServerProcess, process};

use crate::Paths;
use crate::idle::{resident_mib, servers};
use crate::server::{EXPORT, VOLUME_BYTES, cluster};

/// Requests of each client in a round.
const REQUESTS: u64 = 20;

/// Stack size of each client thread.
const STACK_BYTES: usize = 128 << 10;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of concurrent clients in each round.
    #[arg(long, default_value_t = 1000)]
    clients: usize,
    /// Number of rounds.
    #[arg(long, default_value_t = 4)]
    rounds: usize,
    /// Size of a request in KiB.
    #[arg(long, default_value_t = 64)]
    request_kib: u64,
    /// Seconds between the last disconnect and the measurement.
    #[arg(long, default_value_t = 5)]
    settle_seconds: u64,
}

/// Runs rounds in which clients write, read and disconnect. Prints a table.
///
/// # Errors
/// If a client's request fails.
pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    nbd_service::open_files::raise_limit();
    let cluster = cluster(3, &paths.dir, &paths.replica);
    let balancer = cluster.balancer();
    let leader = cluster.wait_leader();
    let servers = servers(&cluster, leader, Some(&balancer));
    let settle = Duration::from_secs(args.settle_seconds);
    thread::sleep(settle);

    println!(
        "{} clients, {REQUESTS} requests of {} KiB each; resident MiB {} s later",
        args.clients, args.request_kib, args.settle_seconds
    );
    let roles: String = servers.iter().map(|(_, role)| format!("{role:>10}")).collect();
    println!("          {roles}   requests/s   CPU us a request");
    let row = |name: &str, speed: &str| {
        let sizes: String =
            resident_mib(&servers).iter().map(|mib| format!("{mib:>10.1}")).collect();
        println!("{name:<10}{sizes}{speed}");
    };
    let cpu =
        || servers.iter().map(|(server, _)| process::cpu_time(server.pid())).sum::<Duration>();
    row("before", "");
    #[expect(clippy::cast_precision_loss, reason = "far below 2^53")]
    let requests = (args.clients as u64 * REQUESTS) as f64;
    for round in 1..=args.rounds {
        let before = cpu();
        let took = run_round(args, &balancer)?;
        let each = cpu().saturating_sub(before).as_secs_f64() * 1e6 / requests;
        thread::sleep(settle);
        let rate = requests / took.as_secs_f64();
        row(&format!("round {round}"), &format!("{rate:>13.0}{each:>19.0}"));
    }
    Ok(())
}

/// Attaches all clients, runs them concurrently, and disconnects them. Returns the time that their
/// requests took.
fn run_round(args: &Args, balancer: &ServerProcess) -> Result<Duration> {
    let mut clients = Vec::new();
    for _ in 0..args.clients {
        clients.push(balancer.connect(EXPORT)?);
    }
    let bytes = args.request_kib << 10;
    let started = Instant::now();
    thread::scope(|scope| {
        let mut working = Vec::new();
        for (client, number) in clients.iter_mut().zip(0..) {
            let work = move || write_and_read(client, number, bytes);
            working.push(thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, work)?);
        }
        let mut ended = working.into_iter().map(thread::ScopedJoinHandle::join);
        ended.try_for_each(|ended| ended.map_err(|_| anyhow!("a client panicked"))?)
    })?;
    let took = started.elapsed();
    for client in clients {
        client.disconnect().context("detach")?;
    }
    Ok(took)
}

/// Alternates writes and reads. The offsets of different clients may overlap.
fn write_and_read(client: &mut NbdClient, number: u64, bytes: u64) -> Result<()> {
    let len = usize::try_from(bytes)?;
    let data = vec![0xa5; len];
    for request in 0..REQUESTS / 2 {
        let offset = (number * REQUESTS + request) * bytes % (VOLUME_BYTES - bytes);
        client.write(offset, &data)?;
        client.read(offset, len)?;
    }
    Ok(())
}
