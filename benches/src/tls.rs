//! Measures the cost of TLS: rates, the memory of idle clients, and the pause in a failover.
//!
//! Each figure has a reference without TLS in the same run. The rates are also compared with nbdkit
//! over TLS, or else with an older program.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use clap::value_parser;
use nbd_testkit::load::{Load, LoadOptions};

use crate::Paths;
use crate::bounds::Bound;
use crate::counters::Disk;
use crate::failover::longest_stalls;
use crate::idle::resident_mib;
use crate::programs::{Program, Programs};
use crate::rounds::{FilledSize, Rounds, Run, Series};
use crate::secured::{Encryption, Secured};
use crate::server::EXPORT;
use crate::side_by_side::{SideBySide, Values};
use crate::spread::Spread;
use crate::system::System;
use crate::table;
use crate::workload::{Seconds, Workload, select};

/// Replies that each client must receive before and after each failover.
const ANSWERS_BETWEEN: u64 = 3;

/// Time for a load balancer to return the memory of its handshakes.
const SETTLE: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    programs: Programs,
    /// Number of rounds of each job. 0 skips the jobs.
    #[arg(long, default_value_t = 5)]
    rounds: u32,
    /// Seconds of each run.
    #[arg(long, default_value_t = 2, value_parser = value_parser!(u32).range(1..))]
    seconds: u32,
    /// Runs only these jobs: names or parts of names, with commas between them.
    #[arg(long, default_value = "4k-randwrite-qd64,4k-randread-qd32,1m-read-qd8")]
    only: String,
    /// Lets the clients take turns of 60 ms, so that all see the same machine.
    #[arg(long)]
    interleave: bool,
    #[command(flatten)]
    filled: FilledSize,
    /// Number of idle clients whose memory is measured. 0 skips this measurement.
    #[arg(long, default_value_t = 2000)]
    idle_clients: usize,
    /// How often to stop the leader with SIGKILL. 0 skips this measurement.
    #[arg(long, default_value_t = 20)]
    kills: usize,
    /// Number of clients during the failovers.
    #[arg(long, default_value_t = 200)]
    clients: usize,
}

/// Runs the measurements, and prints their tables.
///
/// # Errors
/// If a client's request fails.
pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    nbd_service::open_files::raise_limit();
    let programs = args.programs.list(paths)?;
    if args.rounds > 0 {
        rates(args, &programs)?;
    }
    for encryption in [Encryption::None, Encryption::All] {
        for Program { name, paths, .. } in &programs {
            if args.idle_clients > 0 {
                idle_memory(name, args.idle_clients, &Secured::start(encryption, paths)?)?;
            }
            if args.kills > 0 {
                failovers(name, args, &mut Secured::start(encryption, paths)?)?;
            }
        }
    }
    Ok(())
}

fn rates(args: &Args, programs: &[Program]) -> Result<()> {
    let paths = &programs[0].paths;
    let workloads = select(&args.only, Seconds::all(args.seconds))?;
    let rounds = Rounds {
        count: args.rounds,
        disk: Disk::of(&paths.dir)?,
        filled_bytes: args.filled.bytes(),
        reference_seconds: None,
        interleaves: args.interleave,
    };
    if programs.len() > 1 {
        return compare_programs(programs, &rounds, &workloads);
    }
    let mut systems = Vec::new();
    for encryption in
        [Encryption::None, Encryption::Clients, Encryption::Processes, Encryption::All]
    {
        systems.push(System::secured(Secured::start(encryption, paths)?, &paths.dir)?);
    }
    systems.push(System::secured_leader(paths)?);
    systems.push(System::nbdkit_with_tls(&paths.dir)?);
    println!("{}\n", table::LEGEND);
    for workload in &workloads {
        let outcome = rounds.run(workload, &mut systems)?;
        let ratios = |series: &Series| series.ratios(&outcome.series[0], Run::rate);
        println!("{}", table::details(&outcome, "to plain", &ratios));
        println!("The ratios, with the 95 % confidence intervals of their medians:\n");
        println!("{}", intervals(&outcome.series));
    }
    Ok(())
}

