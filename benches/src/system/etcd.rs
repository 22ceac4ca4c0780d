//! A cluster of three etcd members. A write is a put whose key is the number of the block.

mod client;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use nbd_testkit::{free_port, http};
use tempfile::TempDir;

use super::daemon::{Daemon, version};
use super::{Client, Servers, System};
use crate::fio::{Job, Transferred};
use crate::server::directory;

/// etcd keeps each old value until a compaction, and refuses writes beyond its quota.
const TUNING: [&str; 3] = [
    "--auto-compaction-mode=periodic",
    "--auto-compaction-retention=1m",
    "--quota-backend-bytes=17179869184",
];

/// The client ports of the members.
pub(crate) struct Members([u16; 3]);

/// The members are declared first, so that they are killed before their data is removed.
struct Processes {
    members: Vec<Daemon>,
    _directory: TempDir,
}

impl System {
    pub(crate) fn etcd(dir: &Path) -> Result<Self> {
        let version = version("etcd", "etcd-server")?;
        let directory = directory("etcd", dir)?;
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let ports = [(); 3].map(|()| free_port());
        let peers = ["etcd-0", "etcd-1", "etcd-2"].map(|name| (name, url(free_port())));
        let cluster = peers.each_ref().map(|(name, peer)| format!("{name}={peer}")).join(",");
        let mut members = Vec::new();
        for ((name, peer), port) in peers.iter().zip(ports) {
            let mut command = Command::new("etcd");
            // etcd also reads its settings from variables, which could name another cluster.
            command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
            command.current_dir(&directory).args(TUNING).args([
                format!("--name={name}"),
                format!("--data-dir={name}"),
                format!("--listen-client-urls={}", url(port)),
                format!("--advertise-client-urls={}", url(port)),
                format!("--listen-peer-urls={peer}"),
                format!("--initial-advertise-peer-urls={peer}"),
                format!("--initial-cluster={cluster}"),
            ]);
            command.args(["--logger=zap", "--log-level=error"]);
            members.push(Daemon::spawn(name, &mut command, directory.path())?);
        }
        for (member, port) in members.iter_mut().zip(ports) {
            member.wait_until(&|| is_set(port, "etcd_server_has_leader"))?;
        }
        let description = format!("version {version}, 3 members, gRPC puts at the leader");
        let processes = Box::new(Processes { members, _directory: directory });
        Ok(Self::new("etcd", description, Client::Etcd(Members(ports)), processes))
    }
}

impl Members {
    /// Runs a job of random writes at the leader.
    pub(crate) fn run(&self, job: &Job) -> Result<Transferred> {
        let leader = self.0.into_iter().find(|port| is_set(*port, "etcd_server_is_leader"));
        client::put_randomly(leader.context("etcd has no leader")?, job).context("write to etcd")
    }
}

impl Servers for Processes {
    fn pids(&self) -> Vec<u32> {
        self.members.iter().map(Daemon::pid).collect()
    }

    fn quiet_time(&self) -> Duration {
        Duration::from_millis(500)
    }

    fn bytes_per_allocation(&self) -> u64 {
        3 * 8192
    }
}

/// Whether a gauge of the member at `port` is 1.
fn is_set(port: u16, gauge: &str) -> bool {
    let page = http::get_within(Duration::from_secs(2), ("127.0.0.1", port), "/metrics");
    page.is_ok_and(|page| page.body.lines().any(|line| line.strip_prefix(gauge) == Some(" 1")))
}
