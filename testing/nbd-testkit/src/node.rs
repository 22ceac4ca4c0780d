//! One `nbd-replica` process.

use std::fs;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};

use crate::health::{Health, ShardDigest};
use crate::http;
use crate::ports::{Ports, free_ports};
use crate::server::{ServerProcess, ServerSetup};

/// One node of a [`Cluster`](crate::Cluster). Adds a data directory and a gRPC port to
/// [`ServerProcess`], to which it dereferences.
#[derive(Debug)]
pub struct NodeProcess {
    server: ServerProcess,
    grpc: u16,
    data_directory: PathBuf,
    cluster_file: PathBuf,
}

/// How to start a node.
#[derive(Debug)]
pub struct NodeSetup {
    pub name: String,
    pub ports: Ports,
    pub program: PathBuf,
    pub cluster_file: PathBuf,
    /// Holds the data directory and the captured output of this node.
    pub directory: PathBuf,
    pub arguments: Vec<String>,
    pub environment: Vec<(String, String)>,
}

impl NodeProcess {
    /// Creates the node without starting it.
    pub fn new(setup: NodeSetup) -> Self {
        let NodeSetup { name, ports, program, cluster_file, directory, arguments, environment } =
            setup;
        let data_directory = directory.join("data");
        let mut own = vec![
            format!("--cluster={}", cluster_file.display()),
            format!("--node={name}"),
            format!("--data-dir={}", data_directory.display()),
        ];
        own.extend(arguments);
        let Ports { nbd, grpc, http } = ports;
        let server = ServerProcess::new(ServerSetup {
            name,
            nbd,
            http,
            program,
            arguments: own,
            environment,
            directory,
        });
        Self { server, grpc, data_directory, cluster_file }
    }

    /// Sets the data directory, for example to use a separate disk. Call before the first start.
    pub fn set_data_directory(&mut self, directory: &Path) {
        directory.clone_into(&mut self.data_directory);
        self.set_argument(&format!("--data-dir={}", directory.display()));
    }

    /// Replaces the cluster file with the flag `join`, from the next start on.
    pub fn use_join(&mut self, join: &str) {
        self.remove_argument("--cluster");
        self.set_argument(join);
        let ports = [self.nbd_address().1, self.grpc, self.http_address().1];
        for (protocol, port) in ["nbd", "grpc", "http"].into_iter().zip(ports) {
            self.set_argument(&format!("--{protocol}-port={port}"));
        }
    }

    /// Removes all data of a stopped node, as if its disk had been replaced.
    ///
    /// # Panics
    /// If the node is running, or the data cannot be removed.
    pub fn wipe(&mut self) {
        assert!(!self.is_running(), "{} is still running", self.name());
        fs::remove_dir_all(&self.data_directory).expect("remove a data directory");
    }

    /// Moves a stopped node to other ports, as if its address had changed. Updates only this node's
    /// cluster file.
    ///
    /// # Panics
    /// If the node is running, or the file cannot be written.
    pub fn relocate(&mut self) {
        let mut text = fs::read_to_string(&self.cluster_file).expect("read cluster.toml");
        let now = free_ports();
        let before = [self.nbd_address().1, self.grpc, self.http_address().1];
        for (before, now) in before.into_iter().zip([now.nbd, now.grpc, now.http]) {
            text = text.replace(&format!("127.0.0.1:{before}\""), &format!("127.0.0.1:{now}\""));
        }
        self.cluster_file = self.data_directory.with_file_name("relocated.toml");
        fs::write(&self.cluster_file, text).expect("write cluster.toml");
        let argument = format!("--cluster={}", self.cluster_file.display());
        self.set_argument(&argument);
        self.set_ports(now.nbd, now.http);
        self.grpc = now.grpc;
    }

    pub fn grpc_address(&self) -> (&'static str, u16) {
        (self.nbd_address().0, self.grpc)
    }

    /// Gets `/health`, which changes the replicated counter. `None` if the node does not answer.
    pub fn health(&self) -> Option<Health> {
        let answer = self.try_get("/health")?;
        Health::parse(answer.status, &serde_json::from_str(&answer.body).ok()?)
    }

    /// Gets the digests of the node's local store. `None` if they are currently unavailable.
    pub fn digests(&self) -> Option<Vec<ShardDigest>> {
        let answer = http::get(self.http_address(), "/debug/digest").ok()?;
        let body = serde_json::from_str(&answer.body).ok()?;
        ShardDigest::parse_all(&body).filter(|_| answer.status == 200)
    }

    pub fn data_directory(&self) -> &Path {
        &self.data_directory
    }
}

impl Deref for NodeProcess {
    type Target = ServerProcess;

    fn deref(&self) -> &ServerProcess {
        &self.server
    }
}

impl DerefMut for NodeProcess {
    fn deref_mut(&mut self) -> &mut ServerProcess {
        &mut self.server
    }
}
