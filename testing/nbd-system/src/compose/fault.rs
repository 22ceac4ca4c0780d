//! Injects and heals the faults of one container.

use std::fmt;
use std::net::Ipv4Addr;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, bail};

use crate::compose::cluster::Cluster;
use crate::compose::engine::{Container, docker, exit_codes};
use crate::subprocess;

/// Timeout for one change to a container's network.
const TOOL_TIMEOUT: Duration = Duration::from_secs(20);

/// How long to retry freezing a container whose threads are in disk I/O.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(20);

/// Docker's error message when a thread does not freeze in time.
const CANNOT_FREEZE: &str = "unable to freeze";

/// Seconds that a process gets to stop. Matches the longest `stop_grace_period` in compose.yaml.
const STOP_SECONDS_MAX: &str = "30";

/// A fault of one container, or of its network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// `docker kill`, then `docker start`. The restart policy does not apply.
    Kill,
    /// SIGTERM, then a restart.
    Restart,
    /// `docker pause` and `docker unpause`.
    Pause,
    /// Disconnects the container from the replicas' network, and reconnects it.
    Disconnect,
    /// Drops packets to the other replicas of the shard.
    DropOutbound,
    /// Drops packets from the other replicas of the shard.
    DropInbound,
    /// Simulates a crash with a SIGKILL from outside Docker. The restart policy restarts the
    /// container.
    Crash,
}

impl Fault {
    /// Whether the fault needs [`HostAccess`] in addition to Docker.
    pub(crate) const fn needs_host_access(self) -> bool {
        matches!(self, Self::DropOutbound | Self::DropInbound | Self::Crash)
    }

    /// Whether the fault replaces the container's process.
    pub(crate) const fn ends_process(self) -> bool {
        matches!(self, Self::Kill | Self::Restart | Self::Crash)
    }

    /// Whether the fault lasts until [`Self::end`] is called.
    pub(crate) const fn lasts(self) -> bool {
        !matches!(self, Self::Restart | Self::Crash)
    }

    /// Injects the fault into `service`. `others` are the peers for one-access packet drops.
    pub(crate) fn begin(
        self,
        cluster: &Cluster,
        host: Option<&HostAccess>,
        service: &str,
        others: &[&str],
    ) -> anyhow::Result<()> {
        match self {
            Self::Kill => cluster.run_docker("kill", service),
            Self::Restart => restart(&cluster.container(service)?),
            Self::Pause => pause(cluster, service),
            Self::Disconnect => {
                let container = cluster.container(service)?;
                docker(&["network", "disconnect", &cluster.network(BACK), &container.id]).map(drop)
            }
            Self::Crash => host.context(NEEDS_HOST_ACCESS)?.crash(&cluster.container(service)?),
            Self::DropOutbound | Self::DropInbound => {
                self.change_drops(cluster, host, "--insert", service, others)
            }
        }
    }

    /// Heals the fault, unless it ends by itself.
    pub(crate) fn end(
        self,
        cluster: &Cluster,
        host: Option<&HostAccess>,
        service: &str,
        others: &[&str],
    ) -> anyhow::Result<()> {
        match self {
            Self::Kill => cluster.run_docker("start", service),
            Self::Pause => cluster.run_docker("unpause", service),
            Self::Disconnect => {
                let (container, network) = (cluster.container(service)?, cluster.network(BACK));
                // Docker forgets a container's network aliases on disconnect.
                docker(&["network", "connect", "--alias", service, &network, &container.id])
                    .map(drop)
            }
            Self::DropOutbound | Self::DropInbound => {
                self.change_drops(cluster, host, "--delete", service, others)
            }
            Self::Restart | Self::Crash => Ok(()),
        }
    }

    fn change_drops(
        self,
        cluster: &Cluster,
        host: Option<&HostAccess>,
        change: &str,
        service: &str,
        others: &[&str],
    ) -> anyhow::Result<()> {
        let (container, host) = (cluster.container(service)?, host.context(NEEDS_HOST_ACCESS)?);
        for other in others {
            let other = cluster.container(other)?;
            let address = other.address_in(BACK).context("a replica has no address")?;
            let (chain, end) = match self {
                Self::DropInbound => ("INPUT", "--source"),
                _ => ("OUTPUT", "--destination"),
            };
            host.change_drop(&container, change, chain, end, address)?;
        }
        Ok(())
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Kill => "kill",
            Self::Restart => "SIGTERM and start",
            Self::Pause => "pause",
            Self::Disconnect => "cut off from the network",
            Self::DropOutbound => "outbound packets dropped",
            Self::DropInbound => "inbound packets dropped",
            Self::Crash => "crash",
        })
    }
}

