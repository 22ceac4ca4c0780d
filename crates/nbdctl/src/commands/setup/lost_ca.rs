//! Takes a data disk back when no machine has the CA's key any more: `nbdctl init --new-ca`.

use std::thread;
use std::time::Duration;

use nbd_api_client::{Client, Server, requests};
use nbd_ca::AccessRecord;
use nbd_model::cluster_map::DiskName;
use nbd_model::{ClusterMap, NodeName};
use nbd_tls::Tls;

use super::machine::Machine;
use crate::commands::up::print_err;
use crate::failure::{CONFLICT, Failure};

const TIMEOUT: Duration = Duration::from_secs(3);

/// What a data disk knows of its cluster of `init`.
pub(super) struct DataDisk {
    pub(super) map: ClusterMap,
    pub(super) record: AccessRecord,
    /// The name of its machine.
    node: String,
}

impl DataDisk {
    /// Returns `None` unless the data directory is that of a machine of `cluster`.
    pub(super) fn read(machine: &Machine, cluster: &str) -> Option<Self> {
        let identity =
            machine.main_node().identity().filter(|it| it.cluster.as_str() == cluster)?;
        let map = machine.stored_map().filter(|map| map.cluster.is_some())?;
        let record = AccessRecord::parse(&map.access.as_ref()?.record).ok()?;
        let node = identity.node.to_string();
        let node = record.machines_of_nodes().remove(&node).unwrap_or(node);
        (!record.machines().is_empty()).then_some(Self { map, record, node })
    }

    pub(super) fn cluster_id(&self) -> Option<String> {
        self.map.cluster.map(|id| id.to_string())
    }

    /// The gRPC addresses of the other machines.
    pub(super) fn other_nodes(&self) -> Vec<String> {
        let is_own = |name: &NodeName| DiskName::of_node(name.as_str(), &self.node).is_some();
        let others = self.map.nodes.iter().filter(|(name, _)| !is_own(name));
        others.map(|(_, node)| node.addresses.grpc.clone()).collect()
    }

    /// The answer to an `init` without `--new-ca`.
    pub(super) fn refusal(&self, machine: &Machine, cluster: &str) -> Failure {
        let data_dir = machine.main_node().data_dir;
        let (path, node) = (data_dir.display(), &self.node);
        Failure::new(
            CONFLICT,
            format!("{path} has the data of machine {node} of cluster {cluster}"),
        )
        .hint(format!("if another machine still has its system disk, {}", self.way_back()))
        .hint("if none has, add --new-ca on one of them; the clients must then join again")
        .hint("for another cluster, give --data-dir an empty directory")
    }

    /// Fails if a machine still runs with the CA. A new one would only cut this machine off.
    pub(super) fn check_ca_is_lost(&self) -> Result<(), Failure> {
        let known = self.record.ca_certificates();
        let has_ca = |address: String| {
            let server = Server::with_tls_at(&[address])?;
            let client = Client::with_tls(server, Some(Tls::unverified())).with_timeout(TIMEOUT);
            let listed = client.ask(&requests::public_ca()).ok()?;
            Some(listed.certificates.iter().any(|ca| known.contains(ca)))
        };
        let running = thread::scope(|scope| {
            let apis = self.record.control_apis().into_iter();
            let calls = Vec::from_iter(apis.map(|(name, at)| (name, scope.spawn(|| has_ca(at)))));
            calls.into_iter().filter_map(|(name, call)| Some((call.join().ok()??, name))).max()
        });
        match running {
            Some((true, other)) => {
                let problem = format!("machine {other} runs, and has the cluster's CA");
                return Err(Failure::new(CONFLICT, problem).hint(self.way_back()));
            }
            // Its address may belong to another cluster by now, so this is no reason to refuse.
            Some((false, other)) => print_err(&format!(
                "warning: a machine with another CA runs at the address of {other}. If it got that \
                 from --new-ca, invite nobody here, but {}.",
                self.way_back()
            )),
            None => {}
        }
        Ok(())
    }

    fn way_back(&self) -> String {
        format!("run `nbdctl invite machine {} --replace` there, and its line here", self.node)
    }
}
