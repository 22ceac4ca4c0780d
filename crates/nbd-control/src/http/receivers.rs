//! The handlers for `/receivers` and `/notifications`.

use std::time::Duration;

use axum::Json;
use axum::http::StatusCode;
use nbd_api::Timestamp;
use nbd_api::enrolment::Secret;
use nbd_api::receiver::{AddReceiver, Delivery, PauseNotifications, Receiver, Receivers};

use super::input::{Body, Params, Segments};
use crate::background::Context;
use crate::background::notifications::receivers;
use crate::service::problem::ErrorResponse;
use crate::service::records::check_name;
use crate::service::scope::Scope;

const DAY_SECONDS: u64 = 86_400;
const URL_BYTES_MAX: usize = 2048;

/// Enough for a chain. The record of all receivers has no room for a whole bundle of CAs.
const CERTIFICATES_BYTES_MAX: usize = 8192;

/// Add a receiver
///
/// It gets the problems of the cluster, or heartbeats. No answer shows its URL. Safe to repeat.
#[utoipa::path(
    post, path = "/receivers", tag = "notifications", operation_id = "addReceiver",
    request_body = AddReceiver,
    responses((status = 201, description = "The receiver.", body = Receiver))
)]
pub(super) async fn add(
    api: Scope,
    params: Params,
    Body(mut fields): Body,
) -> Result<(StatusCode, Json<Receiver>), ErrorResponse> {
    params.none()?;
    let (name, url) = (fields.typed("name", "a string"), fields.text("url", 1..=URL_BYTES_MAX));
    let settings = AddReceiver {
        name: fields.required("name", name),
        url: Secret(fields.required("url", url)),
        format: fields.typed("format", "json, slack, ntfy or mail"),
        to: fields.collection("to", "a list of mail addresses"),
        from: fields.typed("from", "a mail address"),
        heartbeat_seconds: fields.typed("heartbeat_seconds", "a whole number"),
        ca_certificates: fields.text("ca_certificates", 0..=CERTIFICATES_BYTES_MAX),
    };
    if settings.heartbeat_seconds.is_some_and(|seconds| !(1..=DAY_SECONDS).contains(&seconds)) {
        fields.reject("/heartbeat_seconds", "must be from 1 second to 1 day");
    }
    fields.finish()?;
    check_name("/name", &settings.name)?;
    Ok((StatusCode::CREATED, Json(receivers::add(&api, settings).await?)))
}

/// List receivers
///
/// Shows the last delivery of each, and the end of a pause.
#[utoipa::path(
    get, path = "/receivers", tag = "notifications", operation_id = "listReceivers",
    responses((status = 200, description = "All receivers.", body = Receivers))
)]
pub(super) async fn list(api: Context, params: Params) -> Result<Json<Receivers>, ErrorResponse> {
    params.none()?;
    Ok(Json(receivers::list(&api.background)))
}

/// Remove a receiver
///
/// It gets no further message.
#[utoipa::path(
    delete, path = "/receivers/{name}", tag = "notifications", operation_id = "removeReceiver",
    params(("name" = String, Path, description = "The receiver's name.")),
    responses((status = 204, description = "The receiver is removed."))
)]
pub(super) async fn remove(
    api: Scope,
    Segments(name): Segments<String>,
    params: Params,
) -> Result<StatusCode, ErrorResponse> {
    params.none()?;
    receivers::remove(&api, &name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Test a receiver
///
/// Sends a message from this control API, also during a pause. A failure is in the field `error`,
/// with the first line of the server's refusal. After 27 s, the delivery goes on by itself.
#[utoipa::path(
    post, path = "/receivers/{name}/test", tag = "notifications", operation_id = "testReceiver",
    params(("name" = String, Path, description = "The receiver's name.")),
    responses((status = 200, description = "The result of the attempt.", body = Delivery))
)]
pub(super) async fn test(
    api: Context,
    Segments(name): Segments<String>,
    params: Params,
) -> Result<Json<Delivery>, ErrorResponse> {
    params.none()?;
    receivers::test(&api.background, &name).await.map(Json)
}

/// Pause notifications
///
/// For at most 7 days. Afterwards, one message tells what has happened. Heartbeats go on.
#[utoipa::path(
    post, path = "/notifications/pause", tag = "notifications", operation_id = "pauseNotifications",
    request_body = PauseNotifications,
    responses((status = 200, description = "All receivers, and the pause.", body = Receivers))
)]
pub(super) async fn pause(
    api: Context,
    params: Params,
    Body(mut fields): Body,
) -> Result<Json<Receivers>, ErrorResponse> {
    params.none()?;
    let seconds = fields.typed("seconds", "a whole number");
    let seconds: u64 = fields.required("seconds", seconds);
    if seconds > 7 * DAY_SECONDS {
        fields.reject("/seconds", "a pause can last at most 7 days");
    }
    fields.finish()?;
    let end = (seconds > 0).then(|| Timestamp::now() + Duration::from_secs(seconds));
    receivers::pause(&api, end).await.map(Json)
}
