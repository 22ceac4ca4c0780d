//! Runs the node once in this process, to form the cluster or to register in it.
//!
//! Only this start creates a data directory. So no service ever has a setting with which it would
//! form a cluster, or fill the root disk in place of a missing one.

use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use clap::{CommandFactory as _, Parser as _};
use nbd_map::JoinError;
use nbd_model::{ClusterId, ClusterName, Zone};
use nbd_replica::{Config, JoinSettings, Replica, StartError, Tuning};
use nbd_rpc::v1::map_client::MapClient;
use nbd_rpc::{Channels, OwnRole, Security, v1};
use nbd_service::telemetry::PrometheusHandle;
use nbd_service::tls::Tls;
use nbd_service::{
    ClusterConfig, HostPort, NodeAddresses, NodeConfig, VolumePolicy, program, telemetry,
};
use tokio::time::{Instant, sleep, timeout};

use super::layout::Layout;
use super::machine::Machine;
use super::node::Node;
use super::progress::Progress;
use super::{disks, files, settings};
use crate::data_dir::{followed_map, stored_map};
use crate::failure::{CONFLICT, FAILED, Failure, NOT_ALLOWED, UNAVAILABLE};

/// The copies of each shard in a new cluster.
pub(super) const REPLICAS: u8 = 3;

/// A day is enough to notice a wrong deletion.
const KEEP_DELETED_MS: u64 = 24 * 3600 * 1000;

/// A single node needs about a second, unless its disk is very slow.
const FORM_TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Forms a cluster of one shard on this node. Returns its ID.
pub(super) fn form(
    layout: &Layout,
    machine: &Machine,
    name: &ClusterName,
) -> Result<ClusterId, Failure> {
    let node = &machine.main_node();
    run(layout, node, async {
        if let Some(id) = formed_id(node) {
            return Ok(id);
        }
        let me = node.id()?;
        let [nbd, grpc, http] = node.addresses().map(|it| it.parse::<HostPort>());
        let addresses = NodeAddresses { nbd: nbd?, grpc: grpc?, http: http? };
        let nodes = vec![NodeConfig::new(me.clone(), addresses)];
        let volumes = VolumePolicy { auto_create: false, ..VolumePolicy::default() };
        let cluster = ClusterConfig::new(name.clone(), nodes, vec![vec![me.clone()]], volumes)?;
        let config = Config::new(cluster, me, node.data_dir.clone(), tuning(layout, node)?)?;
        let tls = Tls::open(&node.tls(layout))?;
        let replica = start(config.with_tls(Some(tls)), machine, node).await?;
        let id = set_defaults(layout, node, name).await;
        replica.stop().await.map_err(|reason| anyhow!(reason))?;
        id
    })
}

/// Registers `node`, unless its data directory is that of a member.
pub(super) fn register(
    layout: &Layout,
    machine: &Machine,
    node: &Node,
    progress: &Progress,
) -> Result<(), Failure> {
    run(layout, node, async {
        // The nodes that this machine has met at its join may be gone by now.
        let mut contacts = Vec::from_iter(machine.nodes().iter().map(Node::grpc));
        contacts.retain(|address| *address != node.grpc());
        if !contacts.is_empty() {
            contacts.extend(progress.other_nodes());
        }
        let join = progress.join(&contacts)?;
        let tls = Some(Tls::open(&node.tls(layout))?);
        if stored_map(&node.data_dir).is_some() {
            // A node that was down at its removal does not know of it.
            let found = join.ask(tls, OwnRole::Node(node.id()?)).await;
            return Ok(found.map_or(Ok(()), |found| node.check_not_removed(&found.map))?);
        }
        let advertise = Some(node.host.clone());
        let settings = JoinSettings { join, node: Some(node.id()?), advertise, ports: node.ports };
        let (data_dir, tuning) = (node.data_dir.clone(), tuning(layout, node)?);
        let config = Config::joining(settings, None, data_dir, tuning, tls).await;
        let replica = start(config.map_err(|error| explain(error, node))?, machine, node).await?;
        replica.stop().await.map_err(|reason| anyhow!(reason))
    })
}

/// Like [`register`], for the first disk, and for each further one that has its data.
pub(super) fn register_all(
    layout: &Layout,
    machine: &Machine,
    progress: &Progress,
) -> Result<(), Failure> {
    disks::certify_all(layout, machine)?;
    machine.present_nodes().iter().try_for_each(|node| register(layout, machine, node, progress))
}

