//! `cargo xtask ci`: the gate before a merge, and with `--full` every check and test.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;
use std::{fs, thread};

use anyhow::{Context as _, ensure};

use crate::process::{self, cargo, run as run_command};
use crate::test::{self, Selection, Share, Suite, Tier, Totals};
use crate::{deps, dist, drawings, scripts, tidy, tools};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Run the whole long tier, instead of the share that the commit selects.
    #[arg(long)]
    full: bool,
    /// Take the result of the quick tier from this output of `cargo xtask test`.
    #[arg(long, value_name = "FILE")]
    quick_output: Option<PathBuf>,
    /// Do not install missing test tools; skip the tests that need them.
    #[arg(long)]
    no_install: bool,
}

/// Runs all checks and tests, even after a failure. Each check counts as one test.
pub(crate) fn run(root: &Path, args: &Args) -> Totals {
    let no_install = args.no_install;
    let quick = match &args.quick_output {
        Some(file) => test::or_one_failed(read_totals(file)),
        None => test::quick::run(root),
    };
    let mut totals = quick;
    totals += check("format", || format(root));
    totals += check("deps", || deps::check(root));
    totals += check("tidy", || tidy::check(root).and_then(|()| drawings::check(root)));
    totals += check("scripts", || scripts::lint(root, &tools::ensure_linters(root, !no_install)?));
    let suite = Suite::build(root, &Tier::ALL, None, !no_install);
    // Tests with processes mostly wait, so the slow checks use the idle time.
    thread::scope(|scope| {
        let checks = scope.spawn(|| slow_checks(root));
        let tests = suite.and_then(|suite| suite.run(&selections(root, args.full)?, &[]));
        totals += test::or_one_failed(tests);
        totals += checks.join().unwrap_or(Totals::ONE_FAILED);
    });
    // The suite has counted the tests of the quick tier as skipped.
    totals.skipped = totals.skipped.saturating_sub(quick.passed + quick.failed + quick.skipped);
    totals
}

fn read_totals(file: &Path) -> anyhow::Result<Totals> {
    let output = fs::read_to_string(file).with_context(|| format!("read {}", file.display()))?;
    let totals = output.lines().next_back().and_then(Totals::parse);
    totals.context("`cargo xtask test` has ended without its totals; see its output above")
}

/// The commit decides the share and the new seeds, so that the gate can be repeated.
fn selections(root: &Path, is_full: bool) -> anyhow::Result<Vec<Selection>> {
    if is_full {
        return Ok(vec![Selection::AfterQuick, Selection::Whole(Tier::Long)]);
    }
    let commit = dist::commit(root).and_then(|commit| u64::from_str_radix(&commit, 16).ok());
    let hash = commit.context("git names no commit that could select a share; add --full")?;
    Ok(vec![
        Selection::AfterQuick,
        Selection::EveryRun { first_seed: hash },
        Selection::Share(Share::of_commit(hash)),
    ])
}

fn check(name: &str, action: impl FnOnce() -> anyhow::Result<()>) -> Totals {
    let started = Instant::now();
    let totals = test::or_one_failed(action().map(|()| Totals::ONE_PASSED));
    let status = if totals.is_success() { "ok" } else { "FAILED" };
    println!("{name}: {status} in {:.1} s", started.elapsed().as_secs_f64());
    totals
}

fn format(root: &Path) -> anyhow::Result<()> {
    let workspace = run_command(cargo(root).args(["fmt", "--all", "--", "--check"]));
    // `cargo fmt` misses the fuzz package, which needs nightly and is outside the workspace.
    let fuzz: Vec<PathBuf> = tidy::rust_files(&root.join("fuzz"))?;
    if !fuzz.is_empty() {
        let mut rustfmt = Command::new("rustfmt");
        rustfmt.current_dir(root).args(["--check", "--edition", "2024"]).args(fuzz);
        run_command(&mut rustfmt)?;
    }
    workspace
}

fn slow_checks(root: &Path) -> Totals {
    let clippy = ["clippy", "--locked", "--workspace", "--all-targets", "--", "-D", "warnings"];
    let docs = ["doc", "--locked", "--workspace", "--no-deps", "--document-private-items"];
    let doc_tests = [&["test", "--doc", "--no-fail-fast"][..], &test::WORKSPACE].concat();
    let mut totals = Totals::default();
    for (name, args) in [("clippy", &clippy[..]), ("docs", &docs), ("doc tests", &doc_tests)] {
        totals += check(name, || in_background(root, args));
    }
    totals
}

/// Runs cargo at a low priority. Only an error has its output, because tests print meanwhile.
fn in_background(root: &Path, args: &[&str]) -> anyhow::Result<()> {
    let mut nice = process::cargo_like("nice", root);
    // At the lowest priority, busy tests can starve a check until its timeout.
    nice.args(["-n", "10", "timeout", "--foreground", "45m"])
        .arg(cargo(root).get_program())
        .arg("--quiet")
        .args(args)
        .envs(test::compiler(root));
    // A file, because a hung child of cargo would keep a pipe open.
    let log = tempfile::NamedTempFile::new()?;
    nice.stdout(log.as_file().try_clone()?).stderr(log.as_file().try_clone()?);
    let status = nice.env("RUSTDOCFLAGS", "-D warnings").status()?;
    let printed = fs::read(&log)?;
    let printed = String::from_utf8_lossy(&printed);
    ensure!(status.success(), "cargo {}: {status}\n{printed}", args.join(" "));
    Ok(())
}
