//! Configures a cluster, and writes the configuration files of its nodes.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use super::{Cluster, Front};
use crate::binary::binary;
use crate::network::Network;
use crate::node::{NodeProcess, NodeSetup};
use crate::ports::{Ports, free_ports};

/// Configures a [`Cluster`]. The default is one shard with one replica.
#[derive(Debug, Clone)]
pub struct ClusterBuilder {
    name: String,
    shards: Vec<Vec<String>>,
    hosts: Vec<&'static str>,
    auto_create: bool,
    default_size: String,
    arguments: Vec<String>,
    environment: Vec<(String, String)>,
    directory: Option<PathBuf>,
    program: Option<PathBuf>,
    proxied: bool,
    tls: Option<nbd_ca::Policy>,
}

impl ClusterBuilder {
    pub(super) fn new() -> Self {
        // A new node fills two log segments with zeroes, which delays the syncs of other tests.
        // Optimized builds run the benchmarks, which must measure the product's default.
        let small_segments = ("NBD_LOG_SEGMENT_BYTES".to_owned(), "4MiB".to_owned());
        Self {
            name: "test".to_owned(),
            shards: vec![vec!["nbd-1-1".to_owned()]],
            hosts: Vec::new(),
            auto_create: true,
            default_size: "64MiB".to_owned(),
            arguments: Vec::new(),
            environment: Vec::from_iter(cfg!(debug_assertions).then_some(small_segments)),
            directory: None,
            program: None,
            proxied: false,
            tls: None,
        }
    }

    /// The cluster's name. Default `test`.
    #[must_use]
    pub fn name(mut self, name: &str) -> Self {
        name.clone_into(&mut self.name);
        self
    }

