//! The HTTP routes and their handlers.
//!
//! A handler validates its input, calls the cluster, and converts the reply into the types of
//! [`nbd_api`]. Handlers fail with [`ErrorResponse`]. The [`guard`] middleware adds authorization,
//! audit logging and metrics to all routes. [`scope`] keeps projects apart.
//!
//! What several handlers share is in [`crate::service`].

mod activity;
mod balancers;
mod browser;
mod ca;
mod certificates;
mod changes;
mod claims;
mod clones;
mod console;
mod document;
mod enrolment;
mod events;
mod examples;
mod fills;
mod guard;
mod history;
mod idempotency;
mod input;
mod invitations;
mod jobs;
mod location;
mod naming;
mod nodes;
mod operations;
pub(crate) mod own_calls;
mod placement;
mod problem;
mod projects;
mod receivers;
mod reference;
mod repositories;
mod restart;
mod revocation;
mod scope;
mod sessions;
mod shards;
mod snapshot_groups;
mod snapshots;
mod summary;
pub(crate) mod support_bundle;
mod tls;
mod tokens;
mod upgrade;
mod volume_list;
mod volumes;

use std::sync::Arc;

use axum::extract::DefaultBodyLimit;
use axum::http::{HeaderMap, header};
use axum::response::Redirect;
use axum::routing::get;
use axum::{Extension, Json, Router};
use nbd_api::{ProblemReason, ProblemType};
use nbd_service::Readiness;
use nbd_service::health::probes;
use nbd_service::telemetry::PrometheusHandle;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::background::Background;
use crate::limits::BODY_BYTES_MAX;
use crate::service::problem::ErrorResponse;
use crate::service::state::Api;

/// The resource routes with their OpenAPI descriptions.
fn resources() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new()
        .routes(routes!(summary::cluster, placement::update_cluster))
        .routes(routes!(placement::plan))
        .routes(routes!(summary::cluster_health))
        .routes(routes!(nodes::check_stop))
        .routes(routes!(restart::status, restart::order))
        .routes(routes!(upgrade::get, upgrade::raise))
        .routes(routes!(tls::get))
        .routes(routes!(events::list))
        .routes(routes!(receivers::list, receivers::add))
        .routes(routes!(receivers::remove))
        .routes(routes!(receivers::test))
        .routes(routes!(receivers::pause))
        .routes(routes!(history::cluster))
        .routes(routes!(history::capacity))
        .routes(routes!(support_bundle::get))
        .routes(routes!(volume_list::list, volumes::create))
        .routes(routes!(volumes::get, volumes::update, naming::delete))
        .routes(routes!(naming::rename))
        .routes(routes!(naming::list_deleted))
        .routes(routes!(naming::undelete))
        .routes(routes!(naming::purge))
        .routes(routes!(history::volume))
        .routes(routes!(clones::rollback))
        .routes(routes!(clones::flatten))
        .routes(routes!(fills::begin))
        .routes(routes!(fills::end))
        .routes(routes!(volumes::resize))
        .routes(routes!(volumes::trace))
        .routes(routes!(sessions::fence))
        .routes(routes!(sessions::writers))
        .routes(routes!(sessions::fence_writer))
        .routes(routes!(snapshots::list_of_volume, snapshots::create))
        .routes(routes!(snapshot_groups::list, snapshot_groups::create))
        .routes(routes!(snapshot_groups::get, snapshot_groups::delete))
        .routes(routes!(snapshots::list))
        .routes(routes!(snapshots::get, snapshots::update, snapshots::delete))
        .routes(routes!(changes::list))
        .routes(routes!(repositories::list, repositories::add))
        .routes(routes!(repositories::remove))
        .routes(routes!(repositories::access))
        .routes(routes!(repositories::volumes))
        .routes(routes!(repositories::backups, repositories::back_up))
        .routes(routes!(repositories::restore))
        .routes(routes!(sessions::list))
        .routes(routes!(sessions::end))
        .routes(routes!(shards::list))
        .routes(routes!(shards::get))
        .routes(routes!(shards::transfer))
        .routes(routes!(shards::split))
        .routes(routes!(shards::give_up))
        .routes(routes!(shards::add_member))
        .routes(routes!(shards::remove_member))
        .routes(routes!(shards::replace_member))
        .routes(routes!(activity::get))
        .routes(routes!(activity::list))
        .routes(routes!(activity::cluster))
        .routes(routes!(balancers::list))
        .routes(routes!(balancers::addresses))
        .routes(routes!(nodes::list))
        .routes(routes!(nodes::get, placement::update_node, placement::remove_node))
        .routes(routes!(nodes::diagnostics))
        .routes(routes!(nodes::cordon))
        .routes(routes!(nodes::uncordon))
        .routes(routes!(nodes::drain))
        .routes(routes!(jobs::list, jobs::add))
        .routes(routes!(jobs::get, jobs::update, jobs::remove))
        .routes(routes!(jobs::run))
        .routes(routes!(operations::list))
        .routes(routes!(operations::get, operations::cancel))
        .routes(routes!(operations::events))
        .routes(routes!(certificates::check, certificates::renew))
        .routes(routes!(invitations::list, invitations::create))
        .routes(routes!(invitations::delete))
        .routes(routes!(certificates::reissue))
        .routes(routes!(enrolment::public_ca))
        .routes(routes!(enrolment::enrol))
        .routes(routes!(projects::list))
        .routes(routes!(projects::update))
        .routes(routes!(tokens::list, tokens::create))
        .routes(routes!(tokens::delete))
        .routes(routes!(ca::list))
        .routes(routes!(ca::revoke))
        .routes(routes!(ca::adopt))
        .routes(routes!(ca::rotate))
        .routes(routes!(ca::keys))
        .routes(routes!(ca::process))
}

/// All routes: resources, the console, probes and the API reference.
pub(crate) fn router(
    background: Arc<Background>,
    readiness: Readiness,
    metrics: PrometheusHandle,
) -> Router {
    let api = Arc::<Api>::clone(&background);
    // The title and licence come from the outer router's document.
    let (resources, document) = OpenApiRouter::with_openapi(document::base())
        .nest(nbd_api::PREFIX, resources())
        .split_for_parts();
    let document = document::finish(&document);
    resources
        .route("/", get(front_page))
        .route("/health", get(summary::health))
        .route("/openapi.json", get(async move || Json(document)))
        .merge(console::router())
        .with_state(Arc::clone(&api))
        .merge(reference::router())
        .merge(probes(readiness, metrics))
        .fallback(unknown_path)
        .method_not_allowed_fallback(other_method)
        .layer(axum::middleware::from_fn_with_state(Arc::clone(&api), guard::guard))
        .layer(axum::middleware::from_fn_with_state(api, console::adapt))
        .layer(Extension(background))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
}

/// Leads browsers to the console, and programs to the reference.
async fn front_page(headers: HeaderMap) -> Redirect {
    let accepted = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
    let is_browser = accepted.is_some_and(|types| types.contains("text/html"));
    Redirect::temporary(if is_browser { nbd_console::link::START } else { "/docs/" })
}

async fn unknown_path() -> ErrorResponse {
    // Clients of earlier releases recognize the first two words.
    ErrorResponse::not_found("unknown path: see /docs for the API reference")
        .because(ProblemReason::UnknownPath)
}

async fn other_method() -> ErrorResponse {
    let detail = "unsupported method: see the Allow header, and /docs for the API reference";
    ErrorResponse::new(ProblemType::MethodNotAllowed, detail)
}
