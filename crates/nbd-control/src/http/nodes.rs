//! Handlers for `/nodes` and `/cluster/ok-to-stop`.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use nbd_api::{Node, NodeDiagnostics, NodeState, Operation, PREFIX, Page, StopCheck, WriteStage};
use nbd_health::cluster::CallError;
use nbd_health::operations::OperationId;
use nbd_health::overview::Overview;
use nbd_model::{EventKind, NodeName, ShardId};
use nbd_rpc::v1::{self, Event};

use super::input::{Params, Segments};
use super::location::{percent_encode, with_location};
use crate::service::problem::ErrorResponse;
use crate::service::scope::Scope;
use crate::service::state::Api;

pub(super) fn unknown(node: &str) -> ErrorResponse {
    ErrorResponse::not_found(format!("there is no node {node:?}"))
}

/// List nodes
///
/// Lists all configured nodes and all nodes that host replicas.
#[utoipa::path(
    get, path = "/nodes", tag = "nodes", operation_id = "listNodes",
    responses((status = 200, description = "All nodes.", body = Page<Node>))
)]
pub(super) async fn list(
    State(api): State<Arc<Api>>,
    params: Params,
) -> Result<Json<Page<Node>>, ErrorResponse> {
    params.none()?;
    Ok(Json(page(&api, &Overview::of_all(&api.cluster, api.list_deadline()).await).await))
}

pub(super) async fn page(api: &Api, overview: &Overview) -> Page<Node> {
    let names = overview.nodes_by_machine().into_iter();
    let mut items = Vec::from_iter(names.filter_map(|name| overview.node(name)));
    super::events::add_down_times(api, &mut items).await;
    Page { items, next: None, missing_shards: overview.missing() }
}

/// Show a node
///
/// The name of a machine means the first disk that it has.
#[utoipa::path(
    get, path = "/nodes/{node}", tag = "nodes", operation_id = "getNode",
    params(("node" = String, Path, description = "The node's name.")),
    responses((status = 200, description = "The node.", body = Node))
)]
pub(super) async fn get(
    State(api): State<Arc<Api>>,
    Segments(node): Segments<String>,
    params: Params,
) -> Result<Json<Node>, ErrorResponse> {
    params.none()?;
    let overview = Overview::of_all(&api.cluster, api.list_deadline()).await;
    let name = overview.nodes_named(&node).first().copied();
    let found = page(&api, &overview).await.items.into_iter().find(|it| Some(&*it.node) == name);
    found.map(Json).ok_or_else(|| unknown(&node))
}

/// Show a node's diagnostics
///
/// Returns the effective settings, the metrics and the latest log lines. Needs no majority. Returns
/// 503 if the node does not answer, or runs a release without diagnostics.
#[utoipa::path(
    get, path = "/nodes/{node}/diagnostics", tag = "nodes", operation_id = "getNodeDiagnostics",
    params(("node" = String, Path, description = "The node's name.")),
    responses((status = 200, description = "The diagnostics.", body = NodeDiagnostics))
)]
pub(super) async fn diagnostics(
    State(api): State<Arc<Api>>,
    Segments(node): Segments<String>,
    params: Params,
) -> Result<Json<NodeDiagnostics>, ErrorResponse> {
    params.none()?;
    let cluster = &api.cluster;
    let grpc = match cluster.configured_address(&node) {
        Some(grpc) => grpc,
        None => {
            let shards = Overview::of_all_shards(cluster, api.list_deadline()).await;
            shards.addresses(cluster).remove(&node).ok_or_else(|| unknown(&node))?
        }
    };
    let why = match cluster.diagnostics(&node, &grpc).await {
        Ok(v1::GetDiagnosticsReply { node: name, settings, metrics, log }) if name == node => {
            return Ok(Json(NodeDiagnostics {
                stages: stages(&metrics),
                node,
                settings,
                metrics,
                log,
            }));
        }
        Ok(other) => format!("node {} answers there", other.node),
        Err(why) => why,
    };
    Err(ErrorResponse::unavailable(format!("no diagnostics from node {node} at {grpc}: {why}")))
}

