//! `cargo xtask ci`: the checks and tests that must pass before a merge.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Instant;

use anyhow::ensure;

use crate::process::{self, cargo, run as run_command};
use crate::test::{self, Suite, Tier, Totals};
use crate::{deps, drawings, scripts, tidy, tools};

/// Runs all checks and both tiers, even after a failure. Each check counts as one test.
pub(crate) fn run(root: &Path, no_install: bool) -> Totals {
    let mut totals = check("format", || format(root));
    totals += check("deps", || deps::check(root));
    totals += check("tidy", || tidy::check(root).and_then(|()| drawings::check(root)));
    totals += check("scripts", || scripts::lint(root, &tools::ensure_linters(root, !no_install)?));
    let suite = Suite::build(root, &Tier::ALL, None, !no_install);
    // Tests with processes mostly wait, so the slow checks use the idle time.
    thread::scope(|scope| {
        let checks = scope.spawn(|| slow_checks(root));
        totals += test::or_one_failed(suite.and_then(|suite| suite.run(&[])));
        totals += checks.join().unwrap_or(Totals::ONE_FAILED);
    });
    totals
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
    let printed = std::fs::read(&log)?;
    let printed = String::from_utf8_lossy(&printed);
    ensure!(status.success(), "cargo {}: {status}\n{printed}", args.join(" "));
    Ok(())
}
