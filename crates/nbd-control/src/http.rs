//! The HTTP routes and their handlers.
//!
//! A handler validates its input, calls the cluster, and converts the reply into the types of
//! [`nbd_api`]. Handlers fail with [`ErrorResponse`]. The [`guard`] middleware adds authorization,
//! audit logging and metrics to all routes. [`scope`] keeps projects apart.

mod activity;
mod balancers;
mod browser;
mod certificates;
mod changes;
mod clones;
mod console;
mod document;
mod events;
mod examples;
mod export_name;
mod guard;
mod history;
mod idempotency;
mod input;
mod naming;
mod nodes;
mod operations;
mod placement;
mod problem;
mod redirects;
mod reference;
mod revocation;
mod scope;
mod sessions;
mod shards;
mod snapshots;
mod summary;
pub(crate) mod support_bundle;
mod tls;
mod upgrade;
mod volume_list;
mod volumes;

use std::sync::Arc;
use std::time::Duration;

use axum::extract::DefaultBodyLimit;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use axum::{Json, Router};
use nbd_api::ProblemType;
use nbd_ca::Authority;
use nbd_service::health::probes;
use nbd_service::telemetry::PrometheusHandle;
use nbd_service::{Readiness, Shutdown};
use nbd_tls::Tls;
use serde::Serialize;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

pub(crate) use self::guard::needs_certificate;
use self::problem::ErrorResponse;
use crate::cluster::Cluster;
use crate::config::HostName;
use crate::limits::{BODY_BYTES_MAX, LIST_DEADLINE, STREAMS_MAX};
use crate::overview::volume_health::RecentHealth;
use crate::tokens::Tokens;

/// State shared by all handlers.
#[derive(Debug)]
pub(crate) struct Api {
    cluster: Cluster,
    health: RecentHealth,
    /// `None` without a token file.
    tokens: Option<Tokens>,
    /// Its policy decides whether callers need a certificate when there is no token file.
    tls: Option<Tls>,
    /// Renews the certificates of processes.
    ca: Option<Authority>,
    /// One permit for each allowed event stream.
    streams: Arc<Semaphore>,
    /// Host names that clients may use when authentication is disabled.
    allowed_hosts: Vec<HostName>,
    /// Base URL of the Jaeger UI.
    jaeger_ui: Option<String>,
    /// The address to which the console links for history.
    grafana_ui: Option<String>,
    /// Whether `nbdctl up` writes the cluster file.
    has_generated_config: bool,
    records_events: bool,
    /// Closes the event streams and waits for in-flight changes.
    shutdown: Shutdown,
}

impl Api {
    pub(crate) fn new(
        cluster: Cluster,
        tokens: Option<Tokens>,
        allowed_hosts: Vec<HostName>,
        jaeger_ui: Option<String>,
        shutdown: Shutdown,
    ) -> Self {
        let streams = Arc::new(Semaphore::new(STREAMS_MAX));
        Self {
            cluster,
            health: RecentHealth::default(),
            tokens,
            tls: None,
            ca: None,
            streams,
            allowed_hosts,
            jaeger_ui,
            grafana_ui: None,
            has_generated_config: false,
            records_events: true,
            shutdown,
        }
    }

    pub(crate) fn with_tls(self, tls: Option<Tls>, ca: Option<Authority>) -> Self {
        Self { tls, ca, ..self }
    }

    pub(crate) fn with_grafana(self, grafana_ui: Option<String>) -> Self {
        Self { grafana_ui, ..self }
    }

    pub(crate) fn with_generated_config(self, has_generated_config: bool) -> Self {
        Self { has_generated_config, ..self }
    }

    pub(crate) fn with_events(self, records_events: bool) -> Self {
        Self { records_events, ..self }
    }

    /// The deadline for a request that starts now.
    fn deadline(&self) -> Deadline {
        Deadline(Instant::now() + self.cluster.deadline())
    }

    /// The timeout per shard in a request that covers several shards.
    fn list_deadline(&self) -> Duration {
        self.cluster.deadline().min(LIST_DEADLINE)
    }
}

