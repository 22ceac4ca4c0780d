//! Runs simulated clusters: `nbd-sim --seeds 1000`, or `nbd-sim --seed 7 --trace` to see one.

use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use clap::Parser;
#[cfg(feature = "planted-faults")]
use clap::builder::PossibleValuesParser;
use nbd_planted::Fault;
use nbd_sim::failure::Failure;
use nbd_sim::profile::Profile;
use nbd_sim::run;
use nbd_sim::seeds;
use nbd_sim::shrink::shrink;
use nbd_sim::world::EventCounts;

/// Simulates a whole cluster deterministically, once for each seed.
#[derive(Debug, Parser)]
#[command(name = "nbd-sim")]
struct Arguments {
    /// How many seeds to run.
    #[arg(long, default_value_t = 100, conflicts_with = "seed")]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1, conflicts_with = "seed")]
    from: u64,
    /// Run only this seed. Runs twice and checks that both traces are equal.
    #[arg(long)]
    seed: Option<u64>,
    /// Use this named profile instead of a random one.
    #[arg(long, value_parser = Profile::NAMES)]
    profile: Option<String>,
    /// Take no snapshots, whatever the seed draws.
    #[arg(long)]
    no_snapshots: bool,
    /// Print every event.
    #[arg(long, requires = "seed")]
    trace: bool,
    /// Do not search for a smaller profile that also fails.
    #[arg(long)]
    no_shrink: bool,
    /// Enable this deliberate bug.
    #[cfg(feature = "planted-faults")]
    #[arg(
        long,
        value_parser = PossibleValuesParser::new(run::planted_faults().map(|(name, _)| name))
    )]
    plant: Option<String>,
    /// Number of threads. Each thread runs one seed at a time.
    #[arg(long, default_value_t = 2)]
    jobs: u64,
}

impl Arguments {
    fn profile_for(&self, seed: u64) -> Profile {
        let name = self.profile.as_deref();
        let named = name.and_then(|name| Profile::named(name, seed));
        let profile = named.unwrap_or_else(|| Profile::draw(seed));
        if self.no_snapshots { profile.without_snapshots() } else { profile }
    }

    #[cfg(feature = "planted-faults")]
    fn plant(&self) -> Option<Fault> {
        let named = |name: &str| run::planted_faults().find(|(of, _)| *of == name);
        let found = self.plant.as_deref().and_then(named);
        found.map(|(_, plant)| plant)
    }

    #[cfg(not(feature = "planted-faults"))]
    const fn plant(&self) -> Option<Fault> {
        None
    }

    fn replay(&self, seed: u64) -> String {
        let profile = self.profile.as_ref().map(|name| format!(" --profile {name}"));
        let snapshots = if self.no_snapshots { " --no-snapshots" } else { "" };
        let flags = format!("--seed {seed}{}{snapshots} --trace", profile.unwrap_or_default());
        #[cfg(feature = "planted-faults")]
        if let Some(plant) = &self.plant {
            // `cargo xtask sim` builds without planted faults.
            let command = "cargo run --release -p nbd-sim --features planted-faults";
            return format!("{command} -- {flags} --plant {plant}");
        }
        format!("cargo xtask sim {flags}")
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    // `run::run` catches panics, and `report` prints them with their seed.
    std::panic::set_hook(Box::new(|_| ()));
    let clean = match arguments.seed {
        Some(seed) => run_one(&arguments, seed),
        None => run_many(&arguments),
    };
    if clean { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn run_one(arguments: &Arguments, seed: u64) -> bool {
    println!("seed {seed}");
    let profile = arguments.profile_for(seed);
    println!("{profile:#?}");
    let first = run::run(seed, profile.clone(), arguments.plant(), arguments.trace);
    for line in &first.lines {
        println!("{line}");
    }
    println!(
        "{} requests, {} events, {} s, trace {:016x}",
        first.operations, first.events, first.duration, first.trace_hash
    );
    let second = run::run(seed, profile.clone(), arguments.plant(), false);
    if second.trace_hash != first.trace_hash {
        println!("the second run diverged: trace {:016x}", second.trace_hash);
        return false;
    }
    match first.failure {
        None => true,
        Some(failure) => {
            report(arguments, seed, profile, failure);
            false
        }
    }
}

fn report(arguments: &Arguments, seed: u64, profile: Profile, failure: Failure) {
    println!("seed {seed} fails {failure}");
    println!("replay: {}", arguments.replay(seed));
    if !arguments.no_shrink {
        let shrunk = shrink(seed, profile, failure, arguments.plant());
        println!(
            "smallest failing profile: {} requests, faults {:?}: {}",
            shrunk.profile.operations, shrunk.profile.faults, shrunk.failure
        );
    }
}

fn run_many(arguments: &Arguments) -> bool {
    let (from, end) = (arguments.from, arguments.from.saturating_add(arguments.seeds));
    println!("seeds {from} to {}", end.saturating_sub(1));
    let (done, events) = (AtomicU64::new(0), AtomicU64::new(0));
    let failed = AtomicBool::new(false);
    let counts = Mutex::new(EventCounts::new());
    let started = Instant::now();
    seeds::for_each(from..end, arguments.jobs, |seed| {
        let profile = arguments.profile_for(seed);
        let outcome = run::run(seed, profile.clone(), arguments.plant(), false);
        events.fetch_add(outcome.events, Ordering::Relaxed);
        if let Ok(mut counts) = counts.lock() {
            for (name, count) in outcome.counts {
                *counts.entry(name).or_default() += count;
            }
        }
        if let Some(failure) = outcome.failure {
            failed.store(true, Ordering::Relaxed);
            report(arguments, seed, profile, failure);
        }
        let count = done.fetch_add(1, Ordering::Relaxed) + 1;
        if count.is_multiple_of(500) {
            let seconds = started.elapsed().as_secs();
            println!("{count} seeds in {seconds} s");
        }
    });
    for (name, count) in counts.into_inner().unwrap_or_default() {
        println!("{count:>12} {name}");
    }
    let (count, elapsed) = (done.into_inner(), started.elapsed());
    let each = elapsed.as_millis() * u128::from(arguments.jobs) / u128::from(count.max(1));
    println!(
        "{count} seeds, {} events, {} s, {each} ms per seed: {}",
        events.into_inner(),
        elapsed.as_secs(),
        if failed.load(Ordering::Relaxed) { "FAILED" } else { "clean" }
    );
    !failed.into_inner()
}
