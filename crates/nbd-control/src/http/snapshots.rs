//! Handlers for `/snapshots` and `/volumes/{name}/snapshots`.

use std::time::Duration;

use axum::Json;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use nbd_api::{CopyKind, CreateSnapshot, PREFIX, Page, Snapshot, UpdateSnapshot};
use nbd_health::cluster::{CallError, Route};
use nbd_health::paging::{cursor, merge_shards};
use nbd_model::snapshot::SNAPSHOT_NAME_RULE;
use nbd_model::{EventKind, is_snapshot_name};
use nbd_rpc::v1::{self, Event};

use super::input::{Body, OptionalBody, Params, Segments};
use super::location::with_location;
use super::volume_list::labels_of;
use crate::service::idempotency::IdempotencyKey;
use crate::service::problem::{ErrorResponse, incomplete, require_any_shard};
use crate::service::scope::Scope;
use crate::service::snapshot_groups;
use crate::service::snapshots::{Position, fetch, find, id_of, own_id, take};
use crate::service::views::{Found, snapshot_view, split_labels};

/// Like [`fetch`], but the list ends with the last volume of the caller's project.
async fn fetch_own(
    api: Scope,
    route: Route,
    time: Duration,
    request: v1::ListSnapshotsRequest,
) -> Result<(Vec<Found>, bool), CallError> {
    let is_own = |(_, snapshot): &Found| api.caller.manages(&snapshot.volume_name);
    let (mut found, mut more) =
        fetch(api.cluster.clone(), route.clone(), time, request.clone()).await?;
    found.retain(is_own);
    // The leader's `more` would reveal that a snapshot of another project matches the filters.
    if more
        && api.caller.project.is_some()
        && let Some(last) = found.last()
    {
        let after = Some(Position::of(last).into());
        let next = v1::ListSnapshotsRequest { after, limit: 1, ..request };
        more = fetch(api.cluster.clone(), route, time, next).await?.0.iter().any(is_own);
    }
    Ok((found, more))
}

/// The parameter `snapshot`. Empty if it is absent.
pub(super) fn name_filter(params: &Params) -> Result<String, ErrorResponse> {
    let name = params.one("snapshot");
    if name.is_some_and(|name| !is_snapshot_name(name)) {
        return Err(ErrorResponse::malformed("snapshot", SNAPSHOT_NAME_RULE));
    }
    Ok(name.unwrap_or_default().to_owned())
}

/// Lists one page of the snapshots of the volume with this name, or of all volumes.
async fn page(
    api: &Scope,
    volume: Option<&str>,
    params: &Params,
) -> Result<Page<Snapshot>, ErrorResponse> {
    params.only(&["snapshot", "group", "limit", "cursor"], &["label"])?;
    let (limit, after, labels) = (params.limit()?, params.cursor()?, labels_of(params)?);
    let name = name_filter(params)?;
    let bad_id = || ErrorResponse::malformed("group", "must be an id of 16 hexadecimal digits");
    let group = params.one("group").map(|id| snapshot_groups::parse_id(id).ok_or_else(bad_id));
    let group = group.transpose()?;
    let (only, id, time) = match volume {
        None => (None, 0, api.list_deadline()),
        Some(volume) => {
            let deadline = api.deadline();
            let (shard, id) = id_of(api, volume, deadline).await?;
            (Some(shard), id, deadline.left())
        }
    };
    let Some(labels) = labels else {
        return Ok(Page { items: Vec::new(), next: None, missing_shards: Vec::new() });
    };
    let request =
        v1::ListSnapshotsRequest { volume: id, name, labels, group, ..Default::default() };
    let start = api.caller.project.as_ref().map(|it| Position { volume: it.prefix(), snapshot: 0 });
    let after = start.max(after);
    let page = merge_shards(
        &api.cluster,
        only,
        limit as usize,
        after,
        Position::of,
        |route, after, limit| {
            let after = after.map(Into::into);
            let request = v1::ListSnapshotsRequest { after, limit, ..request.clone() };
            fetch_own(api.clone(), route, time, request)
        },
    )
    .await?;
    require_any_shard(page.asked, &page.missing)?;
    let next = page.items.last().filter(|_| page.more).map(|last| cursor(&Position::of(last)));
    let items = page.items.into_iter().map(|it| snapshot_view(&api.caller, it)).collect();
    Ok(Page { items, next, missing_shards: page.missing })
}

