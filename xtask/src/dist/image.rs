//! The container image, as an archive for `docker load`. The build needs no registry.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::tree::Tree;
use super::{Release, VERSION};
use crate::process;

const TAG: &str = concat!("cinderblock:", env!("CARGO_PKG_VERSION"));

pub(super) fn has_docker() -> bool {
    process::output(Command::new("docker").arg("version")).is_ok()
}

pub(super) fn make(release: &Release<'_>, output: &Path) -> anyhow::Result<PathBuf> {
    // Use a separate build context, because the checkout's may contain the user's own program.
    let context = Tree::new()?;
    context.copy(&release.root.join("deploy/Dockerfile"), "Dockerfile")?;
    context.add_directory(Path::new("deploy/empty"))?;
    context.add_program(&release.program.path, "deploy/dist")?;
    let mut build = Command::new("docker");
    build.args(["build", "--quiet", "--target=prebuilt", "--tag", TAG]);
    build.arg(format!("--build-arg=VERSION={VERSION}"));
    build.args(revision(release)?.map(|revision| format!("--build-arg=REVISION={revision}")));
    process::run(build.arg(context.path()))?;

    let name = format!("cinderblock-{VERSION}-{}-image.tar", release.program.processor);
    let saved = output.join(&name);
    process::run(Command::new("docker").args(["save", "--output"]).arg(&saved).arg(TAG))?;
    let compressed = process::output(Command::new("gzip").args(["-nc"]).arg(&saved));
    std::fs::remove_file(&saved)?;
    // A new file, because only the owner may read the file of `docker save`.
    let image = output.join(format!("{name}.gz"));
    std::fs::write(&image, compressed?)?;
    Ok(image)
}

/// The commit in `nbdctl VERSION (COMMIT)`.
fn revision(release: &Release<'_>) -> anyhow::Result<Option<String>> {
    let printed = process::output(Command::new(&release.program.path).arg("--version"))?;
    Ok(String::from_utf8_lossy(&printed).split(['(', ')']).nth(1).map(str::to_owned))
}
