//! Handlers for `/snapshot-groups`.

use std::collections::BTreeSet;

use axum::Json;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use nbd_api::{CreateSnapshotGroup, PREFIX, Page, SnapshotGroup};
use nbd_model::limits::{SNAPSHOT_VOLUMES_MAX, VOLUME_NAME_BYTES_MAX};
use nbd_rpc::v1;

use super::input::{Body, Fields, Params, Segments};
use super::location::with_location;
use super::snapshots::name_filter;
use super::volume_list::labels_of;
use crate::service::idempotency::IdempotencyKey;
use crate::service::problem::ErrorResponse;
use crate::service::scope::Scope;
use crate::service::snapshot_groups as groups;

/// List snapshot groups
///
/// Lists the groups in pages, by id. A group that lacks a snapshot is listed as incomplete, also
/// if the snapshot is in one of the `missing_shards`.
#[utoipa::path(
    get, path = "/snapshot-groups", tag = "snapshots", operation_id = "listSnapshotGroups",
    params(
        ("snapshot" = Option<String>, Query, description = "Only groups with this name."),
        ("label" = Option<Vec<String>>, Query, description =
            "Only groups in which a snapshot has this label, as `name=value`. Repeat to require \
             several labels."),
        ("limit" = Option<u32>, Query, description = "Maximum groups per page.",
            minimum = 1, maximum = 1000),
        ("cursor" = Option<String>, Query, description = "`next` of the previous page."),
    ),
    responses((status = 200, description = "A page of groups.", body = Page<SnapshotGroup>))
)]
pub(super) async fn list(
    api: Scope,
    params: Params,
) -> Result<Json<Page<SnapshotGroup>>, ErrorResponse> {
    params.only(&["snapshot", "limit", "cursor"], &["label"])?;
    let (limit, after, name) = (params.limit()?, params.cursor()?, name_filter(&params)?);
    let Some(labels) = labels_of(&params)? else {
        return Ok(Json(Page { items: Vec::new(), next: None, missing_shards: Vec::new() }));
    };
    let filter = v1::ListSnapshotsRequest { name, labels, ..Default::default() };
    groups::list(&api, filter, after.unwrap_or(0), limit as usize).await.map(Json)
}

/// Take snapshots of several volumes at one instant
///
/// Takes all snapshots or none. Writes to the volumes pause for a moment. A retry with the same
/// `Idempotency-Key` returns 200 and takes no second group.
#[utoipa::path(
    post, path = "/snapshot-groups", tag = "snapshots", operation_id = "createSnapshotGroup",
    params(IdempotencyKey),
    request_body = CreateSnapshotGroup,
    responses(
        (status = 201, description = "The snapshots were taken.", body = SnapshotGroup,
            headers(("Location" = String, description = "The group's URL."))),
        (status = 200, description = "An earlier request with the same key took the snapshots.",
            body = SnapshotGroup, headers(("Location" = String, description = "The group's URL."))),
    )
)]
pub(super) async fn create(
    api: Scope,
    params: Params,
    headers: HeaderMap,
    Body(fields): Body,
) -> Result<Response, ErrorResponse> {
    params.none()?;
    let key = IdempotencyKey::parse(&headers, &api.caller)?;
    let (group, repeated) = groups::take(&api, parse(fields)?, &key).await?;
    let location = format!("{PREFIX}/snapshot-groups/{}", group.id);
    Ok(with_location(key.creation_status(repeated), location, group))
}

/// Show a snapshot group
///
/// A group exists while one of its snapshots does. If a snapshot is missing while a shard does not
/// answer, the status is 503.
#[utoipa::path(
    get, path = "/snapshot-groups/{id}", tag = "snapshots", operation_id = "getSnapshotGroup",
    params(("id" = String, Path, description = "The group's id: 16 hexadecimal digits.")),
    responses((status = 200, description = "The group.", body = SnapshotGroup))
)]
pub(super) async fn get(
    api: Scope,
    Segments(id): Segments<String>,
    params: Params,
) -> Result<Json<SnapshotGroup>, ErrorResponse> {
    params.none()?;
    groups::find(&api, &id).await.map(Json)
}

/// Delete the snapshots of a group
///
/// Deletes none if one has clients or clones, unless `force` or `when_unused` allows that. An
/// outage can leave some of the snapshots. Repeat the request then.
#[utoipa::path(
    delete, path = "/snapshot-groups/{id}", tag = "snapshots", operation_id = "deleteSnapshotGroup",
    params(
        ("id" = String, Path, description = "The group's id: 16 hexadecimal digits."),
        ("force" = Option<bool>, Query, description = "Delete even if clients are attached."),
        ("when_unused" = Option<bool>, Query, description =
            "If clones need a snapshot, hide it now and free it with the last of them."),
    ),
    responses((status = 204, description = "The snapshots were deleted."))
)]
pub(super) async fn delete(
    api: Scope,
    Segments(id): Segments<String>,
    params: Params,
) -> Result<StatusCode, ErrorResponse> {
    params.only(&["force", "when_unused"], &[])?;
    let (force, when_unused) = (params.flag("force")?, params.flag("when_unused")?);
    let request = v1::DeleteSnapshotRequest { force, when_unused, ..Default::default() };
    groups::delete(&api, &id, request).await.map(|()| StatusCode::NO_CONTENT)
}

fn parse(mut fields: Fields) -> Result<CreateSnapshotGroup, ErrorResponse> {
    let name = fields.snapshot_name();
    let wanted = CreateSnapshotGroup {
        name: fields.required("name", name),
        volumes: fields.collection("volumes", "a list of names"),
        selector: fields.labels_named("selector"),
        volume_ids: fields.collection("volume_ids", "an object with an id for each name"),
        labels: fields.labels(),
    };
    if let Some(detail) = volumes_error(&wanted) {
        fields.reject("/volumes", detail);
    } else if let Some(name) = wanted.volume_ids.keys().find(|it| !wanted.volumes.contains(it)) {
        fields.reject("/volume_ids", format!("{name:?} is not among the volumes"));
    }
    fields.finish().map(|()| wanted)
}

fn volumes_error(
    CreateSnapshotGroup { volumes, selector, .. }: &CreateSnapshotGroup,
) -> Option<String> {
    if !selector.is_empty() {
        return (!volumes.is_empty()).then(|| "cannot be combined with a selector".to_owned());
    }
    if !(1..=SNAPSHOT_VOLUMES_MAX).contains(&volumes.len()) {
        return Some(format!("got {} names: expected 1 to {SNAPSHOT_VOLUMES_MAX}", volumes.len()));
    }
    if volumes.iter().any(|name| !(1..=VOLUME_NAME_BYTES_MAX).contains(&name.len())) {
        return Some(format!("a name has 1 to {VOLUME_NAME_BYTES_MAX} bytes"));
    }
    let mut seen = BTreeSet::new();
    volumes.iter().find(|name| !seen.insert(*name)).map(|name| format!("{name:?} is named twice"))
}