/// List snapshots
///
/// Lists the snapshots of all volumes in pages: by the name of the volume, and then oldest first.
#[utoipa::path(
    get, path = "/snapshots", tag = "snapshots", operation_id = "listSnapshots",
    params(
        ("snapshot" = Option<String>, Query, description = "Only snapshots with this name."),
        ("group" = Option<String>, Query, description = "Only snapshots of this group."),
        ("label" = Option<Vec<String>>, Query, description =
            "Only snapshots with this label, as `name=value`. Repeat to require several labels."),
        ("limit" = Option<u32>, Query, description = "Maximum snapshots per page.",
            minimum = 1, maximum = 1000),
        ("cursor" = Option<String>, Query, description = "`next` of the previous page."),
    ),
    responses((status = 200, description = "A page of snapshots.", body = Page<Snapshot>))
)]
pub(super) async fn list(
    api: Scope,
    params: Params,
) -> Result<Json<Page<Snapshot>>, ErrorResponse> {
    page(&api, None, &params).await.map(Json)
}

/// List the snapshots of a volume
///
/// Lists them in pages, oldest first.
#[utoipa::path(
    get, path = "/volumes/{name}/snapshots", tag = "snapshots",
    operation_id = "listVolumeSnapshots",
    params(
        ("name" = String, Path, description = "The volume's name, percent-encoded."),
        ("snapshot" = Option<String>, Query, description = "Only the snapshot with this name."),
        ("group" = Option<String>, Query, description = "Only snapshots of this group."),
        ("label" = Option<Vec<String>>, Query, description =
            "Only snapshots with this label, as `name=value`. Repeat to require several labels."),
        ("limit" = Option<u32>, Query, description = "Maximum snapshots per page.",
            minimum = 1, maximum = 1000),
        ("cursor" = Option<String>, Query, description = "`next` of the previous page."),
    ),
    responses((status = 200, description = "A page of snapshots.", body = Page<Snapshot>))
)]
pub(super) async fn list_of_volume(
    api: Scope,
    Segments(name): Segments<String>,
    params: Params,
) -> Result<Json<Page<Snapshot>>, ErrorResponse> {
    page(&api, Some(&name), &params).await.map(Json)
}

/// Take a snapshot
///
/// The snapshot contains every write that was acknowledged before this request. Nothing is copied.
/// A retry with the same `Idempotency-Key` returns 200 and takes no second snapshot.
#[utoipa::path(
    post, path = "/volumes/{name}/snapshots", tag = "snapshots", operation_id = "createSnapshot",
    params(
        ("name" = String, Path, description = "The volume's name, percent-encoded."),
        IdempotencyKey,
    ),
    request_body(content = Option<CreateSnapshot>, description = "The name and the labels."),
    responses(
        (status = 201, description = "The snapshot was taken.", body = Snapshot,
            headers(("Location" = String, description = "The snapshot's URL."))),
        (status = 200, description = "An earlier request with the same key took the snapshot.",
            body = Snapshot, headers(("Location" = String, description = "The snapshot's URL."))),
    )
)]
pub(super) async fn create(
    api: Scope,
    Segments(volume): Segments<String>,
    params: Params,
    headers: HeaderMap,
    OptionalBody(mut fields): OptionalBody,
) -> Result<Response, ErrorResponse> {
    params.none()?;
    let key = IdempotencyKey::parse(&headers, &api.caller)?;
    let (name, labels) = (fields.snapshot_name(), fields.labels());
    fields.finish()?;
    let (snapshot, repeated) = take(&api, &volume, name, labels, &key).await?;
    let status = key.creation_status(repeated);
    Ok(with_location(status, format!("{PREFIX}/snapshots/{}", snapshot.id), snapshot))
}

