//! Reads the first block of a device past the page cache, in a child process.
//!
//! No signal ends a read that waits for a connection. In the device manager itself, such a read
//! would keep a killed process from ending, and its lock would keep the next one out.

use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use rustix::fs::{Mode, OFlags};
use tokio::sync::{RwLock, RwLockWriteGuard};

/// Each running child shares this lock.
static CHILDREN: RwLock<()> = RwLock::const_new(());

/// `O_DIRECT` needs an address and a length that are multiples of the device's block size.
#[repr(align(4096))]
struct Block([u8; 4096]);

/// Runs `program`, which is `nbdctl` under any file name, to read from `path`. Does nothing while
/// the process waits for its last children.
///
/// # Errors
/// The child cannot start, or its read fails.
pub fn in_child(program: &Path, path: &Path) -> io::Result<()> {
    let Ok(_running) = CHILDREN.try_read() else { return Ok(()) };
    let mut child = Command::new(program);
    child.arg0("nbd-attach").arg("--read-block").arg(path);
    // The parent's flags may override a variable that the child would refuse.
    let variables = std::env::vars_os();
    child
        .env_clear()
        .envs(variables.filter(|(name, _)| !name.as_encoded_bytes().starts_with(b"NBD_")));
    let output = child
        .output()
        .map_err(|error| io::Error::other(format!("cannot run {}: {error}", program.display())))?;
    if output.status.success() {
        return Ok(());
    }
    let message = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("{} ({})", message.trim(), output.status)))
}

/// Waits for all children. No new one starts until the guard is dropped.
pub(crate) async fn drain() -> RwLockWriteGuard<'static, ()> {
    CHILDREN.write().await
}

/// The work of the child.
pub(crate) fn read(path: &Path) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC;
    let file = rustix::fs::open(path, flags, Mode::empty())?;
    let mut block = Block([0; 4096]);
    rustix::io::read(file, &mut block.0)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_drain_waits_for_children_and_admits_no_new_one() {
        let runs_child = || in_child(Path::new("/bin/false"), Path::new("unused")).is_err();
        let running = CHILDREN.read().await;
        assert!(runs_child());
        let mut drained = std::pin::pin!(drain());
        assert!(tokio::time::timeout(Duration::ZERO, &mut drained).await.is_err());
        assert!(!runs_child());
        drop(running);
        let _guard = drained.await;
        assert!(!runs_child());
    }
}