/// Reads the stages of writes from the text of a node's metrics.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the casts saturate")]
fn stages(metrics: &str) -> Vec<WriteStage> {
    let lines =
        Vec::from_iter(metrics.lines().filter_map(|it| it.strip_prefix("request_stage_seconds_")));
    let stage = |stage: &str| {
        let label = format!("stage=\"{stage}\"");
        let [sum, count] = ["sum", "count"].map(|series| {
            let own = lines.iter().filter(|line| line.starts_with(series) && line.contains(&label));
            own.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum::<f64>()
        });
        let mean_us = (sum * 1e6 / count).round() as u64;
        (count > 0.0).then(|| WriteStage { stage: stage.to_owned(), count: count as u64, mean_us })
    };
    ["queue", "append", "fsync", "replicate", "commit", "apply", "reply"]
        .into_iter()
        .filter_map(stage)
        .collect()
}

/// Check whether nodes can be stopped
///
/// Stopping is safe if every shard keeps a majority of healthy, caught-up voters without these
/// nodes. The name of a machine means all its nodes. Returns 200 for both results. The check
/// changes and reserves nothing.
#[utoipa::path(
    get, path = "/cluster/ok-to-stop", tag = "nodes", operation_id = "checkStop",
    params(("node" = Vec<String>, Query, min_items = 1,
        description = "A node's name. Repeat for nodes that stop together.")),
    responses((status = 200, description = "The result.", body = StopCheck))
)]
pub(super) async fn check_stop(
    State(api): State<Arc<Api>>,
    params: Params,
) -> Result<Json<StopCheck>, ErrorResponse> {
    params.only(&[], &["node"])?;
    let nodes: BTreeSet<&str> = params.all("node").collect();
    if nodes.is_empty() {
        return Err(ErrorResponse::malformed("node", "is required"));
    }
    let overview = Overview::of_all(&api.cluster, api.list_deadline()).await;
    // A misspelled name must not pass as a node that hosts nothing.
    if let Some(name) = nodes.iter().find(|name| overview.nodes_named(name).is_empty()) {
        return Err(unknown(name));
    }
    let nodes = nodes.iter().flat_map(|name| overview.nodes_named(name));
    Ok(Json(overview.check_stop(&nodes.collect())))
}

/// Cordons the nodes in each shard that they host or may get, or in all shards if they host none.
async fn set_cordon(api: &Api, name: &str) -> Result<(), ErrorResponse> {
    let before = Overview::of_all(&api.cluster, api.list_deadline()).await;
    let nodes = before.nodes_named(name);
    if nodes.is_empty() {
        return Err(unknown(name));
    }
    let hosted = Vec::from_iter(nodes.iter().flat_map(|node| before.shards_of(node)));
    // Any shard may move to the node. One that is down elsewhere must not prevent a drain.
    let may_come = |reply: &Result<_, _>| reply.is_ok() && before.followed_map().is_some();
    let others = before
        .shards
        .iter()
        .filter(|(shard, reply)| !hosted.is_empty() && !hosted.contains(shard) && !may_come(reply));
    record_cordon(api, &Vec::from_iter(others.map(|(shard, _)| *shard)), &nodes, true).await
}

/// Uncordons the node in all shards, because a shard keeps the cordon of a node that has left it.
pub(super) async fn clear_cordon(api: &Scope, node: &str) -> Result<(), ErrorResponse> {
    let before = Overview::of_all(&api.cluster, api.list_deadline()).await;
    // A cordon may be all that remains of a node, and an unreachable shard may have one.
    let may_be_cordoned = before.is_cordoned_somewhere(node)
        || (!before.missing().is_empty() && node.parse::<NodeName>().is_ok());
    let mut nodes = before.nodes_named(node);
    if may_be_cordoned && !nodes.contains(&node) {
        nodes.push(node);
    }
    if nodes.is_empty() {
        return Err(unknown(node));
    }
    record_cordon(api, &[], &nodes, false).await?;
    api.record(
        Event::of(EventKind::NodeUncordoned, format!("uncordoned node {node}")).of_node(node),
    );
    Ok(())
}

