//! Configures and runs the real services of a simulated cluster.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;

use anyhow::ensure;
use clap::Parser as _;
use nbd_control::ControlApi;
use nbd_lb::{LoadBalancer, TakeoverError};
use nbd_log::io::MemoryDisk;
use nbd_map::{Join, JoinError};
use nbd_model::FormatLevel;
use nbd_replica::{JoinSettings, Replica, StartError, Tuning};
use nbd_service::telemetry::PrometheusHandle;
use nbd_service::{ClusterConfig, HostPort, trace};
use nbd_sim::history::SECTOR_BYTES;
use nbd_sim::time::SECOND;
use rand::RngExt as _;
use rand::rngs::StdRng;
use tempfile::TempDir;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::client::VOLUME_SECTORS;
use crate::{damaged_log, jobs};

use crate::faults::Fault;
use crate::growth::{Presence, Room};
use crate::network::{GRPC, GRPC_MOVED, HTTP, NBD, SHARED_HOST, disk_ports, endpoint};
use crate::records::Records;
use crate::releases::watch_levels;
use crate::scenario::{Profile, Scenario};

pub(crate) const CLUSTER: &str = "simulated";

/// The drain deadline in a world that checks what remains after it, in nanoseconds.
pub(crate) const SHORT_DRAIN: u64 = 3 * SECOND;

/// A drain deadline that no world reaches, in nanoseconds.
const LONG_DRAIN: u64 = 600 * SECOND;

/// How an operator has set up a machine after the world began.
#[derive(Debug, Clone)]
pub(crate) enum Setup {
    /// A node with this name, gRPC port and `--join`.
    Joined { name: String, port: u16, join: Vec<HostPort> },
    /// A node of [`SHARED_HOST`].
    Disk { name: String, join: Vec<HostPort> },
    /// The only node of another cluster.
    Stranger { port: u16 },
}

/// The settings that all services of a world share.
#[derive(Clone)]
pub(crate) struct Services {
    cluster: ClusterConfig,
    pub(crate) setups: BTreeMap<usize, Setup>,
    /// Whether load balancers and control APIs have a `--state-dir`.
    saves_maps: bool,
    traces: trace::Settings,
    splice: bool,
    has_history: bool,
    /// How long a replaced load balancer keeps its clients, in nanoseconds.
    drain_deadline: u64,
    /// Holds the Unix sockets for takeovers, the saved maps, and a repository.
    sockets: Arc<TempDir>,
    metrics: PrometheusHandle,
}

/// Draws the settings for one start of a node. Operators change settings node by node, so nodes
/// differ. A flag in `fixed` replaces the drawn flag of the same name.
pub(crate) fn draw_tuning(
    rng: &mut StdRng,
    fixed: &[&'static str],
    has_history: bool,
) -> Result<Tuning, clap::Error> {
    let mut one_of = |flags: &[&'static str]| {
        let drawn = flags[rng.random_range(0..flags.len())];
        let has_same_name = |flag: &&str| flag.split('=').next() == drawn.split('=').next();
        fixed.iter().copied().find(has_same_name).unwrap_or(drawn)
    };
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
        if has_history { "--history=true" } else { "--history=false" },
    ])
}

impl Services {
    pub(crate) fn new(scenario: &Scenario, metrics: PrometheusHandle) -> anyhow::Result<Self> {
        let traces = if scenario.traces {
            // No collector listens there, so services must also cope with failed exports.
            let collector = endpoint(scenario.control_machine(), nbd_sim_os::UNUSED_PORT);
            trace::Settings::to(&format!("http://{collector}"), 0.2)
        } else {
            trace::Settings::default()
        };
        Ok(Self {
            cluster: cluster_config(scenario, None)?,
            setups: BTreeMap::new(),
            saves_maps: scenario.profile == Profile::Life,
            traces,
            splice: scenario.splice,
            has_history: scenario.renames,
            drain_deadline: if scenario.faults == [Fault::LostSuccessor] {
                SHORT_DRAIN
            } else {
                LONG_DRAIN
            },
            sockets: Arc::new(TempDir::new()?),
            metrics,
        })
    }

