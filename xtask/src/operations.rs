//! `cargo xtask operations-test`: runs the procedures of `docs/OPERATIONS.md`.

use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::builder::PossibleValuesParser;
use nbd_testkit::operations::{self, SCENARIOS};

use crate::test::{self, Totals};
use crate::tools::{self, Tool, tool};

/// The programs of the machines, beyond those of a minimal Debian system.
pub(crate) const TOOLS: [Tool; 5] = [
    tool("systemctl", "systemd"),
    tool("ip", "iproute2"),
    tool("nft", "nftables"),
    tool("curl", "curl"),
    tool("jq", "jq"),
];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The procedures to run. Default: all.
    #[arg(value_name = "PROCEDURE")]
    #[arg(value_parser = PossibleValuesParser::new(SCENARIOS.iter().map(|one| one.name)))]
    procedures: Vec<String>,
    /// Path of the `nbdctl` to test. Default: the build of `cargo xtask test`.
    #[arg(long)]
    program: Option<PathBuf>,
    /// Do not install missing test tools.
    #[arg(long)]
    no_install: bool,
}

/// Runs the scenarios one after the other, and continues after a failure.
pub(crate) fn run(root: &Path, args: Args) -> anyhow::Result<Totals> {
    operations::check_page().map_err(anyhow::Error::msg)?;
    let wanted = |name| args.procedures.is_empty() || args.procedures.iter().any(|one| one == name);
    let scenarios: Vec<_> = SCENARIOS.iter().filter(|scenario| wanted(scenario.name)).collect();
    // The suite runs no scenario with keepalived.
    let needed = [&TOOLS[..], &[tool("keepalived", "keepalived")]].concat();
    tools::ensure_programs(&needed, !args.no_install);
    let program = match args.program {
        Some(program) => {
            anyhow::ensure!(program.is_file(), "--program: {} is no file", program.display());
            program
        }
        None => test::build(root)?.join("debug/nbdctl"),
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
