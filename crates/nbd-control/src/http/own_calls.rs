//! The routes of a private port, on which this process calls itself.

use std::sync::{Arc, LazyLock};

use axum::Router;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use nbd_api::ProblemType;
use nbd_api::enrolment::Secret;
use subtle::ConstantTimeEq as _;

use super::guard::{bearer_token, guard};
use crate::limits::BODY_BYTES_MAX;
use crate::service::problem::ErrorResponse;
use crate::service::scope::OwnCaller;
use crate::service::state::Api;

/// Built once, because the routes come with their whole OpenAPI document.
static RESOURCES: LazyLock<Router<Arc<Api>>> =
    LazyLock::new(|| Router::new().nest(nbd_api::PREFIX, super::resources().split_for_parts().0));

/// Serves the requests with `token` as `caller`, and refuses all others.
pub(crate) fn router(api: &Arc<Api>, token: Secret, caller: OwnCaller) -> Router {
    RESOURCES
        .clone()
        .with_state(Arc::clone(api))
        .layer(from_fn_with_state(Arc::clone(api), guard))
        .layer(from_fn_with_state((token, caller), admit))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
}

async fn admit(
    State((Secret(token), caller)): State<(Secret, OwnCaller)>,
    mut request: Request,
    next: Next,
) -> Result<Response, ErrorResponse> {
    let shown = bearer_token(request.headers()).unwrap_or_default();
    if !bool::from(shown.ct_eq(token.as_bytes())) {
        let detail = "this port is only for the control API itself: use the address of its --http";
        return Err(ErrorResponse::new(ProblemType::Unauthorized, detail));
    }
    request.extensions_mut().insert(caller);
    Ok(next.run(request).await)
}
