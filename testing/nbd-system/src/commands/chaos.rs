//! `cargo xtask chaos`: runs the chaos test against release builds of the servers.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use nbd_system::chaos::{self, ChaosOptions};
use nbd_testkit::load::LoadOptions;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Duration of the run.
    #[arg(long, default_value_t = 5.0)]
    minutes: f64,
    /// Repeat the fault schedule of an earlier run. Default: a random seed, which is printed.
    #[arg(long)]
    seed: Option<u64>,
    /// Number of load balancers, which are also killed, stopped and paused. With 0, clients attach
    /// directly to the replicas.
    #[arg(long, default_value_t = 0)]
    balancers: usize,
    /// Data directory of the nodes. Default: the system's temporary directory.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Path of `nbd-replica`, with `nbd-lb` in the same directory. Default: new release builds.
    #[arg(long)]
    replica: Option<PathBuf>,
}

/// Runs the chaos test and prints its report. Returns whether the test passed.
pub(crate) fn run(args: Args) -> anyhow::Result<bool> {
    let Args { minutes, seed, balancers, dir: directory, replica } = args;
    let duration = Duration::try_from_secs_f64(minutes * 60.0).context("invalid --minutes")?;
    let program = match replica {
        Some(replica) => replica,
        None => build()?,
    };
    if let Some(directory) = &directory {
        std::fs::create_dir_all(directory).context("create the data directory")?;
    }
    let seed = seed.unwrap_or_else(nbd_testkit::seed);
    println!("chaos for {minutes} minutes, seed {seed}");
    let options = ChaosOptions {
        seed,
        duration,
        load: LoadOptions::default(),
        balancers,
        program: Some(program),
        directory,
    };
    match chaos::run(&options) {
        Ok(report) => {
            println!("{report}");
            Ok(true)
        }
        Err(failure) => {
            println!("FAILED with CINDERBLOCK_SEED={}: {failure}", options.seed);
            Ok(false)
        }
    }
}

/// Builds the servers in release mode, and returns the path of `nbd-replica`.
fn build() -> anyhow::Result<PathBuf> {
    let mut build = nbd_testkit::cargo();
    build.args(["build", "--locked", "--release", "--workspace"]);
    build.args(["--bin", "nbd-replica", "--bin", "nbd-lb"]);
    anyhow::ensure!(build.status().context("start cargo")?.success(), "the build has failed");
    Ok(nbd_testkit::target_directory().join("release/nbd-replica"))
}
