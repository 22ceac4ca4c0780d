//! `cargo xtask test`: runs all tests of the workspace and prints the totals.
//!
//! Each test binary prints a summary, and this module adds them up. A binary that dies without a
//! summary counts as a failure, and so does a compile error.
//!
//! Tests with real processes mostly wait. They run one binary after the other, while simulations
//! and work without deadlines use the idle time at a lower priority.
//!
//! A test that lacks a tool writes its name to the file in [`SKIP_LOG`]
//! (`nbd_testkit::require_tools!`). The harness reports such a test as passed, but the totals count
//! it as skipped. The container test ([`compose`]) counts as one test, and skips in the same way.

mod binaries;
mod job;
mod process_tree;
mod summary;

use std::io::Write;
use std::ops::AddAssign;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::ScopedJoinHandle;
use std::time::Duration;

use anyhow::Context as _;

use self::binaries::{Deadlines, TestBinary};
pub(crate) use self::job::Job;
use crate::{compose, process, tools};

/// The variable with the path of the skip log. Each skipped test appends a line with the reason.
pub(crate) const SKIP_LOG: &str = "CINDERBLOCK_SKIP_LOG";

/// The variable with the directory of the built binaries, so that tests need not rebuild them.
pub(crate) const BIN_DIR: &str = "CINDERBLOCK_BIN_DIR";

/// Selects all crates with their planted faults. Only simulations can enable such a fault, so the
/// programs that other tests start behave as in a normal build. `.ci/run` repeats this selection.
const WORKSPACE: [&str; 4] = [
    "--locked",
    "--workspace",
    "--features",
    "nbd-sim/planted-faults,nbd-sim-services/planted-faults",
];

/// A test binary with deadlines counts as hung if it prints nothing for this long. The slowest
/// test takes a few minutes.
const SILENCE_MAX: Duration = Duration::from_mins(15);

/// Like [`SILENCE_MAX`], for background jobs. They may get no processor for most of the suite.
const BACKGROUND_SILENCE_MAX: Duration = Duration::from_mins(45);

/// A simulation gets a tenth of a processor that a test with real deadlines also wants.
const SIMULATION_NICENESS: u8 = 10;
const BACKGROUND_NICENESS: u8 = 19;

/// Numbers of tests, by result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Totals {
    pub(crate) passed: u64,
    pub(crate) failed: u64,
    pub(crate) skipped: u64,
}

impl Totals {
    const ONE_FAILED: Self = Self { passed: 0, failed: 1, skipped: 0 };

    /// Whether at least one test ran and none failed.
    pub(crate) const fn is_success(self) -> bool {
        self.failed == 0 && self.passed > 0
    }

    /// Prints the totals as the last line, and returns [`is_success`](Self::is_success).
    pub(crate) fn report(self) -> bool {
        let Self { passed, failed, skipped } = self;
        println!("{passed} passed, {failed} failed, {skipped} skipped");
        self.is_success()
    }
}

impl AddAssign for Totals {
    fn add_assign(&mut self, other: Self) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.skipped += other.skipped;
    }
}

/// Builds and runs all tests, and runs `checks` in the background.
pub(crate) fn run_all(root: &Path, may_install: bool, checks: Vec<Job>) -> Totals {
    build_and_count(root, may_install, |suite| suite.run_all(checks))
}

/// Builds all tests, and runs `cargo test` with `args`.
pub(crate) fn run_selected(root: &Path, may_install: bool, args: &[String]) -> Totals {
    let run = |suite: &Suite| Ok(suite.cargo_test(args).run(&mut std::io::stdout()));
    build_and_count(root, may_install, run)
}

fn build_and_count(
    root: &Path,
    may_install: bool,
    run: impl FnOnce(&Suite) -> anyhow::Result<Totals>,
) -> Totals {
    // The installation mostly waits for the network and the disk, and the build needs no tool.
    let built = std::thread::scope(|scope| {
        scope.spawn(|| tools::ensure(root, may_install));
        build(root)
    });
    built.and_then(|target| count(root, &target, run)).unwrap_or_else(|error| {
        println!("error: {error:#}");
        Totals::ONE_FAILED
    })
}

/// Builds the tests and the programs that they start. Returns the target directory.
pub(crate) fn build(root: &Path) -> anyhow::Result<PathBuf> {
    // Build all targets with one feature set, so that the tests find the programs that they start.
    process::run(process::cargo(root).args(["build", "--all-targets"]).args(WORKSPACE))?;
    target_directory(root)
}

fn count(
    root: &Path,
    target: &Path,
    run: impl FnOnce(&Suite) -> anyhow::Result<Totals>,
) -> anyhow::Result<Totals> {
    let skip_log = target.join(format!("skipped-tests-{}.log", std::process::id()));
    std::fs::write(&skip_log, "").with_context(|| format!("create {}", skip_log.display()))?;
    let result = run(&Suite { root, target, skip_log: &skip_log });
    let log =
        std::fs::read_to_string(&skip_log).with_context(|| format!("read {}", skip_log.display()));
    let _ = std::fs::remove_file(&skip_log);
    let (mut totals, log) = (result?, log?);
    let skips = skipped(&log);
    for skip in &skips {
        println!("SKIPPED {skip}");
    }
    account_for_skips(&mut totals, skips.len());
    Ok(totals)
}

