//! Handlers for the plan, and for the changes of the cluster map.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use nbd_api::{
    ClusterSettings, Node, Operation, PREFIX, Placement, Plan, UpdateCluster, UpdateNode,
};
use nbd_health::cluster::CallError;
use nbd_health::cluster::map::MAP_SHARD;
use nbd_health::operations::OperationId;
use nbd_health::overview::Machines;
use nbd_health::overview::placement::{fetch_plan, volume_policy};
use nbd_model::cluster_map::{COPY_RATE_MIN, REPLICAS_MAX};
use nbd_model::{ClusterMap, EventKind, MapNode, NodeName, ObstacleKind, Zone};
use nbd_rpc::v1::{self, Event};
use nbd_service::{ByteSize, HumanDuration};
use tokio::time::{sleep, timeout};

use super::input::{Body, Fields, Params, Segments};
use super::location::with_location;
use super::nodes::{self, unknown};
use crate::background::health;
use crate::limits::REPLACE_AFTER_SECONDS;
use crate::service::operations::fetch_operation;
use crate::service::problem::ErrorResponse;
use crate::service::scope::Scope;
use crate::service::state::Api;

/// A new planner needs up to 12 s for the reports with which it checks a removal.
const PLANNER_WAIT: Duration = Duration::from_secs(15);

const PLANNER_POLL: Duration = Duration::from_millis(250);

/// Show the plan
///
/// Returns the planner's next actions, and what blocks them. With manual or paused placement, shows
/// what the planner would do. Needs format level 6, and a leader of shard 0.
#[utoipa::path(
    get, path = "/cluster/plan", tag = "cluster", operation_id = "getPlan",
    responses((status = 200, description = "The plan.", body = Plan))
)]
pub(super) async fn plan(
    State(api): State<Arc<Api>>,
    params: Params,
) -> Result<Json<Plan>, ErrorResponse> {
    params.none()?;
    Ok(Json(health::plan(&api).await?))
}

/// Change the settings of the cluster
///
/// Placement never returns to `manual`. Needs format level 6.
#[utoipa::path(
    patch, path = "/cluster", tag = "cluster", operation_id = "updateCluster",
    request_body(content = UpdateCluster, description = "The settings to change."),
    responses((status = 200, description = "The new settings.", body = ClusterSettings))
)]
pub(super) async fn update_cluster(
    api: Scope,
    params: Params,
    Body(mut fields): Body,
) -> Result<Json<ClusterSettings>, ErrorResponse> {
    params.none()?;
    let placement = placement(&mut fields).into();
    let seconds = fields.count("replace_after_seconds", REPLACE_AFTER_SECONDS);
    let keep = fields.count("keep_deleted_seconds", 0..=*REPLACE_AFTER_SECONDS.end());
    let replicas = fields.count("replicas", 0..=REPLICAS_MAX.into());
    let auto_create = fields.optional_flag("auto_create");
    let default_size = fields.size_named("default_size");
    let copy_rate = fields.typed::<u64>("copy_rate", "a number of bytes per second");
    if copy_rate.is_some_and(|rate| (1..COPY_RATE_MIN).contains(&rate)) {
        fields.reject("/copy_rate", "must be at least 1MiB, or 0 for the default");
    }
    fields.finish()?;
    let replace_after_ms = seconds.map_or(0, u64::from) * 1000;
    let keep_deleted_ms = keep.map(|seconds| u64::from(seconds) * 1000);
    let request = v1::SetClusterRequest {
        to: None,
        placement,
        replace_after_ms,
        keep_deleted_ms,
        replicas,
        auto_create,
        default_size,
        copy_rate,
    };
    let deadline = api.deadline();
    let changed = api.cluster.set_cluster(MAP_SHARD, deadline.left(), request).await?;
    let map = api.cluster.await_map(changed.version, deadline.left()).await?;
    // The leader of an earlier release ignores the field.
    if map.version == changed.version && replicas.is_some_and(|it| it != u32::from(map.replicas)) {
        let text = "the setting replicas needs format level 7: run `nbdctl cluster upgrade`";
        return Err(ErrorResponse::conflict(text.to_owned()));
    }
    let is_ignored = auto_create.is_some_and(|it| it != map.policy.auto_create)
        || default_size.is_some_and(|it| it != map.policy.default_size);
    if map.version == changed.version && is_ignored {
        let text = "the leader of shard 0 cannot set auto-create or default-size: upgrade it";
        return Err(ErrorResponse::conflict(text));
    }
    let rate = map.copy_rate.map(u64::from);
    if map.version == changed.version && copy_rate.is_some_and(|it| it != rate.unwrap_or(0)) {
        let text = "the setting copy-rate needs format level 8: run `nbdctl cluster upgrade`";
        return Err(ErrorResponse::conflict(text));
    }
    let rate = rate.map_or_else(|| "its default".to_owned(), |it| ByteSize::new(it).to_string());
    let time = |name, time| format!("{name} to {}", HumanDuration::new(time));
    let changes = [
        (placement != 0).then(|| format!("placement to {}", settings(&map).placement.as_str())),
        seconds.map(|_| time("replace-after", map.replace_after)),
        keep.map(|_| time("keep-deleted", map.keep_deleted)),
        replicas.map(|_| format!("replicas to {}", map.replicas)),
        auto_create.map(|is_on| format!("auto-create to {is_on}")),
        default_size.map(|bytes| format!("default-size to {}", ByteSize::new(bytes))),
        copy_rate.map(|_| format!("copy-rate to {rate}")),
    ];
    let changes = Vec::from_iter(changes.into_iter().flatten());
    if !changes.is_empty() {
        api.record(Event::of(EventKind::ClusterChanged, format!("set {}", changes.join(", "))));
    }
    Ok(Json(settings(&map)))
}