/// Runs `work`, and gives the files that the node has written to the user of the services.
fn run<T>(
    layout: &Layout,
    node: &Node,
    work: impl Future<Output = Result<T>>,
) -> Result<T, Failure> {
    files::create_directory(&node.data_dir, 0o700)?;
    let runtime = program::runtime().build().context("start the threads of the node")?;
    let result = runtime.block_on(work);
    // This closes the last sockets and files, which the service is about to open.
    drop(runtime);
    if let Some(account) = layout.account()? {
        account.take(&node.data_dir)?;
        account.take(&node.tls(layout))?;
    }
    Ok(result?)
}

async fn start(config: Config, machine: &Machine, node: &Node) -> Result<Replica> {
    // A process can install only one recorder.
    static METRICS: OnceLock<PrometheusHandle> = OnceLock::new();
    let metrics = METRICS.get().cloned().map_or_else(telemetry::metrics_recorder, Ok)?;
    let zone = machine.zone.as_deref().map(str::parse::<Zone>).transpose()?;
    let started = Replica::start(config.with_zone(zone), METRICS.get_or_init(|| metrics).clone());
    Ok(started.await.map_err(|error| explain(error, node))?)
}

/// The tuning that the service will have, because the first start fixes the size of log files.
fn tuning(layout: &Layout, node: &Node) -> Result<Tuning, Failure> {
    let variables = settings::variables(layout, &["replica", &node.name])?;
    let command = Tuning::command();
    let flags = command.get_arguments().filter_map(|flag| {
        let wanted = flag.get_env()?.to_str()?;
        let (_, value) = variables.iter().rfind(|(name, _)| name == wanted)?;
        Some(format!("--{}={value}", flag.get_long()?))
    });
    Tuning::try_parse_from(["nbd-replica".to_owned()].into_iter().chain(flags))
        .map_err(|error| Failure::usage(format!("a variable of the node is invalid: {error}")))
}

/// The cluster's ID, once the node has stored a map with which it can start alone.
fn formed_id(node: &Node) -> Option<ClusterId> {
    followed_map(&node.data_dir).filter(|map| map.replicas == REPLICAS)?.cluster
}

/// Changes the settings as the control API would.
async fn set_defaults(layout: &Layout, node: &Node, name: &ClusterName) -> Result<ClusterId> {
    let tls = Tls::open(&layout.tls().join(nbd_ca::CONTROL))?;
    let channels = Channels::new(&Security::new(Some(tls), name, OwnRole::Control));
    let mut client = MapClient::new(channels.to(None, &node.grpc())?);
    let (began, mut obstacle) = (Instant::now(), "the node has stored no map".to_owned());
    while began.elapsed() < FORM_TIMEOUT {
        if let Some(id) = formed_id(node) {
            return Ok(id);
        }
        if let Some(id) = stored_map(&node.data_dir).and_then(|map| map.cluster) {
            let request = v1::SetClusterRequest {
                to: Some(v1::ShardAddress {
                    cluster: format!("{name}/{id}"),
                    ..Default::default()
                }),
                placement: v1::Placement::Auto.into(),
                keep_deleted_ms: Some(KEEP_DELETED_MS),
                replicas: Some(REPLICAS.into()),
                ..Default::default()
            };
            if let Ok(Err(status)) = timeout(FORM_TIMEOUT, client.set_cluster(request)).await {
                obstacle = nbd_rpc::reason(&status);
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    bail!("the cluster has not formed: {obstacle}; repeat this command")
}

fn explain(error: StartError, node: &Node) -> Failure {
    let code = match &error {
        StartError::Config(_) => nbd_service::exit::USAGE,
        StartError::Join(JoinError::Denied(..)) => NOT_ALLOWED,
        StartError::Listen(_) | StartError::Join(JoinError::OtherCluster(..)) => CONFLICT,
        StartError::NotAdmitted(_) => CONFLICT,
        StartError::Refused(_) | StartError::Join(_) => UNAVAILABLE,
        _ => FAILED,
    };
    let failure = Failure::with_code(code, &error.into());
    if code != UNAVAILABLE {
        return failure;
    }
    let [_, grpc, _] = node.ports;
    failure.hint(format!(
        "open TCP port {grpc} between the machines, check `nbdctl health`, and repeat this command"
    ))
}
