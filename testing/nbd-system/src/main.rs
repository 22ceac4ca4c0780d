//! Runs a scenario at full length. `cargo xtask` installs the tools, and starts this program.

mod commands {
    pub(crate) mod chaos;
    pub(crate) mod operations;
    pub(crate) mod upgrade;
}

use std::process::ExitCode;

use clap::Parser;
use nbd_system::{Totals, compose, install};

use self::commands::{chaos, operations, upgrade};

#[derive(Debug, Parser)]
#[command(bin_name = "cargo xtask")]
enum Command {
    /// Inject faults into replicas, disks, the network and load balancers.
    Chaos(chaos::Args),
    /// Upgrade a cluster of each earlier release, one process at a time.
    UpgradeTest(upgrade::Args),
    /// Run the procedures of the manual on machines with systemd.
    OperationsTest(operations::Args),
    /// Inject faults into the cluster of compose.yaml.
    ComposeTest(compose::TestArgs),
    /// Install each package, and test it away from the checkout.
    InstallTest(install::Args),
    /// Wait until standard input closes, then remove all resources of a compose project.
    #[command(hide = true)]
    Sweep { project: String },
}

fn main() -> anyhow::Result<ExitCode> {
    let has_passed = match Command::parse() {
        Command::Chaos(args) => chaos::run(args),
        Command::UpgradeTest(args) => upgrade::run(args).map(|()| true),
        Command::OperationsTest(args) => operations::run(args).map(Totals::report),
        Command::ComposeTest(args) => compose::run(&args).map(|()| true),
        Command::InstallTest(args) => install::run(&args).map(Totals::report),
        Command::Sweep { project } => compose::sweep(&project).map(|()| true),
    };
    Ok(if has_passed? { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
