//! `cargo xtask proto`: generates the code of `nbd-rpc` from `/proto`.

use std::path::Path;

use crate::process;

/// The generator is a program of its own, so that `xtask` itself builds quickly.
pub(crate) fn run(root: &Path) -> anyhow::Result<()> {
    process::run(process::cargo(root).args(["run", "--locked", "--package", "nbd-codegen"]))
}