    /// The names of the replicas' nodes, for each shard. Default `[["nbd-1-1"]]`.
    #[must_use]
    pub fn shards(mut self, shards: &[&[&str]]) -> Self {
        let owned = |names: &&[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        self.shards = shards.iter().map(owned).collect();
        self
    }

    /// One shard with this many replicas, on nodes `nbd-1-1`, `nbd-1-2`, ... Default 1.
    #[must_use]
    pub fn replicas(mut self, count: usize) -> Self {
        self.shards = vec![(1..=count).map(|number| format!("nbd-1-{number}")).collect()];
        self
    }

    /// The IP address of each node, in the order of their names. Default 127.0.0.1.
    #[must_use]
    pub fn hosts(mut self, hosts: &[&'static str]) -> Self {
        self.hosts = hosts.to_vec();
        self
    }

    /// Routes gRPC between each pair of nodes through a proxy, so that [`Cluster::network`] can
    /// inject faults. Each node then gets its own `cluster.toml` with the addresses of the proxies.
    #[must_use]
    pub fn proxied(mut self) -> Self {
        self.proxied = true;
        self
    }

    /// Gives all processes a TLS directory with `policy`, from [`Cluster::authority`].
    #[must_use]
    pub fn tls(mut self, policy: nbd_ca::Policy) -> Self {
        self.tls = Some(policy);
        self
    }

    /// The `nbd-replica` to run. By default, it is built from this workspace.
    #[must_use]
    pub fn program(mut self, program: &Path) -> Self {
        self.program = Some(program.to_owned());
        self
    }

    /// Whether attaching to an unknown name creates the volume. Default true.
    #[must_use]
    pub fn auto_create(mut self, auto_create: bool) -> Self {
        self.auto_create = auto_create;
        self
    }

    /// Size of a volume created by attaching to it. Default `64MiB`.
    #[must_use]
    pub fn default_size(mut self, size: &str) -> Self {
        size.clone_into(&mut self.default_size);
        self
    }

    /// Adds a flag for every node, such as `--log-bytes-max=64MiB`.
    #[must_use]
    pub fn argument(mut self, argument: &str) -> Self {
        self.arguments.push(argument.to_owned());
        self
    }

    /// Adds an environment variable for every node.
    #[must_use]
    pub fn environment(mut self, name: &str, value: &str) -> Self {
        self.environment.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Puts the cluster's files in a new subdirectory of `directory`, for example to select a file
    /// system. Default: the system's temporary directory.
    #[must_use]
    pub fn under(mut self, directory: &Path) -> Self {
        self.directory = Some(directory.to_owned());
        self
    }

    /// Builds the program if necessary, starts every node, and waits until all are ready.
    ///
    /// # Panics
    /// If the program does not build, or a node does not become ready.
    pub fn start(self) -> Cluster {
        let mut cluster = self.prepare();
        // Spawn all nodes before waiting, because a node is not ready without its peers.
        cluster.nodes.iter_mut().for_each(|node| node.spawn());
        cluster.nodes.iter_mut().for_each(|node| node.wait_ready());
        cluster
    }

    /// As [`start`](Self::start), but starts no node yet.
    ///
    /// # Panics
    /// If the program does not build, or its directory cannot be made.
    pub fn prepare(self) -> Cluster {
        let mut builder = tempfile::Builder::new();
        builder.prefix("cinderblock-test-");
        let directory = match &self.directory {
            Some(parent) => builder.tempdir_in(parent),
            None => builder.tempdir(),
        };
        let directory = directory.expect("make a temporary directory");
        let names = self.shards.iter().flatten().cloned();
        let ports: BTreeMap<String, Ports> = names.map(|name| (name, free_ports())).collect();
        let grpc: Vec<u16> = ports.values().map(|ports| ports.grpc).collect();
        let network = self.proxied.then(|| Network::new(&grpc));
        let cluster_file = directory.path().join("cluster.toml");
        fs::write(&cluster_file, self.cluster_toml(&ports)).expect("write cluster.toml");
        let program = self.program.clone().unwrap_or_else(|| binary("nbd-replica"));
        let node = |(index, (name, own)): (usize, (&String, &Ports))| {
            let own_directory = directory.path().join(name);
            fs::create_dir_all(&own_directory).expect("create a node's directory");
            let cluster_file = match &network {
                Some(network) => {
                    let file = own_directory.join("cluster.toml");
                    let text = self.cluster_toml(&seen_from(index, &ports, network));
                    fs::write(&file, text).expect("write cluster.toml");
                    file
                }
                None => cluster_file.clone(),
            };
            NodeProcess::new(NodeSetup {
                name: name.clone(),
                ports: *own,
                program: program.clone(),
                cluster_file,
                directory: own_directory,
                arguments: self.arguments.clone(),
                environment: self.environment.clone(),
            })
        };
        let mut nodes: Vec<NodeProcess> = ports.iter().enumerate().map(node).collect();
        nodes.iter_mut().zip(&self.hosts).for_each(|(node, &host)| node.set_host(host));
        let (program, environment) = (self.program, self.environment);
        let mut cluster = Cluster {
            nodes,
            front: Front::Node(0),
            network,
            program,
            environment,
            arguments: self.arguments,
            expects_damage: false,
            name: self.name,
            authority: None,
            cluster_file,
            directory,
        };
        if let Some(policy) = self.tls {
            cluster.create_ca(policy);
        }
        cluster
    }

    fn cluster_toml(&self, nodes: &BTreeMap<String, Ports>) -> String {
        let mut text = format!("name = {:?}\n", self.name);
        for (index, (name, Ports { nbd, grpc, http })) in nodes.iter().enumerate() {
            let host = self.hosts.get(index).unwrap_or(&"127.0.0.1");
            let _ = write!(
                text,
                "[[nodes]]\nname = {name:?}\nnbd = \"{host}:{nbd}\"\n\
                 grpc = \"{host}:{grpc}\"\nhttp = \"{host}:{http}\"\n"
            );
        }
        for replicas in &self.shards {
            let _ = write!(text, "[[shards]]\nreplicas = {replicas:?}\n");
        }
        let _ = write!(
            text,
            "[volumes]\nauto_create = {}\ndefault_size = {:?}\n",
            self.auto_create, self.default_size
        );
        text
    }
}

/// The ports for the configuration of node `index`. The gRPC ports of its peers are proxy ports.
fn seen_from(
    index: usize,
    ports: &BTreeMap<String, Ports>,
    network: &Network,
) -> BTreeMap<String, Ports> {
    let seen = |(other, (name, ports)): (usize, (&String, &Ports))| {
        let grpc = if other == index { ports.grpc } else { network.port(index, other) };
        (name.clone(), Ports { grpc, ..*ports })
    };
    ports.iter().enumerate().map(seen).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_reaches_the_others_through_proxies() {
        let ports = ["a", "b"].map(|name| (name.to_owned(), free_ports()));
        let ports = BTreeMap::from(ports);
        let network = Network::new(&[ports["a"].grpc, ports["b"].grpc]);
        let seen = seen_from(1, &ports, &network);
        assert_eq!(seen["b"].grpc, ports["b"].grpc);
        assert_eq!(seen["a"].grpc, network.port(1, 0));
        assert_eq!((seen["a"].nbd, seen["a"].http), (ports["a"].nbd, ports["a"].http));
    }

    #[test]
    fn the_cluster_file_has_the_documented_shape() {
        let ports = Ports { nbd: 11001, grpc: 11002, http: 11003 };
        let nodes = BTreeMap::from([("nbd-1-1".to_owned(), ports)]);
        let text = Cluster::builder().name("demo").default_size("1GiB").cluster_toml(&nodes);
        let expected = r#"name = "demo"
[[nodes]]
name = "nbd-1-1"
nbd = "127.0.0.1:11001"
grpc = "127.0.0.1:11002"
http = "127.0.0.1:11003"
[[shards]]
replicas = ["nbd-1-1"]
[volumes]
auto_create = true
default_size = "1GiB"
"#;
        assert_eq!(text, expected);
    }
}
