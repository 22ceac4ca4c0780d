//! Runs `nbdctl balance` and its back ends.

use std::net::SocketAddr;
use std::process::{Command, ExitStatus};

use nbd_testkit::http::{self, Response};
use nbd_testkit::process::Signal;
use nbd_testkit::{Cluster, NbdClient, ServerProcess, StartedProcess, wait_until};

/// An `nbdctl` command without the `NBD*` variables of the test environment.
pub(crate) fn nbdctl() -> Command {
    nbd_testkit::without_settings(nbd_testkit::binary("nbdctl"))
}

/// A replica, load balancers, and the balancer in front of them.
pub(crate) struct Stack {
    pub(crate) balance: Balance,
    pub(crate) lbs: Vec<ServerProcess>,
    _cluster: Cluster,
}

impl Stack {
    pub(crate) fn start(lbs: usize, flags: &[&str]) -> Self {
        let mut cluster = Cluster::builder()
            .argument("--log-segment-bytes=4MiB")
            .argument("--log-bytes-max=32MiB")
            .argument("--checkpoint-log-bytes=4MiB")
            .start();
        cluster.wait_until_serving();
        let lbs: Vec<_> = (0..lbs).map(|_| cluster.balancer()).collect();
        let backends: Vec<_> =
            lbs.iter().map(|lb| format!("{}:{}", lb.nbd_address().0, lb.nbd_address().1)).collect();
        let balance = Balance::start(&backends, flags);
        wait_until("all to be up", || balance.up() == lbs.len());
        Self { balance, lbs, _cluster: cluster }
    }

    /// The number of clients that each load balancer reports.
    pub(crate) fn spread(&self) -> Vec<usize> {
        let clients = |lb: &ServerProcess| {
            let listed = lb.get("/sessions").json();
            usize::try_from(listed["total"].as_u64().unwrap()).unwrap()
        };
        self.lbs.iter().map(clients).collect()
    }
}

/// A running `nbdctl balance`. Killed on drop.
pub(crate) struct Balance(StartedProcess);

impl Balance {
    pub(crate) fn start(backends: &[String], flags: &[&str]) -> Self {
        let mut command = nbdctl();
        command.args(["balance", "--nbd=127.0.0.1:0", "--http=127.0.0.1:0", "--log-format=json"]);
        command.arg(format!("--backends={}", backends.join(",")));
        Self(StartedProcess::start(command.args(flags)))
    }

    pub(crate) fn uri(&self, export: &str) -> String {
        format!("nbd://{}/{export}", self.nbd())
    }

    pub(crate) const fn nbd(&self) -> SocketAddr {
        self.0.nbd()
    }

    pub(crate) const fn http(&self) -> SocketAddr {
        self.0.http()
    }

    pub(crate) fn connect(&self, export: &str) -> NbdClient {
        NbdClient::connect(self.nbd(), export).unwrap()
    }

    pub(crate) fn get(&self, path: &str) -> Response {
        http::get(self.http(), path).unwrap()
    }

    /// The number of load balancers that passed their last health check.
    pub(crate) fn up(&self) -> usize {
        let health = self.get("/health").json();
        health["backends"].as_array().unwrap().iter().filter(|it| it["up"] == true).count()
    }

    /// The number of forwarded connections.
    pub(crate) fn connections(&self) -> u64 {
        let health = self.get("/health").json();
        let backends = health["backends"].as_array().unwrap().clone();
        backends.iter().map(|it| it["connections"].as_u64().unwrap()).sum()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        self.0.signal(signal);
    }

    pub(crate) fn wait(&mut self) -> ExitStatus {
        self.0.wait()
    }
}
