//! `cargo xtask upgrade-test`: upgrades a cluster of each earlier release under a verified load.

use std::path::PathBuf;

use anyhow::ensure;
use nbd_system::upgrade::{self, Release, RollOptions};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of random steps between the return to the release and the final upgrade.
    #[arg(long, default_value_t = 40)]
    steps: usize,
    /// Run the short version of the test suite, without random steps.
    #[arg(long, conflicts_with = "steps")]
    short: bool,
    /// Repeat the random steps of an earlier run. Default: a random seed, which is printed.
    #[arg(long)]
    seed: Option<u64>,
    /// Path of the `nbdctl` to upgrade to, built with the feature `trial-level`. Default: the build
    /// of `cargo xtask test`.
    #[arg(long)]
    program: Option<PathBuf>,
}

/// Tests each release and prints its report. A failed check panics.
pub(crate) fn run(args: Args) -> anyhow::Result<()> {
    let releases = Release::all();
    if releases.is_empty() {
        let directory = upgrade::releases_directory();
        println!("SKIPPED upgrade-test: needs earlier releases in {}", directory.display());
        return Ok(());
    }
    let missing = nbd_testkit::tools::missing(&upgrade::TOOLS);
    ensure!(missing.is_empty(), "the upgrade test needs {}: install it", missing.join(" and "));
    let program = match args.program {
        Some(program) => program,
        None => nbd_testkit::binary("nbdctl"),
    };
    let seed = args.seed.unwrap_or_else(nbd_testkit::seed);
    let options =
        if args.short { RollOptions::short(seed) } else { RollOptions::long(seed, args.steps) };
    for release in &releases {
        println!("upgrade from {}, seed {seed}", release.name());
        upgrade::open_data(release, &program);
        println!("each replica serves the data of {}", release.name());
        if release.has_backups() {
            upgrade::open_backups(release, &program);
            println!("each backup of {} is restored", release.name());
        }
        println!("{}", upgrade::roll(release, &program, &options));
    }
    Ok(())
}
