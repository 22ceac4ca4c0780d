//! The directory `/dev`. A container often has only a copy, in which no new device appears.

use std::process::Command;
use std::{fs, io};

/// Whether the kernel maintains `/dev`.
pub fn is_devtmpfs() -> bool {
    // `statfs` reports the same type for a devtmpfs as for a copy in a tmpfs.
    let table = fs::read("/proc/self/mountinfo").unwrap_or_default();
    let table = String::from_utf8_lossy(&table);
    let topmost = table.lines().rfind(|line| line.split(' ').nth(4) == Some("/dev"));
    topmost.is_some_and(|line| line.contains(" - devtmpfs "))
}

/// Covers a copy of `/dev` with the kernel's own, in the mount namespace of this process.
/// A failure is only logged, because a pod that cannot start would block the driver's updates.
pub fn mount() {
    if let Err(error) = try_mount() {
        tracing::warn!(%error, "cannot mount a devtmpfs; new devices need the machine's own /dev");
    }
}

fn try_mount() -> io::Result<()> {
    if is_devtmpfs() {
        return Ok(());
    }
    // A shared mount would pass the new one on to the machine.
    for arguments in [&["--make-private"][..], &["-t", "devtmpfs", "devtmpfs"][..]] {
        let output = Command::new("mount").args(arguments).arg("/dev").output()?;
        if !output.status.success() {
            let reason = String::from_utf8_lossy(&output.stderr).trim().to_owned();
            return Err(io::Error::other(reason));
        }
    }
    Ok(())
}
