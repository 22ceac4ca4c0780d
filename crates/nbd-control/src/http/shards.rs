//! Handlers for `/shards`.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use nbd_api::{
    AddMember, GiveUpShard, Operation, PREFIX, Page, ReplaceMember, Shard, TransferLeadership,
};
use nbd_health::cluster::map::MAP_SHARD;
use nbd_health::cluster::{CallError, Cluster, Conflict};
use nbd_health::operations::OperationId;
use nbd_health::overview::{Overview, leader, members, node_of};
use nbd_model::{ClusterMap, EventKind, NodeName, ShardId};
use nbd_rpc::v1::{self, Event};
use nbd_service::HostPort;
use nbd_service::cluster::GRPC_PORT;
use tokio::time::Instant;

use super::input::{self, Body, Fields, OptionalBody, Params, Segments};
use super::location::with_location;
use crate::limits::{GIVE_UP_DEADLINE, NODE_DEADLINE, SHARD_START_MAX, SPLIT_DEADLINE};
use crate::service::problem::{ErrorResponse, incomplete, require_any_shard};
use crate::service::scope::Scope;
use crate::service::state::{Api, Deadline};

/// Poll interval while waiting for a leadership transfer.
const TRANSFER_POLL: Duration = Duration::from_millis(50);

/// Raft drops a transfer that takes too long, or that another one overtakes. Each attempt can pause
/// writes for an election timeout, so attempts are far apart.
const TRANSFER_REPEAT: Duration = Duration::from_secs(2);

/// Maximum length of a node name, in bytes. Its characters are validated separately.
const NODE_NAME_MAX: usize = 64;

/// Fetches the shard's current state.
async fn view(api: &Api, shard: ShardId, deadline: Deadline) -> Result<Json<Shard>, ErrorResponse> {
    let overview = Overview::of(&api.cluster, [shard], deadline.left()).await;
    match overview.shard(shard) {
        Some(Ok(view)) => Ok(Json(view)),
        Some(Err(error)) => Err(error.into()),
        None => Err(ErrorResponse::not_found(format!("there is no shard {shard}"))),
    }
}

/// List shards
///
/// Lists the shards with their replicas.
#[utoipa::path(
    get, path = "/shards", tag = "shards", operation_id = "listShards",
    responses((status = 200, description = "All shards.", body = Page<Shard>))
)]
pub(super) async fn list(
    State(api): State<Arc<Api>>,
    params: Params,
) -> Result<Json<Page<Shard>>, ErrorResponse> {
    params.none()?;
    let overview = Overview::of_all(&api.cluster, api.list_deadline()).await;
    let shards = overview.shards.keys().filter_map(|shard| overview.shard(*shard)?.ok());
    let missing_shards = overview.missing();
    require_any_shard(overview.shards.len(), &missing_shards)?;
    Ok(Json(Page { items: shards.collect(), next: None, missing_shards }))
}

/// Show a shard
#[utoipa::path(
    get, path = "/shards/{shard}", tag = "shards", operation_id = "getShard",
    params(("shard" = u32, Path, description = "The shard's number.")),
    responses((status = 200, description = "The shard.", body = Shard))
)]
pub(super) async fn get(
    State(api): State<Arc<Api>>,
    Segments(shard): Segments<String>,
    params: Params,
) -> Result<Json<Shard>, ErrorResponse> {
    params.none()?;
    view(&api, input::shard(&shard, &api.cluster.shards())?, api.deadline()).await
}

/// Takes the optional `node` field from a request body.
fn node_name(fields: &mut Fields) -> Option<NodeName> {
    let text = fields.text("node", 1..=NODE_NAME_MAX)?;
    match text.parse() {
        Ok(name) => Some(name),
        Err(error) => {
            fields.reject("/node", error.to_string());
            None
        }
    }
}