/// Prints the share of its own plain rate that each program keeps.
fn compare_programs(programs: &[Program], rounds: &Rounds, workloads: &[Workload]) -> Result<()> {
    let encryptions = [Encryption::None, Encryption::Processes, Encryption::All];
    let mut systems = Vec::new();
    for Program { paths, .. } in programs {
        for encryption in encryptions {
            systems.push(System::secured(Secured::start(encryption, paths)?, &paths.dir)?);
        }
    }
    let table = SideBySide::begin("what", programs.iter().map(|it| it.name));
    for workload in workloads {
        let (job, outcome) = (workload.job, rounds.run(workload, &mut systems)?);
        let is_large_read = job.reads() && job.block_kib >= 1024;
        for (at, encryption) in encryptions.into_iter().enumerate() {
            let print = |what: &str, min: Option<f64>, figure: &dyn Fn(&[Series]) -> Vec<f64>| {
                let values: Values = outcome.series.chunks(encryptions.len()).map(figure).collect();
                let what = format!("{}, {}: {what}", job.name, outcome.series[at].system);
                table.print(&what, &values, min.map(Bound::AtLeast));
            };
            print(job.unit(), None, &|own| own[at].values(Run::rate));
            print("CPU µs", None, &|own| own[at].values(Run::server_cpu_us));
            let min = match encryption {
                Encryption::None => continue,
                Encryption::Processes => Some(if is_large_read { 0.75 } else { 0.85 }),
                Encryption::Clients | Encryption::All => is_large_read.then_some(0.6),
            };
            print("share of the plain rate", min, &|own| own[at].ratios(&own[0], Run::rate));
        }
        outcome.warnings().iter().for_each(|warning| eprintln!("warning: {warning}"));
    }
    println!();
    Ok(())
}

/// Compares each system with the first one, which is plain, and with the last one, which is nbdkit.
fn intervals(all: &[Series]) -> String {
    let mut rows = vec![["system", "to plain", "to nbdkit"].map(String::from).to_vec()];
    for series in all {
        let mut row = vec![series.system.clone()];
        row.extend([&all[0], &all[all.len() - 1]].map(|reference| {
            let ratio = Spread::of_median(series.ratios(reference, Run::rate));
            ratio.map(|ratio| ratio.to_string()).unwrap_or_default()
        }));
        rows.push(row);
    }
    table::markdown(&rows)
}

fn idle_memory(program: &str, count: usize, secured: &Secured) -> Result<()> {
    let mut clients = Vec::new();
    for _ in 0..count {
        let mut client = secured.balancer.connect(EXPORT)?;
        client.read(0, 4096)?;
        clients.push(client);
    }
    std::thread::sleep(SETTLE);
    let mib = resident_mib(&[(&secured.balancer, "balancer")])[0];
    println!(
        "{program}, {}: the load balancer has {mib:.0} MiB with {count} idle clients",
        secured.name()
    );
    Ok(())
}

fn failovers(program: &str, args: &Args, secured: &mut Secured) -> Result<()> {
    let options = LoadOptions {
        threads: args.clients,
        depth: 1,
        region_bytes: 256 << 10,
        pace: 10,
        ..LoadOptions::default()
    };
    let load = Load::start(&[secured.balancer.target()], options);
    let answers = || load.wait_for_answers(ANSWERS_BETWEEN).map_err(|failure| anyhow!(failure));
    let mut begins = Vec::new();
    for _ in 0..args.kills {
        secured.cluster.wait_until_serving();
        answers()?;
        let leader = secured.cluster.wait_leader();
        begins.push(Instant::now());
        secured.cluster.at_mut(leader).kill_9();
        answers()?;
        secured.cluster.at_mut(leader).start();
    }
    let finished = load.stop().map_err(|failure| anyhow!(failure))?;
    let mut pauses = longest_stalls(&begins, &finished.stalls);
    pauses.sort_unstable();
    println!(
        "{program}, {}: {} clients pause for {} ms in the median failover, and {} ms in the worst \
         of {}",
        secured.name(),
        args.clients,
        pauses[pauses.len() / 2].as_millis(),
        pauses[pauses.len() - 1].as_millis(),
        pauses.len(),
    );
    Ok(())
}
