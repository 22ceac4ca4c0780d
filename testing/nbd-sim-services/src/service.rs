//! The services of a simulated cluster, each as its program runs it.

use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use clap::Parser as _;
use nbd_lb::LoadBalancer;
use nbd_log::io::MemoryDisk;
use nbd_replica::{Replica, Tuning};
use nbd_service::ClusterConfig;
use nbd_service::telemetry::PrometheusHandle;
use nbd_sim_os::address;
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// Port for NBD clients.
pub(crate) const NBD: u16 = 10809;
/// Port for other nodes.
pub(crate) const GRPC: u16 = 7400;
/// Port for probes.
pub(crate) const HTTP: u16 = 8080;

/// Nodes and load balancers of a cluster. Machines have the numbers from 1 on, nodes first.
#[derive(Clone)]
pub(crate) struct Cluster {
    config: ClusterConfig,
    network: u8,
    /// Of no recorder: nobody looks at metrics here.
    metrics: PrometheusHandle,
}

impl Cluster {
    /// A cluster of at least three nodes. Each shard has three replicas, on nodes that follow each
    /// other.
    pub(crate) fn new(
        network: u8,
        nodes: usize,
        shards: usize,
        metrics: PrometheusHandle,
    ) -> anyhow::Result<Self> {
        let (mut text, mut names) = (String::from("name = 'simulated'\n"), Vec::new());
        for machine in 1..=nodes {
            let at = address(network, u8::try_from(machine)?);
            writeln!(
                text,
                "[[nodes]]\nname = 'n{machine}'\nnbd = '{at}:{NBD}'\ngrpc = '{at}:{GRPC}'\n\
                 http = '{at}:{HTTP}'"
            )?;
            names.push(format!("'n{machine}'"));
        }
        for shard in 0..shards {
            let replicas: Vec<_> = (shard..shard + 3).map(|at| &*names[at % nodes]).collect();
            writeln!(text, "[[shards]]\nreplicas = [{}]", replicas.join(", "))?;
        }
        writeln!(text, "[volumes]\ndefault_size = '2MiB'")?;
        let config = ClusterConfig::from_toml(&text, Path::new("cluster.toml"))?;
        Ok(Self { config, network, metrics })
    }

    /// Where a machine serves NBD.
    pub(crate) fn nbd(&self, machine: usize) -> String {
        format!("{}:{NBD}", address(self.network, u8::try_from(machine).unwrap_or(u8::MAX)))
    }

    /// Where a machine serves HTTP.
    pub(crate) fn http(&self, machine: usize) -> String {
        format!("{}:{HTTP}", address(self.network, u8::try_from(machine).unwrap_or(u8::MAX)))
    }

    /// Runs a node on `disk` until it is told to stop, or the disk has failed. The process then
    /// ends.
    pub(crate) async fn run_replica(
        self,
        machine: usize,
        disk: MemoryDisk,
        read_mode: &'static str,
        stop: CancellationToken,
    ) {
        if let Err(error) = self.replica(machine, disk, read_mode, stop).await {
            warn!(machine, error = format!("{error:#}"), "the node has ended");
        }
    }

    async fn replica(
        self,
        machine: usize,
        disk: MemoryDisk,
        read_mode: &str,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        let tuning = Tuning::try_parse_from([
            "nbd-replica",
            &format!("--read-mode={read_mode}"),
            "--log-segment-bytes=4MiB",
            "--log-bytes-max=32MiB",
            "--log-cache-bytes=8MiB",
            "--checkpoint-log-bytes=4MiB",
            "--log-retention-bytes=1MiB",
            "--space-reserve=0",
            "--scrub-interval=5s",
            "--session-expiry=30s",
        ])?;
        let node = format!("n{machine}").parse()?;
        let config = nbd_replica::Config::new(self.config, node, "/".into(), tuning)?;
        let replica = Replica::start_on(Some(Arc::new(disk)), config, self.metrics).await?;
        let reason = tokio::select! {
            reason = replica.failed() => reason,
            () = stop.cancelled() => return replica.stop().await.map_err(anyhow::Error::msg),
        };
        replica.abandon();
        Err(anyhow::Error::msg(reason).context("the disk has failed"))
    }

    /// Runs a load balancer.
    pub(crate) async fn run_balancer(self, machine: usize, stop: CancellationToken) {
        if let Err(error) = self.balancer(machine, stop).await {
            warn!(machine, error = format!("{error:#}"), "the load balancer has ended");
        }
    }

    async fn balancer(self, machine: usize, stop: CancellationToken) -> anyhow::Result<()> {
        let at = address(self.network, u8::try_from(machine)?);
        let args = nbd_lb::Args::try_parse_from([
            "nbd-lb".to_owned(),
            format!("--name=lb{machine}"),
            format!("--nbd={at}:{NBD}"),
            format!("--http={at}:{HTTP}"),
        ])?;
        let config = nbd_lb::Config::new(self.config, args)?;
        let balancer = LoadBalancer::start(config, self.metrics).await.context("cannot start")?;
        stop.cancelled().await;
        balancer.stop().await;
        Ok(())
    }
}