/// Transfer a shard's leadership
///
/// Clients pause for a few milliseconds. Without a body, the target is the most up-to-date replica
/// on a node that is not cordoned.
#[utoipa::path(
    post, path = "/shards/{shard}/transfer", tag = "shards", operation_id = "transferLeadership",
    params(("shard" = u32, Path, description = "The shard's number.")),
    request_body(content = Option<TransferLeadership>, description = "The transfer target."),
    responses((status = 200, description = "The shard, led by another node.", body = Shard))
)]
pub(super) async fn transfer(
    api: Scope,
    Segments(shard): Segments<String>,
    params: Params,
    OptionalBody(mut fields): OptionalBody,
) -> Result<Json<Shard>, ErrorResponse> {
    params.none()?;
    let shard = input::shard(&shard, &api.cluster.shards())?;
    let node = node_name(&mut fields);
    fields.finish()?;
    let deadline = api.deadline();
    let status = api.cluster.shard(shard, deadline.left()).await?;
    // Choose the target here, so that retries transfer to the same replica.
    let replica = match &node {
        None => best_transfer_target(&status).ok_or_else(|| {
            ErrorResponse::conflict(format!("shard {shard} has no other replica that could lead"))
        })?,
        Some(node) => {
            let Some(replica) = replica_on(&status, node) else {
                let detail = format!("shard {shard} has no replica on node {node}");
                return Err(ErrorResponse::invalid("/node", detail));
            };
            if leader(&status).as_deref() == Some(node.as_str()) {
                return view(&api, shard, deadline).await;
            }
            replica
        }
    };
    let to = nbd_health::overview::member(&status, replica).map_or("", node_of);
    let message = format!("asked {to} to lead shard {shard}");
    api.record(Event::of(EventKind::TransferStarted, message).of_node(to).of_shard(shard));
    let mut sent = None::<Instant>;
    // The call only starts the transfer. Wait until the target leads.
    while !deadline.left().is_zero() {
        if sent.is_none_or(|at| at.elapsed() >= TRANSFER_REPEAT) {
            let request = v1::TransferLeadershipRequest { to: None, replica };
            api.cluster.transfer_leadership(shard, deadline.left(), request).await?;
            sent = Some(Instant::now());
        }
        let status = api.cluster.shard(shard, deadline.left()).await?;
        if status.members.is_some_and(|members| members.leader == replica) {
            return view(&api, shard, deadline).await;
        }
        tokio::time::sleep(TRANSFER_POLL).await;
    }
    let detail = format!("replica {replica} was asked to lead, and has not taken over yet");
    Err(ErrorResponse::unavailable(detail))
}

/// Split a shard
///
/// Gives about half of the shard's bytes to a new shard on the same nodes, and copies nothing. A
/// volume stays together with its snapshots and clones. Clients of the moved volumes pause for a
/// moment. Shards never merge. Fails if placement is manual, or if the shard cannot be split now.
/// A repeated request splits the shard again: after a 503, list the shards first.
#[utoipa::path(
    post, path = "/shards/{shard}/split", tag = "shards", operation_id = "splitShard",
    params(("shard" = u32, Path, description = "The shard's number.")),
    responses((status = 201, description = "The new shard, which has a leader.", body = Shard,
        headers(("Location" = String, description = "The new shard's URL."))))
)]
pub(super) async fn split(
    api: Scope,
    Segments(shard): Segments<String>,
    params: Params,
) -> Result<Response, ErrorResponse> {
    params.none()?;
    let shard = input::shard(&shard, &api.cluster.shards())?;
    // The view of the new shard also asks its nodes.
    let deadline = Deadline(Instant::now() + SPLIT_DEADLINE.saturating_sub(NODE_DEADLINE));
    // This finds the leader, so that the only attempt does not go to a silent node.
    api.cluster.shard(MAP_SHARD, api.cluster.deadline()).await?;
    let request = v1::SplitShardRequest { to: None, shard: shard.0 };
    let time = deadline.left().saturating_sub(SHARD_START_MAX);
    let created = api.cluster.split_shard(MAP_SHARD, time, request).await?.created;
    let origin =
        created.and_then(nbd_rpc::origin_from_wire).ok_or_else(|| incomplete(MAP_SHARD))?;
    api.cluster.learn_split(origin);
    let new = origin.shard;
    api.record(Event::of(EventKind::SplitOrdered, format!("split shard {shard}")).of_shard(shard));
    let done = format!("shard {shard} was split into shard {new}, so do not repeat the request");
    let Json(view) = view(&api, new, deadline).await.map_err(|error| error.after(&done))?;
    Ok(with_location(StatusCode::CREATED, format!("{PREFIX}/shards/{new}"), view))
}

