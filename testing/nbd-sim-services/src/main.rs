//! Simulates clusters of the real services: each seed in a process of its own.
//!
//! ```text
//!  world ─▶ machine: clock and runtime ─▶ service: nbd-replica or nbd-lb, as they are
//!    │         ▲ time, random numbers, addresses: nbd-sim-os
//!    └─▶ network: delays, holds and breaks what machines send each other
//! ```

mod client;
mod digest;
mod faults;
mod machine;
mod network;
mod plant;
mod service;
mod world;

use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use clap::{Parser, ValueEnum as _};
use nbd_sim::seeds;
use tracing_subscriber::EnvFilter;

use self::plant::Plant;
use self::world::World;

/// Runs the real services on simulated machines.
#[derive(Debug, Parser)]
#[command(name = "nbd-sim-services")]
struct Arguments {
    /// How many seeds to run.
    #[arg(long, default_value_t = 20, conflicts_with = "seed")]
    seeds: u64,
    /// The first of them.
    #[arg(long, default_value_t = 1, conflicts_with = "seed")]
    from: u64,
    /// Run this seed alone. Its log goes to standard error, as `RUST_LOG` says.
    #[arg(long)]
    seed: Option<u64>,
    /// Do something wrong on purpose, to see that the simulation notices.
    #[arg(long)]
    plant: Option<Plant>,
    /// Processes at the same time.
    #[arg(long, default_value_t = 2)]
    jobs: u64,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let is_clean = match arguments.seed {
        Some(seed) => one(seed, arguments.plant),
        None => many(&arguments),
    };
    if is_clean { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn one(seed: u64, plant: Option<Plant>) -> bool {
    tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::from_default_env())
        .with_writer(std::io::stderr)
        .init();
    // As in the programs: a task that has panicked must not go unnoticed.
    nbd_service::panics::install();
    match World::run(seed, plant) {
        Ok(report) => {
            println!(
                "seed {seed}: {} requests, {} faults, {} s, course {:016x}",
                report.operations, report.faults, report.lasted, report.course
            );
            true
        }
        Err(error) => {
            println!("seed {seed} fails: {error:#}");
            false
        }
    }
}

fn many(arguments: &Arguments) -> bool {
    let failed = AtomicU64::new(0);
    let end = arguments.from.saturating_add(arguments.seeds);
    println!("seeds {} to {}", arguments.from, end.saturating_sub(1));
    let began = Instant::now();
    seeds::for_each(arguments.from..end, arguments.jobs, |seed| {
        if !in_process(seed, arguments.plant) {
            failed.fetch_add(1, Ordering::Relaxed);
        }
    });
    let failed = failed.into_inner();
    println!("{} seeds, {failed} failed, {} s", arguments.seeds, began.elapsed().as_secs());
    failed == 0
}

/// Runs a seed in a process of its own: the clock and the random numbers are those of a process.
fn in_process(seed: u64, plant: Option<Plant>) -> bool {
    let Ok(program) = std::env::current_exe() else { return false };
    let mut command = Command::new(program);
    command.arg(format!("--seed={seed}")).stdin(Stdio::null()).stderr(Stdio::null());
    if let Some(value) = plant.and_then(|plant| plant.to_possible_value()) {
        command.arg(format!("--plant={}", value.get_name()));
    }
    match command.output() {
        Ok(output) if output.status.success() => true,
        Ok(output) => {
            let text = String::from_utf8_lossy(&output.stdout);
            println!("{text}repeat with: cargo xtask sim --services --seed {seed}");
            false
        }
        Err(error) => {
            println!("seed {seed}: cannot start the process: {error}");
            false
        }
    }
}
