//! `cargo xtask compose-test`: injects faults into the cluster of `compose.yaml`.
//!
//! The program `nbd-compose` contains the test. This module provides the `nbdctl` for the image.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;

use crate::test::{SKIP_LOG, Totals, target_directory};
use crate::{dist, process};

const PROGRAM: &str = "nbd-compose";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Path of a statically linked `nbdctl`. Default: a new build with the profile `dist`.
    #[arg(long)]
    program: Option<PathBuf>,
}

/// Tests the static binary of the profile `dist`, and checks the size of its image.
pub(crate) fn run(root: &Path, args: Args) -> anyhow::Result<()> {
    let target = target_directory(root)?;
    let program = match args.program {
        Some(program) => program,
        None => dist::build_static(root, &process::host()?)?,
    };
    // With `--workspace`, dependencies get the same features as in tests, which avoids a rebuild.
    let mut build = process::cargo(root);
    process::run(build.args(["build", "--locked", "--workspace", "--bin", PROGRAM]))?;
    process::run(test(root, &target, &program).arg("--shipped"))
}

/// Runs as part of `cargo xtask test`, with the existing debug build of `nbdctl`. Captures and
/// returns the output, because other tests print at the same time.
pub(crate) fn as_one_test(root: &Path, target: &Path, skip_log: &Path) -> (Totals, String) {
    let log = target.join("compose-test.log");
    let run = || {
        let output = File::create(&log).with_context(|| format!("create {}", log.display()))?;
        let mut test = test(root, target, &target.join("debug/nbdctl"));
        test.env(SKIP_LOG, skip_log).stdout(output.try_clone()?).stderr(output);
        process::run(&mut test)
    };
    let result = run();
    let printed = std::fs::read(&log).unwrap_or_default();
    let mut printed = String::from_utf8_lossy(&printed).into_owned();
    match result {
        Ok(()) => (Totals { passed: 1, ..Totals::default() }, printed),
        Err(error) => {
            printed.push_str(&format!("error: {error:#}\n"));
            (Totals { failed: 1, ..Totals::default() }, printed)
        }
    }
}

fn test(root: &Path, target: &Path, program: &Path) -> Command {
    let mut test = Command::new(target.join("debug").join(PROGRAM));
    test.current_dir(root).args(["test", "--program"]).arg(program);
    test
}
