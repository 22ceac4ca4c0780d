//! Handlers for `/operations`.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Json;
use axum::response::IntoResponse;
use axum::response::sse::{Event, KeepAlive, Sse};
use nbd_api::{
    Operation, OperationEvent, OperationEventKind, OperationKind, OperationState, Page, ProblemType,
};
use nbd_health::operations::OperationId;
use nbd_health::overview::Overview;
use nbd_model::EventKind;
use nbd_service::tasks;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::input::{Params, Segments};
use super::nodes::clear_cordon;
use super::placement::set_leaving;
use super::shards::remove;
use crate::background::operations::{find_operation, recorded};
use crate::background::repositories::requested;
use crate::background::{jobs, restores};
use crate::limits::{STREAM_KEEPALIVE, STREAMS_MAX, WATCH_INTERVAL};
use crate::metrics::OpenStream;
use crate::service::operations::fetch_operation;
use crate::service::problem::ErrorResponse;
use crate::service::scope::Scope;

/// List operations
///
/// Lists the running operations. A project sees only the flattens and restores of its volumes.
#[utoipa::path(
    get, path = "/operations", tag = "operations", operation_id = "listOperations",
    params(("backups" = Option<bool>, Query, description = "Also lists backups and restores.")),
    responses((status = 200, description = "The running operations.", body = Page<Operation>))
)]
pub(super) async fn list(
    api: Scope,
    params: Params,
) -> Result<Json<Page<Operation>>, ErrorResponse> {
    params.only(&["backups"], &[])?;
    // Older clients cannot parse a list with these kinds.
    let with_backups = params.flag("backups")?;
    let overview = Overview::with_plan(&api.cluster, api.list_deadline()).await;
    let (mut items, missing_shards) = (overview.running(), overview.missing());
    items.retain(|operation| match operation.id.parse() {
        Ok(OperationId::Flatten { volume }) => api.caller.manages(&volume),
        _ => api.caller.project.is_none(),
    });
    items.extend(recorded(&api).filter(|it| with_backups && it.state == OperationState::Running));
    Ok(Json(Page { items, next: None, missing_shards }))
}

/// Show an operation
///
/// Finished operations can be shown too. The cluster remembers only recent backups and restores.
#[utoipa::path(
    get, path = "/operations/{id}", tag = "operations", operation_id = "getOperation",
    params(("id" = String, Path, description = "The operation's id.")),
    responses((status = 200, description = "The operation.", body = Operation))
)]
pub(super) async fn get(
    api: Scope,
    Segments(id): Segments<String>,
    params: Params,
) -> Result<Json<Operation>, ErrorResponse> {
    params.none()?;
    Ok(Json(find_operation(&api, &id).await?))
}

/// Cancel an operation
///
/// Cancelling an add or a replace removes the new replica. Cancelling a drain uncordons the node.
/// Cancelling a removal keeps the node. The planner may start a cancelled move again.
#[utoipa::path(
    delete, path = "/operations/{id}", tag = "operations", operation_id = "cancelOperation",
    params(("id" = String, Path, description = "The operation's id.")),
    responses((status = 200, description = "The cancelled operation.", body = Operation))
)]
pub(super) async fn cancel(
    api: Scope,
    Segments(text): Segments<String>,
    params: Params,
) -> Result<Json<Operation>, ErrorResponse> {
    params.none()?;
    let operation = find_operation(&api, &text).await?;
    if !operation.cancellable {
        let detail = format!("the operation cannot be cancelled: {}", operation.message);
        return Err(ErrorResponse::conflict(detail));
    }
    match operation.kind {
        OperationKind::Backup if requested::exists(&api, &text) => {
            requested::cancel(&api, &text).await?;
        }
        OperationKind::Backup => jobs::cancel(&api, &text).await?,
        OperationKind::Restore => {
            // It has an event of its own, which the volume's project can see.
            restores::cancel(&api, &text).await?;
            return Ok(Json(find_operation(&api, &text).await?));
        }
        _ => undo(&api, &fetch_operation(&api, &text).await?.0).await?,
    }
    let message = format!("cancelled operation {}", operation.id);
    api.record(nbd_rpc::v1::Event::of(EventKind::OperationCancelled, message));
    Ok(Json(find_operation(&api, &text).await?))
}

