//! Handlers for `/cluster` and `/health`.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use nbd_api::{Cluster, ClusterHealth, HealthStatus};
use nbd_health::overview::Overview;

use super::input::Params;
use crate::background::Context;
use crate::service::problem::ErrorResponse;
use crate::service::state::Api;

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// Show the cluster
///
/// Returns a summary. The totals cover only the reachable shards.
#[utoipa::path(
    get, path = "/cluster", tag = "cluster", operation_id = "getCluster",
    responses((status = 200, description = "The cluster.", body = Cluster))
)]
pub(super) async fn cluster(
    State(api): State<Arc<Api>>,
    params: Params,
) -> Result<Json<Cluster>, ErrorResponse> {
    params.none()?;
    let search = api.cluster.id_search();
    let (overview, ()) =
        tokio::join!(Overview::of_all(&api.cluster, api.list_deadline()), search.ask());
    Ok(Json(view(&api, &overview)))
}

/// Describes a wrong `cluster_id`, or a recent contact with another cluster.
pub(super) fn id_conflict(api: &Api) -> Option<String> {
    let known = api.cluster.id_search().cluster();
    // A reload can add a key that would stop the processes at their next start.
    let ids = known.id().zip(api.cluster.config().pinned_id());
    let wrong_key = ids.filter(|(id, pinned)| id != pinned).map(|(id, pinned)| {
        format!("cluster_id is {pinned}, but the cluster has the ID {id}: correct the key")
    });
    wrong_key.or_else(|| known.conflict())
}

/// Summarises an overview of all shards.
pub(super) fn view(api: &Api, overview: &Overview) -> Cluster {
    let search = api.cluster.id_search();
    let (id, pinned) = (search.cluster().id(), api.cluster.config().pinned_id());
    let up = overview.nodes.values().filter(|node| node.answer.is_ok()).count();
    let mut cluster = Cluster {
        name: api.cluster.config().name().to_string(),
        // A key that is set too early cuts nodes off from the members that lack the ID.
        id: id.filter(|_| search.is_done()).map(|id| id.to_string()),
        id_pinned: pinned.is_some(),
        id_conflict: id_conflict(api),
        id_advice: None,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        health: overview.health().status,
        shards: count(overview.shards.len()),
        nodes: count(overview.nodes.len()),
        nodes_up: count(up),
        volumes: 0,
        provisioned: 0,
        provisioned_percent: overview.provisioned_percent(),
        allocated: 0,
        sessions: 0,
        missing_shards: overview.missing(),
        cordoned: overview
            .nodes
            .keys()
            .filter(|node| overview.is_cordoned(node))
            .cloned()
            .collect(),
    };
    // A missing shard may have been formed again on empty disks, and the key would approve it.
    if pinned.is_none() && cluster.missing_shards.is_empty() && !api.has_generated_config {
        cluster.id_advice = cluster.id.as_ref().map(|id| {
            format!(
                "put cluster_id = \"{id}\" at the top of cluster.toml, so that nodes without their \
                 disks cannot form an empty cluster"
            )
        });
    }
    for (_, shard) in overview.answering() {
        cluster.volumes += shard.volumes;
        cluster.provisioned = cluster.provisioned.saturating_add(shard.provisioned);
        cluster.allocated = cluster.allocated.saturating_add(shard.allocated);
        cluster.sessions += u64::from(shard.sessions);
    }
    cluster
}

/// Show the cluster's health
///
/// Returns 200 even if the cluster is unhealthy. For probes that check the status code, use
/// `/health`.
#[utoipa::path(
    get, path = "/cluster/health", tag = "cluster", operation_id = "getClusterHealth",
    responses((status = 200, description = "The cluster's health.", body = ClusterHealth))
)]
pub(super) async fn cluster_health(
    api: Context,
    params: Params,
) -> Result<Json<ClusterHealth>, ErrorResponse> {
    params.none()?;
    Ok(Json(api.background.cluster_health().await))
}

/// Returns 200 if every shard has a reachable leader, and otherwise 503 with details for each
/// shard. Nodes are not checked, because one failed replica does not make the cluster unavailable.
pub(super) async fn health(State(api): State<Arc<Api>>) -> (StatusCode, Json<ClusterHealth>) {
    let overview = Overview::of_all_shards(&api.cluster, api.list_deadline()).await;
    let health = overview.leaders();
    let status = match health.status {
        HealthStatus::Down => StatusCode::SERVICE_UNAVAILABLE,
        HealthStatus::Ok | HealthStatus::Degraded => StatusCode::OK,
    };
    (status, Json(health))
}
