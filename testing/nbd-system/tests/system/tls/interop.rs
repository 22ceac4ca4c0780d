//! Third-party clients over TLS, with the certificates of the cluster CA.

mod clients;
mod openssl;
mod snapshots;

use std::path::{Path, PathBuf};

use nbd_testkit::nbd_ca::{Mode, Policy};
use nbd_testkit::{ClientError, Cluster, NbdClient, ServerProcess, TestCa};

use crate::interop::{Exports, Start};

/// Runs a case of `interop` over TLS.
pub(crate) struct Tls;

impl Start for Tls {
    fn exports(self, size: &str) -> impl Exports {
        cluster(size)
    }
}

/// A load balancer that requires TLS, in front of one node.
pub(crate) struct TlsCluster {
    pub(crate) balancer: ServerProcess,
    nodes: Cluster,
    ca: TestCa,
    /// The TLS directory of a valid client.
    pub(crate) client: PathBuf,
}

/// Starts a cluster with volumes of `size`.
pub(crate) fn cluster(size: &str) -> TlsCluster {
    let ca = TestCa::new("test", &[], Policy { nodes: Mode::Off, ..Policy::default() });
    let nodes = Cluster::builder().default_size(size).start();
    let balancer = nodes.balancer_with(&[&format!("--tls={}", ca.balancer().display())]);
    TlsCluster { balancer, nodes, client: ca.client("alice"), ca }
}

impl TlsCluster {
    fn port(&self) -> u16 {
        self.balancer.nbd_address().1
    }

    fn uri_with(&self, volume: &str, certificates: &Path) -> String {
        let (port, certificates) = (self.port(), certificates.display());
        format!("nbds://localhost:{port}/{volume}?tls-certificates={certificates}")
    }
}

impl Exports for TlsCluster {
    fn uri(&self, volume: &str) -> String {
        self.uri_with(volume, &self.client)
    }

    fn directory(&self) -> &Path {
        self.nodes.directory()
    }

    fn connect(&self, volume: &str) -> Result<NbdClient, ClientError> {
        self.nodes.node().connect(volume)
    }
}
