//! Developer commands: `cargo xtask <command>`.
//!
//! CI runs only `cargo xtask ci`, so a local run makes the same checks. Each command prints the
//! child processes that it runs.
//!
//! - [`mod@test`] installs missing test tools, runs all tests and prints the totals.
//! - [`ci`] runs the static checks, then the tests.
//! - [`deps`] checks the dependency rules.
//! - [`tidy`] checks style rules, and [`drawings`] compares drawings in documents and modules.
//! - [`proto`] generates the gRPC code.
//! - [`dist`] makes the packages, and [`install_test`] installs and tests them.
//! - [`mod@bench`] runs the benchmarks.
//! - [`chaos`] injects random faults into a cluster under load.
//! - [`compose`] injects faults into the containers of `compose.yaml`.
//! - [`upgrade`] upgrades a cluster of each earlier release under load.
//! - [`operations`] runs the procedures of `docs/OPERATIONS.md` under load.
//! - [`sim`] simulates a cluster in one thread, for any number of seeds.
//! - [`coverage`] measures which lines the simulated services execute.

mod bench;
mod chaos;
mod ci;
mod compose;
mod coverage;
mod deps;
mod dist;
mod drawings;
mod install_test;
mod operations;
mod process;
mod proto;
mod sim;
mod test;
mod tidy;
mod tools;
mod upgrade;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Developer commands of Cinderblock.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run every test; the last line is `N passed, N failed, N skipped`.
    Test {
        /// Do not install missing test tools; skip the tests that need them.
        #[arg(long)]
        no_install: bool,
        /// Passed on to `cargo test`, as in `-- placement`.
        #[arg(last = true)]
        args: Vec<String>,
    },
    /// Check format, lints, docs, deps and tidy, then run all tests. Each check counts as one test.
    Ci {
        /// Do not install missing test tools; skip the tests that need them.
        #[arg(long)]
        no_install: bool,
    },
    /// Check the layer order, and restricted and banned dependencies.
    Deps,
    /// Check file sizes, line widths, comment wraps, leftover markers, crate docs and drawings.
    Tidy,
    /// Generate the code of nbd-rpc after a change in proto/.
    Proto,
    /// Make the archive, the deb and the container image in target/dist.
    Dist(dist::Args),
    /// Install each package and `cargo install`, and test them away from the checkout.
    InstallTest(install_test::Args),
    /// Run the benchmarks in release mode.
    Bench {
        /// Passed on to the benchmark program: `--rounds 3`, or `failover --kills 50`.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<String>,
    },
    /// Inject faults into replicas, disks, the network and load balancers under a verified load.
    /// Uses release builds.
    Chaos(chaos::Args),
    /// Build the production image, and inject faults into the cluster of compose.yaml. Needs Docker
    /// and compose, but no image registry.
    ComposeTest(compose::Args),
    /// Upgrade a cluster of each earlier release under a verified load, one process at a time.
    UpgradeTest(upgrade::Args),
    /// Run the procedures of docs/OPERATIONS.md on machines with systemd, under a verified load.
    /// Needs root.
    OperationsTest(operations::Args),
    /// Run the simulation, fully optimized.
    Sim {
        /// Passed on to the simulation: `--seeds 10000`, or `--seed 4711` to repeat one run. Put
        /// `--services` first to simulate the real services.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<String>,
    },
    /// Simulate the real services, and print the share of lines that they execute.
    Coverage {
        /// Passed on to the simulation: `--seeds 2000 --from 4711`.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<String>,
    },
}

fn main() -> ExitCode {
    match coverage::wrap_rustc().and_then(|()| run(Arguments::parse().command)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Returns whether the command succeeded.
fn run(command: Command) -> anyhow::Result<bool> {
    let root = process::workspace_root();
    match command {
        Command::Test { no_install, args } => {
            let totals = match args.as_slice() {
                [] => test::run_all(&root, !no_install, Vec::new()),
                args => test::run_selected(&root, !no_install, args),
            };
            Ok(totals.report())
        }
        Command::Ci { no_install } => Ok(ci::run(&root, no_install).report()),
        Command::Deps => deps::check(&root).map(|()| true),
        Command::Tidy => tidy::check(&root).and_then(|()| drawings::check(&root)).map(|()| true),
        Command::Proto => proto::run(&root).map(|()| true),
        Command::Dist(args) => dist::run(&root, &args).map(|()| true),
        Command::InstallTest(args) => install_test::run(&root, &args).map(test::Totals::report),
        Command::Bench { args } => bench::run(&root, &args).map(|()| true),
        Command::Sim { args } => sim::run(&root, &args).map(|()| true),
        Command::Coverage { args } => coverage::run(&root, &args),
        Command::ComposeTest(args) => compose::run(&root, args).map(|()| true),
        Command::UpgradeTest(args) => upgrade::run(&root, args).map(|()| true),
        Command::OperationsTest(args) => operations::run(&root, args).map(test::Totals::report),
        Command::Chaos(args) => chaos::run(&root, args),
    }
}
