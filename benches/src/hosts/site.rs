//! Cinderblock on three hosts, each with a node and a load balancer.

use std::path::PathBuf;

use anyhow::Result;
use nbd_testkit::nbd_ca::{Policy, Role, Validity};
use nbd_testkit::nbd_tls::Tls;
use nbd_testkit::{Cluster, ServerProcess};

use super::{ADDRESSES, Hosts, OUTSIDE};
use crate::Paths;
use crate::fio::Target;
use crate::server::CLUSTER;

/// Each node and load balancer has the index of its host.
pub(crate) struct Site {
    pub(crate) balancers: Vec<ServerProcess>,
    pub(crate) cluster: Cluster,
    /// The TLS directory of the clients.
    pub(crate) client: Option<PathBuf>,
    pub(crate) nbdctl: PathBuf,
}

impl Site {
    /// # Panics
    /// If the cluster does not serve in time.
    pub(crate) fn start(
        hosts: &Hosts,
        paths: &Paths,
        volume_bytes: u64,
        has_tls: bool,
        node_flags: &[String],
    ) -> Result<Self> {
        let addresses = &ADDRESSES[..OUTSIDE];
        let builder = Cluster::builder().name(CLUSTER).replicas(addresses.len()).hosts(addresses);
        let builder = node_flags.iter().fold(builder, |builder, flag| builder.argument(flag));
        let builder = builder.program(&paths.replica).under(&paths.dir);
        let mut cluster = builder.default_size(&format!("{volume_bytes}B")).prepare();
        let mut client = None;
        if has_tls {
            cluster.create_ca(Policy::default());
            let issued =
                cluster.authority().issue(Role::Client, "fio", &[], Validity::default())?;
            client = Some(issued.directory);
        }
        for (host, node) in cluster.nodes().iter_mut().enumerate() {
            hosts.spawn(host, node)?;
        }
        cluster.nodes().iter_mut().for_each(|node| node.wait_ready());
        cluster.wait_until_serving();
        let mut balancers = Vec::new();
        for (host, &address) in addresses.iter().enumerate() {
            let mut balancer = cluster.prepare_balancer(&[]);
            let (nbd, http) = (balancer.nbd_address().1, balancer.http_address().1);
            balancer.set_host(address);
            balancer.set_argument(&format!("--nbd=0.0.0.0:{nbd}"));
            balancer.set_argument(&format!("--http=0.0.0.0:{http}"));
            if let Some(directory) = &client {
                balancer.set_client_tls(Tls::open_client(directory)?);
            }
            hosts.spawn(host, &mut balancer)?;
            balancer.wait_ready();
            balancers.push(balancer);
        }
        Ok(Self { balancers, cluster, client, nbdctl: paths.replica.with_file_name("nbdctl") })
    }

    /// An export at the load balancer of `host`.
    pub(crate) fn target(&self, host: usize, export: &str) -> Result<Target> {
        let uri = self.balancers[host].uri(export);
        let Some(client) = &self.client else { return Ok(Target::Nbd(uri)) };
        Target::with_tls_at(uri.replacen("nbd", "nbds", 1), client, self.cluster.directory())
    }
}
