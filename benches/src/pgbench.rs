//! Compares PostgreSQL on Cinderblock with PostgreSQL on one copy of qemu-nbd.
//!
//! Each run boots the guest of `testing/kernel-nbd`. Its kernel attaches the volume, and `pgbench`
//! runs on a new ext4 file system. A run counts only if the database then survives a crash.

use anyhow::{Context as _, Result, bail};
use clap::value_parser;

use crate::fio::Target;
use crate::rounds::order;
use crate::server::EXPORT;
use crate::spread::Spread;
use crate::system::{Attachment, Client, System};
use crate::{Paths, guest, table};

/// Seconds that a guest may take beside its measured run.
const PREPARATION_MAX: u64 = 900;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds. Each round runs once on each system.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    rounds: u32,
    /// Seconds of each run.
    #[arg(long, default_value_t = 20, value_parser = value_parser!(u32).range(1..))]
    seconds: u32,
    /// Number of database clients. It is also the scale, so that clients rarely wait for one row.
    #[arg(long, default_value_t = 4, value_parser = value_parser!(u32).range(1..=64))]
    clients: u32,
}

pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    let systems = [
        System::cinderblock("Cinderblock", Attachment::Balancer, &paths.dir, &paths.replica),
        System::qemu_nbd(&paths.dir)?,
    ];
    let mut rates = [Vec::new(), Vec::new()];
    for round in 0..args.rounds {
        for index in order(round, systems.len()) {
            let system = &systems[index];
            let rate = run_guest(args, system);
            rates[index].push(rate.with_context(|| format!("pgbench on {}", system.name))?);
            // A checkpoint then runs while the next guest boots, and not in its measured run.
            system.servers.start_deferred_work();
        }
    }
    let ratios = rates[0].iter().zip(&rates[1]).map(|(own, other)| own / other).collect();
    let cell = |values| Spread::of(values).map(|spread| spread.to_string()).unwrap_or_default();
    let head = [&systems[0].name, &systems[1].name, "ratio"].map(String::from).to_vec();
    let row = rates.into_iter().chain([ratios]).map(cell).collect();
    println!("Transactions a second: medians of the rounds, with their ranges.\n");
    print!("{}", table::markdown(&[head, row]));
    Ok(())
}

/// Returns the transactions a second.
fn run_guest(args: &Args, system: &System) -> Result<f64> {
    let Client::Fio(Target::Nbd(uri)) = &system.client else { bail!("it serves no plain NBD") };
    let port = uri.rsplit([':', '/']).nth(1).with_context(|| format!("{uri} has no port"))?;
    let Args { seconds, clients, .. } = *args;
    let settings = [("PG_SECONDS", seconds), ("PG_CLIENTS", clients), ("PG_SCALE", clients)];
    let mut flags = vec![
        format!("--port={port}"),
        format!("--export={EXPORT}"),
        format!("--timeout={}", u64::from(seconds) + PREPARATION_MAX),
        "--set=PG_ONLY=1".to_owned(),
    ];
    flags.extend(settings.map(|(name, value)| format!("--set={name}={value}")));
    let output = guest::run("seedbench", &flags)?;
    let rate = guest::results(&output, "pgbench_timed_tps").pop();
    rate.with_context(|| format!("the guest reported no rate:\n{output}"))
}
