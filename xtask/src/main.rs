//! Developer commands: `cargo xtask <command>`.
//!
//! CI runs only `test` and `ci`, so a local run makes the same checks. Each command prints the
//! child processes that it runs.
//!
//! - [`mod@test`] runs a tier of tests, and prints the totals.
//! - [`ci`] runs the static checks and the tests that must pass before a merge.
//! - [`deps`] checks the dependency rules.
//! - [`tidy`] checks style rules and links. [`drawings`] compares drawings in pages and modules.
//! - [`scripts`] lints the Python and shell scripts.
//! - [`proto`] generates the gRPC code.
//! - [`dist`] makes the packages.
//! - [`mod@bench`] runs the benchmarks.
//! - [`system`] starts the scenarios: chaos, containers, upgrades, operations and installation.
//! - [`sim`] simulates a cluster in one thread, for any number of seeds.
//! - [`coverage`] measures which lines the simulated services execute.

mod bench;
mod ci;
mod coverage;
mod deps;
mod dist;
mod drawings;
mod process;
mod proto;
mod scripts;
mod sim;
mod system;
mod test;
mod tidy;
mod tools;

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
    /// Run the quick tier, or a larger one; the last line is `N passed, N failed, N skipped`.
    Test(test::Args),
    /// Run the static checks, the quick and the standard tier, and a share of the long tier.
    Ci(ci::Args),
    /// Check the layer order, and restricted and banned dependencies.
    Deps,
    /// Check file sizes, line widths, comment wraps, markers, crate docs, drawings and links.
    Tidy,
    /// Generate the code of nbd-rpc after a change in proto/.
    Proto,
    /// Make the archive, the deb and the container image in target/dist.
    Dist(dist::Args),
    /// Install each package and `cargo install`, and test them away from the checkout.
    InstallTest(system::Args),
    /// Run the benchmarks in release mode.
    Bench {
        /// Passed on to the benchmark program: `--rounds 3`, or `failover --kills 50`.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<String>,
    },
    /// Inject faults into replicas, disks, the network and load balancers under a verified load.
    /// Uses release builds.
    Chaos(system::Args),
    /// Build the production image, and inject faults into the cluster of compose.yaml. Needs Docker
    /// and compose, but no image registry.
    ComposeTest(system::ComposeArgs),
    /// Upgrade a cluster of each earlier release under a verified load, one process at a time.
    UpgradeTest(system::Args),
    /// Run the procedures of the manual on machines with systemd, under a verified load.
    /// Needs root.
    OperationsTest(system::Args),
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
        Command::Test(args) => Ok(test::run(&root, &args).report()),
        Command::Ci(args) => Ok(ci::run(&root, &args).report()),
        Command::Deps => deps::check(&root).map(|()| true),
        Command::Tidy => tidy::check(&root).and_then(|()| drawings::check(&root)).map(|()| true),
        Command::Proto => proto::run(&root).map(|()| true),
        Command::Dist(args) => dist::run(&root, &args).map(|()| true),
        Command::InstallTest(args) => system::run(&root, "install-test", &tools::INSTALL, &args),
        Command::Bench { args } => bench::run(&root, &args).map(|()| true),
        Command::Sim { args } => sim::run(&root, &args).map(|()| true),
        Command::Coverage { args } => coverage::run(&root, &args),
        Command::ComposeTest(args) => system::compose(&root, args).map(|()| true),
        Command::UpgradeTest(args) => system::run(&root, "upgrade-test", &[], &args),
        Command::OperationsTest(args) => system::run(
            &root,
            "operations-test",
            &[&tools::MACHINES[..], &[tools::KEEPALIVED]].concat(),
            &args,
        ),
        Command::Chaos(args) => system::run(&root, "chaos", &[], &args),
    }
}
