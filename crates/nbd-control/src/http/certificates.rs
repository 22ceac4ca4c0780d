//! The handlers for `/certificates/renew`.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use nbd_api::{ProblemType, RenewCertificate, RenewedCertificate};
use nbd_ca::Authority;
use nbd_service::http::Encrypted;
use nbd_service::workers;
use nbd_tls::Identity;
use tracing::error;

use super::input::{Body, Params};
use crate::limits::SIGNING_REQUEST_BYTES_MAX;
use crate::service::problem::ErrorResponse;
use crate::service::state::Api;

/// Renew a certificate
///
/// Certifies a new key for the process that calls. The process proves its identity over HTTPS with
/// its current certificate, and needs no token. The new certificate has the same role, name and
/// hosts. Returns 409 if the control API runs without `--ca`.
#[utoipa::path(
    post, path = "/certificates/renew", tag = "cluster", operation_id = "renewCertificate",
    request_body = RenewCertificate,
    responses((status = 200, description = "The new certificate.", body = RenewedCertificate))
)]
pub(super) async fn renew(
    State(api): State<Arc<Api>>,
    encrypted: Option<Extension<Encrypted>>,
    params: Params,
    body: Result<Body, ErrorResponse>,
) -> Result<Json<RenewedCertificate>, ErrorResponse> {
    params.none()?;
    // This comes first, because even a valid body can exceed what a stranger may send.
    let caller = caller(encrypted)?;
    let Body(mut fields) = body?;
    let request = fields.text("request", 1..=SIGNING_REQUEST_BYTES_MAX);
    let request = fields.required("request", request);
    fields.finish()?;
    let ca = authority(&api)?;
    // The verified certificate alone says whose certificate is renewed.
    let signed = workers::run_blocking(move || ca.sign_renewal(&caller.serial, &request)).await;
    signed.map(|certificate| Json(RenewedCertificate { certificate })).map_err(explain)
}

/// Check the renewal of a certificate
///
/// Fails as a renewal by the calling process would, but signs nothing.
#[utoipa::path(
    get, path = "/certificates/renew", tag = "cluster", operation_id = "checkRenewal",
    responses((status = 204, description = "A renewal would succeed."))
)]
pub(super) async fn check(
    State(api): State<Arc<Api>>,
    encrypted: Option<Extension<Encrypted>>,
    params: Params,
) -> Result<StatusCode, ErrorResponse> {
    params.none()?;
    let (caller, ca) = (caller(encrypted)?, authority(&api)?);
    workers::run_blocking(move || ca.check_renewal(&caller.serial)).await.map_err(explain)?;
    Ok(StatusCode::NO_CONTENT)
}

fn caller(encrypted: Option<Extension<Encrypted>>) -> Result<Identity, ErrorResponse> {
    let detail = "a renewal needs HTTPS and the current certificate of the process";
    let caller = encrypted.and_then(|Extension(encrypted)| encrypted.peer);
    caller.ok_or_else(|| ErrorResponse::new(ProblemType::TlsRequired, detail))
}

fn authority(api: &Api) -> Result<Authority, ErrorResponse> {
    let detail = "this control API renews no certificates: start it with --ca DIR";
    api.ca.clone().ok_or_else(|| ErrorResponse::conflict(detail))
}

fn explain(error: nbd_ca::Error) -> ErrorResponse {
    use nbd_ca::Error::{InvalidRequest, NotRenewable, Revoked, Unknown};
    match error {
        // The parser's own message could quote the request, which may be a key sent by mistake.
        InvalidRequest(_) => {
            ErrorResponse::invalid("/request", "is no certificate signing request in PEM format")
        }
        Unknown(_) | Revoked(_) | NotRenewable { .. } => {
            ErrorResponse::new(ProblemType::Forbidden, error.to_string())
        }
        _ => {
            error!(%error, "the CA cannot sign");
            ErrorResponse::unavailable("the CA cannot sign: see the log of the control API")
        }
    }
}
