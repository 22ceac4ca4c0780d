//! A wall clock that a test moves, for all machines and clients in one directory.
//!
//! libfaketime reads the offset from a file. The monotonic clock stays, so timeouts still work.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const FILE: &str = "clock";

/// The dynamic loader replaces `$LIB` by the directory of its architecture.
const LIBRARY: &str = "/usr/$LIB/faketime/libfaketimeMT.so.1";

/// Applies to the commands that start after its creation, and follows each later change.
pub(super) struct Clock(PathBuf);

impl Clock {
    pub(super) fn new(root: &Path) -> Self {
        let clock = Self(root.join(FILE));
        clock.set_hours(0);
        clock
    }

    /// Sets the distance from the real time.
    pub(super) fn set_hours(&self, hours: u32) {
        let next = self.0.with_extension("next");
        fs::write(&next, format!("+{hours}h")).unwrap();
        fs::rename(next, &self.0).unwrap();
    }

    pub(super) fn set_day(&self, day: u32) {
        self.set_hours(day * 24);
    }
}

/// Gives `command` the clock of the member in `dir`, if the test has one.
pub(super) fn follow(command: &mut Command, dir: &Path) {
    let file = dir.with_file_name(FILE);
    if file.exists() {
        command.env("LD_PRELOAD", LIBRARY).env("FAKETIME_TIMESTAMP_FILE", file);
        command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1").env("FAKETIME_CACHE_DURATION", "1");
    }
}