/// Records in the log of each shard whether the nodes are cordoned, except in the `skipped` ones.
async fn record_cordon(
    api: &Api,
    skipped: &[ShardId],
    nodes: &[&str],
    cordoned: bool,
) -> Result<(), ErrorResponse> {
    let time = api.cluster.deadline();
    let replies = api.cluster.ask_all(|cluster, route| {
        let due = nodes.iter().filter(|_| !skipped.contains(&route.shard));
        let due = Vec::from_iter(due.map(|node| (*node).to_owned()));
        async move {
            for node in due {
                let request = v1::CordonNodeRequest { target: None, node, cordoned };
                cluster.cordon_node(route.clone(), time, request).await?;
            }
            Ok(())
        }
    });
    let mut done = Vec::new();
    let mut failed = None;
    for (shard, answer) in replies.await {
        match answer {
            Ok(()) if skipped.contains(&shard) => {}
            Ok(()) => done.push(shard.to_string()),
            Err(error) => failed = failed.or(Some(error)),
        }
    }
    match failed {
        None => Ok(()),
        Some(CallError::Unavailable { shard, reason }) => {
            let done = if done.is_empty() { "none".to_owned() } else { done.join(", ") };
            let detail = format!(
                "shard {shard} does not answer: {reason}. Done for shards: {done}. Ask again"
            );
            Err(ErrorResponse::unavailable(detail))
        }
        Some(error) => Err(error.into()),
    }
}

/// Cordon a node
///
/// A cordoned node leads a shard only if no other node can, and gets no new replicas. The node does
/// not need to be up. The name of a machine means all its nodes.
#[utoipa::path(
    post, path = "/nodes/{node}/cordon", tag = "nodes", operation_id = "cordonNode",
    params(("node" = String, Path, description = "The node's name.")),
    responses((status = 200, description = "The node.", body = Node))
)]
pub(super) async fn cordon(
    api: Scope,
    Segments(node): Segments<String>,
    params: Params,
) -> Result<Json<Node>, ErrorResponse> {
    params.none()?;
    set_cordon(&api, &node).await?;
    api.record(Event::of(EventKind::NodeCordoned, format!("cordoned node {node}")).of_node(&node));
    get(State(Arc::clone(&api)), Segments(node), params).await
}

/// Uncordon a node
///
/// Clears the cordon in all shards, including those that the node has left.
#[utoipa::path(
    post, path = "/nodes/{node}/uncordon", tag = "nodes", operation_id = "uncordonNode",
    params(("node" = String, Path, description = "The node's name.")),
    responses((status = 200, description = "The node.", body = Node))
)]
pub(super) async fn uncordon(
    api: Scope,
    Segments(node): Segments<String>,
    params: Params,
) -> Result<Json<Node>, ErrorResponse> {
    params.none()?;
    clear_cordon(&api, &node).await?;
    let overview = Overview::of_all(&api.cluster, api.list_deadline()).await;
    let first = overview.nodes_named(&node).first().and_then(|name| overview.node(name));
    Ok(Json(first.unwrap_or_else(|| former_node(node))))
}

/// Describes a node whose address the cluster no longer knows.
fn former_node(node: String) -> Node {
    Node {
        node,
        state: NodeState::Down,
        reason: Some("the node is not configured and hosts no replica".to_owned()),
        cordoned: false,
        version: None,
        started: None,
        disk: None,
        disk_free: None,
        writable: None,
        grpc: String::new(),
        shards: Vec::new(),
        zone: None,
        leaving: false,
        fill_percent: None,
        down_since: None,
        encrypted: None,
        machine: None,
    }
}

/// Drain a node
///
/// Cordons the node and moves the leadership of its shards to other nodes. The node keeps its
/// replicas. Stopping it then causes no failover. `/cluster/ok-to-stop` tells whether its shards
/// keep their majorities. The name of a machine means all its nodes.
#[utoipa::path(
    post, path = "/nodes/{node}/drain", tag = "nodes", operation_id = "drainNode",
    params(("node" = String, Path, description = "The node's name.")),
    responses((status = 202, description = "The operation has started.", body = Operation,
        headers(("Location" = String, description = "The operation's URL."))))
)]
pub(super) async fn drain(
    api: Scope,
    Segments(node): Segments<String>,
    params: Params,
) -> Result<Response, ErrorResponse> {
    params.none()?;
    set_cordon(&api, &node).await?;
    let overview = Overview::of_all(&api.cluster, api.list_deadline()).await;
    api.record(
        Event::of(EventKind::NodeCordoned, format!("began to drain node {node}")).of_node(&node),
    );
    let id = OperationId::Drain { node: node.clone() };
    let operation = overview.operation(&id)?.ok_or_else(|| unknown(&node))?;
    let location = format!("{PREFIX}/operations/{}", percent_encode(&operation.id));
    Ok(with_location(StatusCode::ACCEPTED, location, operation))
}
