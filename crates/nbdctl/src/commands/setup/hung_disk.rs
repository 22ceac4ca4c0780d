//! Finds the data directories whose disks hang, so that no command waits for them.
//!
//! A child process makes the first reads. A thread could not be given up: while it waits for a
//! disk, its process cannot exit, and keeps the lock of the setup.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use nbd_replica::LEFT_FILE;
use nbd_store::MapFile;
use nbd_store::identity::IDENTITY_NAMES;

use crate::commands::up::print_err;
use crate::failure::{Failure, UNAVAILABLE};

/// A working disk answers a small read much sooner, even under full load.
const TIMEOUT: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Returns `dir`, unless its disk hangs. Only the first call for a directory waits and warns.
pub(super) fn unless_hung(dir: &Path) -> Option<&Path> {
    static ANSWERS: Mutex<BTreeMap<PathBuf, bool>> = Mutex::new(BTreeMap::new());
    let mut known = ANSWERS.lock().unwrap_or_else(PoisonError::into_inner);
    known.entry(dir.to_owned()).or_insert_with(|| answers(dir)).then_some(dir)
}

/// Fails if the disk of `dir` hangs.
pub(super) fn check(dir: &Path) -> Result<(), Failure> {
    unless_hung(dir).map(drop).ok_or_else(|| {
        Failure::new(UNAVAILABLE, format!("this command needs {}, which hangs", dir.display()))
            .hint("stop its node, unmount it with `umount --lazy`, and repeat this command")
    })
}

/// Reads the files that the setup reads, and one past the page cache. An error is an answer.
fn answers(dir: &Path) -> bool {
    let names = IDENTITY_NAMES.into_iter().chain([MapFile::NAME, LEFT_FILE]);
    let (mut cached, mut direct) = (Command::new("cat"), Command::new("dd"));
    cached.arg("--").args(names.map(|name| dir.join(name)));
    let mut input = OsString::from("if=");
    input.push(dir.join(IDENTITY_NAMES[0]));
    direct.arg(input).args(["iflag=direct", "bs=4096", "count=1"]);
    let has_answered = ends_in_time(&mut cached) && ends_in_time(&mut direct);
    if !has_answered {
        print_err(&format!(
            "warning: the disk of {} has not answered for {TIMEOUT:?}: see `dmesg`, and replace it",
            dir.display()
        ));
    }
    has_answered
}

fn ends_in_time(command: &mut Command) -> bool {
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let (began, Ok(mut child)) = (Instant::now(), command.spawn()) else { return true };
    while matches!(child.try_wait(), Ok(None)) {
        if began.elapsed() >= TIMEOUT {
            // It may end only when the disk answers, so nothing waits for it.
            let _ = child.kill();
            return false;
        }
        thread::sleep(POLL_INTERVAL);
    }
    true
}
