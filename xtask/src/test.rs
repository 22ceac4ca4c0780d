//! `cargo xtask test`: builds and runs a tier of tests, and prints the totals.
//!
//! - [`quick`] runs the quick tier with plain cargo.
//! - [`suite`] runs the larger tiers with nextest. `.config/nextest.toml` defines them.
//! - [`share`] divides the long tier, and [`failures`] remembers which of its tests have failed.
//!
//! A test that lacks a tool writes its name to the file in [`SKIP_LOG`]. The runner reports such a
//! test as passed, but the totals do not.

mod failures;
pub(crate) mod quick;
mod report;
mod share;
mod suite;
mod totals;

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde_json::Value;

pub(crate) use self::share::Share;
pub(crate) use self::suite::{Selection, Suite};
pub(crate) use self::totals::Totals;
use crate::process;

/// The variable with the path of the skip log. Each skipped test appends a line with the reason.
const SKIP_LOG: &str = "CINDERBLOCK_SKIP_LOG";

/// The variable with the directory of the built binaries, so that tests need not rebuild them.
pub(crate) const BIN_DIR: &str = "CINDERBLOCK_BIN_DIR";

/// Selects all crates with their planted faults. Only simulations can enable such a fault, so the
/// programs that other tests start behave as in a normal build.
pub(crate) const WORKSPACE: [&str; 4] = [
    "--locked",
    "--workspace",
    "--features",
    "nbd-sim/planted-faults,nbd-sim-services/planted-faults",
];

/// The variable for each cargo command that shares the build of the tests.
pub(crate) fn compiler(root: &Path) -> [(&'static str, PathBuf); 1] {
    [("RUSTC_WORKSPACE_WRAPPER", root.join("xtask/rustc-for-tests"))]
}

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Run the standard tier: all tests outside modules named `long`. A crate or name implies it.
    #[arg(long, group = "tier")]
    standard: bool,
    /// Run the long tier: the tests in modules named `long`.
    #[arg(long, group = "tier")]
    long: bool,
    /// Run one share of the long tier, as `cargo xtask ci` does.
    #[arg(long, group = "tier", value_name = "M/N")]
    share: Option<Share>,
    /// Run the standard and the long tier.
    #[arg(long, group = "tier")]
    all: bool,
    /// Test only this crate.
    #[arg(long, short, value_name = "CRATE")]
    package: Option<String>,
    /// Do not install missing test tools; skip the tests that need them.
    #[arg(long)]
    no_install: bool,
    /// Run only tests with one of these texts in their name. Flags after `--` go to nextest.
    #[arg(value_name = "NAME")]
    names: Vec<String>,
}

/// A profile in `.config/nextest.toml`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tier {
    Standard,
    Long,
}

impl Tier {
    pub(crate) const ALL: [Self; 2] = [Self::Standard, Self::Long];

    const fn name(self) -> &'static str {
        match self {
            Self::Standard => "standard",
            Self::Long => "long",
        }
    }
}

impl Args {
    /// The tiers that nextest runs. `None` stands for the quick tier.
    fn tiers(&self) -> Option<&'static [Tier]> {
        if self.all {
            Some(&Tier::ALL)
        } else if self.long || self.share.is_some() {
            Some(&[Tier::Long])
        } else if self.standard || self.package.is_some() || !self.names.is_empty() {
            Some(&[Tier::Standard])
        } else {
            None
        }
    }
}

pub(crate) fn run(root: &Path, args: &Args) -> Totals {
    let Some(tiers) = args.tiers() else { return quick::run(root) };
    let selections = match args.share {
        Some(share) => vec![Selection::Share(share)],
        None => tiers.iter().copied().map(Selection::Whole).collect(),
    };
    let suite = Suite::build(root, tiers, args.package.as_deref(), !args.no_install);
    or_one_failed(suite.and_then(|suite| suite.run(&selections, &args.names)))
}

/// Prints an error, such as a failed build, and counts it as a failed test.
pub(crate) fn or_one_failed(result: anyhow::Result<Totals>) -> Totals {
    result.unwrap_or_else(|error| {
        println!("error: {error:#}");
        Totals::ONE_FAILED
    })
}

pub(crate) fn target_directory(root: &Path) -> anyhow::Result<PathBuf> {
    let directory = metadata(root)?["target_directory"].as_str().map(PathBuf::from);
    directory.context("cargo metadata names no target directory")
}

fn metadata(root: &Path) -> anyhow::Result<Value> {
    let mut command = process::cargo(root);
    command.args(["metadata", "--format-version", "1", "--locked", "--no-deps"]);
    Ok(serde_json::from_slice(&process::output(&mut command)?)?)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    #[test]
    fn only_a_command_without_a_selection_runs_the_quick_tier() {
        let tiers = |line: &str| Line::try_parse_from(line.split(' ')).map(|it| it.args.tiers());
        for line in ["test", "test --no-install"] {
            assert_eq!(tiers(line).unwrap(), None, "{line}");
        }
        for line in ["test --standard", "test -p nbd-log", "test failover"] {
            assert_eq!(tiers(line).unwrap().unwrap(), [Tier::Standard], "{line}");
        }
        for line in ["test --long", "test --long failover", "test --share 2/6"] {
            assert_eq!(tiers(line).unwrap().unwrap(), [Tier::Long], "{line}");
        }
        assert_eq!(tiers("test --all -p nbd-log").unwrap().unwrap(), Tier::ALL);
        assert!(tiers("test --standard --long").is_err());
    }
}