async fn undo(api: &Scope, id: &OperationId) -> Result<(), ErrorResponse> {
    let time = api.cluster.deadline();
    match id {
        OperationId::Add { shard, replica } => {
            remove(&api.cluster, *shard, *replica, None, time).await?;
        }
        OperationId::Replace { shard, old, new } => {
            remove(&api.cluster, *shard, *new, Some(*old), time).await?;
        }
        OperationId::Drain { node } => clear_cordon(api, node).await?,
        OperationId::Remove { node } => set_leaving(api, node, false).await?,
        OperationId::Resync { .. } | OperationId::Flatten { .. } => {
            return Err(ErrorResponse::conflict("a resync or a flatten cannot be cancelled"));
        }
    }
    Ok(())
}

/// Watch an operation
///
/// Streams server-sent events. An `operation` event is sent immediately and after each change,
/// until the operation stops running. If the shard becomes unreachable, one `problem` event is sent
/// and the stream continues. Any other problem ends the stream.
#[utoipa::path(
    get, path = "/operations/{id}/events", tag = "operations", operation_id = "watchOperation",
    params(("id" = String, Path, description = "The operation's id.")),
    responses((status = 200, description = "The event stream.", body = OperationEvent,
        content_type = "text/event-stream"))
)]
pub(super) async fn events(
    api: Scope,
    Segments(id): Segments<String>,
    params: Params,
) -> Result<impl IntoResponse, ErrorResponse> {
    params.none()?;
    let Ok(permit) = Arc::clone(&api.streams).try_acquire_owned() else {
        let detail = format!("{STREAMS_MAX} operations are being watched already");
        return Err(ErrorResponse::unavailable(detail));
    };
    let first = find_operation(&api, &id).await?;
    let (events, stream) = mpsc::channel(1);
    let stop = api.shutdown.token();
    tasks::spawn(async move {
        // Hold the permit and the gauge until the stream ends.
        let _held = (permit, OpenStream::new());
        tokio::select! {
            () = watch(&api, &id, first, &events) => {}
            () = events.closed() => {}
            () = stop.cancelled() => {}
        }
    });
    let keep_alive = KeepAlive::new().interval(STREAM_KEEPALIVE);
    Ok(Sse::new(ReceiverStream::new(stream)).keep_alive(keep_alive))
}

type Events = mpsc::Sender<Result<Event, Infallible>>;

/// Sends an event for each change, until the operation finishes or the client disconnects.
async fn watch(api: &Scope, id: &str, mut operation: Operation, events: &Events) {
    let mut unreachable = false;
    if !send(events, OperationEventKind::Operation, &operation).await {
        return;
    }
    while operation.state == OperationState::Running {
        tokio::time::sleep(WATCH_INTERVAL).await;
        let is_open = match find_operation(api, id).await {
            Ok(now) if now == operation && !unreachable => true,
            Ok(now) => {
                operation = now;
                unreachable = false;
                send(events, OperationEventKind::Operation, &operation).await
            }
            // The error is permanent, so end the stream.
            Err(failure) if failure.problem().kind != ProblemType::Unavailable => {
                send(events, OperationEventKind::Problem, failure.problem()).await;
                return;
            }
            Err(_) if unreachable => true,
            Err(failure) => {
                unreachable = true;
                send(events, OperationEventKind::Problem, failure.problem()).await
            }
        };
        if !is_open {
            return;
        }
    }
}

/// Sends one event. Returns `false` if the stream must end.
async fn send<T>(events: &Events, kind: OperationEventKind, data: &T) -> bool
where
    T: serde::Serialize + Sync,
{
    match Event::default().event(kind.name()).json_data(data) {
        Ok(event) => events.send(Ok(event)).await.is_ok(),
        Err(error) => {
            tracing::error!(%error, "cannot serialize event");
            false
        }
    }
}