/// The deadline of an HTTP request, shared by all its gRPC calls.
#[derive(Debug, Clone, Copy)]
struct Deadline(Instant);

impl Deadline {
    fn left(self) -> Duration {
        self.0.saturating_duration_since(Instant::now())
    }
}

/// Fails if all queried shards are unreachable. An empty list would wrongly suggest that no items
/// exist.
fn require_any_shard(asked: usize, missing: &[u32]) -> Result<(), ErrorResponse> {
    if asked > 0 && missing.len() >= asked {
        return Err(ErrorResponse::unavailable("none of the queried shards answers"));
    }
    Ok(())
}

/// The resource routes with their OpenAPI descriptions.
fn resources() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new()
        .routes(routes!(summary::cluster, placement::update_cluster))
        .routes(routes!(placement::plan))
        .routes(routes!(summary::cluster_health))
        .routes(routes!(nodes::check_stop))
        .routes(routes!(upgrade::get, upgrade::raise))
        .routes(routes!(tls::get))
        .routes(routes!(events::list))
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
        .routes(routes!(volumes::resize))
        .routes(routes!(volumes::trace))
        .routes(routes!(sessions::fence))
        .routes(routes!(snapshots::list_of_volume, snapshots::create))
        .routes(routes!(snapshots::list))
        .routes(routes!(snapshots::get, snapshots::update, snapshots::delete))
        .routes(routes!(changes::list))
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
        .routes(routes!(nodes::list))
        .routes(routes!(nodes::get, placement::update_node, placement::remove_node))
        .routes(routes!(nodes::diagnostics))
        .routes(routes!(nodes::cordon))
        .routes(routes!(nodes::uncordon))
        .routes(routes!(nodes::drain))
        .routes(routes!(operations::list))
        .routes(routes!(operations::get, operations::cancel))
        .routes(routes!(operations::events))
        .routes(routes!(certificates::renew))
}

/// All routes: resources, the console, probes and the API reference.
pub(crate) fn router(api: Arc<Api>, readiness: Readiness, metrics: PrometheusHandle) -> Router {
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
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
}

/// Leads browsers to the console, and programs to the reference.
async fn front_page(headers: HeaderMap) -> Redirect {
    let accepted = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
    let is_browser = accepted.is_some_and(|types| types.contains("text/html"));
    Redirect::temporary(if is_browser { nbd_console::link::START } else { "/docs/" })
}

async fn unknown_path() -> ErrorResponse {
    ErrorResponse::not_found("unknown path: see /docs for the API reference")
}

async fn other_method() -> ErrorResponse {
    let detail = "unsupported method: see the Allow header, and /docs for the API reference";
    ErrorResponse::new(ProblemType::MethodNotAllowed, detail)
}

/// Builds a JSON response with a `Location` header.
fn with_location<T: Serialize>(status: StatusCode, location: String, body: T) -> Response {
    (status, [(header::LOCATION, location)], Json(body)).into_response()
}

/// Percent-encodes a path segment. `.` and `..` are encoded too, so that they are not resolved as
/// relative paths.
fn percent_encode(segment: &str) -> String {
    use std::fmt::Write as _;
    if matches!(segment, "." | "..") {
        return segment.replace('.', "%2E");
    }
    let mut text = String::with_capacity(segment.len());
    for byte in segment.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            text.push(char::from(byte));
        } else {
            let infallible = write!(text, "%{byte:02X}");
            debug_assert!(infallible.is_ok(), "writing to a String cannot fail");
        }
    }
    text
}

/// Cuts `text` after `chars_max` characters, and marks the cut.
fn shortened(text: &str, chars_max: usize) -> String {
    match text.char_indices().nth(chars_max) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

/// The current time in milliseconds since the Unix epoch.
fn now_ms() -> u64 {
    u64::try_from(jiff::Timestamp::now().as_millisecond()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_segments_are_escaped() {
        assert_eq!(percent_encode("a/b .é"), "a%2Fb%20.%C3%A9");
        assert_eq!(
            (percent_encode(".").as_str(), percent_encode("..").as_str()),
            ("%2E", "%2E%2E")
        );
    }
}
