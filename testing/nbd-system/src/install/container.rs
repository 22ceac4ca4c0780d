//! A clean Debian container with systemd as its first process, and without a network.
//!
//! debootstrap creates the file system, so the test needs no image registry.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;

use super::COMMAND_MAX;
use super::shell::Shell;
use crate::subprocess;

const SUITE: &str = "bookworm";

/// The packages beyond Debian's minimum.
const PACKAGES: [&str; 3] = ["systemd", "libnbd-bin", "man-db"];

/// systemd mounts the container's own control groups, and builds the sandboxes of the units. This
/// takes two capabilities, but no privileged container and no directory of the host.
const OPTIONS: [&str; 9] = [
    "--network=none",
    "--cap-add=SYS_ADMIN",
    "--cap-add=SYS_PTRACE",
    "--cgroupns=private",
    "--tmpfs=/run",
    "--tmpfs=/run/lock",
    "--tmpfs=/sys/fs/cgroup",
    "--env=container=docker",
    // systemd writes its errors only to a terminal.
    "--tty",
];

/// Dropping it removes the container and its image.
#[derive(Debug)]
pub(super) struct Container {
    image: String,
    /// Empty until the container exists.
    id: String,
}

/// What this machine lacks for a container.
pub(super) fn missing(cache: &Path) -> Option<&'static str> {
    if docker(Command::new("docker").arg("version")).is_err() {
        return Some("Docker");
    }
    let can_create =
        rustix::process::geteuid().is_root() && nbd_testkit::tools::tool("debootstrap").is_some();
    (!can_create && !file_system(cache).exists())
        .then_some("debootstrap and root for the first run")
}

impl Container {
    pub(super) fn start(cache: &Path) -> anyhow::Result<Self> {
        let archive = file_system(cache);
        if !archive.exists() {
            create_file_system(cache, &archive)?;
        }
        let image = docker(Command::new("docker").arg("import").arg(archive))?;
        let mut container = Self { image, id: String::new() };
        let mut create = Command::new("docker");
        create.arg("create").args(OPTIONS).args([&container.image, "/lib/systemd/systemd"]);
        container.id = docker(&mut create)?;
        docker(Command::new("docker").args(["start", &container.id]))?;
        // Starting removes old files from /tmp, so the test must wait for the end of the start.
        let started = container.shell().wait_for("systemctl is-active multi-user.target");
        started.with_context(|| {
            let console = docker(Command::new("docker").args(["logs", &container.id]));
            format!("systemd does not start in the container: {}", console.unwrap_or_default())
        })?;
        Ok(container)
    }

    pub(super) fn shell(&self) -> Shell<'_> {
        Shell::Container(&self.id)
    }

    pub(super) fn copy(&self, from: &Path, to: &str) -> anyhow::Result<()> {
        docker(Command::new("docker").arg("cp").arg(from).arg(format!("{}:{to}", self.id)))
            .map(drop)
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        for (kind, id) in [("container", &self.id), ("image", &self.image)] {
            if !id.is_empty()
                && let Err(error) = docker(Command::new("docker").args([kind, "rm", "--force", id]))
            {
                println!("the {kind} of the test is left: {error:#}");
            }
        }
    }
}

/// The cached file system. Its name changes with its content.
fn file_system(cache: &Path) -> PathBuf {
    cache.join(format!("debian-{SUITE}-{}.tar", PACKAGES.join("-")))
}

fn create_file_system(cache: &Path, archive: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(cache).with_context(|| format!("create {}", cache.display()))?;
    println!("creating a Debian file system; later runs use {}", archive.display());
    // Only a complete run removes the directory. After a failure, /proc may be mounted in it.
    let directory = cache.join(format!("debootstrap-{}", std::process::id()));
    let mut debootstrap =
        Command::new(nbd_testkit::tools::tool("debootstrap").context("find debootstrap")?);
    debootstrap.arg("--variant=minbase").arg(format!("--include={}", PACKAGES.join(",")));
    debootstrap.arg(SUITE).arg(&directory).args(std::env::var_os("CINDERBLOCK_DEBIAN_MIRROR"));
    subprocess::run_visibly(&mut debootstrap)?;
    let partial = directory.with_extension("tar");
    let mut tar = Command::new("tar");
    tar.args(["--create", "--numeric-owner", "--exclude=./var/cache/apt/archives/*.deb", "--file"]);
    subprocess::run_visibly(tar.arg(&partial).arg("--directory").arg(&directory).arg("."))?;
    fs::rename(partial, archive).context("store the file system")?;
    subprocess::run_visibly(Command::new("rm").args(["-rf", "--one-file-system"]).arg(directory))
}

fn docker(command: &mut Command) -> anyhow::Result<String> {
    Ok(subprocess::output(command, COMMAND_MAX)?.trim().to_owned())
}
