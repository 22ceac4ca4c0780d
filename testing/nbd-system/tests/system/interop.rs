//! Third-party NBD clients check the protocol and the data. A case is skipped without its client.
//!
//! Each case runs once for each [`Front`]. The standard tier has the runs through a load balancer.

mod ext4;
mod fio;
mod migration;
mod multi_conn;
mod nbdcopy;
mod nbdinfo;
mod old_clients;
mod qemu;
mod restart;
mod socket;
mod telemetry;
mod virtual_machine;

use std::path::Path;

use nbd_testkit::{ClientError, Cluster, ClusterBuilder, NbdClient};

/// The server to which the clients attach.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Front {
    /// The only replica of a cluster.
    Replica,
    /// A follower in a group of three. Clients must not notice that it forwards to the leader.
    Follower,
    /// A load balancer with two shards. It must list the volumes of both together.
    Balancer,
}

impl Front {
    /// Starts a cluster with volumes of `size`, such as `64MiB`. The small log forces checkpoints,
    /// so that reads come from both the data file and the log.
    pub(crate) fn cluster(self, size: &str) -> Cluster {
        let builder = Cluster::builder().default_size(size).argument("--log-segment-bytes=8MiB");
        self.start(
            builder.argument("--log-bytes-max=64MiB").argument("--checkpoint-log-bytes=8MiB"),
        )
    }

    fn start(self, builder: ClusterBuilder) -> Cluster {
        match self {
            Self::Replica => builder.start(),
            Self::Follower => {
                let mut cluster = builder.replicas(3).start();
                cluster.wait_until_serving();
                cluster.put_in_front(cluster.followers()[0]);
                cluster
            }
            Self::Balancer => {
                let mut cluster = builder.shards(&[&["nbd-1-1"], &["nbd-2-1"]]).start();
                cluster.put_balancer_in_front();
                cluster
            }
        }
    }
}

/// Starts the cluster of a case that also runs over TLS.
pub(crate) trait Start {
    fn exports(self, size: &str) -> impl Exports;
}

/// The volumes of a running cluster.
pub(crate) trait Exports {
    fn uri(&self, volume: &str) -> String;

    /// A plain connection, to prepare and check data.
    fn connect(&self, volume: &str) -> Result<NbdClient, ClientError>;

    /// A directory for the files of the test.
    fn directory(&self) -> &Path;
}

impl Start for Front {
    fn exports(self, size: &str) -> impl Exports {
        self.cluster(size)
    }
}

impl Exports for Cluster {
    fn uri(&self, volume: &str) -> String {
        self.front().uri(volume)
    }

    fn connect(&self, volume: &str) -> Result<NbdClient, ClientError> {
        self.front().connect(volume)
    }

    fn directory(&self) -> &Path {
        Self::directory(self)
    }
}

/// Defines a test for each case, which is a function of the parent module.
macro_rules! cases {
    ($front:expr => $($case:ident,)*) => {$(
        #[test]
        fn $case() {
            super::$case($front);
        }
    )*};
}
pub(crate) use cases;

/// Defines a test for each case and each [`Front`].
macro_rules! for_each_front {
    ($($case:ident,)*) => {
        mod balancer {
            crate::interop::cases! { crate::interop::Front::Balancer => $($case,)* }
        }

        mod long {
            use super::{$($case,)*};

            mod replica {
                crate::interop::cases! { crate::interop::Front::Replica => $($case,)* }
            }

            mod follower {
                crate::interop::cases! { crate::interop::Front::Follower => $($case,)* }
            }
        }
    };
}
pub(crate) use for_each_front;
