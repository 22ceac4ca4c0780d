//! Handlers for `/snapshots` and `/volumes/{name}/snapshots`.

use std::time::Duration;

use axum::Json;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use nbd_access::{Permission, Principal};
use nbd_api::time::from_millis;
use nbd_api::{
    CopyKind, CreateSnapshot, PREFIX, Page, Snapshot, SnapshotUse, Timestamp, UpdateSnapshot,
};
use nbd_model::snapshot::SNAPSHOT_NAME_RULE;
use nbd_model::{FormatLevel, ShardId, VolumeId, is_snapshot_name};
use nbd_rpc::v1::{self, Event};
use serde::{Deserialize, Serialize};

use super::export_name::{self, Export};
use super::idempotency::IdempotencyKey;
use super::input::{Body, OptionalBody, Params, Segments};
use super::problem::ErrorResponse;
use super::scope::Scope;
use super::volume_list::labels_of;
use super::volumes::{find_with, id_text, incomplete, split_labels};
use super::{Deadline, now_ms, require_any_shard, with_location};
use crate::cluster::{CallError, Cluster, Conflict, Route};
use crate::paging::{cursor, merge_shards};

/// A position in a list of snapshots, and the content of a cursor. Ids grow with time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Position {
    volume: String,
    snapshot: u64,
}

impl Position {
    fn of((_, snapshot): &Found) -> Self {
        Self { volume: snapshot.volume_name.clone(), snapshot: snapshot.id }
    }
}

impl From<Position> for v1::SnapshotPosition {
    fn from(Position { volume, snapshot }: Position) -> Self {
        Self { volume_name: volume, snapshot }
    }
}

/// A snapshot, and the shard that has it now.
pub(super) type Found = (ShardId, v1::VolumeSnapshot);

fn view(caller: &Principal, (shard, mut snapshot): Found) -> Snapshot {
    snapshot.clones.retain(|clone| caller.manages(clone));
    Snapshot {
        id: id_text(snapshot.id),
        export: format!("{}@{}", snapshot.volume_name, snapshot.name),
        name: snapshot.name,
        volume: snapshot.volume_name,
        shard: shard.0,
        size: snapshot.size,
        labels: snapshot.labels.into_iter().collect(),
        created: from_millis(snapshot.created_ms),
        automatic: snapshot.automatic,
        sessions: snapshot.sessions,
        clone_count: snapshot.clone_count,
        clones: snapshot.clones,
    }
}

/// Converts what a volume's snapshots amount to. Earlier releases report nothing, and have none.
pub(super) fn usage(used: Option<v1::SnapshotUse>) -> SnapshotUse {
    let v1::SnapshotUse { count, bytes, inherited_bytes, hidden } = used.unwrap_or_default();
    SnapshotUse { count, allocated: bytes, inherited: inherited_bytes, hidden }
}

fn unknown(id: &str) -> ErrorResponse {
    ErrorResponse::not_found(format!("there is no snapshot with the id {id:?}"))
}

/// Parses a snapshot's id: exactly 16 lowercase hexadecimal digits. The id contains the shard at
/// which its look-up starts.
async fn parse_id(api: &Scope, text: &str) -> Result<(ShardId, u64), ErrorResponse> {
    let id = u64::from_str_radix(text, 16).ok().filter(|id| id_text(*id) == text);
    let id = VolumeId(id.ok_or_else(|| unknown(text))?);
    match api.cluster.discover(id.creator(), api.list_deadline()).await {
        Ok(()) => Ok((id.creator(), id.0)),
        Err(CallError::NotFound { .. }) => Err(unknown(text)),
        Err(error) => Err(error.into()),
    }
}

/// Accepts `error` if it only says that the shard is too old to have snapshots. A read then finds
/// none.
async fn confirm_old_level(
    cluster: &Cluster,
    shard: ShardId,
    time: Duration,
    error: CallError,
) -> Result<(), CallError> {
    // The error can also come from an outdated node that is no member of the shard.
    let CallError::Conflict { conflict: Conflict::UpgradeRequired, message } = error else {
        return Err(error);
    };
    let level = FormatLevel::reported(cluster.shard(shard, time).await?.format_level);
    if level >= FormatLevel::SNAPSHOTS {
        return Err(CallError::Unavailable { shard, reason: message });
    }
    Ok(())
}

/// Fetches one page of a shard's snapshots, and whether more follow.
async fn fetch(
    cluster: Cluster,
    route: Route,
    time: Duration,
    request: v1::ListSnapshotsRequest,
) -> Result<(Vec<Found>, bool), CallError> {
    match cluster.list_snapshots(route.clone(), time, request).await {
        Ok((shard, reply)) => {
            Ok((reply.snapshots.into_iter().map(|it| (shard, it)).collect(), reply.more))
        }
        Err(error) => {
            confirm_old_level(&cluster, route.shard, time, error).await?;
            Ok((Vec::new(), false))
        }
    }
}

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

