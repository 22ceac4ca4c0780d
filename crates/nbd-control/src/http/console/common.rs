//! What all pages of the console need.

use std::fmt::Display;

use axum::response::{Html, IntoResponse as _, Response};
use nbd_console::Frame;
use nbd_health::overview::Overview;

use crate::background::{Context, health};
use crate::http::summary;
use crate::limits::OVERVIEW_DEADLINE;
use crate::service::problem::ErrorResponse;
use crate::service::state::Api;

pub(super) type Answer = Result<Response, ErrorResponse>;

/// Asks all shards and nodes. The cost does not depend on the number of volumes.
pub(super) async fn survey(api: &Context) -> Overview {
    let time = api.list_deadline().min(OVERVIEW_DEADLINE);
    health::survey(&api.background, time).await
}

/// Adds the cluster's health to the header of a page.
pub(super) fn with_health(frame: Frame, api: &Api, overview: &Overview) -> Frame {
    let health = overview.health();
    let has_warnings = !health.warnings.is_empty() || summary::id_conflict(api).is_some();
    // A project cannot read the warnings.
    let has_warnings = has_warnings && !frame.has_project;
    Frame { health: Some(health.status), has_warnings, ..frame }
}

pub(super) fn keep_deleted_seconds(api: &Api) -> Option<u64> {
    api.cluster.map().map(|map| map.keep_deleted.as_secs())
}

pub(super) fn html(page: &dyn Display) -> Response {
    Html(page.to_string()).into_response()
}
