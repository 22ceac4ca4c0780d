//! Nodes that join a running cluster with `--join`.

use super::{Cluster, wait_for};
use crate::binary::binary;
use crate::node::{NodeProcess, NodeSetup};
use crate::ports::free_ports;

impl Cluster {
    /// The flag `--join` with the addresses of all nodes. Load balancers and control APIs take it
    /// too.
    pub fn join_flag(&self) -> String {
        let address = |node: &NodeProcess| format!("127.0.0.1:{}", node.grpc_address().1);
        format!("--join={}", self.nodes.iter().map(address).collect::<Vec<_>>().join(","))
    }

    /// Waits until all running nodes have the same map, and returns its version.
    ///
    /// # Panics
    /// On timeout.
    pub fn wait_for_map(&mut self) -> f64 {
        wait_for("all nodes to have the same map", || {
            let version = |node: &mut NodeProcess| {
                let answers = node.is_running() && !node.is_paused();
                answers.then(|| node.metric("cluster_map_version").unwrap_or(0.0))
            };
            let versions: Vec<f64> = self.nodes.iter_mut().filter_map(version).collect();
            let common = versions.first().filter(|first| versions.iter().all(|it| it == *first));
            common.copied().filter(|it| *it > 0.0).ok_or_else(|| format!("{versions:?}"))
        })
    }

    /// Starts a node with `--join`, and returns its index once it is in the map and ready.
    ///
    /// # Panics
    /// If the node does not become ready.
    pub fn add_node(&mut self, name: &str, flags: &[&str]) -> usize {
        self.wait_for_map();
        let index = self.prepare_node(name, flags);
        self.nodes[index].start();
        index
    }

    /// Configures a node with `--join`, but does not start it. It has the flags of the first nodes,
    /// unless `flags` such as `--zone=a` replace them. It bypasses all proxies.
    ///
    /// # Panics
    /// If the program does not build.
    pub fn prepare_node(&mut self, name: &str, flags: &[&str]) -> usize {
        let mut node = NodeProcess::new(NodeSetup {
            name: name.to_owned(),
            ports: free_ports(),
            program: self.program.clone().unwrap_or_else(|| binary("nbd-replica")),
            cluster_file: self.cluster_file.clone(),
            directory: self.directory.path().join(name),
            arguments: self.arguments.iter().cloned().chain(self.certify_node(name)).collect(),
            environment: self.environment.clone(),
        });
        node.use_join(&self.join_flag());
        flags.iter().for_each(|flag| node.set_argument(flag));
        self.nodes.push(node);
        self.nodes.len() - 1
    }
}
