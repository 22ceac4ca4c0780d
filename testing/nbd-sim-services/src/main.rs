//! Simulates clusters of the real services. Each seed runs in its own process.
//!
//! ```text
//!  world ─▶ machine: clock and runtime ─▶ service: the real nbd-replica, nbd-lb or nbd-control
//!    │         ▲ time, random numbers, addresses: nbd-sim-os
//!    └─▶ network: delays, holds and resets the connections between machines
//! ```
//!
//! `scenario` draws the shape of a world, and `faults` injects its faults. `client`, `bursts`,
//! `volumes`, `snapshots` and `operator` use the cluster and check its answers. `convergence`
//! checks the replicas at the end. `releases` mixes programs of two format levels. `incidents`
//! plays fixed sequences of faults. `growth` lets nodes join and leave, and splits shards.
//! `residents` must survive these splits. `life` plays years of losses and repairs.
//! `migrations` moves virtual machines between hosts. `groups` takes snapshots at one instant.
//! `jobs` lets the cluster back up and restore a volume, while the runners die.
//! `local_socket` runs a forwarder for some of these clients.

mod bursts;
mod client;
mod convergence;
mod damaged_log;
mod faults;
mod groups;
mod growth;
mod host;
mod http;
mod incidents;
mod jobs;
mod life;
mod local_socket;
mod machine;
mod migrations;
mod naming;
mod network;
mod operator;
mod options;
mod plant;
mod records;
mod releases;
mod residents;
mod scenario;
mod service;
mod single_writer;
mod snapshots;
mod volumes;
mod watchdog;
mod world;

use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser};
use nbd_sim::seeds;
use tracing_subscriber::EnvFilter;

use self::options::WorldOptions;
use self::plant::Plant;
use self::world::World;

/// Runs the real services on simulated machines.
#[derive(Debug, Parser)]
#[command(name = "nbd-sim-services")]
struct Arguments {
    /// How many seeds to run.
    #[arg(long, default_value_t = 20, conflicts_with = "seed")]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1, conflicts_with = "seed")]
    from: u64,
    /// Run only this seed. Its log goes to standard error, filtered by `RUST_LOG`.
    #[arg(long)]
    seed: Option<u64>,
    #[command(flatten)]
    world: WorldOptions,
    /// How many seeds to run in parallel.
    #[arg(long, default_value_t = 2)]
    jobs: u64,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if let Err(reason) = arguments.world.check() {
        Arguments::command().error(ErrorKind::ArgumentConflict, reason).exit();
    }
    let is_clean = match arguments.seed {
        Some(seed) => run_seed(seed, &arguments),
        None => run_seeds(&arguments),
    };
    if is_clean { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn run_seed(seed: u64, arguments: &Arguments) -> bool {
    tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::from_default_env())
        .without_time()
        .with_writer(std::io::stderr)
        .init();
    // A panic in any task must end the process, as it does in the real programs.
    nbd_service::panics::install();
    // This process holds the sockets of all machines and of the proxy.
    nbd_service::open_files::raise_limit();
    match World::run(seed, arguments.world) {
        Ok(report) => {
            println!(
                "seed {seed}: {} requests, {} faults, {} splits, {} s, history {:016x}",
                report.requests, report.faults, report.splits, report.duration, report.history_hash
            );
            true
        }
        Err(error) => {
            println!("seed {seed} fails: {error:#}");
            false
        }
    }
}

fn run_seeds(arguments: &Arguments) -> bool {
    let failed = AtomicU64::new(0);
    let end = arguments.from.saturating_add(arguments.seeds);
    println!("seeds {} to {}", arguments.from, end.saturating_sub(1));
    let began = Instant::now();
    seeds::for_each(arguments.from..end, arguments.jobs, |seed| {
        if !run_in_child(seed, arguments) {
            failed.fetch_add(1, Ordering::Relaxed);
        }
    });
    let failed = failed.into_inner();
    println!("{} seeds, {failed} failed, {} s", arguments.seeds, began.elapsed().as_secs());
    failed == 0
}

/// Runs a seed in a child process, because the simulated clock and random numbers are global.
fn run_in_child(seed: u64, arguments: &Arguments) -> bool {
    let Ok(program) = std::env::current_exe() else { return false };
    let mut flags = vec![format!("--seed={seed}")];
    flags.extend(arguments.world.flags());
    match Command::new(program).args(&flags).stdin(Stdio::null()).output() {
        Ok(output) if output.status.success() => true,
        Ok(output) => {
            let text = String::from_utf8_lossy(&output.stdout);
            let (status, flags) = (output.status, flags.join(" "));
            // A panic appears only in the log.
            let log = String::from_utf8_lossy(&output.stderr);
            let panic = log.find("panicked at").map_or("", |start| &log[start..]);
            // `cargo xtask sim` builds without the planted faults of the services.
            let command = match arguments.world.plant.and_then(Plant::in_services) {
                Some(_) => "cargo run --release -p nbd-sim-services --features planted-faults --",
                None => "cargo xtask sim --services",
            };
            println!("{text}{panic}{status}; repeat with: {command} {flags}");
            false
        }
        Err(error) => {
            println!("seed {seed}: cannot start the process: {error}");
            false
        }
    }
}
