//! The archive: one directory with the layout of `/usr/local`.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::tree::{Prefix, Tree};
use super::{Release, VERSION};
use crate::process;

pub(super) fn make(release: &Release<'_>, output: &Path) -> anyhow::Result<PathBuf> {
    let top = format!("cinderblock-{VERSION}-{}-linux", release.program.processor);
    let tree = Tree::new()?;
    tree.install(release, &top, Prefix::Local)?;
    tree.copy(&release.root.join("LICENSE"), &format!("{top}/share/doc/cinderblock/LICENSE"))?;
    pack(release, &tree, &top, output.join(format!("{top}.tar.gz")))
}

/// Writes the directory `top` of `tree` to `archive`, and returns that path.
pub(super) fn pack(
    release: &Release<'_>,
    tree: &Tree,
    top: &str,
    archive: PathBuf,
) -> anyhow::Result<PathBuf> {
    let mut tar = Command::new("tar");
    tar.args(["--create", "--gzip", "--sort=name", "--owner=0", "--group=0", "--numeric-owner"]);
    tar.arg(format!("--mtime=@{}", release.time)).arg("--file").arg(&archive);
    process::run(tar.arg("--directory").arg(tree.path()).arg(top))?;
    Ok(archive)
}
