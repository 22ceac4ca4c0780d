//! Cinderblock, with one process for each service.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use nbd_testkit::{Cluster, LocalSocket, ServerProcess, TestCa};

use super::{Client, Servers, System};
use crate::Paths;
use crate::fio::Target;
use crate::secured::{Encryption, Secured};
use crate::server::{EXPORT, NO_CHECKPOINTS, SINGLE_WRITER, cluster_with_volumes_of};
use crate::workload::{LARGE_VOLUME_BYTES, Volume, Workload};

/// The store allocates space in chunks of this size.
const CHUNK_BYTES: u64 = 64 << 10;

/// A checkpoint reads the log before its first write.
const QUIET_TIME: Duration = Duration::from_secs(3);

/// A directory on tmpfs.
const MEMORY_DIR: &str = "/dev/shm";

/// The service to which the client attaches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Attachment {
    /// A load balancer in front of three replicas.
    Balancer,
    /// The leader of three replicas.
    Leader,
    /// A follower of three replicas.
    Follower,
    /// The same as a single writer, whose reads the follower answers itself.
    LocalReads,
    /// The only replica.
    Single,
}

impl Attachment {
    pub(crate) const ALL: [Self; 5] =
        [Self::Balancer, Self::Leader, Self::Follower, Self::LocalReads, Self::Single];

    pub(crate) const fn describe(self) -> &'static str {
        match self {
            Self::Balancer => "3, balancer",
            Self::Leader => "3, leader",
            Self::Follower => "3, follower",
            Self::LocalReads => "local reads",
            Self::Single => "1 replica",
        }
    }
}

struct Services {
    socket: Option<LocalSocket>,
    balancer: Option<ServerProcess>,
    cluster: Cluster,
    replicas: u8,
    supports: fn(&Workload) -> bool,
    _ca: Option<TestCa>,
}

impl System {
    /// # Panics
    /// If the cluster does not serve in time.
    pub(crate) fn cinderblock(name: &str, at: Attachment, dir: &Path, replica: &Path) -> Self {
        let replicas: u8 = if at == Attachment::Single { 1 } else { 3 };
        let cluster =
            cluster_with_volumes_of(LARGE_VOLUME_BYTES, replicas.into(), dir, replica, &[]);
        let balancer = (at == Attachment::Balancer).then(|| cluster.balancer());
        let uri = match (&balancer, at) {
            (Some(balancer), _) => balancer.uri(EXPORT),
            (None, Attachment::Follower) => cluster.at(cluster.followers()[0]).uri(EXPORT),
            (None, Attachment::LocalReads) => cluster.at(cluster.followers()[0]).uri(SINGLE_WRITER),
            (None, _) => cluster.at(cluster.wait_leader()).uri(EXPORT),
        };
        let setup = match at {
            Attachment::Balancer => "3 replicas, through a load balancer",
            Attachment::Leader => "3 replicas, at the leader",
            Attachment::Follower => "3 replicas, at a follower",
            Attachment::LocalReads => "3 replicas, as a single writer at a follower",
            Attachment::Single => "1 replica",
        };
        let mut services = Box::new(Services { replicas, ..Services::new(cluster, balancer) });
        if at == Attachment::LocalReads {
            // A second connection would end the first one.
            services.supports = |workload| !workload.has_log;
        }
        Self::new(name, setup.to_owned(), Client::Fio(Target::Nbd(uri)), services)
    }

    /// Cinderblock without checkpoints, and Cinderblock without a disk. They show the most that a
    /// cheaper checkpoint, or a faster disk, could gain for small writes.
    ///
    /// # Panics
    /// If a cluster does not serve in time.
    pub(crate) fn limits(dir: &Path, replica: &Path) -> [Self; 2] {
        // Neither is a limit for large writes: checkpoints do not copy them, and tmpfs slows them.
        let supports =
            |workload: &Workload| workload.volume == Volume::Filled && workload.job.block_kib == 4;
        let start = |name, change, dir, flags: &[&str]| {
            let cluster = cluster_with_volumes_of(LARGE_VOLUME_BYTES, 3, dir, replica, flags);
            let balancer = cluster.balancer();
            let client = Client::Fio(Target::Nbd(balancer.uri(EXPORT)));
            let services = Services { supports, ..Services::new(cluster, Some(balancer)) };
            let setup = format!("3 replicas, through a load balancer, {change}");
            Self::new(name, setup, client, Box::new(services))
        };
        [
            start("log only", "with checkpoints after each run", dir, &NO_CHECKPOINTS),
            start("tmpfs", "with all data in memory", Path::new(MEMORY_DIR), &[]),
        ]
    }

