//! Tests the shipped `compose.yaml` under faults: `cargo xtask compose-test`.
//!
//! The test builds the image of `deploy/Dockerfile` from a prebuilt program, and starts a separate
//! compose project on free ports. It checks health probes, metrics, traces and third-party clients.
//! It then kills, freezes and partitions containers, and allows no wrong byte and no error reply.
//!
//! The test needs Docker and compose, but no registry: an in-process span collector replaces
//! Jaeger. All resources carry the project's name, and are removed even if the test is killed.
//!
//! - [`scenario`]: the whole test. [`steps`]: its progress output.
//! - [`cluster`]: the compose project. [`image`]: its image.
//! - [`trial`]: the sequence of faults under load. [`fault`]: the faults of one container.
//! - [`churn`]: short-lived clients during a fault.
//! - [`clients`], [`metrics`], [`traces`]: the other checks.
//! - [`tls`]: the same cluster with TLS.
//! - [`engine`]: Docker and compose. [`subprocess`], [`poll`]: timeouts.
//! - [`sweeper`]: removes all resources.

mod churn;
mod clients;
mod cluster;
mod engine;
mod fault;
mod image;
mod metrics;
mod poll;
mod scenario;
mod steps;
mod subprocess;
mod sweeper;
mod tls;
mod traces;
mod trial;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};

/// Tests the cluster in compose.yaml under faults.
#[derive(Debug, Parser)]
#[command(name = "nbd-compose")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Build an image, start the cluster, and test it. Skips the test if Docker is unavailable.
    Test(TestArgs),
    /// Wait until standard input closes, then remove all resources of a project.
    #[command(hide = true)]
    Sweep {
        /// Name of the compose project.
        project: String,
    },
}

#[derive(Debug, clap::Args)]
struct TestArgs {
    /// The repository root, which contains compose.yaml.
    #[arg(long, default_value = ".")]
    root: PathBuf,
    /// The `nbdctl` binary for the image. Shared libraries are copied too.
    #[arg(long)]
    program: PathBuf,
    /// Check the release requirements: a static binary, and an image below the size limit.
    #[arg(long)]
    shipped: bool,
    /// Run only the case with TLS.
    #[arg(long)]
    only_tls: bool,
}

fn main() -> ExitCode {
    let done = match Arguments::parse().command {
        Command::Test(args) => scenario::run(&args),
        Command::Sweep { project } => sweeper::main(&project),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
