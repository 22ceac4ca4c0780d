//! Starts the nodes of a cluster in this process.

use std::fmt::Write as _;
use std::num::NonZeroU32;
use std::path::Path;
use std::sync::Arc;

use clap::Parser as _;
use metrics_exporter_prometheus::PrometheusBuilder;
use nbd_log::io::Disk;
use nbd_model::placement::shard_of;
use nbd_replica::{Config, Replica, Tuning};
use nbd_rpc::v1::control_client::ControlClient;
use nbd_service::ClusterConfig;
use nbd_store::ShardReader;
use nbd_testkit::{NbdClient, free_port, wait_until};
use tokio::runtime::Runtime;
use tonic::transport::Channel;

pub(crate) struct Nodes {
    nodes: Vec<Replica>,
    shards: NonZeroU32,
    runtime: Runtime,
}

pub(crate) struct Cluster {
    config: ClusterConfig,
    shards: NonZeroU32,
}

/// A cluster on free ports, in which each node hosts all shards.
pub(crate) fn cluster(nodes: u32, shards: u32) -> Cluster {
    let mut text = String::from("name = 'test'\n[volumes]\ndefault_size = '1GiB'\n");
    let names: Vec<_> = (1..=nodes).map(|node| format!("n{node}")).collect();
    for name in &names {
        writeln!(text, "[[nodes]]\nname = '{name}'").unwrap();
        for port in ["nbd", "grpc", "http"] {
            writeln!(text, "{port} = '127.0.0.1:{}'", free_port()).unwrap();
        }
    }
    text += &format!("[[shards]]\nreplicas = {names:?}\n").repeat(shards as usize);
    let config = ClusterConfig::from_toml(&text, Path::new("cluster.toml")).unwrap();
    Cluster { config, shards: NonZeroU32::new(shards).unwrap() }
}

impl Nodes {
    /// Starts a node on each disk, and waits until all serve.
    pub(crate) fn start(
        cluster: &Cluster,
        disks: &[impl Disk + Clone + 'static],
        flags: &[&str],
    ) -> Self {
        let (runtime, mut nodes) = (Runtime::new().unwrap(), Vec::new());
        let common = [
            "nbd-replica",
            "--log-segment-bytes=4MiB",
            "--log-bytes-max=64MiB",
            "--log-cache-bytes=1MiB",
            "--checkpoint-log-bytes=32MiB",
        ];
        for (node, disk) in (1..).zip(disks) {
            let tuning = Tuning::try_parse_from(common.iter().chain(flags)).unwrap();
            let name = format!("n{node}").parse().unwrap();
            let config = Config::new(cluster.config.clone(), name, "/".into(), tuning).unwrap();
            let config = config.with_disk_id(node).with_scrub_at_start(true);
            let metrics = PrometheusBuilder::new().build_recorder().handle();
            let disk: Arc<dyn Disk> = Arc::new(disk.clone());
            nodes.push(runtime.block_on(Replica::start_on(Some(disk), config, metrics)).unwrap());
        }
        wait_until("all nodes serve", || nodes.iter().all(Replica::is_ready));
        Self { nodes, shards: cluster.shards, runtime }
    }

    /// Attaches a volume of `shard` through the first node.
    pub(crate) fn connect(&self, shard: u32) -> NbdClient {
        self.connect_as(shard, "")
    }

    /// Like [`Self::connect`], with `suffix` after the volume's name.
    pub(crate) fn connect_as(&self, shard: u32, suffix: &str) -> NbdClient {
        let mut names = (0..1000).map(|number| format!("volume-{number}"));
        let name = names.find(|name| shard_of(name.as_bytes(), self.shards).0 == shard).unwrap();
        NbdClient::connect(self.nodes[0].nbd_address(), &format!("{name}{suffix}")).unwrap()
    }

    /// The first node's replicas.
    pub(crate) fn readers(&self) -> Vec<ShardReader> {
        self.nodes[0].readers()
    }

    /// Makes calls to the first node.
    pub(crate) fn control<T>(&self, calls: impl AsyncFnOnce(ControlClient<Channel>) -> T) -> T {
        self.runtime.block_on(async {
            let address = self.nodes[0].grpc_address().to_string();
            let channel = nbd_rpc::Channels::default().to(None, &address).unwrap();
            calls(ControlClient::new(channel)).await
        })
    }

    /// Stops the last node, which first hands its shards to other leaders.
    pub(crate) fn stop_last(&mut self) {
        self.runtime.block_on(self.nodes.pop().unwrap().stop()).unwrap();
    }

    pub(crate) fn stop(self) {
        self.runtime.block_on(async {
            for node in &self.nodes {
                node.drain().await;
            }
            for node in self.nodes {
                node.finish().await.unwrap();
            }
        });
    }
}