    pub(crate) fn secured(secured: Secured, dir: &Path) -> Result<Self> {
        let target = match &secured.client {
            Some(client) => Target::with_tls(secured.balancer.nbd_address().1, client, dir)?,
            None => Target::Nbd(secured.balancer.uri(EXPORT)),
        };
        let name = secured.name();
        let Secured { balancer, cluster, ca, .. } = secured;
        let services = Services { _ca: ca, ..Services::new(cluster, Some(balancer)) };
        Ok(Self::new(name, name.to_owned(), Client::Fio(target), Box::new(services)))
    }

    /// Attaches through a local socket, in front of the load balancer.
    pub(crate) fn forwarded(name: &str, secured: Secured, paths: &Paths) -> Self {
        let Secured { balancer, cluster, client, ca, .. } = secured;
        let nbdctl = paths.replica.with_file_name("nbdctl");
        let nbdctl = paths.nbdctl.as_ref().unwrap_or(&nbdctl);
        let socket = LocalSocket::start(nbdctl, &balancer, client.as_deref());
        let client = Client::Fio(Target::Nbd(socket.uri(EXPORT)));
        let services =
            Services { socket: Some(socket), _ca: ca, ..Services::new(cluster, Some(balancer)) };
        Self::new(name, name.to_owned(), client, Box::new(services))
    }

    /// Attaches to the leader with TLS. As with nbdkit, no process is between client and server.
    pub(crate) fn secured_leader(paths: &Paths) -> Result<Self> {
        let Secured { cluster, client, .. } = Secured::start(Encryption::All, paths)?;
        let client = client.context("the cluster has no certificate for clients")?;
        let port = cluster.at(cluster.wait_leader()).nbd_address().1;
        let target = Target::with_tls(port, &client, &paths.dir)?;
        let services = Services::new(cluster, None);
        let name = "TLS at the leader";
        Ok(Self::new(name, name.to_owned(), Client::Fio(target), Box::new(services)))
    }
}

impl Services {
    /// Three replicas that run all workloads.
    fn new(cluster: Cluster, balancer: Option<ServerProcess>) -> Self {
        Self { socket: None, balancer, cluster, replicas: 3, supports: |_| true, _ca: None }
    }

    fn nodes(&self) -> impl Iterator<Item = &ServerProcess> {
        (0..self.replicas).map(|index| &**self.cluster.at(index.into()))
    }
}

impl Servers for Services {
    fn pids(&self) -> Vec<u32> {
        let servers = self.nodes().chain(&self.balancer).map(ServerProcess::pid);
        servers.chain(self.socket.iter().map(LocalSocket::pid)).collect()
    }

    fn quiet_time(&self) -> Duration {
        QUIET_TIME
    }

    /// An idle replica delays its checkpoint by up to 30 s. A request for digests starts one now.
    fn start_deferred_work(&self) {
        for index in 0..self.replicas {
            // The checkpoint continues if the request times out.
            _ = self.cluster.at(index.into()).digests();
        }
    }

    fn bytes_per_allocation(&self) -> u64 {
        u64::from(self.replicas) * CHUNK_BYTES
    }

    fn supports(&self, workload: &Workload) -> bool {
        (self.supports)(workload)
    }

    fn checkpoints(&self) -> Option<f64> {
        let counts = self.nodes().map(|node| node.metric("checkpoint_seconds_count"));
        Some(counts.sum::<Option<f64>>()? / f64::from(self.replicas))
    }

    fn term(&self) -> Option<f64> {
        self.cluster.node().metric("raft_term{shard=\"0\"}")
    }
}
