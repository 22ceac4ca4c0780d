//! The handler for `/balancers`.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use nbd_api::{Balancer, Page};
use nbd_model::ShardId;

use super::input::Params;
use crate::overview::Overview;
use crate::service::problem::ErrorResponse;
use crate::service::state::Api;

/// List load balancers
///
/// Lists those that run, and those that have fallen silent. They report to the nodes of shard 0, so
/// one of these must answer. Load balancers of earlier releases report only if they have TLS.
#[utoipa::path(
    get, path = "/balancers", tag = "cluster", operation_id = "listBalancers",
    responses((status = 200, description = "All load balancers.", body = Page<Balancer>))
)]
pub(super) async fn list(
    State(api): State<Arc<Api>>,
    params: Params,
) -> Result<Json<Page<Balancer>>, ErrorResponse> {
    params.none()?;
    let overview = Overview::of(&api.cluster, [ShardId(0)], api.list_deadline()).await;
    if overview.nodes.values().all(|node| node.answer.is_err()) {
        let detail = "the load balancers are unknown, because no node of shard 0 answers";
        return Err(ErrorResponse::unavailable(detail));
    }
    Ok(Json(Page { items: overview.balancers(), next: None, missing_shards: Vec::new() }))
}
