//! The CA of a cluster, and the TLS directories of its processes.

use std::fs;

use nbd_ca::{Authority, Node, Policy, Role, Setup, Validity};

use super::Cluster;

impl Cluster {
    /// Creates a CA with `policy` for all processes. Each process uses TLS from its next start on.
    ///
    /// # Panics
    /// If the cluster has a CA, or its files cannot be written.
    pub fn create_ca(&mut self, policy: Policy) {
        let node = |node: &crate::NodeProcess| Node { name: node.name().into(), hosts: Vec::new() };
        let others = self.nodes.iter().map(|it| it.nbd_address().0).filter(|it| *it != "127.0.0.1");
        let setup = Setup {
            cluster: self.name.clone(),
            nodes: self.nodes.iter().map(node).collect(),
            hosts: ["127.0.0.1", "localhost"]
                .into_iter()
                .chain(others)
                .map(str::to_owned)
                .collect(),
            policy,
            validity: Validity::default(),
        };
        let authority = Authority::init(&self.directory().join("tls"), &setup);
        self.authority = Some(authority.expect("create a CA"));
        for index in 0..self.nodes.len() {
            let flag = self.tls_flag(self.nodes[index].name());
            flag.iter().for_each(|flag| self.nodes[index].set_argument(flag));
        }
    }

    /// Makes each process run without TLS from its next start on.
    pub fn forget_ca(&mut self) {
        self.authority = None;
        self.nodes.iter_mut().for_each(|node| node.remove_argument("--tls"));
    }

    /// The cluster's CA. The processes follow its changes within about a second.
    ///
    /// # Panics
    /// If the cluster has none.
    pub fn authority(&self) -> &Authority {
        self.authority.as_ref().expect("the cluster has no CA")
    }

    /// Replaces the policy of all processes.
    ///
    /// # Panics
    /// If the cluster has no CA, or a file cannot be written.
    pub fn set_tls_policy(&self, policy: &Policy) {
        let certificates = self.authority().list().expect("list the certificates");
        for process in certificates.iter().filter(|it| it.role.is_process()) {
            let file = process.directory.join("policy.toml");
            fs::write(file, policy.to_string()).expect("write a policy");
        }
    }

    /// The flag `--tls` for the holder `name`, if the cluster has a CA.
    pub fn tls_flag(&self, name: &str) -> Option<String> {
        Some(format!("--tls={}", self.authority.as_ref()?.directory(name).display()))
    }

    /// Like [`tls_flag`](Self::tls_flag), for a node that has no certificate yet.
    pub(super) fn certify_node(&self, name: &str) -> Option<String> {
        let issued = self.authority.as_ref()?.issue(Role::Node, name, &[], Validity::default());
        self.tls_flag(&issued.expect("issue a node's certificate").name)
    }
}
