//! `cargo xtask operations-test`: runs the procedures of the manual.

use std::path::PathBuf;
use std::time::Instant;

use clap::builder::PossibleValuesParser;
use nbd_system::Totals;
use nbd_system::operations::{self, SCENARIOS};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The procedures to run. Default: all.
    #[arg(value_name = "PROCEDURE")]
    #[arg(value_parser = PossibleValuesParser::new(SCENARIOS.iter().map(|one| one.name)))]
    procedures: Vec<String>,
    /// Path of the `nbdctl` or the `.deb` to test. Default: the build of `cargo xtask test`.
    #[arg(long)]
    program: Option<PathBuf>,
    /// Do not install missing test tools.
    #[arg(long)]
    no_install: bool,
}

/// Runs the scenarios one after the other, and continues after a failure.
pub(crate) fn run(args: Args) -> anyhow::Result<Totals> {
    operations::check_page().map_err(anyhow::Error::msg)?;
    let wanted = |name| args.procedures.is_empty() || args.procedures.iter().any(|one| one == name);
    let scenarios: Vec<_> = SCENARIOS.iter().filter(|scenario| wanted(scenario.name)).collect();
    let program = match args.program {
        Some(program) => {
            anyhow::ensure!(program.is_file(), "--program: {} is no file", program.display());
            program
        }
        None => nbd_testkit::binary("nbdctl"),
    };
    let mut totals = Totals::default();
    for scenario in scenarios {
        if let Some(missing) = scenario.missing() {
            println!("SKIPPED {}: needs {missing}", scenario.name);
            totals.skipped += 1;
            continue;
        }
        let started = Instant::now();
        let report = scenario.run(&program);
        let (name, seconds) = (scenario.name, started.elapsed().as_secs());
        if let Some(report) = report {
            println!("{name}: passed in {seconds} s; {report}");
            totals.passed += 1;
        } else {
            println!("{name}: FAILED after {seconds} s");
            totals.failed += 1;
        }
    }
    Ok(totals)
}