    /// Gives a node another gRPC address. Only services that start afterwards know of it.
    pub(crate) fn move_node(&mut self, scenario: &Scenario, node: usize) -> anyhow::Result<()> {
        self.cluster = cluster_config(scenario, Some(node))?;
        Ok(())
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
        // Damage to a slot of the log can cause a rebuild, which only `DamagedLog` may do here.
        let damage = [Fault::BitFlip, Fault::BadSector, Fault::DamagedRange];
        let damages_slots = damage.iter().any(|fault| records.scenario.faults.contains(fault));
        let direct_write_bytes = if damages_slots { "0" } else { "64KiB" }.parse()?;
        let mut tuning = Tuning { direct_write_bytes, ..tuning };
        if records.scenario.faults == [Fault::ReadsInResync] {
            tuning.backlog_bytes_max = "0".parse()?;
        }
        let config = match self.node_config(&records.scenario, machine, &disk, tuning).await {
            Ok(config) => config,
            Err(error) => return excuse_start(&records, machine, error),
        };
        let mut config = config.with_traces(self.traces);
        // A node with a hung disk would exit, but must be replaced while it runs.
        if records.scenario.profile != Profile::Life {
            config = config.with_isolation_exit("5s".parse()?)?;
        }
        let config =
            config.with_level_max(records.releases.lock().level_max(&records.scenario, machine));
        let config = config.with_scrub_at_start(records.scenario.faults == [Fault::LostChunk]);
        let shares_disk = records.scenario.shares_disk();
        let config = config.with_disk_id(if shares_disk { 1 } else { machine as u64 });
        let before = damaged_log::identity(&disk);
        let is_stranger = matches!(self.setups.get(&machine), Some(Setup::Stranger { .. }));
        // A node takes replicas while it still registers, so the census must see it by then.
        let (presence, (observed, view)) =
            (Presence { records: &records, node: machine }, oneshot::channel());
        let mut shown = pin!(presence.show(view));
        let observe = |view| _ = observed.send(view);
        let start =
            Replica::start_observed(Some(Arc::new(disk.clone())), config, self.metrics, observe);
        let started = tokio::select! {
            biased;
            started = start => started,
            never = &mut shown, if !is_stranger => match never {},
        };
        let replica = match started {
            Ok(replica) => replica,
            Err(error) => return excuse_start(&records, machine, error.into()),
        };
        // A rebuild would otherwise hide a defect in recovery.
        let is_kept = before.is_none() || before == damaged_log::identity(&disk);
        let may_discard = records.scenario.faults.contains(&Fault::DamagedLog);
        ensure!(is_kept || may_discard, "the node discarded its data, but no log was damaged");
        let reason = tokio::select! {
            diverged = watch_levels(&replica, machine, &records) => diverged.to_string(),
            never = &mut shown, if !is_stranger => match never {},
            reason = replica.failed() => reason,
            reason = replica.isolated() => {
                ensure!(records.scenario.isolates_nodes(), reason);
                replica.stop().await.map_err(anyhow::Error::msg)?;
                records.exited_nodes.lock().push(machine);
                return Ok(());
            }
            () = stop.cancelled() => return replica.stop().await.map_err(anyhow::Error::msg),
        };
        // `abandon` would leave the lock to the kernel, and no simulated exit releases that.
        drop(replica);
        // Only the panic of the resolver is injected.
        if reason.contains("panicked at testing/nbd-sim-services/src/host.rs") {
            return Ok(());
        }
        records.releases.lock().excuse(&records.scenario, machine, anyhow::Error::msg(reason))
    }

