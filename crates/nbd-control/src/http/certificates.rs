//! The handlers below `/certificates`.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use nbd_api::{ProblemType, RenewCertificate, RenewedCertificate};
use nbd_service::http::{Encrypted, PeerCertificate};
use nbd_service::tls::RENEWAL_DUE;
use nbd_service::workers;
use nbd_tls::Certificate;

use super::enrolment;
use super::input::{Body, Params};
use crate::limits::SIGNING_REQUEST_BYTES_MAX;
use crate::service::problem::ErrorResponse;
use crate::service::state::Api;

/// Renew a certificate
///
/// Certifies a new key for the process that calls. The process proves its identity over HTTPS with
/// its current certificate, and needs no token. The new certificate has the same role, name and
/// hosts. Returns 409 if the control API runs without `--ca`.
/// A client that has joined may also call, once `/cluster/addresses` says that it is due.
#[utoipa::path(
    post, path = "/certificates/renew", tag = "cluster", operation_id = "renewCertificate",
    request_body = RenewCertificate,
    responses((status = 200, description = "The new certificate.", body = RenewedCertificate))
)]
pub(super) async fn renew(
    State(api): State<Arc<Api>>,
    peer: Option<Extension<PeerCertificate>>,
    params: Params,
    body: Result<Body, ErrorResponse>,
) -> Result<Json<RenewedCertificate>, ErrorResponse> {
    params.none()?;
    // This comes first, because even a valid body can exceed what a stranger may send.
    let caller = caller(peer)?;
    let request = signing_request(body?)?;
    let ca = api.authority()?;
    // The verified certificate alone says whose certificate is renewed.
    let certificate = if api.access_record().is_some() {
        api.change_access(move |record, ca| Ok(record.sign_renewal(ca, &caller, &request)?)).await?
    } else {
        workers::run_blocking(move || ca.sign_renewal(&caller.identity.serial, &request)).await?
    };
    Ok(Json(RenewedCertificate { certificate }))
}

/// Check the renewal of a certificate
///
/// Fails as a renewal by the calling process would, but signs nothing.
#[utoipa::path(
    get, path = "/certificates/renew", tag = "cluster", operation_id = "checkRenewal",
    responses((status = 204, description = "A renewal would succeed.",
        headers(("Renewal-Due" = bool, description = "Present if the caller should renew now."))))
)]
pub(super) async fn check(
    State(api): State<Arc<Api>>,
    peer: Option<Extension<PeerCertificate>>,
    params: Params,
) -> Result<Response, ErrorResponse> {
    params.none()?;
    let (caller, ca) = (caller(peer)?, api.authority()?);
    let record = api.access_record();
    let check = move || match record {
        Some(record) => record.trust(&ca).and_then(|_| record.check_renewal(&caller)),
        None => ca.check_renewal(&caller.identity.serial).map(|()| false),
    };
    let due = workers::run_blocking(check).await?.then_some([(RENEWAL_DUE, "true")]);
    Ok((StatusCode::NO_CONTENT, due, ()).into_response())
}

/// Replace an expired certificate
///
/// For a client that has joined, and is not revoked. It signs the request with the key of its
/// newest certificate, and gets a valid one for that key. Needs HTTPS, but no token. The limits
/// are those of a join.
#[utoipa::path(
    post, path = "/certificates/reissue", tag = "cluster", operation_id = "reissueCertificate",
    request_body = RenewCertificate,
    responses((status = 200, description = "A valid certificate.", body = RenewedCertificate))
)]
pub(super) async fn reissue(
    State(api): State<Arc<Api>>,
    encrypted: Option<Extension<Encrypted>>,
    params: Params,
    body: Result<Body, ErrorResponse>,
) -> Result<Json<RenewedCertificate>, ErrorResponse> {
    params.none()?;
    let record = enrolment::record(&api, encrypted.is_some())?;
    let request = body.and_then(signing_request);
    let is_known = request
        .as_ref()
        .ok()
        .zip(api.tls.as_ref())
        .is_some_and(|(request, tls)| record.knows_client(request, tls));
    api.count_enrolment(is_known)?;
    let request = request?;
    // A stranger must cause no work for the leader.
    if !is_known {
        return Err(nbd_ca::Error::UnknownKey.into());
    }
    let changed = api.change_access(move |record, ca| Ok(record.reissue(ca, &request)?));
    Ok(Json(RenewedCertificate { certificate: changed.await? }))
}

fn signing_request(Body(mut fields): Body) -> Result<String, ErrorResponse> {
    let request = fields.text("request", 1..=SIGNING_REQUEST_BYTES_MAX);
    let request = fields.required("request", request);
    fields.finish().map(|()| request)
}

fn caller(peer: Option<Extension<PeerCertificate>>) -> Result<Arc<Certificate>, ErrorResponse> {
    let detail = "a renewal needs HTTPS and the current certificate of the process";
    let caller = peer.map(|Extension(peer)| peer.0);
    caller.ok_or_else(|| ErrorResponse::new(ProblemType::TlsRequired, detail))
}