/// Give up a lost shard
///
/// Starts a shard empty that has lost all its disks, so that its names can be used again. A disk
/// that returns keeps its data, but never serves it. Fails if a running node has the data, if
/// placement is manual, or if shard 0 is down too. Needs format level 7.
#[utoipa::path(
    post, path = "/shards/{shard}/give-up", tag = "shards", operation_id = "giveUpShard",
    params(("shard" = u32, Path, description = "The shard's number.")),
    request_body(content = GiveUpShard, description = "The confirmation."),
    responses((status = 200, description = "The empty shard, which has a leader.", body = Shard))
)]
pub(super) async fn give_up(
    api: Scope,
    Segments(shard): Segments<String>,
    params: Params,
    Body(mut fields): Body,
) -> Result<Json<Shard>, ErrorResponse> {
    params.none()?;
    let shard = input::shard(&shard, &api.cluster.shards())?;
    let also_lost = fields.shards("also_lost");
    if !fields.flag("lose_volumes") {
        fields.reject("/lose_volumes", "must be true, to confirm the loss of the shard's volumes");
    }
    fields.finish()?;
    let deadline = Deadline(Instant::now() + GIVE_UP_DEADLINE.saturating_sub(NODE_DEADLINE));
    // The shard may have moved to nodes that only a newer map has.
    api.cluster.maps().ask_all().await;
    let overview = Overview::with_plan(&api.cluster, api.list_deadline()).await;
    let refuse = |why| ErrorResponse::conflict(format!("cannot give up shard {shard}: {why}"));
    let request = v1::GiveUpRequest { also_lost, ..overview.check_give_up(shard).map_err(refuse)? };
    let mut reasons = vec!["no node can host it".to_owned()];
    for node in overview.first_hosts(shard) {
        match api.cluster.give_up(node, shard, deadline.left(), request.clone()).await {
            Ok(()) => {
                let message = format!("gave up the volumes of shard {shard}");
                api.record(
                    Event::of(EventKind::ShardGivenUp, message).of_node(node.0).of_shard(shard),
                );
                let done = format!("shard {shard} begins empty on {}", node.0);
                return await_leader(&api, shard, deadline)
                    .await
                    .map_err(|error| error.after(&done));
            }
            Err(CallError::Conflict { message, conflict: Conflict::LimitReached }) => {
                reasons.push(format!("{}: {message}", node.0));
            }
            Err(error) => return Err(error.into()),
        }
    }
    Err(refuse(reasons.join("; ")))
}

/// Each attempt is short, because it asks only the nodes that the map lists at its start.
async fn await_leader(
    api: &Api,
    shard: ShardId,
    deadline: Deadline,
) -> Result<Json<Shard>, ErrorResponse> {
    while deadline.left() > 2 * NODE_DEADLINE
        && api.cluster.shard(shard, NODE_DEADLINE).await.is_err()
    {
        tokio::time::sleep(TRANSFER_POLL).await;
    }
    view(api, shard, deadline).await
}

/// Chooses a transfer target among the live voters. Prefers nodes that are not cordoned, and then
/// the smallest lag.
fn best_transfer_target(status: &v1::GetShardReply) -> Option<u64> {
    let leader = status.members.as_ref()?.leader;
    let eligible =
        members(status).filter(|member| member.voter && member.active && !member.resyncing);
    let eligible = eligible.filter_map(|member| {
        let id = member.replica.as_ref()?.id;
        let cordoned = status.cordoned.iter().any(|node| node == node_of(member));
        (id != leader).then_some((cordoned, member.lag, id))
    });
    eligible.min().map(|(_, _, id)| id)
}

fn replica_on(status: &v1::GetShardReply, node: &NodeName) -> Option<u64> {
    let on_it = |member: &&v1::Member| node_of(member) == node.as_str();
    members(status).find(on_it)?.replica.as_ref().map(|replica| replica.id)
}

/// Takes the new replica's node from a request body: its name, and its gRPC address if given.
fn new_member(fields: &mut Fields) -> Option<(NodeName, Option<String>)> {
    let node = node_name(fields);
    let _: String = fields.required("node", node.as_ref().map(ToString::to_string));
    let grpc = fields.text("grpc", 1..=300).and_then(|text| match text.parse::<HostPort>() {
        Ok(address) => Some(address.to_string()),
        Err(error) => {
            fields.reject("/grpc", error.to_string());
            None
        }
    });
    Some((node?, grpc))
}

