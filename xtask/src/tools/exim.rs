//! Unpacks Debian's mail server into the target directory. Installing it would start a service.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use crate::process;

/// The wrapper stands in for the user that an installation would create.
const PACKAGES: [&str; 2] = ["exim4-daemon-light", "libnss-wrapper"];

/// Unpacks the packages if they are missing, or prints why it cannot.
pub(super) fn ensure(target: &Path, may_install: bool) {
    // Must match the path in `nbd_testkit::tools::exim`.
    let directory = target.join("tools/exim");
    if directory.exists() {
        return;
    }
    if !may_install || super::find("apt-get").is_none() {
        println!("the test with Exim is skipped; it needs apt-get to fetch {}", PACKAGES.join(" "));
    } else if let Err(error) = unpack(&directory) {
        println!("unpacking failed, so the test with Exim is skipped: {error:#}");
    }
}

fn unpack(directory: &Path) -> anyhow::Result<()> {
    let archives = directory.with_extension("download");
    let unpacked = archives.join("root");
    fs::create_dir_all(archives.join("partial"))?;
    // This also fetches the libraries that the system lacks.
    let mut fetch = Command::new("apt-get");
    fetch.args(["install", "-qq", "--download-only", "--reinstall", "--no-install-recommends"]);
    fetch.args(["-o", "Debug::NoLocking=1", "-o"]);
    process::output(
        fetch.arg(format!("Dir::Cache::archives={}", archives.display())).args(PACKAGES),
    )?;
    for entry in fs::read_dir(&archives)? {
        let file = entry?.path();
        if file.extension().is_some_and(|it| it == "deb") {
            process::output(Command::new("dpkg").arg("-x").args([&file, &unpacked]))?;
        }
    }
    // The package makes it setuid, which no test needs.
    fs::set_permissions(unpacked.join("usr/sbin/exim4"), fs::Permissions::from_mode(0o755))?;
    fs::rename(unpacked, directory)?;
    Ok(fs::remove_dir_all(archives)?)
}
