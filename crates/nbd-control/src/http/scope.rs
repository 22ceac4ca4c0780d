//! Keeps the token of a project within that project.
//!
//! The guard lets such a token use only routes with [`RouteRule::Project`]. Their handlers take a
//! [`Scope`], without which no volume can be found by its name.

use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::Extensions;
use axum::http::request::Parts;
use nbd_access::Principal;
use nbd_api::{PREFIX, ProblemType};
use nbd_console::link;
use serde::Serialize;

use crate::background::Context;
use crate::service::problem::ErrorResponse;
use crate::service::scope::{OwnCaller, Scope, restricted};
use crate::service::state::Api;

/// Who may use a route. The OpenAPI document shows it as `x-access`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum RouteRule {
    /// Every caller. The handler leaves out what belongs to other projects.
    Project,
    /// Only callers without a project.
    Cluster,
    /// A process or client with its certificate. No token counts.
    Process,
    /// Anybody, over HTTPS.
    Open,
}

impl RouteRule {
    /// Projects cannot use a route without a rule.
    pub(super) fn of(route: &str) -> Option<Self> {
        if link::is_within(route, link::START) {
            return Some(if link::is_for_projects(route) { Self::Project } else { Self::Cluster });
        }
        let is_within =
            |route, parents: &[&str]| parents.iter().any(|it| link::is_within(route, it));
        match route.strip_prefix(PREFIX)? {
            "/volumes"
            | "/volumes/{name}"
            | "/volumes/{name}/fence"
            | "/volumes/{name}/fill"
            | "/volumes/{name}/flatten"
            | "/volumes/{name}/history"
            | "/volumes/{name}/release"
            | "/volumes/{name}/rename"
            | "/volumes/{name}/resize"
            | "/volumes/{name}/rollback"
            | "/volumes/{name}/snapshots"
            | "/volumes/{name}/trace"
            | "/volumes/{name}/writers"
            | "/volumes/{name}/writers/{id}/fence"
            | "/deleted-volumes"
            | "/deleted-volumes/{id}"
            | "/deleted-volumes/{id}/undelete"
            | "/cluster/addresses"
            | "/events"
            | "/projects"
            | "/repositories"
            | "/repositories/{name}/backups"
            | "/repositories/{name}/restores"
            | "/repositories/{name}/volumes"
            | "/snapshot-groups"
            | "/snapshot-groups/{id}"
            | "/snapshots"
            | "/snapshots/{id}"
            | "/snapshots/{id}/changes"
            | "/sessions"
            | "/sessions/{id}"
            | "/operations"
            | "/operations/{id}"
            | "/operations/{id}/events" => Some(Self::Project),
            "/certificates/renew" | "/ca/keys" => Some(Self::Process),
            "/ca" | "/enrol" | "/certificates/reissue" => Some(Self::Open),
            "/activity"
            | "/balancers"
            | "/notifications/pause"
            | "/projects/{name}"
            | "/repositories/{name}"
            | "/repositories/{name}/access" => Some(Self::Cluster),
            route => is_within(
                route,
                &[
                    "/ca",
                    "/cluster",
                    "/invitations",
                    "/jobs",
                    "/nodes",
                    "/receivers",
                    "/shards",
                    "/tokens",
                ],
            )
            .then_some(Self::Cluster),
        }
    }
}

/// Refuses a project on the routes of the whole cluster.
pub(super) fn check_route(caller: &Principal, route: &str) -> Result<(), ErrorResponse> {
    match &caller.project {
        Some(project) if RouteRule::of(route).is_none_or(|it| it == RouteRule::Cluster) => {
            Err(restricted(project, "this request needs a token without a project"))
        }
        _ => Ok(()),
    }
}

/// Whether a request belongs in the events and the audit log.
pub(super) fn is_recorded(request: &Extensions) -> bool {
    request.get::<OwnCaller>().is_none_or(|caller| caller.is_recorded)
}

impl FromRequestParts<Arc<Api>> for Scope {
    type Rejection = ErrorResponse;

    async fn from_request_parts(parts: &mut Parts, api: &Arc<Api>) -> Result<Self, ErrorResponse> {
        let unguarded = || ErrorResponse::new(ProblemType::Internal, "the route has no guard");
        let caller = parts.extensions.get::<Principal>().ok_or_else(unguarded)?.clone();
        let mut scope = Self::new(Arc::clone(api), caller);
        scope.is_recorded = is_recorded(&parts.extensions);
        Ok(scope)
    }
}

impl FromRequestParts<Arc<Api>> for Context {
    type Rejection = ErrorResponse;

    async fn from_request_parts(parts: &mut Parts, api: &Arc<Api>) -> Result<Self, ErrorResponse> {
        let missing = || ErrorResponse::new(ProblemType::Internal, "the router lacks a layer");
        let background = parts.extensions.get().cloned().ok_or_else(missing)?;
        Ok(Self { scope: Scope::from_request_parts(parts, api).await?, background })
    }
}
