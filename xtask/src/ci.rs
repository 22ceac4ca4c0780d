//! `cargo xtask ci`: the checks and tests that must pass before a merge.

use std::path::{Path, PathBuf};
use std::time::Instant;

use crate::process::{cargo, run as run_command};
use crate::test::{Job, Totals};
use crate::{deps, drawings, test, tidy};

/// Runs all checks and tests, even after a failure. Each check counts as one test. The slow checks
/// run beside the tests.
pub(crate) fn run(root: &Path, no_install: bool) -> Totals {
    let mut totals = Totals::default();
    totals += check("format", || format(root));
    totals += check("deps", || deps::check(root));
    totals += check("tidy", || tidy::check(root).and_then(|()| drawings::check(root)));
    let started = start("tests");
    let tests = test::run_all(root, !no_install, vec![clippy(root), docs(root)]);
    end("tests", tests.is_success(), started);
    totals += tests;
    totals
}

fn check(name: &str, action: impl FnOnce() -> anyhow::Result<()>) -> Totals {
    let started = start(name);
    let result = action();
    if let Err(error) = &result {
        println!("{error:#}");
    }
    end(name, result.is_ok(), started);
    Totals { passed: u64::from(result.is_ok()), failed: u64::from(result.is_err()), skipped: 0 }
}

fn start(name: &str) -> Instant {
    println!("==> {name}");
    Instant::now()
}

fn end(name: &str, succeeded: bool, started: Instant) {
    let status = if succeeded { "ok" } else { "FAILED" };
    println!("<== {name}: {status} in {:.1} s", started.elapsed().as_secs_f64());
}

fn format(root: &Path) -> anyhow::Result<()> {
    let workspace = run_command(cargo(root).args(["fmt", "--all", "--", "--check"]));
    // `cargo fmt` misses the fuzz package, which needs nightly and is outside the workspace.
    let fuzz: Vec<PathBuf> = tidy::rust_files(&root.join("fuzz"))?;
    if !fuzz.is_empty() {
        let mut rustfmt = std::process::Command::new("rustfmt");
        rustfmt.current_dir(root).args(["--check", "--edition", "2024"]).args(fuzz);
        run_command(&mut rustfmt)?;
    }
    workspace
}

fn clippy(root: &Path) -> Job {
    let mut clippy = cargo(root);
    clippy.args(["clippy", "--locked", "--workspace", "--all-targets", "--", "-D", "warnings"]);
    Job::check(clippy)
}

fn docs(root: &Path) -> Job {
    let mut doc = cargo(root);
    doc.env("RUSTDOCFLAGS", "-D warnings");
    doc.args(["doc", "--locked", "--workspace", "--no-deps", "--document-private-items"]);
    Job::check(doc)
}