fn placement(fields: &mut Fields) -> v1::Placement {
    match fields.text("placement", 0..=usize::MAX).as_deref() {
        Some("auto") => return v1::Placement::Auto,
        Some("paused") => return v1::Placement::Paused,
        Some(_) => fields.reject("/placement", "must be auto or paused"),
        None => {}
    }
    v1::Placement::Unspecified
}

fn settings(map: &ClusterMap) -> ClusterSettings {
    let placement = match map.placement {
        nbd_model::Placement::Manual => Placement::Manual,
        nbd_model::Placement::Auto => Placement::Auto,
        nbd_model::Placement::Paused => Placement::Paused,
    };
    let (auto_create, default_size) = volume_policy(map).unzip();
    ClusterSettings {
        placement,
        replace_after_seconds: map.replace_after.as_secs(),
        keep_deleted_seconds: map.keep_deleted.as_secs(),
        replicas: map.replicas.into(),
        auto_create,
        default_size,
        copy_rate: map.copy_rate.map(u64::from),
    }
}

/// Change a node's zone
///
/// All nodes of its machine get the zone. With automatic placement, replicas then move until no
/// shard has two voters in one zone. Needs format level 6.
#[utoipa::path(
    patch, path = "/nodes/{node}", tag = "nodes", operation_id = "updateNode",
    params(("node" = String, Path, description = "The node's name.")),
    request_body(content = UpdateNode, description = "The zone."),
    responses((status = 200, description = "The node.", body = Node))
)]
pub(super) async fn update_node(
    api: Scope,
    Segments(node): Segments<String>,
    params: Params,
    Body(mut fields): Body,
) -> Result<Json<Node>, ErrorResponse> {
    params.none()?;
    let zone = fields.text("zone", 0..=usize::MAX);
    if let Some(Err(error)) = zone.as_deref().map(str::parse::<Zone>) {
        fields.reject("/zone", error.to_string());
    }
    let zone = fields.required("zone", zone);
    fields.finish()?;
    let message = format!("put node {node} into zone {zone}");
    let first = mapped_nodes(&api, &node_name(&node)?).remove(0);
    let request = v1::SetNodeRequest { to: None, node: first, zone };
    let deadline = api.deadline();
    let changed = api.cluster.set_node(MAP_SHARD, deadline.left(), request).await?;
    api.cluster.await_map(changed.version, deadline.left()).await?;
    api.record(Event::of(EventKind::NodeChanged, message).of_node(&node));
    nodes::get(State(Arc::clone(&api)), Segments(node), params).await
}