    /// A founder reads `cluster.toml`. All other nodes join through the founders.
    async fn node_config(
        &self,
        scenario: &Scenario,
        machine: usize,
        disk: &MemoryDisk,
        tuning: Tuning,
    ) -> anyhow::Result<nbd_replica::Config> {
        let (host, site) = (format!("n{machine}"), scenario.sites.get(machine - 1));
        let room = site.map(|site| site.room).filter(|room| *room != Room::SmallDisk);
        // Health counts a node with so little room as degraded.
        let room = room.filter(|_| scenario.profile != Profile::Life);
        let capacity = room.map(|room| format!("{}MiB", room.mebibytes()).parse()).transpose()?;
        let capacity = capacity.unwrap_or(tuning.capacity);
        let tuning = Tuning { capacity, ..tuning };
        let setup = self.setups.get(&machine).cloned().or_else(|| {
            let join = self.cluster.nodes().iter().map(|it| it.addresses.grpc.clone()).collect();
            (machine > scenario.founders()).then(|| Setup::Joined {
                name: host.clone(),
                port: GRPC,
                join,
            })
        });
        let joining = async |name: String, host, ports, addresses, tuning| {
            let join = Join { addresses, ..Join::default() };
            let settings =
                JoinSettings { join, node: Some(name.parse()?), advertise: Some(host), ports };
            let disk = Arc::new(disk.clone());
            let config =
                nbd_replica::Config::joining(settings, Some(disk), "/".into(), tuning, None);
            anyhow::Ok(config.await?)
        };
        let config = match setup {
            None => {
                nbd_replica::Config::new(self.cluster.clone(), host.parse()?, "/".into(), tuning)?
            }
            Some(Setup::Stranger { port }) => nbd_replica::Config::new(
                other_cluster(machine, port)?,
                host.parse()?,
                "/".into(),
                tuning,
            )?,
            Some(Setup::Joined { name, port, join }) => {
                let address = endpoint(machine, GRPC).ip().to_string();
                let host = if scenario.host_names { host } else { address };
                joining(name, host, [NBD, port, HTTP], join, tuning).await?
            }
            Some(Setup::Disk { name, join }) => {
                joining(name, SHARED_HOST.to_owned(), disk_ports(machine), join, tuning).await?
            }
        };
        Ok(config.with_zone(site.map(|site| site.zone.to_string().parse()).transpose()?))
    }

    /// Runs a load balancer until `stop` is cancelled or a successor has taken over. Cancels
    /// `started` when the load balancer accepts connections.
    pub(crate) async fn balancer(
        self,
        machine: usize,
        level_max: FormatLevel,
        records: Arc<Records>,
        started: CancellationToken,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        let balancer = tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            balancer = self.start_balancer(machine, level_max, &records) => balancer?,
        };
        started.cancel();
        stop.run_until_cancelled(balancer.replaced()).await;
        balancer.stop().await;
        Ok(())
    }

    /// A successor that reaches no node must refuse the takeover, and overlapping faults can hide
    /// all nodes. The operator then tries again. After the faults, a refusal is a violation.
    async fn start_balancer(
        &self,
        machine: usize,
        level_max: FormatLevel,
        records: &Records,
    ) -> anyhow::Result<LoadBalancer> {
        loop {
            let has_faults = records.scenario.faults.contains(&Fault::Takeover)
                && !records.work_ended.is_cancelled();
            let config = self.balancer_config(machine)?.with_level_max(level_max);
            match LoadBalancer::start(config, self.metrics.clone()).await {
                Err(nbd_lb::StartError::Takeover(TakeoverError::NoNode)) if has_faults => {
                    info!("the successor reaches no node: starting another one");
                }
                started => return Ok(started?),
            }
        }
    }

    /// Starts a load balancer, and returns as soon as it has taken over from the running one.
    pub(crate) async fn take_over(self, machine: usize) -> anyhow::Result<()> {
        LoadBalancer::start(self.balancer_config(machine)?, self.metrics).await?;
        Ok(())
    }

    fn state_dir(&self, machine: usize) -> Option<PathBuf> {
        self.saves_maps.then(|| self.sockets.path().join(format!("state-{machine}")))
    }

    fn balancer_config(&self, machine: usize) -> anyhow::Result<nbd_lb::Config> {
        let mut args = nbd_lb::Args::try_parse_from([
            "nbd-lb",
            &format!("--name=lb{machine}"),
            &format!("--nbd={}", endpoint(machine, NBD)),
            &format!("--http={}", endpoint(machine, HTTP)),
            &format!("--takeover={}/{machine}", self.sockets.path().display()),
            &format!("--drain-deadline={}s", self.drain_deadline / SECOND),
            "--request-bytes-max=64MiB",
            if self.splice { "--mode=splice" } else { "--mode=replay" },
        ])?;
        args.state_dir = self.state_dir(machine);
        Ok(nbd_lb::Config::new(self.cluster.clone(), args)?.with_traces(self.traces.clone()))
    }

    /// Runs the control API until `stop` is cancelled.
    pub(crate) async fn control(
        self,
        machine: usize,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        let http = format!("--http={}", endpoint(machine, HTTP));
        let mut args = nbd_control::Args::try_parse_from(["nbd-control", &http])?;
        args.state_dir = self.state_dir(machine);
        let config = nbd_control::Config::new(self.cluster.clone(), args)?;
        self.run_control(config, stop).await
    }

    /// Runs a control API that has the sealing key, and thus takes on jobs and restores.
    pub(crate) async fn runner(
        self,
        machine: usize,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        let http = format!("--http={}", endpoint(machine, jobs::RUNNER_PORT));
        let mut args = nbd_control::Args::try_parse_from(["nbd-control", &http])?;
        args.state_dir = Some(self.directory().join(format!("runner-{machine}")));
        args.sealing_key = Some(self.directory().join("sealing.key"));
        let mut config = nbd_control::Config::new(self.cluster.clone(), args)?;
        config.instance = rand::random();
        self.run_control(config, stop).await
    }

    async fn run_control(
        self,
        mut config: nbd_control::Config,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        config.records_events = self.has_history;
        let control = ControlApi::start(config, self.metrics).await?;
        stop.cancelled().await;
        control.stop().await;
        Ok(())
    }

    /// A directory that all machines share.
    pub(crate) fn directory(&self) -> &Path {
        self.sockets.path()
    }
}

