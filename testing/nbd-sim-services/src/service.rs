//! Configures and runs the real services of a simulated cluster.

use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;

use anyhow::ensure;
use clap::Parser as _;
use nbd_control::ControlApi;
use nbd_lb::LoadBalancer;
use nbd_log::io::MemoryDisk;
use nbd_model::FormatLevel;
use nbd_replica::{Replica, Tuning};
use nbd_service::telemetry::PrometheusHandle;
use nbd_service::{ClusterConfig, trace};
use nbd_sim::history::SECTOR_BYTES;
use rand::RngExt as _;
use rand::rngs::StdRng;
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

use crate::client::VOLUME_SECTORS;
use crate::damaged_log;
use crate::faults::Fault;
use crate::network::{GRPC, HTTP, NBD, endpoint};
use crate::records::Records;
use crate::releases::watch_levels;
use crate::scenario::Scenario;

/// The settings that all services of a world share.
#[derive(Clone)]
pub(crate) struct Services {
    cluster: ClusterConfig,
    traces: trace::Settings,
    splice: bool,
    /// Holds the Unix sockets for takeovers.
    sockets: Arc<TempDir>,
    metrics: PrometheusHandle,
}

/// Draws the settings for one start of a node. Operators change settings node by node, so nodes
/// differ.
pub(crate) fn draw_tuning(rng: &mut StdRng) -> Result<Tuning, clap::Error> {
    let mut one_of = |flags: &[&'static str]| flags[rng.random_range(0..flags.len())];
    Tuning::try_parse_from([
        "nbd-replica",
        one_of(&["--read-mode=lease", "--read-mode=lease", "--read-mode=quorum"]),
        one_of(&["--log-bytes-max=32MiB", "--log-bytes-max=48MiB"]),
        one_of(&["--log-retention-bytes=0", "--log-retention-bytes=1MiB"]),
        one_of(&["--resync-bytes-per-second=4MiB", "--resync-bytes-per-second=128MiB"]),
        one_of(&["--checkpoint-log-bytes=1MiB", "--checkpoint-log-bytes=4MiB"]),
        one_of(&["--scrub-interval=1s", "--scrub-interval=5s"]),
        one_of(&["--session-expiry=30s", "--session-expiry=1h"]),
        "--log-segment-bytes=4MiB",
        "--log-cache-bytes=8MiB",
        "--space-reserve=0",
    ])
}

impl Services {
    pub(crate) fn new(scenario: &Scenario, metrics: PrometheusHandle) -> anyhow::Result<Self> {
        let mut text = String::from("name = 'simulated'\n");
        for machine in 1..=scenario.nodes {
            writeln!(text, "[[nodes]]\nname = 'n{machine}'")?;
            for (key, port) in [("nbd", NBD), ("grpc", GRPC), ("http", HTTP)] {
                if scenario.host_names {
                    writeln!(text, "{key} = 'n{machine}:{port}'")?;
                } else {
                    writeln!(text, "{key} = '{}'", endpoint(machine, port))?;
                }
            }
        }
        for shard in 0..scenario.shards {
            let replicas = scenario.nodes_of(shard).map(|machine| format!("n{machine}"));
            writeln!(text, "[[shards]]\nreplicas = {replicas:?}")?;
        }
        writeln!(text, "[volumes]\ndefault_size = '{}'", VOLUME_SECTORS * SECTOR_BYTES)?;
        let traces = if scenario.traces {
            // No collector listens there, so services must also cope with failed exports.
            let collector = endpoint(scenario.control_machine(), nbd_sim_os::UNUSED_PORT);
            trace::Settings::to(&format!("http://{collector}"), 0.2)
        } else {
            trace::Settings::default()
        };
        Ok(Self {
            cluster: ClusterConfig::from_toml(&text, Path::new("cluster.toml"))?,
            traces,
            splice: scenario.splice,
            sockets: Arc::new(TempDir::new()?),
            metrics,
        })
    }

    /// Runs a node until `stop` is cancelled, or the node fails or is isolated.
    pub(crate) async fn replica(
        self,
        machine: usize,
        disk: MemoryDisk,
        tuning: Tuning,
        records: Arc<Records>,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        let node = format!("n{machine}").parse()?;
        let config = nbd_replica::Config::new(self.cluster, node, "/".into(), tuning)?;
        let config = config.with_traces(self.traces).with_isolation_exit("5s".parse()?)?;
        let config = config.with_level_max(records.releases.lock().level_max(machine));
        let before = damaged_log::identity(&disk);
        let started = Replica::start_on(Some(Arc::new(disk.clone())), config, self.metrics).await;
        let replica = match started {
            Ok(replica) => replica,
            Err(error) => return records.releases.lock().excuse(machine, error.into()),
        };
        // A rebuild would otherwise hide a defect in recovery.
        let is_kept = before.is_none() || before == damaged_log::identity(&disk);
        let may_discard = records.scenario.faults.contains(&Fault::DamagedLog);
        ensure!(is_kept || may_discard, "the node discarded its data, but no log was damaged");
        let reason = tokio::select! {
            diverged = watch_levels(&replica, machine, &records) => diverged.to_string(),
            reason = replica.failed() => reason,
            reason = replica.isolated() => {
                // All other faults end long before a leader permits an exit.
                ensure!(records.scenario.faults.contains(&Fault::BrokenLink), reason);
                replica.stop().await.map_err(anyhow::Error::msg)?;
                records.exited_nodes.lock().push(machine);
                return Ok(());
            }
            () = stop.cancelled() => return replica.stop().await.map_err(anyhow::Error::msg),
        };
        replica.abandon();
        records.releases.lock().excuse(machine, anyhow::Error::msg(reason))
    }

    /// Runs a load balancer until `stop` is cancelled or a successor has taken over. Cancels
    /// `started` when the load balancer accepts connections.
    pub(crate) async fn balancer(
        self,
        machine: usize,
        level_max: FormatLevel,
        started: CancellationToken,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        let args = nbd_lb::Args::try_parse_from([
            "nbd-lb",
            &format!("--name=lb{machine}"),
            &format!("--nbd={}", endpoint(machine, NBD)),
            &format!("--http={}", endpoint(machine, HTTP)),
            &format!("--takeover={}/{machine}", self.sockets.path().display()),
            "--drain-deadline=10m",
            "--request-bytes-max=64MiB",
            if self.splice { "--mode=splice" } else { "--mode=replay" },
        ])?;
        let config = nbd_lb::Config::new(self.cluster, args)?.with_traces(self.traces);
        let config = config.with_level_max(level_max);
        let balancer = tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            balancer = LoadBalancer::start(config, self.metrics) => balancer?,
        };
        started.cancel();
        stop.run_until_cancelled(balancer.replaced()).await;
        balancer.stop().await;
        Ok(())
    }

    /// Runs the control API until `stop` is cancelled.
    pub(crate) async fn control(
        self,
        machine: usize,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        let http = format!("--http={}", endpoint(machine, HTTP));
        let args = nbd_control::Args::try_parse_from(["nbd-control", &http])?;
        let config = nbd_control::Config::new(self.cluster, args)?;
        let control = ControlApi::start(config, self.metrics).await?;
        stop.cancelled().await;
        control.stop().await;
        Ok(())
    }
}
