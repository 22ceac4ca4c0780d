//! Measures what the local socket costs, against a client that uses TLS itself.
//!
//! On a machine of the cluster, the forwarder reaches its load balancer over a Unix socket. On a
//! client, it uses TCP.

use anyhow::Result;
use clap::value_parser;

use crate::counters::Disk;
use crate::rounds::{FilledSize, Rounds, Run, Series};
use crate::secured::{Encryption, Secured};
use crate::system::System;
use crate::workload::{Seconds, select};
use crate::{Paths, table};

const JOBS: &str = "4k-randwrite-qd1,4k-randwrite-qd16,4k-randwrite-qd64,16k,64k-write,128k,\
                    1m-write,8k-mix-qd16,4k-randread-qd32,1m-read-qd8";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds of each job.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u32).range(1..))]
    rounds: u32,
    /// Seconds of each run.
    #[arg(long, default_value_t = 2, value_parser = value_parser!(u32).range(1..))]
    seconds: u32,
    /// Runs only these jobs: names or parts of names, with commas between them.
    #[arg(long, default_value = JOBS)]
    only: String,
    #[command(flatten)]
    filled: FilledSize,
}

pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    let workloads = select(&args.only, Seconds::all(args.seconds))?;
    let rounds = Rounds {
        count: args.rounds,
        disk: Disk::of(&paths.dir)?,
        filled_bytes: args.filled.bytes(),
        reference_seconds: None,
        interleaves: false,
    };
    let start = || Secured::start(Encryption::All, paths);
    let mut systems = vec![
        System::secured(start()?, &paths.dir)?,
        System::forwarded("on a client", start()?, paths),
        System::forwarded("on a machine", start()?.on_machine(), paths),
    ];
    println!("{}\n", table::LEGEND);
    for workload in &workloads {
        let outcome = rounds.run(workload, &mut systems)?;
        let ratios = |series: &Series| series.ratios(&outcome.series[0], Run::rate);
        println!("{}", table::details(&outcome, "to direct TLS", &ratios));
    }
    Ok(())
}
