//! Finds or builds nextest, the test runner.

use std::path::{Path, PathBuf};

use anyhow::ensure;

use crate::process;

const PROGRAM: &str = "cargo-nextest";

/// The version to install. `.config/nextest.toml` names the oldest one that works.
const VERSION: &str = "0.9.143";

/// Returns the path of a nextest that accepts the configuration.
pub(crate) fn ensure(root: &Path, target: &Path, may_install: bool) -> anyhow::Result<PathBuf> {
    let directory = target.join("tools").join(PROGRAM);
    let own = directory.join("bin").join(PROGRAM);
    let is_usable = |program: &PathBuf| {
        let mut check = process::cargo_like(program, root);
        process::output(check.args(["nextest", "show-config", "version"])).is_ok()
    };
    if let Some(found) = super::find(PROGRAM).into_iter().chain([own.clone()]).find(is_usable) {
        return Ok(found);
    }
    ensure!(may_install, "nextest is missing or too old; run `cargo install --locked {PROGRAM}`");
    println!("building {PROGRAM} {VERSION}; a prebuilt one in PATH saves these minutes");
    // The runner mostly waits, so its optimization would only cost time.
    let mut install = process::cargo(root);
    install.env("CARGO_PROFILE_DEV_DEBUG", "false").args(["install", "--locked", "--debug"]);
    process::run(install.args([PROGRAM, "--version", VERSION, "--root"]).arg(directory))?;
    Ok(own)
}
