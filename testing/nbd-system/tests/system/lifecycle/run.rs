//! Runs `nbd-replica` in cases where it exits early or never starts serving.

use std::fs::{self, File};
use std::io::{Read as _, Seek as _};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use nbd_testkit::binary;
use nbd_testkit::process::{Signal, send_signal};

/// Timeout for a process that is expected to exit.
const DEADLINE: Duration = Duration::from_secs(20);

/// The polling interval.
const POLL: Duration = Duration::from_millis(5);

/// The log message of a node that cannot bind its address yet.
const WAITING: &str = "waiting for the address to listen on";

/// The exit code and output of a process.
#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Run {
    /// Runs `nbd-replica` to completion with these flags and environment variables.
    pub(crate) fn new(arguments: &[&str], environment: &[(&str, &str)]) -> Self {
        let mut outputs = [(); 2].map(|()| tempfile::tempfile().expect("make a temporary file"));
        let [stdout, stderr] = outputs
            .each_ref()
            .map(|file| Stdio::from(file.try_clone().expect("duplicate a descriptor")));
        let mut command = command(arguments, environment);
        let mut child = command.stdout(stdout).stderr(stderr).spawn().expect("start nbd-replica");
        let status = wait_exit(&mut child);
        let [stdout, stderr] = outputs.each_mut().map(read_all);
        assert!(status.is_some(), "{arguments:?} still ran after {DEADLINE:?}: {stderr}");
        Self { code: status.and_then(|status| status.code()), stdout, stderr }
    }

    /// Asserts the exit code, and that standard error is one line that contains all `words`.
    pub(crate) fn assert_fails(&self, code: i32, words: &[&str]) {
        self.assert_fails_with_help(code, words);
        assert_eq!(self.stderr.lines().count(), 1, "{self:?}");
    }

    /// Like [`Self::assert_fails`], but allows the usage help that follows a flag error.
    pub(crate) fn assert_fails_with_help(&self, code: i32, words: &[&str]) {
        assert_eq!(self.code, Some(code), "{self:?}");
        let line = self.stderr.lines().next().unwrap_or_default();
        assert!(line.starts_with("error: "), "{self:?}");
        for word in words {
            assert!(line.contains(word), "{word:?} is not in {line:?}");
        }
        assert_eq!(self.stdout, "", "{self:?}");
    }
}

/// Runs `nbd-replica` with a listen address that is not available. Asserts that it logs this, keeps
/// running, and exits successfully on SIGTERM.
pub(crate) fn assert_waits_for_address(arguments: &[&str]) {
    let log = tempfile::NamedTempFile::new().expect("make a temporary file");
    let stderr = log.reopen().expect("open a temporary file");
    let logged = || fs::read_to_string(log.path()).expect("read a temporary file");
    let mut command = command(arguments, &[]);
    let mut child =
        command.stdout(Stdio::null()).stderr(stderr).spawn().expect("start nbd-replica");
    let started = Instant::now();
    while !logged().contains(WAITING) && started.elapsed() < DEADLINE {
        thread::sleep(POLL);
    }
    // Allow time for a retry.
    thread::sleep(Duration::from_millis(500));
    let ended = child.try_wait().expect("wait for a child");
    assert_eq!(ended, None, "the node exited instead of waiting: {}", logged());
    send_signal(child.id(), Signal::TERM);
    let status = wait_exit(&mut child);
    assert!(status.is_some_and(|status| status.success()), "{status:?}: {}", logged());
    assert!(logged().contains(WAITING), "the wait was not logged: {}", logged());
}

/// Builds a command for `nbd-replica` that inherits no settings from the test's environment.
fn command(arguments: &[&str], environment: &[(&str, &str)]) -> Command {
    let mut command = Command::new(binary("nbd-replica"));
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("NBD_") {
            command.env_remove(name);
        }
    }
    command.env_remove("RUST_LOG");
    command.args(arguments).envs(environment.iter().copied()).stdin(Stdio::null());
    command
}

/// Waits for the process to exit. Kills it and returns `None` on a timeout.
fn wait_exit(child: &mut Child) -> Option<ExitStatus> {
    let started = Instant::now();
    loop {
        if let Some(status) = child.try_wait().expect("wait for a child") {
            return Some(status);
        }
        if started.elapsed() > DEADLINE {
            child.kill().and_then(|()| child.wait()).expect("kill a child");
            return None;
        }
        thread::sleep(POLL);
    }
}

fn read_all(file: &mut File) -> String {
    let mut text = String::new();
    file.rewind().and_then(|()| file.read_to_string(&mut text)).expect("read a temporary file");
    text
}
