//! A cluster CA in a temporary directory.

use std::path::PathBuf;

use nbd_ca::{Authority, BALANCER, CONTROL, Node, Policy, Role, Setup, Validity};
use nbd_tls::Tls;
use tempfile::TempDir;

/// A CA and its TLS directories, which are deleted when this value is dropped.
///
/// The certificates of all processes are valid for `localhost`, 127.0.0.1 and ::1. A second
/// `TestCa` supplies foreign certificates.
#[derive(Debug)]
pub struct TestCa {
    authority: Authority,
    _dir: TempDir,
}

impl TestCa {
    /// Creates the directories of `nodes`, of the load balancers and of the control API.
    pub fn new(cluster: &str, nodes: &[&str], policy: Policy) -> Self {
        let dir = TempDir::new().expect("create a directory for the CA");
        let node = |name: &&str| Node { name: (*name).to_owned(), hosts: Vec::new() };
        let setup = Setup {
            cluster: cluster.to_owned(),
            nodes: nodes.iter().map(node).collect(),
            hosts: ["localhost", "127.0.0.1", "::1"].map(str::to_owned).into(),
            policy,
            validity: Validity::default(),
        };
        Self { authority: Authority::init(dir.path(), &setup).expect("create the CA"), _dir: dir }
    }

    /// The CA itself, which renews, revokes and changes its key.
    pub const fn authority(&self) -> &Authority {
        &self.authority
    }

    /// The TLS directory of a node, or of any other name that has a certificate.
    pub fn directory(&self, name: &str) -> PathBuf {
        self.authority.directory(name)
    }

    pub fn balancer(&self) -> PathBuf {
        self.directory(BALANCER)
    }

    pub fn control(&self) -> PathBuf {
        self.directory(CONTROL)
    }

    /// Issues a certificate to a new NBD client, and returns its directory.
    pub fn client(&self, name: &str) -> PathBuf {
        self.issue(Role::Client, name, Validity::default())
    }

    /// Like [`client`](Self::client), and reads the directory.
    pub fn client_tls(&self, name: &str) -> Tls {
        Tls::open_client(&self.client(name)).expect("read a client's directory")
    }

    /// Issues a certificate to a new name, and returns its directory.
    pub fn issue(&self, role: Role, name: &str, validity: Validity) -> PathBuf {
        self.authority.issue(role, name, &[], validity).expect("issue a certificate").directory
    }

    /// Replaces the policy of the process `name` atomically.
    pub fn set_policy(&self, name: &str, policy: &Policy) {
        self.authority.set_policy(name, policy).expect("replace the policy");
    }
}
