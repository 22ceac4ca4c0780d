//! Starts three replicas and a load balancer, with TLS on none, some or all of the connections.

use std::path::PathBuf;

use anyhow::Result;
use nbd_testkit::nbd_ca::{Mode, Policy, Role, Validity};
use nbd_testkit::nbd_tls::Tls;
use nbd_testkit::{Cluster, ServerProcess, TestCa};

use crate::Paths;
use crate::server::{CLUSTER, VOLUME_BYTES};

/// The connections that use TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encryption {
    None,
    /// Only those between clients and the load balancer.
    Clients,
    /// Only those between the processes of the cluster.
    Processes,
    All,
}

pub(crate) struct Secured {
    pub(crate) balancer: ServerProcess,
    pub(crate) cluster: Cluster,
    /// The TLS directory of the clients.
    pub(crate) client: Option<PathBuf>,
    /// The CA of the load balancer, if the replicas have none.
    pub(crate) ca: Option<TestCa>,
    encryption: Encryption,
}

impl Secured {
    /// # Panics
    /// If the cluster does not serve in time.
    pub(crate) fn start(encryption: Encryption, paths: &Paths) -> Result<Self> {
        let mut builder = Cluster::builder().replicas(3).program(&paths.replica).under(&paths.dir);
        if encryption == Encryption::All {
            builder = builder.tls(Policy::default());
        } else if encryption == Encryption::Processes {
            builder = builder.tls(Policy { clients: Mode::Allow, ..Policy::default() });
        }
        let mut cluster = builder.name(CLUSTER).default_size(&format!("{VOLUME_BYTES}B")).start();
        cluster.wait_until_serving();
        let (mut balancer, client, ca) = match encryption {
            Encryption::None | Encryption::Processes => (cluster.balancer(), None, None),
            Encryption::Clients => {
                let policy = Policy { nodes: Mode::Allow, ..Policy::default() };
                let ca = TestCa::new(CLUSTER, &[], policy);
                let flag = format!("--tls={}", ca.balancer().display());
                (cluster.balancer_with(&[&flag]), Some(ca.client("fio")), Some(ca))
            }
            Encryption::All => {
                let client =
                    cluster.authority().issue(Role::Client, "fio", &[], Validity::default())?;
                (cluster.balancer(), Some(client.directory), None)
            }
        };
        if let Some(directory) = &client {
            balancer.set_client_tls(Tls::open_client(directory)?);
        }
        Ok(Self { balancer, cluster, client, ca, encryption })
    }

    /// Lets the load balancer listen for the clients of its machine, as after `nbdctl init`.
    pub(crate) fn on_machine(mut self) -> Self {
        self.balancer.kill_9();
        self.balancer.set_environment("NBD_SETUP_MACHINE", "bench");
        self.balancer.start();
        self
    }

    pub(crate) const fn name(&self) -> &'static str {
        match self.encryption {
            Encryption::None => "plain",
            Encryption::Clients => "TLS for clients",
            Encryption::Processes => "TLS between processes",
            Encryption::All => "TLS everywhere",
        }
    }
}
