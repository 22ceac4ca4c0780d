//! The container images, as archives for `docker load`. The builds need no registry.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::tree::{Tree, read_all};
use super::{Release, VERSION};
use crate::process;

/// The image from which the target `node` of the Dockerfile starts.
pub(super) const NODE_BASE: &str = "debian:bookworm-slim";

/// The public CAs on Debian and Ubuntu. The bundle in `/etc` also has this machine's private ones.
const PUBLIC_CAS: &str = "/usr/share/ca-certificates/mozilla";

#[derive(Debug, Clone, Copy)]
pub(super) enum Image {
    /// Only the program and the public CAs.
    Plain,
    /// The program and the tools for file systems, for the CSI driver.
    Node,
}

impl Image {
    /// The repository, and the target in the Dockerfile.
    fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Plain => ("cinderblock", "prebuilt"),
            Self::Node => ("cinderblock-node", "node"),
        }
    }

    pub(super) fn tag(self) -> String {
        format!("{}:{VERSION}", self.names().0)
    }
}

pub(super) fn has_node_base() -> bool {
    process::output(Command::new("docker").args(["image", "inspect", NODE_BASE])).is_ok()
}

pub(super) fn has_docker() -> bool {
    process::output(Command::new("docker").arg("version")).is_ok()
}

pub(super) fn make(release: &Release<'_>, image: Image, output: &Path) -> anyhow::Result<PathBuf> {
    let (repository, target) = image.names();
    let tag = image.tag();
    // Use a separate build context, because the checkout's may contain the user's own program.
    let context = Tree::new()?;
    context.copy(&release.root.join("deploy/Dockerfile"), "Dockerfile")?;
    context.add_directory(Path::new("deploy/empty"))?;
    context.write("deploy/certs/ca-certificates.crt", public_cas())?;
    context.add_program(&release.program.path, "deploy/dist")?;
    let mut build = Command::new("docker");
    build.args(["build", "--quiet", "--target", target, "--tag", &tag]);
    build.arg(format!("--build-arg=VERSION={VERSION}"));
    build.args(revision(release)?.map(|revision| format!("--build-arg=REVISION={revision}")));
    process::run(build.arg(context.path()))?;

    let name = format!("{repository}-{VERSION}-{}-image.tar", release.program.processor);
    let saved = output.join(&name);
    process::run(Command::new("docker").args(["save", "--output"]).arg(&saved).arg(tag))?;
    let compressed = process::output(Command::new("gzip").args(["-nc"]).arg(&saved));
    std::fs::remove_file(&saved)?;
    // A new file, because only the owner may read the file of `docker save`.
    let image = output.join(format!("{name}.gz"));
    std::fs::write(&image, compressed?)?;
    Ok(image)
}

fn public_cas() -> String {
    let files = read_all(Path::new(PUBLIC_CAS), ".crt").unwrap_or_else(|error| {
        println!("the image gets no public CAs, so its backups need --ca-file: {error:#}");
        Vec::new()
    });
    files.into_iter().map(|(_, certificate)| certificate + "\n").collect()
}

/// The commit in `nbdctl VERSION (COMMIT)`.
fn revision(release: &Release<'_>) -> anyhow::Result<Option<String>> {
    let printed = process::output(Command::new(&release.program.path).arg("--version"))?;
    Ok(String::from_utf8_lossy(&printed).split(['(', ')']).nth(1).map(str::to_owned))
}