/// Finds a snapshot by its id. One of another project looks like a missing one.
pub(super) async fn find(api: &Scope, id: &str) -> Result<Found, ErrorResponse> {
    let (shard, snapshot) = parse_id(api, id).await?;
    let (request, deadline) = (v1::GetSnapshotRequest { target: None, snapshot }, api.deadline());
    let found = match api.cluster.get_snapshot(shard, deadline.left(), request).await {
        Ok((shard, reply)) => Some((shard, reply.snapshot.ok_or_else(|| incomplete(shard))?)),
        Err(CallError::NotFound { .. }) => None,
        Err(error) => {
            confirm_old_level(&api.cluster, shard, deadline.left(), error).await?;
            None
        }
    };
    found.filter(|(_, it)| api.caller.manages(&it.volume_name)).ok_or_else(|| unknown(id))
}

/// Parses the id of a snapshot that must belong to the caller.
pub(super) async fn own_id(api: &Scope, id: &str) -> Result<(ShardId, u64), ErrorResponse> {
    if api.caller.project.is_some() {
        find(api, id).await?;
    }
    parse_id(api, id).await
}

/// Backups take and list snapshots, and must work while the shard of the volume's name is down.
async fn id_of(
    api: &Scope,
    name: &str,
    deadline: Deadline,
) -> Result<(ShardId, u64), ErrorResponse> {
    let (shard, reply) = find_with(api, name, Permission::Manage, deadline).await?;
    Ok((shard, reply.volume.ok_or_else(|| incomplete(shard))?.id))
}

/// Finds the id of a volume, or of the snapshot `VOLUME@NAME`.
pub(super) async fn id_of_export(
    api: &Scope,
    export: &str,
    deadline: Deadline,
) -> Result<(ShardId, u64), ErrorResponse> {
    let Export { shard, volume, snapshot } =
        export_name::resolve(api, export, Permission::Manage, deadline).await?;
    let Some(name) = snapshot else { return Ok((shard, volume)) };
    let missing = || ErrorResponse::not_found(format!("there is no snapshot {export:?}"));
    if !is_snapshot_name(&name) {
        return Err(missing());
    }
    let request = v1::ListSnapshotsRequest { volume, name, limit: 1, ..Default::default() };
    let (found, _) = fetch(api.cluster.clone(), shard.into(), deadline.left(), request).await?;
    found.first().map(|(shard, snapshot)| (*shard, snapshot.id)).ok_or_else(missing)
}

/// Lists one page of the snapshots of the volume with this name, or of all volumes.
async fn page(
    api: &Scope,
    volume: Option<&str>,
    params: &Params,
) -> Result<Page<Snapshot>, ErrorResponse> {
    params.only(&["snapshot", "limit", "cursor"], &["label"])?;
    let (limit, after, labels) = (params.limit()?, params.cursor()?, labels_of(params)?);
    let name = params.one("snapshot");
    if name.is_some_and(|name| !is_snapshot_name(name)) {
        return Err(ErrorResponse::malformed("snapshot", SNAPSHOT_NAME_RULE));
    }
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
    let name = name.unwrap_or_default().to_owned();
    let request = v1::ListSnapshotsRequest { volume: id, name, labels, ..Default::default() };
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
    let items = page.items.into_iter().map(|it| view(&api.caller, it)).collect();
    Ok(Page { items, next, missing_shards: page.missing })
}

/// List snapshots
///
/// Lists the snapshots of all volumes in pages: by the name of the volume, and then oldest first.
#[utoipa::path(
    get, path = "/snapshots", tag = "snapshots", operation_id = "listSnapshots",
    params(
        ("snapshot" = Option<String>, Query, description = "Only snapshots with this name."),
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
    let deadline = api.deadline();
    let (shard, volume) = id_of(&api, &volume, deadline).await?;
    let request = v1::CreateSnapshotRequest {
        target: None,
        volume,
        name_is_proposal: name.is_none(),
        name: name.unwrap_or_else(|| format!("{:.0}", Timestamp::now())),
        labels: labels.into_iter().collect(),
        key: key.or_random(),
        now_ms: now_ms(),
    };
    let (shard, reply) = api.cluster.create_snapshot(shard, deadline.left(), request).await?;
    let snapshot = view(&api.caller, (shard, reply.snapshot.ok_or_else(|| incomplete(shard))?));
    if !key.is_retry(reply.repeated)
        && CopyKind::of_base(&snapshot.labels) != Some(CopyKind::Mirror)
    {
        let message = format!("took snapshot {}", snapshot.name);
        api.record(
            Event::new("snapshot_created", message).of_volume(&snapshot.volume).of_shard(shard),
        );
    }
    let status = key.creation_status(reply.repeated);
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
    Ok(Json(view(&api.caller, find(&api, &id).await?)))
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
    let snapshot = view(&api.caller, (shard, reply.snapshot.ok_or_else(|| incomplete(shard))?));
    if CopyKind::of_base(&snapshot.labels) != Some(CopyKind::Mirror) {
        let message = format!("changed the labels of snapshot {}", snapshot.name);
        api.record(
            Event::new("snapshot_changed", message).of_volume(&snapshot.volume).of_shard(shard),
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
                    Event::new("snapshot_deleted", message).of_volume(&volume_name).of_shard(shard),
                );
            }
            Ok(StatusCode::NO_CONTENT)
        }
        // Ids are never reused, so "not found" after a retry means that the snapshot was deleted.
        Err(CallError::NotFound { repeated: true, .. }) => Ok(StatusCode::NO_CONTENT),
        Err(error) => Err(api.deletion_error(error)),
    }
}
