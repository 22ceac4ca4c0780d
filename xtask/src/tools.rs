//! Finds and installs the third-party programs that tests run.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process;
use crate::test::{self, Tier};

mod conda;
mod exim;
pub(crate) mod llvm;
pub(crate) mod nextest;
mod python;

/// A program that tests run, and the Debian package that has it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Tool {
    /// The name of a program, or the absolute path of a library.
    binary: &'static str,
    package: &'static str,
}

pub(crate) const fn tool(binary: &'static str, package: &'static str) -> Tool {
    Tool { binary, package }
}

/// The programs of the standard tier.
const TOOLS: [Tool; 23] = [
    tool("nbdinfo", "libnbd-bin"),
    tool("nbdcopy", "libnbd-bin"),
    // Part of libnbd-bin on bookworm and later; it mounts through fusermount3.
    tool("nbdfuse", "libnbd-bin"),
    tool("fusermount3", "fuse3"),
    tool("nbdkit", "nbdkit"),
    tool("nbd-client", "nbd-client"),
    tool("qemu-img", "qemu-utils"),
    tool("qemu-io", "qemu-utils"),
    tool("qemu-nbd", "qemu-utils"),
    tool("fio", "fio"),
    tool("openssl", "openssl"),
    tool("mke2fs", "e2fsprogs"),
    tool("e2fsck", "e2fsprogs"),
    tool("debugfs", "e2fsprogs"),
    tool("cryptsetup", "cryptsetup-bin"),
    // Provides a terminal for interactive commands such as `nbdctl top`.
    tool("tmux", "tmux"),
    tool("curl", "curl"),
    // Packs images, and unpacks earlier releases.
    tool("zstd", "zstd"),
    tool("zip", "zip"),
    tool("unzip", "unzip"),
    // Builds networks in namespaces.
    tool("ip", "iproute2"),
    // For the script that restores a backup.
    tool("/usr/lib/python3/dist-packages/cryptography", "python3-cryptography"),
    tool("/usr/lib/python3/dist-packages/zstandard", "python3-zstandard"),
];

const PYTHON: Tool = tool("python3", "python3-venv");

/// The further programs of the long tier.
const LONG: [Tool; 9] = [
    PYTHON,
    // For the web console.
    tool("chromium", "chromium"),
    tool("chromedriver", "chromium-driver"),
    tool("promtool", "prometheus"),
    tool("systemd-analyze", "systemd"),
    // Runs the containers of the Helm chart.
    tool("bwrap", "bubblewrap"),
    // Kills a command at a chosen write.
    tool("strace", "strace"),
    tool("faketime", "faketime"),
    // Receives notifications by mail.
    tool("/usr/lib/python3/dist-packages/aiosmtpd", "python3-aiosmtpd"),
];

/// The programs of the machines in the operations test, beyond those of a minimal Debian system.
pub(crate) const MACHINES: [Tool; 5] = [
    tool("systemctl", "systemd"),
    tool("ip", "iproute2"),
    tool("nft", "nftables"),
    tool("curl", "curl"),
    tool("jq", "jq"),
];

/// Only the full operations test needs it.
pub(crate) const KEEPALIVED: Tool = tool("keepalived", "keepalived");

/// The programs of the installation test.
pub(crate) const INSTALL: [Tool; 2] =
    [tool("nbdcopy", "libnbd-bin"), tool("debootstrap", "debootstrap")];

/// Installs the missing tools of `tiers`. Never fails, because tests skip themselves if a tool is
/// missing.
pub(crate) fn ensure(root: &Path, target: &Path, tiers: &[Tier], may_install: bool) {
    if !tiers.contains(&Tier::Long) {
        return ensure_programs(&TOOLS, may_install);
    }
    ensure_programs(&[&TOOLS[..], &LONG, &MACHINES].concat(), may_install);
    python::ensure(target, &python::TOOLS, may_install);
    conda::ensure(target, may_install);
    exim::ensure(target, may_install);
    let mut prepare = Command::new(root.join("testing/kernel-nbd/kernel-nbd"));
    if may_install && let Err(error) = process::output(prepare.arg("prepare")) {
        println!("could not prepare the kernel guest: {error:#}");
    }
}

/// Installs the linters of scripts. Returns the directory with those for Python.
pub(crate) fn ensure_linters(root: &Path, may_install: bool) -> anyhow::Result<PathBuf> {
    let target = test::target_directory(root)?;
    ensure_programs(&[PYTHON, tool("shellcheck", "shellcheck")], may_install);
    python::ensure(&target, &[python::LINTERS], may_install);
    Ok(python::directory(&target, python::LINTERS[0].0).join("bin"))
}

/// Installs missing system programs when run as root on a Debian-like system. Otherwise prints the
/// install command.
pub(crate) fn ensure_programs(tools: &[Tool], may_install: bool) {
    let missing = missing(tools);
    if missing.is_empty() {
        return;
    }
    let binaries: Vec<&str> = missing.iter().map(|tool| tool.binary).collect();
    let packages = packages(&missing);
    println!("missing test tools: {}", binaries.join(" "));
    if !(may_install && is_root() && find("apt-get").is_some()) {
        println!("tests that need them are skipped; on Debian or Ubuntu, install them with");
        println!("    sudo apt-get install --no-install-recommends {}", packages.join(" "));
        return;
    }
    println!("installing {}", packages.join(" "));
    if let Err(error) = install(&packages) {
        println!("installation failed, so tests that need these tools are skipped: {error:#}");
    }
}

fn install(packages: &[&str]) -> anyhow::Result<()> {
    let apt = || {
        let mut command = Command::new("apt-get");
        command.env("DEBIAN_FRONTEND", "noninteractive");
        command.args(["-qq", "-o", "DPkg::Lock::Timeout=120"]);
        command
    };
    process::output(apt().arg("update"))?;
    process::output(apt().args(["install", "-y", "--no-install-recommends"]).args(packages))?;
    Ok(())
}

fn missing(tools: &[Tool]) -> Vec<Tool> {
    let is_library = |path: &Path| path.is_absolute() && path.exists();
    let is_present = |name| is_library(Path::new(name)) || find(name).is_some();
    tools.iter().copied().filter(|tool| !is_present(tool.binary)).collect()
}

fn packages(tools: &[Tool]) -> Vec<&'static str> {
    tools.iter().map(|tool| tool.package).collect::<BTreeSet<_>>().into_iter().collect()
}

fn is_root() -> bool {
    std::fs::metadata("/proc/self").is_ok_and(|metadata| metadata.uid() == 0)
}

/// Searches `PATH` and the `sbin` directories, which Debian puts only into root's `PATH`.
pub(crate) fn find(binary: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let system = ["/usr/sbin", "/sbin"].map(PathBuf::from);
    let directories = std::env::split_paths(&path).chain(system);
    directories.map(|directory| directory.join(binary)).find(|path| is_executable(path))
}

fn is_executable(path: &Path) -> bool {
    path.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.mode() & 0o111 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_only_installed_programs() {
        assert!(find("sh").is_some());
        assert!(find("no-such-program-anywhere").is_none());
        assert_eq!(packages(&missing(&[tool("/usr/lib", "a"), tool("/usr/none", "b")])), ["b"]);
    }

    #[test]
    fn a_package_is_installed_once() {
        assert_eq!(packages(&TOOLS[..4]), ["fuse3", "libnbd-bin"]);
    }
}