/// Freezes a container. The kernel cannot freeze a thread that waits for the disk, and Docker gives
/// up after a while. This function then retries.
fn pause(cluster: &Cluster, service: &str) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        match cluster.run_docker("pause", service) {
            Err(error)
                if format!("{error:#}").contains(CANNOT_FREEZE)
                    && began.elapsed() < FREEZE_TIMEOUT => {}
            done => return done,
        }
    }
}

/// Restarts a container, and checks that its process stopped gracefully.
fn restart(container: &Container) -> anyhow::Result<()> {
    let since = SystemTime::now();
    docker(&["restart", "--time", STOP_SECONDS_MAX, &container.id])?;
    let codes = exit_codes(container, since)?;
    if codes != [0] {
        bail!("{} ended with {codes:?} after SIGTERM", container.service);
    }
    Ok(())
}

/// The compose network that connects the replicas.
const BACK: &str = "back";

const NEEDS_HOST_ACCESS: &str = "needs root access on the host";

/// Root access on the host, for faults that Docker cannot inject: dropping a container's packets,
/// and signalling its process.
#[derive(Debug)]
pub(crate) struct HostAccess {
    /// Prefix for each command: `sudo`, or nothing.
    prefix: &'static [&'static str],
}

impl HostAccess {
    /// Tries direct access as root, then `sudo` without a password.
    ///
    /// # Errors
    /// The reason why neither works.
    pub(crate) fn find(container: &Container) -> Result<Self, String> {
        let prefixes: [&[&str]; 2] = [&[], &["sudo", "--non-interactive"]];
        let candidates = prefixes.into_iter().map(|prefix| Self { prefix });
        let mut last = String::new();
        for access in candidates {
            let args = ["iptables", "--wait", "--list-rules"];
            match access.enter(container, &args) {
                Ok(()) => return Ok(access),
                Err(error) => last = format!("{error:#}"),
            }
        }
        Err(format!("needs root, nsenter and iptables: {last}"))
    }

    fn run(&self, args: &[&str]) -> anyhow::Result<()> {
        let args = [self.prefix, args].concat();
        subprocess::output(Command::new(args[0]).args(&args[1..]), TOOL_TIMEOUT).map(drop)
    }

    /// Runs a host program in the network namespace of a container.
    fn enter(&self, container: &Container, args: &[&str]) -> anyhow::Result<()> {
        let pid = running_pid(container)?;
        self.run(&[&["nsenter", "--target", &pid, "--net", "--"], args].concat())
    }

    fn change_drop(
        &self,
        container: &Container,
        change: &str,
        chain: &str,
        end: &str,
        address: Ipv4Addr,
    ) -> anyhow::Result<()> {
        let address = address.to_string();
        let rule = ["iptables", "--wait", change, chain, end, &address, "--jump", "DROP"];
        self.enter(container, &rule)
    }

    fn crash(&self, container: &Container) -> anyhow::Result<()> {
        self.run(&["kill", "-KILL", &running_pid(container)?])
    }
}

/// Refuses a stopped container. Its pid is 0, for which `kill` signals the caller's process group.
fn running_pid(container: &Container) -> anyhow::Result<String> {
    if container.pid == 0 {
        bail!("{} is not running", container.service);
    }
    Ok(container.pid.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stopped_container_is_neither_signalled_nor_entered() {
        // `true` ignores its arguments, so no signal is sent.
        let host = HostAccess { prefix: &["true"] };
        for (pid, is_running) in [(4711, true), (0, false)] {
            let container = Container { pid, ..Container::default() };
            assert_eq!(host.crash(&container).is_ok(), is_running);
            assert_eq!(host.enter(&container, &[]).is_ok(), is_running);
        }
    }
}
