//! Handlers that clone, roll back and flatten volumes.

use axum::Json;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use nbd_access::Permission;
use nbd_api::{Operation, PREFIX, ProblemType, RollbackVolume, RolledBack};
use nbd_health::cluster::{CallError, Conflict};
use nbd_health::operations::flatten;
use nbd_model::limits::{SNAPSHOT_NAME_BYTES_MAX, VOLUME_NAME_BYTES_MAX};
use nbd_model::{EventKind, ShardId};
use nbd_rpc::v1::{self, Event};

use super::input::{Body, Fields, Params, Segments};
use super::location::{percent_encode, with_location};
use crate::service::export_name::{self, Export};
use crate::service::idempotency::IdempotencyKey;
use crate::service::problem::{ErrorResponse, incomplete};
use crate::service::redirects;
use crate::service::scope::Scope;
use crate::service::state::{Deadline, now_ms};
use crate::service::views::volume_view;
use crate::service::volumes::id_of;

/// The maximum length of `VOLUME@SNAPSHOT`.
pub(super) const SOURCE_BYTES_MAX: usize = VOLUME_NAME_BYTES_MAX + 1 + SNAPSHOT_NAME_BYTES_MAX;

/// Creates the volume `new` as a clone of `source_name`. Returns the clone's shard, too.
pub(super) async fn create(
    api: &Scope,
    source_name: String,
    new: v1::CreateVolumeRequest,
) -> Result<(ShardId, v1::CreateVolumeReply), ErrorResponse> {
    let v1::CreateVolumeRequest { name, description, labels, key, now_ms, .. } = new;
    let mut request = v1::CloneVolumeRequest {
        source_name,
        name,
        description,
        labels,
        key,
        now_ms,
        ..Default::default()
    };
    let (deadline, mut may_be_retry) = (api.deadline(), true);
    let mut stand_in = None;
    loop {
        let Export { shard, volume, snapshot } = match stand_in.take() {
            Some(holder) => holder,
            None => find_source(api, &request, deadline).await?,
        };
        if snapshot.as_deref() == Some("") {
            return Err(ErrorResponse::invalid("/source", "has no snapshot name after the @"));
        }
        (request.source, request.snapshot) = (volume, snapshot.unwrap_or_default());
        let route = api.cluster.shards().route(shard);
        request.needs_redirect = api.cluster.shard_of(&request.name) != shard;
        match redirects::create_clone(api, route, &request, deadline).await {
            // The source or the name has moved, so the need for a redirect may have changed.
            Err(CallError::Split { .. }) if !deadline.left().is_zero() => {}
            // A split can have taken a flattened clone, with its key, away from its source.
            Err(taken @ CallError::Conflict { conflict: Conflict::VolumeExists, .. })
                if std::mem::take(&mut may_be_retry) =>
            {
                let holder = redirects::holder(api, &request.name, deadline).await?;
                let (shard, volume) = holder.filter(|(other, _)| *other != shard).ok_or(taken)?;
                stand_in = Some(stand_in_for_source(shard, volume));
            }
            created => return Ok((shard, created?)),
        }
    }
}

/// Leads a retry to the shard of its clone. No snapshot has this name, so the leader cannot clone
/// the stand-in, even if that is renamed meanwhile.
fn stand_in_for_source(shard: ShardId, volume: u64) -> Export {
    Export { shard, volume, snapshot: Some("@".to_owned()) }
}

async fn find_source(
    api: &Scope,
    v1::CloneVolumeRequest { source_name, name, .. }: &v1::CloneVolumeRequest,
    deadline: Deadline,
) -> Result<Export, ErrorResponse> {
    match export_name::resolve(api, source_name, Permission::Read, deadline).await {
        // A retry must find its clone, which stands in for the deleted source. The clone has the
        // wanted name, so its shard creates nothing, and only checks the key.
        Err(missing) if missing.is_not_found() => {
            let (shard, volume) = redirects::holder(api, name, deadline).await?.ok_or(missing)?;
            Ok(stand_in_for_source(shard, volume))
        }
        // Such a clone takes a snapshot, which counts towards the owner's limit.
        Ok(Export { snapshot: None, .. }) if !api.caller.manages(source_name) => {
            let detail = format!(
                "{source_name:?} belongs to another project: ask its owner for a snapshot, and \
                 clone VOLUME@SNAPSHOT"
            );
            Err(ErrorResponse::new(ProblemType::Forbidden, detail))
        }
        found => found,
    }
}

