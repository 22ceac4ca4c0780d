//! Whether the cluster still counts on this machine.

use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use nbd_api_client::{Client, Error, requests};
use nbd_ca::Addresses;
use nbd_model::ClusterMap;
use nbd_rpc::OwnRole;
use nbd_service::tls::Tls;
use nbd_tls::Reason;

use super::layout::Layout;
use super::machine::Machine;
use super::node::Node;
use super::progress::{Progress, Stage};
use crate::failure::Failure;

const TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    /// The cluster has a node of the machine, or nothing says otherwise.
    Member,
    /// The cluster has no other machine.
    Alone,
    /// The node has never entered the cluster, but it may have got certificates.
    Unregistered,
    /// The cluster tells this machine nothing any more. It may have removed the node, but a shard
    /// may also wait for the node's data.
    Revoked,
    /// The cluster has removed all nodes of the machine.
    Out,
}

/// The node may have been off for long, so this also asks the cluster.
pub(super) fn of(
    layout: &Layout,
    machine: &Machine,
    progress: &Progress,
) -> Result<Standing, Failure> {
    let is_unfinished = progress.stage < Stage::Configured;
    if is_unfinished && progress.is_founder() {
        // No service of this cluster has ever run.
        return Ok(Standing::Out);
    }
    let stored = machine.stored_map();
    let asked = ask_nodes(layout, machine, progress, stored.as_ref())?;
    let map = stored.into_iter().chain(asked).max_by_key(|map| map.version);
    let is_own = |node| progress.has_disk(node);
    let has_left = |map: &ClusterMap| {
        machine.nodes().iter().all(|node| node.is_removed(map))
            && !map.nodes.keys().any(|node| progress.has_disk(node))
    };
    Ok(match &map {
        Some(map) if !is_unfinished && has_left(map) => Standing::Out,
        _ if is_revoked(layout, machine, &[]) => Standing::Revoked,
        Some(map) if map.nodes.keys().all(is_own) => Standing::Alone,
        Some(map) if map.nodes.keys().any(is_own) => Standing::Member,
        _ if is_unfinished => Standing::Unregistered,
        _ => Standing::Member,
    })
}

/// Whether the certificates of all nodes are known to be revoked. A revoked machine learns no news,
/// so this presents them to the known control APIs, and to the `further` ones.
pub(super) fn is_revoked(layout: &Layout, machine: &Machine, further: &[String]) -> bool {
    machine.nodes().iter().all(|node| is_node_revoked(layout, node, further))
}

fn is_node_revoked(layout: &Layout, node: &Node, further: &[String]) -> bool {
    let Ok(tls) = Tls::open(&node.tls(layout)) else { return false };
    if tls.certificate().is_some_and(|own| tls.is_revoked(&own)) {
        return true;
    }
    // No other machine may be left to ask.
    let control = Tls::open(&layout.tls().join(nbd_ca::CONTROL)).ok();
    if nbd_control::Removal::load(control, Some(&layout.service_state("control"))).is_known() {
        return true;
    }
    let known = Addresses::load(&layout.tls().join(nbd_ca::ROOT)).unwrap_or_default().api;
    thread::scope(|scope| {
        let addresses = known.iter().chain(further);
        let calls =
            Vec::from_iter(addresses.map(|it| scope.spawn(|| refuses_as_revoked(it, &tls))));
        calls.into_iter().any(|call| call.join().unwrap_or(false))
    })
}

fn refuses_as_revoked(address: &str, tls: &Tls) -> bool {
    let Ok(server) = format!("https://{address}").parse() else { return false };
    let client = Client::with_tls(server, Some(tls.clone())).with_timeout(TIMEOUT);
    let Err(Error::Transport(lost)) = client.send(&requests::addresses()) else { return false };
    lost.tls_refusal().is_some_and(|it| it.by_peer && it.reason == Reason::Revoked)
}

/// The newest map of the nodes that answer.
fn ask_nodes(
    layout: &Layout,
    machine: &Machine,
    progress: &Progress,
    stored: Option<&ClusterMap>,
) -> Result<Option<ClusterMap>, Failure> {
    // The cluster does not answer a removed disk.
    let staying =
        machine.nodes().into_iter().find(|it| !stored.is_some_and(|map| it.is_removed(map)));
    let node = staying.unwrap_or_else(|| machine.main_node());
    let Ok(tls) = Tls::open(&node.tls(layout)) else { return Ok(None) };
    let nodes = stored.iter().flat_map(|map| map.nodes.values());
    let join = progress.join(&Vec::from_iter(nodes.map(|it| it.addresses.grpc.clone())))?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.context("start the runtime")?;
    let found = runtime.block_on(join.ask(Some(tls), OwnRole::Node(node.id()?)));
    Ok(found.ok().map(|found| found.map))
}
