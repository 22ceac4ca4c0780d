//! The handlers for `/balancers` and `/cluster/addresses`.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Request, State};
use nbd_api::{Balancer, ClusterAddresses, Page};
use nbd_ca::{AccessRecord, Addresses, Role};
use nbd_health::overview::Overview;
use nbd_model::ShardId;
use nbd_service::http::PeerCertificate;

use super::browser::{Origin, host_of};
use super::input::Params;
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
    let items = survey(&api).await?.balancers();
    Ok(Json(Page { items, next: None, missing_shards: Vec::new() }))
}

/// Show where clients attach
///
/// Returns the addresses of the load balancers that run. Each valid token or certificate may ask.
/// A cluster that holds its CA's record lists all machines, and what keeps a client up to date.
#[utoipa::path(
    get, path = "/cluster/addresses", tag = "cluster", operation_id = "getAddresses",
    responses((status = 200, description = "The addresses.", body = ClusterAddresses))
)]
pub(super) async fn addresses(
    State(api): State<Arc<Api>>,
    params: Params,
    request: Request,
) -> Result<Json<ClusterAddresses>, ErrorResponse> {
    params.none()?;
    let host = Origin::of(&request).url().as_deref().and_then(host_of);
    let peer = request.extensions().get::<PeerCertificate>().cloned();
    let Some(record) = api.access_record() else {
        return Ok(Json(survey(&api).await?.client_addresses(host.as_deref())));
    };
    if let Some(PeerCertificate(peer)) = peer.clone().filter(|peer| record.awaits(&peer.0)) {
        // The client needs its answer also without a leader. Its next request tries again.
        let task = Arc::clone(&api);
        api.shutdown.spawn(async move {
            let confirmed = task.change_access(move |record, _| {
                record.confirm(&peer);
                Ok(())
            });
            _ = confirmed.await;
        });
    }
    let renewal_due = peer.is_some_and(|peer| record.check_renewal(&peer.0).unwrap_or(false));
    Ok(Json(ClusterAddresses { renewal_due, ..of_record(&api, &record, host.as_deref()).await? }))
}

/// Only load balancers that were set up with files need a call to the nodes.
pub(super) async fn of_record(
    api: &Api,
    record: &AccessRecord,
    host: Option<&str>,
) -> Result<ClusterAddresses, ErrorResponse> {
    let Addresses { api: apis, nbd } = record.addresses();
    let mut all = ClusterAddresses {
        nbd,
        requires_tls: true,
        api: apis,
        trust: api.trust(),
        renewal_due: false,
    };
    if record.has_unlisted(Role::Balancer) {
        let mut running = survey(api).await?.client_addresses(host);
        running.nbd.retain(|address| !all.nbd.contains(address));
        all.requires_tls = running.requires_tls || !all.nbd.is_empty();
        all.nbd.extend(running.nbd);
    }
    Ok(all)
}

async fn survey(api: &Api) -> Result<Overview, ErrorResponse> {
    let overview = Overview::of(&api.cluster, [ShardId(0)], api.list_deadline()).await;
    if overview.nodes.values().all(|node| node.answer.is_err()) {
        let detail = "the load balancers are unknown, because no node of shard 0 answers";
        return Err(ErrorResponse::unavailable(detail));
    }
    Ok(overview)
}