/// The gRPC address of a node: the `given` one, or the one in the list of nodes. An unknown node is
/// expected at the host of its name, if placement is manual.
async fn address_of(
    api: &Api,
    node: &NodeName,
    given: Option<String>,
) -> Result<String, ErrorResponse> {
    let cluster = &api.cluster;
    if let Some(map) = cluster.followed_map() {
        check_mapped(&map, node)?;
    }
    if let Some(address) = given.or_else(|| cluster.configured_address(node.as_str())) {
        return Ok(address);
    }
    let overview = Overview::of_all_shards(cluster, api.list_deadline()).await;
    let listed = overview.addresses(cluster).remove(node.as_str());
    Ok(listed.unwrap_or_else(|| format!("{node}:{GRPC_PORT}")))
}

/// Rejects a node that the map lacks, or that is leaving, as the host of a new replica.
fn check_mapped(map: &ClusterMap, node: &NodeName) -> Result<(), ErrorResponse> {
    let remedy = match map.nodes.get(node) {
        Some(known) if !known.is_leaving => return Ok(()),
        Some(_) => format!("is leaving: run `nbdctl node remove {node} --cancel` first"),
        None => "is not in the cluster: start it with `nbd-replica --join` first".to_owned(),
    };
    Err(ErrorResponse::conflict(format!("node {node} {remedy}")))
}

/// Rejects a cordoned node as the host of a new replica.
async fn check_not_cordoned(
    api: &Api,
    shard: ShardId,
    node: &NodeName,
    deadline: Deadline,
) -> Result<(), ErrorResponse> {
    let status = api.cluster.shard(shard, deadline.left()).await?;
    if status.cordoned.iter().any(|cordoned| cordoned == node.as_str()) {
        let detail = format!("node {node} is cordoned: uncordon it first");
        return Err(ErrorResponse::conflict(detail));
    }
    Ok(())
}

/// Builds the 202 response for an operation that has started.
async fn accepted(
    api: &Api,
    id: OperationId,
    deadline: Deadline,
) -> Result<Response, ErrorResponse> {
    let shards: Vec<_> = id.shard().into_iter().collect();
    let overview = Overview::of(&api.cluster, shards, deadline.left()).await;
    let operation = overview.operation(&id)?;
    let operation = operation.ok_or_else(|| ErrorResponse::not_found("the shard is gone"))?;
    Ok(with_location(StatusCode::ACCEPTED, format!("{PREFIX}/operations/{id}"), operation))
}

/// Add a replica to a shard
///
/// The node must be running. With manual placement, it must also have an empty data directory, and
/// be configured for the shard. The new replica copies the shard's data and then becomes a voter.
#[utoipa::path(
    post, path = "/shards/{shard}/members", tag = "shards", operation_id = "addMember",
    params(("shard" = u32, Path, description = "The shard's number.")),
    request_body(content = AddMember, description = "The node."),
    responses((status = 202, description = "The operation has started.", body = Operation,
        headers(("Location" = String, description = "The operation's URL."))))
)]
pub(super) async fn add_member(
    api: Scope,
    Segments(shard): Segments<String>,
    params: Params,
    Body(mut fields): Body,
) -> Result<Response, ErrorResponse> {
    params.none()?;
    let shard = input::shard(&shard, &api.cluster.shards())?;
    let new = new_member(&mut fields);
    fields.finish()?;
    let Some((node, grpc)) = new else {
        return Err(ErrorResponse::invalid("/node", "is required"));
    };
    let grpc = address_of(&api, &node, grpc).await?;
    let deadline = api.deadline();
    check_not_cordoned(&api, shard, &node, deadline).await?;
    let request = v1::AddReplicaRequest { to: None, node: node.to_string(), grpc };
    let reply = api.cluster.add_replica(shard, deadline.left(), request).await?;
    let message = format!("began to add a replica of shard {shard} on {node}");
    api.record(
        Event::of(EventKind::AdditionStarted, message).of_node(node.as_str()).of_shard(shard),
    );
    accepted(&api, OperationId::Add { shard, replica: reply.replica }, deadline).await
}