/// Accepts a failed start if faults explain it. A supervisor restarts a node that could not join.
fn excuse_start(records: &Records, machine: usize, error: anyhow::Error) -> anyhow::Result<()> {
    let cannot_join = matches!(
        error.downcast_ref(),
        Some(
            StartError::Refused(_)
                | StartError::NotAdmitted(_)
                | StartError::Join(JoinError::Unreachable(..) | JoinError::NoMap(_))
        )
    );
    if !cannot_join || records.scenario.has_single_fault() {
        return records.releases.lock().excuse(&records.scenario, machine, error);
    }
    info!(%error, "node exits");
    records.unjoined_nodes.lock().push(machine);
    Ok(())
}

/// The content of `cluster.toml`, after the node `moved` has changed its address.
fn cluster_config(scenario: &Scenario, moved: Option<usize>) -> anyhow::Result<ClusterConfig> {
    let mut text = format!("name = '{CLUSTER}'\n");
    for machine in 1..=scenario.founders() {
        writeln!(text, "[[nodes]]\nname = 'n{machine}'")?;
        let grpc = if moved == Some(machine) { GRPC_MOVED } else { GRPC };
        for (key, port) in [("nbd", NBD), ("grpc", grpc), ("http", HTTP)] {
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
        if scenario.preferred_leaders {
            writeln!(text, "preferred_leaders = {:?}", [&replicas[2], &replicas[1]])?;
        }
    }
    writeln!(text, "[volumes]\ndefault_size = '{}'", VOLUME_SECTORS * SECTOR_BYTES)?;
    Ok(ClusterConfig::from_toml(&text, Path::new("cluster.toml"))?)
}

/// A cluster of one node. Only its ID tells it from the real one.
fn other_cluster(machine: usize, port: u16) -> anyhow::Result<ClusterConfig> {
    let [nbd, grpc, http] = [NBD, port, HTTP].map(|port| endpoint(machine, port));
    let text = format!(
        "name = '{CLUSTER}'\n[[shards]]\nreplicas = ['n{machine}']\n[[nodes]]\n\
         name = 'n{machine}'\nnbd = '{nbd}'\ngrpc = '{grpc}'\nhttp = '{http}'\n"
    );
    Ok(ClusterConfig::from_toml(&text, Path::new("cluster.toml"))?)
}
