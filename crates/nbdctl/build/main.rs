//! Sets the text of `--version`: the version, and the commit if it is known.
//!
//! The script belongs to `nbdctl`, because no crate depends on it. A new commit thus recompiles no
//! service. Debug builds name no commit, so that a new commit recompiles no test either.

mod git;

use std::env;
use std::path::Path;

/// Names the commit, also for sources without `.git`.
const COMMIT_VARIABLE: &str = "CINDERBLOCK_COMMIT";

fn main() {
    println!("cargo::rerun-if-env-changed={COMMIT_VARIABLE}");
    let named = env::var(COMMIT_VARIABLE).ok().filter(|commit| !commit.is_empty());
    let commit = named.or_else(commit_of_checkout);
    let suffix = commit.map(|commit| format!(" ({commit})")).unwrap_or_default();
    println!("cargo::rustc-env=LONG_VERSION={}{suffix}", env!("CARGO_PKG_VERSION"));
}

fn commit_of_checkout() -> Option<String> {
    if env::var("PROFILE").ok()? != "release" {
        return None;
    }
    let package = env::var_os("CARGO_MANIFEST_DIR")?;
    let head = git::head(Path::new(&package).ancestors().nth(2)?)?;
    for path in head.sources {
        println!("cargo::rerun-if-changed={}", path.display());
    }
    Some(head.commit)
}
