//! A process that chooses its own ports and logs them.

use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::process::{Child, ChildStderr, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use serde_json::Value;

use crate::process::{Signal, send_signal};

/// A generous timeout for a process to log that it has started.
const START_MAX: Duration = Duration::from_secs(60);

/// A process that serves NBD and HTTP on ports that it chooses itself. Dropping this value kills
/// the process, and prints its log if the test is failing.
///
/// For fixed ports, use [`ServerProcess`](crate::ServerProcess).
#[derive(Debug)]
pub struct StartedProcess {
    child: Child,
    nbd: SocketAddr,
    http: SocketAddr,
    log: Option<JoinHandle<Vec<String>>>,
}

impl StartedProcess {
    /// Starts `command`, and waits until it logs `started` with the addresses `nbd` and `http`. The
    /// command must use `--log-format=json`.
    ///
    /// # Panics
    /// If the command cannot be run, or does not log `started`.
    #[track_caller]
    pub fn start(command: &mut Command) -> Self {
        let mut child = command.stderr(Stdio::piped()).spawn().expect("run a program");
        let stderr = child.stderr.take().expect("the log is a pipe");
        let (sender, started) = channel();
        let log = thread::spawn(move || read_log(stderr, &sender));
        let Ok(fields) = started.recv_timeout(START_MAX) else {
            let _ = child.kill();
            let _ = child.wait();
            panic!("{command:?} does not start:\n{}", log.join().unwrap_or_default().join("\n"));
        };
        let address = |name: &str| fields[name].as_str().and_then(|text| text.parse().ok());
        let address = |name: &str| address(name).unwrap_or_else(|| panic!("no {name}: {fields}"));
        Self { child, nbd: address("nbd"), http: address("http"), log: Some(log) }
    }

    pub const fn nbd(&self) -> SocketAddr {
        self.nbd
    }

    pub const fn http(&self) -> SocketAddr {
        self.http
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal to the process.
    ///
    /// # Panics
    /// If the process has exited and was reaped.
    pub fn signal(&self, signal: Signal) {
        send_signal(self.pid(), signal);
    }

    /// Waits until the process exits.
    ///
    /// # Panics
    /// If waiting fails.
    pub fn wait(&mut self) -> ExitStatus {
        self.child.wait().expect("wait for a process")
    }
}

impl Drop for StartedProcess {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
        let log = self.log.take().and_then(|log| log.join().ok()).unwrap_or_default();
        if thread::panicking() {
            eprintln!("the process's log:\n{}", log.join("\n"));
        }
    }
}

/// Reads the whole log, and sends the fields of the `started` event to `started`.
fn read_log(stderr: ChildStderr, started: &Sender<Value>) -> Vec<String> {
    let mut lines = Vec::new();
    for line in BufReader::new(stderr).lines().map_while(Result::ok) {
        let entry = serde_json::from_str::<Value>(&line).unwrap_or_default();
        if entry["fields"]["message"] == "started" {
            // The receiver is gone if the start timed out.
            let _ = started.send(entry["fields"].clone());
        }
        lines.push(line);
    }
    lines
}
