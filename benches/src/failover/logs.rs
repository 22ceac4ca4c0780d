//! Splits the servers' logs by failover.

use nbd_testkit::{Cluster, ServerProcess};

/// How many lines of each server's log have been taken.
#[derive(Default)]
pub(super) struct Logs([usize; 4]);

impl Logs {
    /// The lines of all servers since the last call, sorted by the time with which they start.
    pub(super) fn take(&mut self, cluster: &Cluster, balancer: Option<&ServerProcess>) -> String {
        let servers = (0..3).map(|index| &**cluster.at(index)).chain(balancer);
        let mut lines = Vec::new();
        for (server, taken) in servers.zip(&mut self.0) {
            for line in server.stderr().lines().skip(*taken) {
                let (time, event) = line.split_once(' ').unwrap_or((line, ""));
                lines.push(format!("{time} {:<8} {event}\n", server.name()));
                *taken += 1;
            }
        }
        lines.sort();
        lines.concat()
    }
}