/// Show a snapshot
#[utoipa::path(
    get, path = "/snapshots/{id}", tag = "snapshots", operation_id = "getSnapshot",
    params(("id" = String, Path, description = "The snapshot's id: 16 hexadecimal digits.")),
    responses((status = 200, description = "The snapshot.", body = Snapshot))
)]
pub(super) async fn get(
    api: Scope,
    Segments(id): Segments<String>,
    params: Params,
) -> Result<Json<Snapshot>, ErrorResponse> {
    params.none()?;
    Ok(Json(snapshot_view(&api.caller, find(&api, &id).await?)))
}

/// Change a snapshot's labels
///
/// The body is a JSON merge patch (RFC 7396). Absent labels are unchanged, and null removes one.
#[utoipa::path(
    patch, path = "/snapshots/{id}", tag = "snapshots", operation_id = "updateSnapshot",
    params(("id" = String, Path, description = "The snapshot's id: 16 hexadecimal digits.")),
    request_body(content(
        (UpdateSnapshot = "application/merge-patch+json"), (UpdateSnapshot = "application/json"))),
    responses((status = 200, description = "The updated snapshot.", body = Snapshot))
)]
pub(super) async fn update(
    api: Scope,
    Segments(id): Segments<String>,
    params: Params,
    Body(mut fields): Body,
) -> Result<Json<Snapshot>, ErrorResponse> {
    params.none()?;
    let (set_labels, remove_labels) = split_labels(fields.label_changes());
    fields.finish()?;
    let (shard, snapshot) = own_id(&api, &id).await?;
    let request = v1::UpdateSnapshotRequest { target: None, snapshot, set_labels, remove_labels };
    let (shard, reply) =
        api.cluster.update_snapshot(shard, api.cluster.deadline(), request).await?;
    let snapshot =
        snapshot_view(&api.caller, (shard, reply.snapshot.ok_or_else(|| incomplete(shard))?));
    if CopyKind::of_base(&snapshot.labels) != Some(CopyKind::Mirror) {
        let message = format!("changed the labels of snapshot {}", snapshot.name);
        api.record(
            Event::of(EventKind::SnapshotChanged, message)
                .of_volume(&snapshot.volume)
                .of_shard(shard),
        );
    }
    Ok(Json(snapshot))
}

/// Delete a snapshot
///
/// The name is free at once, and the space soon after. Fails while clients are attached, unless
/// `force` is set. Fails while clones need the snapshot, unless `when_unused` is set.
#[utoipa::path(
    delete, path = "/snapshots/{id}", tag = "snapshots", operation_id = "deleteSnapshot",
    params(
        ("id" = String, Path, description = "The snapshot's id: 16 hexadecimal digits."),
        ("force" = Option<bool>, Query, description = "Delete even if clients are attached."),
        ("when_unused" = Option<bool>, Query, description =
            "If clones need the snapshot, hide it now and free it with the last of them."),
    ),
    responses((status = 204, description = "The snapshot was deleted."))
)]
pub(super) async fn delete(
    api: Scope,
    Segments(id): Segments<String>,
    params: Params,
) -> Result<StatusCode, ErrorResponse> {
    params.only(&["force", "when_unused"], &[])?;
    let (force, when_unused) = (params.flag("force")?, params.flag("when_unused")?);
    let (shard, snapshot) = own_id(&api, &id).await?;
    let request = v1::DeleteSnapshotRequest { target: None, snapshot, force, when_unused };
    match api.cluster.delete_snapshot(shard, api.cluster.deadline(), request).await {
        Ok(v1::DeleteSnapshotReply { volume_name, name, is_of_mirror, .. }) => {
            if !is_of_mirror {
                let message =
                    format!("deleted snapshot {}", if name.is_empty() { id } else { name });
                api.record(
                    Event::of(EventKind::SnapshotDeleted, message)
                        .of_volume(&volume_name)
                        .of_shard(shard),
                );
            }
            Ok(StatusCode::NO_CONTENT)
        }
        // Ids are never reused, so "not found" after a retry means that the snapshot was deleted.
        Err(CallError::NotFound { repeated: true, .. }) => Ok(StatusCode::NO_CONTENT),
        Err(error) => Err(api.deletion_error(error)),
    }
}