/// Validates the body of a rollback request.
fn parse_rollback(mut fields: Fields) -> Result<RollbackVolume, ErrorResponse> {
    let snapshot = fields.text("snapshot", 1..=SNAPSHOT_NAME_BYTES_MAX);
    let snapshot = fields.required("snapshot", snapshot);
    let (force, discard_current) = (fields.flag("force"), fields.flag("discard_current"));
    fields.finish()?;
    Ok(RollbackVolume { snapshot, force, discard_current })
}

/// Roll a volume back to a snapshot
///
/// Gives the volume the content and the size of one of its snapshots, at once. The current content
/// becomes the snapshot `before-rollback-TIME`, unless `discard_current` is set. Fails while
/// clients are attached, unless `force` is set. A retry with the same `Idempotency-Key` changes
/// nothing.
#[utoipa::path(
    post, path = "/volumes/{name}/rollback", tag = "volumes", operation_id = "rollbackVolume",
    params(
        ("name" = String, Path, description = "The volume's name, percent-encoded."),
        IdempotencyKey,
    ),
    request_body(content = RollbackVolume, description = "The snapshot."),
    responses((status = 200, description = "The volume was rolled back.", body = RolledBack))
)]
pub(super) async fn rollback(
    api: Scope,
    Segments(name): Segments<String>,
    params: Params,
    headers: HeaderMap,
    Body(fields): Body,
) -> Result<Json<RolledBack>, ErrorResponse> {
    params.none()?;
    let key = IdempotencyKey::parse(&headers, &api.caller)?;
    let RollbackVolume { snapshot, force, discard_current } = parse_rollback(fields)?;
    let deadline = api.deadline();
    let (shard, volume) = id_of(&api, &name, deadline).await?;
    let message = format!("rolled the volume back to snapshot {snapshot}");
    let saved = jiff::Timestamp::now().strftime("before-rollback-%Y-%m-%dT%H:%M:%SZ").to_string();
    let request = v1::RollbackVolumeRequest {
        target: None,
        volume,
        snapshot,
        force,
        keep_as: if discard_current { String::new() } else { saved },
        key: key.or_random(),
        now_ms: now_ms(),
    };
    let reply = api.cluster.rollback_volume(shard, deadline.left(), request).await;
    let reply = reply.map_err(|error| ErrorResponse::from(error).with_force_in_body())?;
    if !key.is_retry(reply.repeated) {
        api.record(
            Event::of(EventKind::VolumeRolledBack, message).of_volume(&name).of_shard(shard),
        );
    }
    Ok(Json(RolledBack {
        volume: volume_view(shard, reply.volume.ok_or_else(|| incomplete(shard))?),
        saved_as: Some(reply.saved_as).filter(|name| !name.is_empty()),
        repeated: key.is_retry(reply.repeated),
    }))
}

/// Flatten a volume
///
/// Copies the data that the volume inherits, so that it no longer needs its parent. Clients can use
/// the volume meanwhile. Fails if the replicas lack the disk space. The request is safe to repeat.
#[utoipa::path(
    post, path = "/volumes/{name}/flatten", tag = "volumes", operation_id = "flattenVolume",
    params(("name" = String, Path, description = "The volume's name, percent-encoded.")),
    responses((status = 202, description = "The flatten has begun.", body = Operation,
        headers(("Location" = String, description = "The operation's URL."))))
)]
pub(super) async fn flatten(
    api: Scope,
    Segments(name): Segments<String>,
    params: Params,
) -> Result<Response, ErrorResponse> {
    params.none()?;
    let deadline = api.deadline();
    let (shard, volume) = id_of(&api, &name, deadline).await?;
    let request = v1::FlattenVolumeRequest { target: None, volume };
    let operation = match api.cluster.flatten_volume(shard, deadline.left(), request).await?.flatten
    {
        Some(begun) => flatten::running(shard, &begun),
        None => flatten::of_volume(shard, &name, None),
    };
    api.record(
        Event::of(EventKind::FlattenStarted, "began to flatten the volume")
            .of_volume(&name)
            .of_shard(shard),
    );
    let location = format!("{PREFIX}/operations/{}", percent_encode(&operation.id));
    Ok(with_location(StatusCode::ACCEPTED, location, operation))
}