/// Finds a member of the shard by the id in the path.
async fn known_member(
    api: &Api,
    shard: ShardId,
    replica: &str,
    deadline: Deadline,
) -> Result<u64, ErrorResponse> {
    let replica = input::replica(replica)?;
    let status = api.cluster.shard(shard, deadline.left()).await?;
    if nbd_health::overview::member(&status, replica).is_none() {
        return Err(ErrorResponse::not_found(format!("shard {shard} has no replica {replica}")));
    }
    Ok(replica)
}

/// Remove a replica from a shard
///
/// Permanently removes a live or dead replica. Fails if the remaining live replicas would not form
/// a majority.
#[utoipa::path(
    delete, path = "/shards/{shard}/members/{replica}", tag = "shards",
    operation_id = "removeMember",
    params(
        ("shard" = u32, Path, description = "The shard's number."),
        ("replica" = u64, Path, description = "The replica's id."),
    ),
    responses((status = 204, description = "The replica was removed."))
)]
pub(super) async fn remove_member(
    api: Scope,
    Segments((shard, replica)): Segments<(String, String)>,
    params: Params,
) -> Result<StatusCode, ErrorResponse> {
    params.none()?;
    let shard = input::shard(&shard, &api.cluster.shards())?;
    let deadline = api.deadline();
    let replica = known_member(&api, shard, &replica, deadline).await?;
    remove(&api.cluster, shard, replica, None, deadline.left()).await?;
    let message = format!("removed replica {replica} from shard {shard}");
    api.record(Event::of(EventKind::RemovalOrdered, message).of_shard(shard));
    Ok(StatusCode::NO_CONTENT)
}

/// Removes an existing replica. "Not found" after a retry counts as success. With `replaces`,
/// the leader removes the replica only while that replacement is in progress.
pub(super) async fn remove(
    cluster: &Cluster,
    shard: ShardId,
    replica: u64,
    replaces: Option<u64>,
    time: Duration,
) -> Result<(), CallError> {
    let request = v1::RemoveReplicaRequest { to: None, replica, replaces: replaces.unwrap_or(0) };
    match cluster.remove_replica(shard, time, request).await {
        Ok(_) | Err(CallError::NotFound { repeated: true, .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Replace a replica
///
/// Adds a replica on another node. Once the new replica is a voter, the old one is removed, whether
/// it is up or not. Fails if the node has a replica already, and the shard would keep fewer voters
/// than configured.
#[utoipa::path(
    post, path = "/shards/{shard}/members/{replica}/replace", tag = "shards",
    operation_id = "replaceMember",
    params(
        ("shard" = u32, Path, description = "The shard's number."),
        ("replica" = u64, Path, description = "The id of the replica to replace."),
    ),
    request_body(content = ReplaceMember, description = "The node that takes over."),
    responses((status = 202, description = "The operation has started.", body = Operation,
        headers(("Location" = String, description = "The operation's URL."))))
)]
pub(super) async fn replace_member(
    api: Scope,
    Segments((shard, replica)): Segments<(String, String)>,
    params: Params,
    Body(mut fields): Body,
) -> Result<Response, ErrorResponse> {
    params.none()?;
    let shard = input::shard(&shard, &api.cluster.shards())?;
    let new = new_member(&mut fields);
    fields.finish()?;
    let Some((node, grpc)) = new else {
        return Err(ErrorResponse::invalid("/node", "is required"));
    };
    let grpc = address_of(&api, &node, grpc).await?;
    let deadline = api.deadline();
    let old = known_member(&api, shard, &replica, deadline).await?;
    check_not_cordoned(&api, shard, &node, deadline).await?;
    let request =
        v1::ReplaceReplicaRequest { to: None, replica: old, node: node.to_string(), grpc };
    let reply = api.cluster.replace_replica(shard, deadline.left(), request).await?;
    let message = format!("began to replace replica {old} of shard {shard} by one on {node}");
    api.record(
        Event::of(EventKind::ReplacementStarted, message).of_node(node.as_str()).of_shard(shard),
    );
    accepted(&api, OperationId::Replace { shard, old, new: reply.replica }, deadline).await
}
