//! Builds the standard and the long tier, and lets nextest run them.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;
use std::{fmt, fs, thread};

use anyhow::Context as _;
use tempfile::TempDir;

use super::failures::Failures;
use super::report::Report;
use super::{
    BIN_DIR, SKIP_LOG, Share, Tier, Totals, WORKSPACE, compiler, or_one_failed, quick,
    target_directory, totals,
};
use crate::{process, tools};

/// These packages need the build of the whole workspace, for its programs or its planted faults.
const NEED_WORKSPACE: [&str; 4] = ["nbd-system", "nbd-sim", "nbd-sim-services", "xtask"];

/// The long tests that belong to no share.
const EVERY_RUN: &str = "test(/::every_run::/)";

/// The variable with the first of the new seeds that the simulations try.
const FIRST_SEED: &str = "CINDERBLOCK_FIRST_SEED";

/// The tests of one run of nextest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Selection {
    Whole(Tier),
    /// The standard tests that the quick tier leaves out.
    AfterQuick,
    /// The long tests in modules named `every_run`, and those whose last run has failed.
    EveryRun {
        first_seed: u64,
    },
    /// A share of the other long tests.
    Share(Share),
}

impl Selection {
    const fn tier(self) -> Tier {
        match self {
            Self::Whole(tier) => tier,
            Self::AfterQuick => Tier::Standard,
            Self::EveryRun { .. } | Self::Share(_) => Tier::Long,
        }
    }

    /// nextest applies this filter within the tier. `required` selects [`Self::EveryRun`].
    fn filter(self, required: &str) -> Option<String> {
        match self {
            Self::Whole(_) => None,
            Self::AfterQuick => Some(format!("not ({})", quick::filter())),
            Self::EveryRun { .. } => Some(required.to_owned()),
            Self::Share(_) => Some(format!("not ({required})")),
        }
    }

    /// The command that runs these tests again.
    fn command(self) -> String {
        match self {
            Self::Whole(_) | Self::AfterQuick => {
                format!("cargo xtask test --{}", self.tier().name())
            }
            Self::EveryRun { .. } => self.command_for("every_run"),
            Self::Share(share) => format!("cargo xtask test --share {share}"),
        }
    }

    /// The command that runs the long tests with `name` again.
    fn command_for(self, name: &str) -> String {
        let command = format!("cargo xtask test --long {name}");
        match self {
            Self::EveryRun { first_seed } => format!("{FIRST_SEED}={first_seed} {command}"),
            _ => command,
        }
    }
}

impl fmt::Display for Selection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Whole(tier) => write!(f, "the {} tier", tier.name()),
            Self::AfterQuick => f.write_str("the rest of the standard tier"),
            Self::EveryRun { .. } => f.write_str("the fixed part of the long tier"),
            Self::Share(share) => write!(f, "share {share} of the long tier"),
        }
    }
}

/// Tests after their build. Running them takes no lock of cargo, so that lints can run meanwhile.
pub(crate) struct Suite<'a> {
    root: &'a Path,
    target: PathBuf,
    package: Option<&'a str>,
    nextest: PathBuf,
    /// Holds the list of test binaries and the skip log.
    files: TempDir,
}

impl<'a> Suite<'a> {
    /// Installs the tools of `tiers`, and builds the tests and the programs that they start.
    pub(crate) fn build(
        root: &'a Path,
        tiers: &[Tier],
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
        Ok(Self { root, target, package, nextest, files })
    }

    /// Runs one selection after the other. Tests that were built but not selected count as skipped.
    pub(crate) fn run(&self, selections: &[Selection], names: &[String]) -> anyhow::Result<Totals> {
        let skip_log = self.skip_log();
        fs::write(&skip_log, "").context("create the skip log")?;
        let mut required = vec![EVERY_RUN.to_owned()];
        // A share that runs alone keeps its failed tests.
        if selections.iter().any(|it| matches!(it, Selection::EveryRun { .. })) {
            required.extend(Failures::load(&self.target)?.filters());
        }
        let required = required.join(" or ");
        let mut totals = Totals::default();
        for selection in selections {
            totals += or_one_failed(self.run_one(*selection, &required, names));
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

    fn run_one(
        &self,
        selection: Selection,
        required: &str,
        names: &[String],
    ) -> anyhow::Result<Totals> {
        let tier = selection.tier();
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
        let package = self.package.map(|name| format!("package(={name})"));
        // Several flags would select the union.
        let filters = package.into_iter().chain(selection.filter(required));
        let filter = filters.reduce(|one, other| format!("({one}) and ({other})"));
        run.args(filter.map(|filter| format!("--filterset={filter}")));
        if let Selection::Share(share) = selection {
            run.arg(format!("--partition=hash:{share}"));
        }
        if let Selection::EveryRun { first_seed } = selection {
            run.env(FIRST_SEED, first_seed.to_string());
        }
        run.args(names).env(SKIP_LOG, self.skip_log()).env(BIN_DIR, self.target.join("debug"));
        let started = Instant::now();
        let exit = process::run(&mut run);
        let text = fs::read_to_string(&junit).context("read the report of nextest")?;
        let report = Report::parse(&text).context("parse the report of nextest")?;
        let seconds = started.elapsed().as_secs_f64();
        print!("{selection} took {seconds:.0} s; its slowest tests:\n{report}");
        if is_whole {
            println!("to repeat {selection}: {}", selection.command());
        }
        if tier == Tier::Long {
            let skip_log = fs::read_to_string(self.skip_log()).context("read the skip log")?;
            Failures::load(&self.target)?.update(&report.tests, &skip_log)?;
            for test in report.tests.iter().filter(|test| test.has_failed) {
                println!("this must pass before a merge: {}", selection.command_for(&test.name));
            }
        }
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

    fn skip_log(&self) -> PathBuf {
        self.files.path().join("skipped.log")
    }

    fn nextest(&self, subcommand: &str) -> Command {
        let mut command = process::cargo_like(&self.nextest, self.root);
        command.args(["nextest", subcommand, "--binaries-metadata"]);
        command.arg(self.files.path().join("binaries.json"));
        command
    }
}
