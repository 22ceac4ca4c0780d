//! The handlers below `/ca`, and the state of this process.

use std::sync::Arc;

use axum::extract::State;
use axum::http::{HeaderMap, header};
use axum::{Extension, Json};
use nbd_api::access::{AdoptCa, Certificates, ControlProcess, Revoked, RotateCa, Rotation};
use nbd_api::enrolment::CaKeys;
use nbd_api::{BalancerState, ProblemType};
use nbd_health::cluster::map::MAP_SHARD;
use nbd_health::overview::Overview;
use nbd_model::EventKind;
use nbd_model::cluster_map::is_loopback;
use nbd_rpc::v1::Event;
use nbd_service::HostPort;
use nbd_service::http::PeerCertificate;
use nbd_service::workers::run_blocking;

use super::input::{Body, Params, Segments};
use crate::service::access::check_majorities;
use crate::service::problem::ErrorResponse;
use crate::service::scope::Scope;
use crate::service::state::Api;

/// List certificates
///
/// Superseded and revoked certificates leave the list about a year after they expire, or sooner.
#[utoipa::path(
    get, path = "/ca/certificates", tag = "access", operation_id = "listCertificates",
    responses((status = 200, description = "The CAs and certificates.", body = Certificates))
)]
pub(super) async fn list(api: Scope, params: Params) -> Result<Json<Certificates>, ErrorResponse> {
    params.none()?;
    Ok(Json(api.managed_record()?.certificates()))
}

/// Revoke certificates
///
/// The name of a machine stands for its four certificates. Waits some seconds for the running
/// processes to confirm. Safe to repeat. Returns 409 if a shard would lose its majority, or if no
/// control API or no admin would remain.
#[utoipa::path(
    delete, path = "/ca/certificates/{name}", tag = "access", operation_id = "revokeCertificates",
    params(
        ("name" = String, Path, description = "A name or a serial number."),
        ("unknown" = Option<bool>, Query, description = "Revoke it even if the record lacks it."),
    ),
    responses((status = 200, description = "The revocation is committed.", body = Revoked))
)]
pub(super) async fn revoke(
    api: Scope,
    Segments(name): Segments<String>,
    params: Params,
) -> Result<Json<Revoked>, ErrorResponse> {
    params.only(&["unknown"], &[])?;
    let may_be_unknown = params.flag("unknown")?;
    if may_be_unknown && !api.knows_revoked_names().await? {
        return Err(ErrorResponse::conflict(
            "earlier releases would still admit an unknown name: upgrade all machines, and run \
             `nbdctl cluster upgrade`",
        ));
    }
    let known = api.managed_record()?.certificates().certificates;
    let is_other = known.iter().any(|it| it.name == name && it.role != nbd_ca::Role::Node.as_str());
    let overview = if is_other {
        Overview::default()
    } else {
        Overview::of_all(&api.cluster, api.list_deadline()).await
    };
    let message = format!("revoked {name}");
    let changed = api.change_access(move |record, _| {
        let before = record.revocation_number();
        let name = if may_be_unknown { record.revoke_unknown(&name)? } else { name.clone() };
        let revoked = record.revoke(&name).map_err(|error| match error {
            nbd_ca::Error::Unknown(_) => ErrorResponse::not_found(error.to_string()),
            error => error.into(),
        })?;
        // This also counts a node that another request has just revoked.
        check_majorities(&overview, |_, tls| record.is_revoked(&tls.serial))?;
        Ok((revoked, record.revocation_number() > before))
    });
    let (revoked, is_new) = changed.await?;
    if is_new {
        api.record(Event::of(EventKind::CertificateRevoked, message));
    }
    api.confirm(revoked).await.map(Json)
}

/// Move the CA's record into the cluster
///
/// Takes the record in this control API's `--ca`. Needs format level 7. Safe to repeat.
#[utoipa::path(
    post, path = "/ca/adopt", tag = "access", operation_id = "adoptCa",
    request_body = AdoptCa,
    responses((status = 200, description = "The cluster holds the record.", body = Certificates))
)]
pub(super) async fn adopt(
    api: Scope,
    headers: HeaderMap,
    params: Params,
    Body(mut fields): Body,
) -> Result<Json<Certificates>, ErrorResponse> {
    params.none()?;
    let digest = fields.text("digest", 64..=64);
    let digest = fields.required("digest", digest);
    fields.finish()?;
    api.require_authentication()?;
    let (ca, addresses) = (api.authority()?, own_addresses(&api, &headers)?);
    let record = run_blocking(move || {
        if ca.digest()? != digest {
            return Err(ErrorResponse::conflict(
                "this control API has another record: send the request to the one whose --ca is \
                 that directory",
            ));
        }
        Ok(ca.for_adoption(addresses)?)
    });
    let (record, is_new) = (record.await?, api.access_record().is_none());
    check_balancers(&api).await?;
    api.publish_access(record).await?;
    // From now on, commands on this machine must find that their record is a copy.
    let (ca, record) = (api.authority()?, api.managed_record()?);
    let certificates = record.certificates();
    run_blocking(move || ca.store_copy(&record)).await?;
    if is_new {
        api.record(Event::of(
            EventKind::ClusterChanged,
            "moved the CA's record into the cluster".to_owned(),
        ));
    }
    Ok(Json(certificates))
}

