//! `cargo xtask test`: builds the tests, lets nextest run a tier, and prints the totals.
//!
//! `.config/nextest.toml` defines the tiers. A test that lacks a tool writes its name to the file
//! in [`SKIP_LOG`]. nextest reports such a test as passed, but the totals count it as skipped.

mod report;
mod totals;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;
use std::{fs, thread};

use anyhow::Context as _;
use tempfile::TempDir;

use self::report::Report;
pub(crate) use self::totals::Totals;
use crate::{process, tools};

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

/// These packages need the build of the whole workspace, for its programs or its planted faults.
const NEED_WORKSPACE: [&str; 4] = ["nbd-system", "nbd-sim", "nbd-sim-services", "xtask"];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Run the long tier instead: the tests in modules named `long`.
    #[arg(long)]
    long: bool,
    /// Run both tiers.
    #[arg(long, conflicts_with = "long")]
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

pub(crate) fn run(root: &Path, args: &Args) -> Totals {
    let tiers: &[Tier] = match args {
        Args { all: true, .. } => &Tier::ALL,
        Args { long: true, .. } => &[Tier::Long],
        Args { .. } => &[Tier::Standard],
    };
    let suite = Suite::build(root, tiers, args.package.as_deref(), !args.no_install);
    or_one_failed(suite.and_then(|suite| suite.run(&args.names)))
}

/// Prints an error, such as a failed build, and counts it as a failed test.
pub(crate) fn or_one_failed(result: anyhow::Result<Totals>) -> Totals {
    result.unwrap_or_else(|error| {
        println!("error: {error:#}");
        Totals::ONE_FAILED
    })
}

/// Tests after their build. Running them takes no lock of cargo, so that lints can run meanwhile.
pub(crate) struct Suite<'a> {
    root: &'a Path,
    target: PathBuf,
    tiers: &'a [Tier],
    package: Option<&'a str>,
    nextest: PathBuf,
    /// Holds the list of test binaries and the skip log.
    files: TempDir,
}

impl<'a> Suite<'a> {
    /// Installs the tools of `tiers`, and builds the tests and the programs that they start.
    pub(crate) fn build(
        root: &'a Path,
        tiers: &'a [Tier],
        package: Option<&'a str>,
        may_install: bool,
    ) -> anyhow::Result<Self> {
        let (started, target) = (Instant::now(), target_directory(root)?);
        let nextest = tools::nextest::ensure(root, &target, may_install)?;
        let selection: &[&str] = match package {
            Some(name) if !NEED_WORKSPACE.contains(&name) => &["--locked", "--package", name],
            _ => &WORKSPACE,
        };
        let mut build = process::cargo(root);
        build.envs(compiler(root)).args(["build", "--bins", "--tests"]).args(selection);
        // The installation mostly waits for the network and the disk, and the build needs no tool.
        thread::scope(|scope| {
            scope.spawn(|| tools::ensure(root, &target, tiers, may_install));
            process::run(&mut build)
        })?;
        let files = tempfile::tempdir().context("create a temporary directory")?;
        let mut list = process::cargo_like(&nextest, root);
        list.envs(compiler(root));
        list.args(["nextest", "list", "--list-type=binaries-only", "--message-format=json"]);
        fs::write(files.path().join("binaries.json"), process::output(list.args(selection))?)?;
        println!("the build took {:.0} s", started.elapsed().as_secs_f64());
        Ok(Self { root, target, tiers, package, nextest, files })
    }

    /// Runs one tier after the other. Tests that were built but not selected count as skipped.
    pub(crate) fn run(&self, names: &[String]) -> anyhow::Result<Totals> {
        let skip_log = self.files.path().join("skipped.log");
        fs::write(&skip_log, "").context("create the skip log")?;
        let mut totals = Totals::default();
        for tier in self.tiers {
            totals += or_one_failed(self.run_tier(*tier, names, &skip_log));
        }
        totals.skipped = self.count()?.saturating_sub(totals.passed + totals.failed);
        let log = fs::read_to_string(&skip_log).context("read the skip log")?;
        let skips = totals::skipped(&log);
        for skip in &skips {
            println!("SKIPPED {skip}");
        }
        totals::account_for_skips(&mut totals, skips.len());
        if totals.passed + totals.failed == 0 {
            println!("no test ran; check the name, or add --all to search the long tier too");
        }
        Ok(totals)
    }

    fn run_tier(&self, tier: Tier, names: &[String], skip_log: &Path) -> anyhow::Result<Totals> {
        // nextest keeps its reports here, also if cargo has another target directory.
        let junit = self.root.join("target/nextest").join(tier.name()).join("junit.xml");
        if junit.exists() {
            fs::remove_file(&junit).context("remove the report of an earlier run")?;
        }
        let mut run = self.nextest("run");
        // The flag keeps `NEXTEST_RETRIES` from hiding a failure.
        run.args(["--profile", tier.name(), "--retries=0"]);
        // A selection may miss one tier, but a whole tier is empty only if its filter is broken.
        let is_whole = names.is_empty() && self.package.is_none();
        run.arg(if is_whole { "--no-tests=fail" } else { "--no-tests=pass" });
        run.args(self.package.map(|name| format!("--filterset=package(={name})"))).args(names);
        run.env(SKIP_LOG, skip_log).env(BIN_DIR, self.target.join("debug"));
        let started = Instant::now();
        let exit = process::run(&mut run);
        let text = fs::read_to_string(&junit).context("read the report of nextest")?;
        let report = Report::parse(&text).context("parse the report of nextest")?;
        let seconds = started.elapsed().as_secs_f64();
        print!("the {} tier took {seconds:.0} s; its slowest tests:\n{report}", tier.name());
        // An interrupted run has no failed test.
        if report.totals.failed == 0 {
            exit?;
        }
        Ok(report.totals)
    }

    /// The number of tests in all built binaries.
    fn count(&self) -> anyhow::Result<u64> {
        let list = process::output(self.nextest("list").arg("--message-format=json"))?;
        let list: serde_json::Value = serde_json::from_slice(&list)?;
        list["test-count"].as_u64().context("nextest lists no number of tests")
    }

    fn nextest(&self, subcommand: &str) -> Command {
        let mut command = process::cargo_like(&self.nextest, self.root);
        command.args(["nextest", subcommand, "--binaries-metadata"]);
        command.arg(self.files.path().join("binaries.json"));
        command
    }
}

pub(crate) fn target_directory(root: &Path) -> anyhow::Result<PathBuf> {
    let mut command = process::cargo(root);
    command.args(["metadata", "--format-version", "1", "--locked", "--no-deps"]);
    let metadata: serde_json::Value = serde_json::from_slice(&process::output(&mut command)?)?;
    let directory = metadata["target_directory"].as_str();
    directory.map(PathBuf::from).context("cargo metadata names no target directory")
}