/// Remove a node
///
/// Moves the replicas of a live or dead node to other nodes, and then forgets the node. Fails if
/// placement is manual, or if the other nodes cannot take the replicas.
///
/// The name of a machine means all its nodes, and `disk1.MACHINE` only its first disk. The last
/// disk leaves only with its machine.
#[utoipa::path(
    delete, path = "/nodes/{node}", tag = "nodes", operation_id = "removeNode",
    params(("node" = String, Path, description = "The node's name.")),
    responses((status = 202, description = "The operation has started.", body = Operation,
        headers(("Location" = String, description = "The operation's URL."))))
)]
pub(super) async fn remove_node(
    api: Scope,
    Segments(node): Segments<String>,
    params: Params,
) -> Result<Response, ErrorResponse> {
    params.none()?;
    let node = node_name(&node)?;
    let first = mapped_nodes(&api, &node).remove(0);
    if let Some(map) = api.cluster.followed_map().filter(|map| entry(map, &first).is_some()) {
        check_not_last(&Machines::of(&api.cluster), &map, node.as_str(), &first)?;
        // If the wait ends early, the removal reports the cause.
        let _ = timeout(PLANNER_WAIT, wait_for_planner(&api)).await;
    }
    set_leaving(&api, &node, true).await?;
    api.record(
        Event::of(EventKind::NodeLeaving, format!("began to remove node {node}"))
            .of_node(node.as_str()),
    );
    let id = OperationId::Remove { node }.to_string();
    let (_, operation) = fetch_operation(&api, &id).await?;
    Ok(with_location(StatusCode::ACCEPTED, format!("{PREFIX}/operations/{id}"), operation))
}

/// Each change of the leader of shard 0 starts a new planner, as after the previous removal.
async fn wait_for_planner(api: &Api) {
    let is_starting =
        |plan: Plan| plan.obstacles.iter().any(|it| it.kind.parse() == Ok(ObstacleKind::Starting));
    while fetch_plan(&api.cluster, api.list_deadline()).await.is_ok_and(is_starting) {
        sleep(PLANNER_POLL).await;
    }
}

/// Starts or cancels the removal of a node or a machine.
pub(super) async fn set_leaving(
    api: &Api,
    node: &NodeName,
    is_leaving: bool,
) -> Result<(), CallError> {
    let (mut further_nodes, deadline) = (mapped_nodes(api, node), api.deadline());
    while !further_nodes.is_empty() {
        let node = further_nodes.remove(0);
        let request = v1::RemoveNodeRequest {
            to: None,
            node,
            cancel: !is_leaving,
            further_nodes: further_nodes.clone(),
        };
        let changed = api.cluster.remove_node(MAP_SHARD, deadline.left(), request).await?;
        let map = api.cluster.await_map(changed.version, deadline.left()).await?;
        // The leader of an earlier release takes one node at a time.
        further_nodes
            .retain(|node| entry(&map, node).is_some_and(|it| it.is_leaving != is_leaving));
    }
    Ok(())
}

/// The nodes that `name` means. An unknown name stays, because the leader may have a newer map.
fn mapped_nodes(api: &Api, name: &NodeName) -> Vec<String> {
    let (map, machines) = (api.cluster.map().unwrap_or_default(), Machines::of(&api.cluster));
    let nodes = machines.resolve(name.as_str(), |node| entry(&map, node).is_some());
    if nodes.is_empty() {
        vec![name.to_string()]
    } else {
        nodes.into_iter().map(Into::into).collect()
    }
}

/// Fails if `name` asks for the removal of a disk, but `node` is the last one of its machine.
fn check_not_last(
    machines: &Machines,
    map: &ClusterMap,
    name: &str,
    node: &str,
) -> Result<(), ErrorResponse> {
    let stays = |other: &str| other != node && entry(map, other).is_some_and(|it| !it.is_leaving);
    let is_last = match machines.owner_of(node) {
        Some(machine) if machine == name => false,
        Some(machine) => {
            let mut disks = machines.nodes_of(machine).into_iter();
            !disks.any(|other| stays(other) && machines.owner_of(other).is_some())
        }
        None => {
            let host = node.parse().ok().and_then(|node| map.machine_of(&node));
            name != node && !host.is_some_and(|it| map.nodes_on(it).any(|it| stays(it.as_str())))
        }
    };
    if !is_last || entry(map, node).is_some_and(|it| it.is_leaving) {
        return Ok(());
    }
    let machine = machines.owner_of(node).unwrap_or(node);
    Err(ErrorResponse::conflict(format!(
        "{node} is the last disk of its machine: add another one first, or remove the machine with \
         `nbdctl node remove {machine}`"
    )))
}

fn entry<'a>(map: &'a ClusterMap, node: &str) -> Option<&'a MapNode> {
    map.nodes.get(&node.parse::<NodeName>().ok()?)
}

fn node_name(text: &str) -> Result<NodeName, ErrorResponse> {
    text.parse().map_err(|_| unknown(text))
}