/// An earlier release cannot read a map with the record. It would miss all moves and revocations.
async fn check_balancers(api: &Api) -> Result<(), ErrorResponse> {
    let all = Overview::of(&api.cluster, [MAP_SHARD], api.list_deadline()).await.balancers();
    all.iter()
        .find(|it| {
            it.state == BalancerState::Up && it.version.as_deref().is_none_or(|it| it == "0.1.0")
        })
        .map_or(Ok(()), |old| {
            let name = &old.name;
            Err(ErrorResponse::conflict(format!(
                "the load balancer {name} runs an earlier release: upgrade all processes first"
            )))
        })
}

/// Where other machines reach this process: as the processes do for renewals, or as the caller has.
fn own_addresses(api: &Api, headers: &HeaderMap) -> Result<Vec<String>, ErrorResponse> {
    let renew = api.tls.as_ref().and_then(|tls| tls.policy().renew).unwrap_or_default();
    let called = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let known = [called, renew.trim_end_matches('/').strip_prefix("https://")];
    let is_local =
        api.cluster.config().nodes().iter().all(|it| is_loopback(&it.addresses.grpc.to_string()));
    let is_usable = |it: &&str| it.parse::<HostPort>().is_ok() && (is_local || !is_loopback(it));
    let mut addresses =
        Vec::from_iter(known.into_iter().flatten().filter(is_usable).map(str::to_owned));
    addresses.dedup();
    if addresses.is_empty() {
        return Err(ErrorResponse::conflict(
            "invitations need an address of this control API that other machines reach: repeat \
             the command with --server HOST:PORT",
        ));
    }
    Ok(addresses)
}

/// Change the CA
///
/// Takes the next step if all holders have followed the present one. Repeat the request until
/// `step` is `none`. Open invitations are removed.
#[utoipa::path(
    post, path = "/ca/rotate", tag = "access", operation_id = "rotateCa",
    request_body = RotateCa,
    responses((status = 200, description = "The state of the change.", body = Rotation))
)]
pub(super) async fn rotate(
    api: Scope,
    params: Params,
    Body(mut fields): Body,
) -> Result<Json<Rotation>, ErrorResponse> {
    params.none()?;
    let from = fields.text("from", 1..=64);
    let force = fields.typed("force", "trust, clients or processes");
    let order = RotateCa { from: fields.required("from", from), force };
    fields.finish()?;
    api.rotate(order).await.map(Json)
}

/// Get the CA's keys
///
/// Only for a control API whose public key is in the record.
#[utoipa::path(
    get, path = "/ca/keys", tag = "access", operation_id = "getCaKeys",
    responses((status = 200, description = "The keys that this machine has.", body = CaKeys))
)]
pub(super) async fn keys(
    State(api): State<Arc<Api>>,
    peer: Option<Extension<PeerCertificate>>,
    params: Params,
) -> Result<Json<CaKeys>, ErrorResponse> {
    params.none()?;
    let find = move || api.access_record()?.keys_for(api.ca.as_ref()?, &peer?.0.0);
    let detail = "only a control API of the cluster gets the CA's keys";
    run_blocking(find)
        .await
        .map(Json)
        .ok_or_else(|| ErrorResponse::new(ProblemType::Forbidden, detail))
}

/// Show this control API
///
/// Control APIs ask each other whether a revocation has arrived.
#[utoipa::path(
    get, path = "/cluster/process", tag = "access", operation_id = "getControlProcess",
    responses((status = 200, description = "The state of the process.", body = ControlProcess))
)]
pub(super) async fn process(
    api: Scope,
    params: Params,
) -> Result<Json<ControlProcess>, ErrorResponse> {
    params.none()?;
    Ok(Json(api.own_process().await))
}
