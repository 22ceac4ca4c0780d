//! An in-process load balancer in front of replica processes.

use std::fs;
use std::path::Path;

use clap::Parser as _;
use metrics_exporter_prometheus::PrometheusBuilder;
use nbd_front::Route;
use nbd_front::finder::ShardStatus;
use nbd_lb::{Args, Config, LoadBalancer};
use nbd_model::ShardId;
use nbd_service::ClusterConfig;
use nbd_testkit::http::{self, Response};
use nbd_testkit::{Cluster, ClusterBuilder, DEADLINE, NbdClient, NodeProcess, Target};
use tokio::runtime::Runtime;

pub(crate) const SHARD: ShardId = ShardId(0);

/// Starts three replicas and waits until they serve.
pub(crate) fn cluster() -> Cluster {
    start(Cluster::builder().replicas(3))
}

/// Starts a cluster with small logs and waits until it serves.
pub(crate) fn start(builder: ClusterBuilder) -> Cluster {
    let mut cluster = builder
        .argument("--log-segment-bytes=4MiB")
        .argument("--log-bytes-max=32MiB")
        .argument("--checkpoint-log-bytes=4MiB")
        .start();
    cluster.wait_until_serving();
    cluster
}

/// A load balancer that runs until it is dropped.
pub(crate) struct Balancer {
    balancer: Option<LoadBalancer>,
    runtime: Runtime,
}

impl Balancer {
    /// Starts a load balancer from the text of a `cluster.toml`.
    pub(crate) fn of(cluster: &str) -> Self {
        Self::with(cluster, &[])
    }

    /// Like [`Self::of`], with additional flags.
    pub(crate) fn with(cluster: &str, flags: &[&str]) -> Self {
        let cluster = ClusterConfig::from_toml(cluster, Path::new("cluster.toml")).unwrap();
        let flags = [&["nbd-lb", "--nbd=127.0.0.1:0", "--http=127.0.0.1:0"], flags].concat();
        let config = Config::new(cluster, Args::parse_from(flags)).unwrap();
        let runtime = Runtime::new().unwrap();
        // Use a private recorder, because the global one can be installed only once.
        let metrics = PrometheusBuilder::new().build_recorder().handle();
        let balancer = runtime.block_on(LoadBalancer::start(config, metrics)).unwrap();
        Self { balancer: Some(balancer), runtime }
    }

    fn balancer(&self) -> &LoadBalancer {
        self.balancer.as_ref().unwrap()
    }

    pub(crate) fn status(&self, shard: ShardId) -> ShardStatus {
        self.balancer().finder().status(shard).unwrap().borrow().clone()
    }

    /// Waits for a route that satisfies `holds`.
    #[track_caller]
    pub(crate) fn wait_route(&self, what: &str, holds: impl Fn(&Route) -> bool) -> Route {
        let mut route = self.balancer().finder().route(SHARD).unwrap();
        let status = self.balancer().finder().status(SHARD).unwrap();
        let found = self.runtime.block_on(async {
            let found = tokio::time::timeout(DEADLINE, route.wait_for(|route| holds(route))).await;
            found.map(|route| route.unwrap().clone())
        });
        found.unwrap_or_else(|_| panic!("no route {what}: {:?}", *status.borrow()))
    }

    /// Waits until the route points to `node`.
    #[track_caller]
    pub(crate) fn wait_leader(&self, node: &NodeProcess) -> Route {
        let name = node.name();
        self.wait_route(&format!("to {name}"), |route| {
            route.leader.as_ref().is_some_and(|leader| leader.node.as_str() == name)
        })
    }

    /// Waits until the shard has a reachable leader other than `node`.
    #[track_caller]
    pub(crate) fn wait_reached_elsewhere(&self, shard: ShardId, node: &str) -> Route {
        let mut status = self.balancer().finder().status(shard).unwrap();
        let reached = self.runtime.block_on(async {
            let elsewhere = status.wait_for(|status| {
                let leader = status.route.leader.as_ref();
                status.is_confirmed && leader.is_some_and(|leader| leader.node.as_str() != node)
            });
            let reached = tokio::time::timeout(DEADLINE, elsewhere).await;
            reached.map(|status| status.unwrap().route.clone())
        });
        let now = self.balancer().finder().status(shard).unwrap();
        reached.unwrap_or_else(|_| panic!("not reached elsewhere: {:?}", *now.borrow()))
    }

    /// Waits until streams from exactly `count` nodes are open.
    #[track_caller]
    pub(crate) fn wait_streams(&self, count: usize) {
        let mut status = self.balancer().finder().status(SHARD).unwrap();
        let found = self.runtime.block_on(async {
            let found = status.wait_for(|status| status.streams == count);
            tokio::time::timeout(DEADLINE, found).await.is_ok()
        });
        assert!(found, "{:?}", self.balancer().finder().status(SHARD).unwrap().borrow());
    }

    /// The NBD address for clients.
    pub(crate) fn target(&self) -> Target {
        Target::external("lb", self.balancer().nbd_address().port())
    }

    pub(crate) fn connect(&self, export: &str) -> NbdClient {
        NbdClient::connect(self.target().address(), export).unwrap()
    }

    pub(crate) fn get(&self, path: &str) -> Response {
        http::get(self.balancer().http_address(), path).unwrap()
    }

    pub(crate) fn stop(mut self) {
        let balancer = self.balancer.take().unwrap();
        self.runtime.block_on(balancer.stop());
    }
}

/// The `cluster.toml` of the nodes.
pub(crate) fn toml(cluster: &Cluster) -> String {
    fs::read_to_string(cluster.cluster_file()).unwrap()
}

/// The `cluster.toml` with a dead gRPC address for every node except the one at index `reachable`.
pub(crate) fn toml_with_stale_addresses(cluster: &mut Cluster, reachable: usize) -> String {
    let mut text = toml(cluster);
    // No service listens on these privileged ports.
    let mut dead_ports = 2..;
    for (index, node) in cluster.nodes().iter().enumerate() {
        if index != reachable {
            let (host, port) = node.grpc_address();
            let old = format!("grpc = \"{host}:{port}\"");
            assert!(text.contains(&old), "{text}");
            let new = format!("grpc = \"{host}:{}\"", dead_ports.next().unwrap());
            text = text.replace(&old, &new);
        }
    }
    text
}
