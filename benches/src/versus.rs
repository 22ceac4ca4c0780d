//! Compares the I/O of two `nbdctl` programs, such as the builds of two commits.
//!
//! Each program runs three replicas and a load balancer, and fio attaches to the load balancer.
//! Both clusters run at the same time, and the jobs alternate between them. The CPU time per
//! request varies less than the rate, so it shows smaller differences.

use std::path::PathBuf;

use anyhow::Result;
use clap::value_parser;

use crate::Paths;
use crate::counters::Disk;
use crate::rounds::{Figure, FilledSize, Outcome, Rounds, Run, Series};
use crate::server::Services;
use crate::spread::Spread;
use crate::system::{Attachment, System};
use crate::table::{self, median};
use crate::workload::{Seconds, select};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The `nbdctl` that serves as the reference.
    old: PathBuf,
    /// The `nbdctl` to compare with it.
    new: PathBuf,
    /// Number of rounds. Each round runs a job once with each program.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u32).range(1..))]
    rounds: u32,
    /// Seconds of each run. Runs of writes need about 60 s to contain checkpoints.
    #[arg(long, default_value_t = 2, value_parser = value_parser!(u32).range(1..))]
    seconds: u32,
    /// Runs only these jobs: names or parts of names, with commas between them.
    #[arg(long, default_value = "")]
    only: String,
    /// Lets the two clients take turns of 60 ms. This shows smaller differences in rates and CPU
    /// times, but no latencies or disk bytes.
    #[arg(long)]
    interleave: bool,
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
        interleaves: args.interleave,
    };
    let (old, new) =
        (Services::link(&args.old, &paths.dir)?, Services::link(&args.new, &paths.dir)?);
    let mut systems = [("old", &old), ("new", &new)].map(|(name, services)| {
        System::cinderblock(name, Attachment::Balancer, &paths.dir, &services.replica())
    });
    println!("{}\n", table::LEGEND);
    let mut outcomes = Vec::new();
    for workload in &workloads {
        let outcome = rounds.run(workload, &mut systems)?;
        let old = &outcome.series[0];
        let ratios = |series: &Series| {
            if series.system == old.system { Vec::new() } else { series.ratios(old, Run::rate) }
        };
        if args.interleave {
            outcome.warnings().iter().for_each(|warning| println!("{warning}"));
        } else {
            println!("{}", table::details(&outcome, "new/old", &ratios));
        }
        outcomes.push(outcome);
    }
    println!("Each ratio has the 95 % confidence interval of its median in parentheses.\n");
    print!("{}", summary(&outcomes, args.interleave));
    Ok(())
}

fn summary(outcomes: &[Outcome], is_interleaved: bool) -> String {
    let head =
        "job,unit,old,new,new/old,CPU µs: old,new,new/old,p99.9 ms: old,new,written: old,new";
    let mut rows: Vec<Vec<_>> = vec![head.split(',').map(String::from).collect()];
    for Outcome { workload, series } in outcomes {
        let (old, new) = (&series[0], &series[1]);
        let mut row = vec![workload.job.name.to_owned(), workload.job.unit().to_owned()];
        for figure in [Run::rate as Figure, Run::server_cpu_us] {
            row.extend([old.spread(figure), new.spread(figure)].map(median));
            let ratio = Spread::of_median(new.ratios(old, figure));
            row.push(ratio.map(|ratio| ratio.to_string()).unwrap_or_default());
        }
        for figure in [Run::p999_ms as Figure, Run::written_per_byte] {
            row.extend([old.spread(figure), new.spread(figure)].map(median));
        }
        rows.push(row);
    }
    if is_interleaved {
        // The last four columns have latencies and disk bytes.
        rows.iter_mut().for_each(|row| row.truncate(row.len() - 4));
    }
    table::markdown(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rounds::tests::outcome;

    #[test]
    fn a_faster_new_program_has_a_ratio_above_one() {
        let table = summary(&[outcome(&[("old", &[1000.0]), ("new", &[2000.0])])], false);
        let expected = "4k-randwrite-qd16;IOPS;1,000;2,000;2.00 (2.00 to 2.00);\
                        100;100;1.00 (1.00 to 1.00);40.0;40.0;3.00;3.00";
        assert_eq!(table::row(&table, "4k"), expected);
    }

    #[test]
    fn interleaved_runs_show_no_latencies() {
        let table = summary(&[outcome(&[("old", &[1000.0]), ("new", &[2000.0])])], true);
        assert!(table::row(&table, "4k").ends_with(";100;100;1.00 (1.00 to 1.00)"), "{table}");
    }
}