/// The tests of the workspace, after their build.
struct Suite<'a> {
    root: &'a Path,
    target: &'a Path,
    skip_log: &'a Path,
}

impl Suite<'_> {
    fn run_all(&self, checks: Vec<Job>) -> anyhow::Result<Totals> {
        let (mut foreground, mut simulations, mut background) = (Vec::new(), Vec::new(), checks);
        let mut generous = Vec::new();
        for binary in TestBinary::all(self.root, &WORKSPACE)? {
            let jobs = match binary.deadlines() {
                Deadlines::Real => &mut foreground,
                Deadlines::Generous => &mut generous,
                Deadlines::Simulated => &mut simulations,
                Deadlines::None => &mut background,
            };
            jobs.push(self.job(binary.command()));
        }
        background.push(self.cargo_test(&["--doc".to_owned()]));

        Ok(std::thread::scope(|scope| {
            // The containers have real deadlines too, so the simulations wait for them.
            let second = scope.spawn(|| {
                let (mut totals, mut output) =
                    compose::as_one_test(self.root, self.target, self.skip_log);
                for (jobs, niceness) in [(simulations, SIMULATION_NICENESS), (generous, 0)] {
                    let (counted, printed) = run_captured(jobs, niceness);
                    totals += counted;
                    output += &printed;
                }
                (totals, output)
            });
            let background = scope.spawn(|| run_captured(background, BACKGROUND_NICENESS));
            let mut totals = run_each(foreground, SILENCE_MAX, &mut std::io::stdout());
            totals += join_and_print(background);
            totals += join_and_print(second);
            totals
        }))
    }

    fn cargo_test(&self, args: &[String]) -> Job {
        let mut cargo = process::cargo(self.root);
        cargo.args(["test", "--no-fail-fast"]).args(WORKSPACE).args(args);
        self.job(cargo)
    }

    fn job(&self, mut command: Command) -> Job {
        command.env(SKIP_LOG, self.skip_log).env(BIN_DIR, self.target.join("debug"));
        Job::tests(command)
    }
}

fn run_each(
    jobs: impl IntoIterator<Item = Job>,
    silence_max: Duration,
    output: &mut dyn Write,
) -> Totals {
    let mut totals = Totals::default();
    for job in jobs {
        totals += job.with_silence_max(silence_max).run(output);
    }
    totals
}

/// Runs jobs beside the foreground, and returns their output.
fn run_captured(jobs: Vec<Job>, niceness: u8) -> (Totals, String) {
    let mut output = Vec::new();
    let jobs = jobs.into_iter().map(|job| job.with_niceness(niceness));
    let totals = run_each(jobs, BACKGROUND_SILENCE_MAX, &mut output);
    (totals, String::from_utf8_lossy(&output).into_owned())
}

/// Waits for a thread that has captured the output of its tests, and prints this output.
fn join_and_print(thread: ScopedJoinHandle<'_, (Totals, String)>) -> Totals {
    let (totals, output) = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    print!("{output}");
    totals
}

/// The distinct tests that a skip log names.
fn skipped(log: &str) -> Vec<&str> {
    let mut lines: Vec<&str> = log.lines().filter(|line| !line.is_empty()).collect();
    lines.sort_unstable();
    lines.dedup();
    lines
}

/// Counts tests that skipped themselves as skipped. The harness reported them as passed.
fn account_for_skips(totals: &mut Totals, skips: usize) {
    let skips = u64::try_from(skips).unwrap_or(u64::MAX).min(totals.passed);
    totals.passed -= skips;
    totals.skipped += skips;
}

pub(crate) fn target_directory(root: &Path) -> anyhow::Result<PathBuf> {
    let mut command = process::cargo(root);
    command.args(["metadata", "--format-version", "1", "--locked", "--no-deps"]);
    let metadata: serde_json::Value = serde_json::from_slice(&process::output(&mut command)?)?;
    let directory = metadata["target_directory"].as_str();
    directory.map(PathBuf::from).context("cargo metadata names no target directory")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_that_skips_itself_is_not_passed() {
        let log =
            "kill::survives: needs fio\n\nkill::survives: needs fio\nio::reads: needs qemu-io\n";
        let skips = skipped(log);
        assert_eq!(skips, ["io::reads: needs qemu-io", "kill::survives: needs fio"]);
        let mut totals = Totals { passed: 10, failed: 1, skipped: 2 };
        account_for_skips(&mut totals, skips.len());
        assert_eq!(totals, Totals { passed: 8, failed: 1, skipped: 4 });
    }

    #[test]
    fn success_needs_a_test_that_ran() {
        assert!(!Totals::default().is_success());
        assert!(!Totals { passed: 0, failed: 0, skipped: 3 }.is_success());
        assert!(!Totals { passed: 3, failed: 1, skipped: 0 }.is_success());
        assert!(Totals { passed: 1, failed: 0, skipped: 3 }.is_success());
    }
}
