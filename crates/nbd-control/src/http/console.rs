//! Serves the web console at `/console`. The crate [`nbd_console`] renders its pages.
//!
//! ```text
//!  browser ──▶ adapt ───────────────▶ guard ──▶ pages, actions ──▶ the handlers of the API
//!              cookie ▶ bearer token
//!              problem ▶ page
//! ```
//!
//! The console has no checks of its own. [`adapt`] presents the cookie as a bearer token, so the
//! guard treats a page like any request of the API. Forms call the API's handlers, which validate
//! the values.
//!
//! **Invariant:** GET changes nothing. The guard checks the role and the origin of every POST.

mod access;
mod actions;
mod backup_pages;
mod bodies;
mod common;
mod history_pages;
mod login;
mod manual;
mod pages;
mod upkeep;
mod values;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Query, Request, State};
use axum::http::uri::PathAndQuery;
use axum::http::{HeaderName, HeaderValue, Method, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing::{get, post};
use nbd_api::ProblemType;
use nbd_console::pages::ProblemPage;
use nbd_console::{Action, Frame, assets, link};

use self::common::html;
use super::browser::Origin;
use super::input::Params;
use crate::service::problem::ErrorResponse;
use crate::service::state::Api;
use crate::tokens::Role;

/// The headers of all responses of the console.
const HEADERS: [(HeaderName, &str); 3] = [
    // `default-src` does not cover the other three. Without `frame-ancestors`, another site could
    // put a form into a frame and lead the user to click its button.
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    // With `no-referrer`, browsers would send forms with `Origin: null`, which the guard refuses.
    (header::REFERRER_POLICY, "same-origin"),
];

/// The URL of an asset changes with its content. The hour only limits the effect of a wrong file
/// from another process during an upgrade.
const ASSET_CACHING: &str = "max-age=3600";

pub(super) fn router() -> Router<Arc<Api>> {
    let mut router = manual::router()
        .route(link::START, get(pages::start))
        .route("/console/", get(async || Redirect::to(link::START)))
        .route(link::VOLUMES, get(pages::volumes))
        .route(link::VOLUME, get(pages::volume))
        .route(link::SNAPSHOT_GROUP, get(pages::snapshot_group))
        .route(link::CLIENTS, get(pages::clients))
        .route(link::SHARDS, get(pages::shards))
        .route(link::NODES, get(pages::nodes))
        .route(link::OPERATIONS, get(pages::operations))
        .route(link::OPERATION, get(pages::operation))
        .route(link::NOTIFICATIONS, get(pages::notifications))
        .route(link::PROJECTS, get(pages::projects))
        .route(link::BACKUPS, get(backup_pages::all))
        .route(link::VOLUME_BACKUPS, get(backup_pages::of_volume))
        .route(link::NODE, get(history_pages::node))
        .route(link::SUPPORT_BUNDLE, get(super::support_bundle::get))
        .route(link::CAPACITY, get(history_pages::capacity))
        .route(link::HISTORY, get(history_pages::history))
        .route(link::VOLUME_HISTORY, get(history_pages::volume_history))
        .route(link::EVENTS, get(history_pages::events))
        .route(link::DELETED, get(history_pages::deleted))
        .route(link::ACCESS, get(access::page))
        .route(link::LOGIN, get(login::form).post(login::log_in))
        .route(link::LOGOUT, post(login::log_out));
    for path in Action::PATHS {
        router = router.route(path, get(actions::form).post(actions::submit));
    }
    for asset in assets::ALL {
        let headers =
            [(header::CONTENT_TYPE, asset.media_type), (header::CACHE_CONTROL, ASSET_CACHING)];
        router = router.route(asset.path, get(async move || (headers, asset.text)));
    }
    router
}

/// Translates between a browser and the guard. Leaves requests outside the console unchanged, so
/// the cookie is worthless there.
pub(super) async fn adapt(
    State(api): State<Arc<Api>>,
    mut request: Request,
    next: Next,
) -> Response {
    if !link::is_within(request.uri().path(), link::START) {
        return next.run(request).await;
    }
    let may_log_out = login::present_cookie(request.headers_mut());
    let origin = Origin::of(&request);
    let frame = Frame { may_log_out, ..frame(&api, &request, &origin) };
    request.extensions_mut().insert(origin);
    request.extensions_mut().insert(frame.clone());
    let (uri, is_get) = (request.uri().clone(), request.method() == Method::GET);
    let mut response = next.run(request).await;
    if let Some(failure) = response.extensions_mut().remove::<ErrorResponse>() {
        let problem = failure.problem().clone();
        if problem.kind == ProblemType::Unauthorized {
            let next = uri.path_and_query().map_or("", PathAndQuery::as_str);
            response = Redirect::to(&link::with(link::LOGIN, &[("next", next)])).into_response();
        } else {
            let may_retry = is_get && problem.kind == ProblemType::Unavailable;
            let frame = Frame { notice: None, ..frame };
            // The other headers, such as `Retry-After`, still apply.
            let (mut parts, _) = response.into_parts();
            parts.headers.remove(header::CONTENT_TYPE);
            parts.headers.remove(header::CONTENT_LENGTH);
            response = (parts, html(&ProblemPage { frame, problem, may_retry })).into_response();
        }
    }
    let headers = response.headers_mut();
    for (name, value) in HEADERS {
        headers.insert(name, HeaderValue::from_static(value));
    }
    // The history of a browser must not show pages after the logout.
    headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    response
}

/// Describes the visitor. This decides only what a page shows. The guard decides what is allowed.
fn frame(api: &Api, request: &Request, origin: &Origin) -> Frame {
    let (path, now) = (request.uri().path().to_owned(), jiff::Timestamp::now());
    let Ok(owner) = api.identify(request) else { return Frame { path, now, ..Frame::default() } };
    let query = Query::try_from_uri(request.uri()).map(|Query(pairs)| Params::new(pairs));
    Frame {
        cluster: api.cluster.config().name().to_string(),
        may_read: true,
        may_change: owner.as_ref().is_none_or(|owner| owner.role == Role::Admin),
        has_project: owner.as_ref().is_some_and(|owner| owner.principal.project.is_some()),
        user: owner.map(|owner| owner.principal.to_string()),
        may_log_out: false,
        path,
        server: origin.url(),
        grafana: api.grafana_ui.clone(),
        notice: query.ok().and_then(|query| Action::notice(query.one("done")?)),
        health: None,
        has_warnings: false,
        version: nbd_service::version::get(),
        now,
    }
}
