//! Runs a load balancer as a child process, so that tests can inspect its metrics and descriptors.

use std::fs;
use std::process::{Command, ExitStatus, Stdio};

use nbd_testkit::http::{self, Response};
use nbd_testkit::process::Signal;
use nbd_testkit::{Cluster, NbdClient, StartedProcess, wait_until};

/// A running `nbd-lb` process, which is killed on drop.
pub(crate) struct BalancerProcess(StartedProcess);

/// Builds a command for `nbd-lb` that inherits no `NBD_` variables.
pub(crate) fn command() -> Command {
    let mut command = Command::new(nbd_testkit::binary("nbd-lb"));
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("NBD_")) {
        command.env_remove(name);
    }
    command.stdin(Stdio::null());
    command
}

impl BalancerProcess {
    /// Starts a load balancer and waits until it has reached the leader of every shard.
    #[track_caller]
    pub(crate) fn start(cluster: &Cluster, flags: &[&str]) -> Self {
        let mut command = command();
        command.arg(format!("--cluster={}", cluster.cluster_file().display()));
        // Avoid the default ports, which a developer's own cluster may be using.
        command.args(["--nbd=127.0.0.1:0", "--http=127.0.0.1:0", "--log-format=json"]);
        let process = Self(StartedProcess::start(command.args(flags)));
        wait_until("a load balancer that is ready", || process.get("/readyz").status == 200);
        process
    }

    pub(crate) fn uri(&self, export: &str) -> String {
        format!("nbd://{}/{export}", self.0.nbd())
    }

    pub(crate) fn connect(&self, export: &str) -> NbdClient {
        NbdClient::connect(self.0.nbd(), export).unwrap()
    }

    pub(crate) fn get(&self, path: &str) -> Response {
        http::get(self.0.http(), path).unwrap()
    }

    /// The value of a series, as in `nbd_connections`.
    #[track_caller]
    pub(crate) fn metric(&self, series: &str) -> f64 {
        let page = self.get("/metrics").body;
        let value = |line: &str| line.strip_prefix(series)?.strip_prefix(' ')?.trim().parse().ok();
        page.lines().find_map(value).unwrap_or_else(|| panic!("no {series} in:\n{page}"))
    }

    /// What each open file descriptor refers to, as in `socket:[123]`.
    pub(crate) fn descriptors(&self) -> Vec<String> {
        let entries = fs::read_dir(format!("/proc/{}/fd", self.0.pid())).unwrap();
        // A descriptor can be closed between the listing and the look-up.
        let targets = entries.filter_map(|entry| fs::read_link(entry.unwrap().path()).ok());
        targets.map(|target| target.display().to_string()).collect()
    }

    /// Sends SIGTERM and waits for the exit.
    pub(crate) fn terminate(mut self) -> ExitStatus {
        self.0.signal(Signal::TERM);
        self.0.wait()
    }
}
