//! Handlers that begin and end the fill of a volume.

use axum::Json;
use axum::http::HeaderMap;
use nbd_api::{BeginFill, EndFill, FillKind, Volume};
use nbd_model::limits::{DESCRIPTION_BYTES_MAX, FILL_SOURCE_BYTES_MAX, SNAPSHOT_NAME_BYTES_MAX};
use nbd_model::{EventKind, ShardId, WriterId};
use nbd_rpc::v1::{self, Event};

use super::input::{Body, Fields, Params, Segments};
use crate::service::idempotency::IdempotencyKey;
use crate::service::problem::{ErrorResponse, incomplete};
use crate::service::redirects;
use crate::service::scope::Scope;
use crate::service::state::now_ms;
use crate::service::views::volume_view;
use crate::service::volumes::id_of;

/// Takes an optional writer ID.
fn writer(fields: &mut Fields, name: &str) -> Option<String> {
    let text = fields.text(name, 0..=usize::MAX)?;
    if let Err(error) = text.parse::<WriterId>() {
        fields.reject(&format!("/{name}"), error.to_string());
    }
    Some(text)
}

/// Takes the optional id of a snapshot or a branch.
fn id(fields: &mut Fields, name: &str) -> Option<u64> {
    let id = u64::from_str_radix(&fields.text(name, 16..=16)?, 16);
    id.map_err(|_| fields.reject(&format!("/{name}"), "must be 16 hexadecimal digits")).ok()
}

fn parse_fill(fields: &mut Fields) -> v1::Fill {
    let kind = fields.text("kind", 0..=usize::MAX).map(|text| {
        let kind = serde_json::from_value::<FillKind>(text.into()).map(FillKind::number);
        kind.map_err(|_| fields.reject("/kind", "must be standby, restore, import or copy"))
    });
    let (writer, source) =
        (writer(fields, "writer"), fields.text("source", 0..=FILL_SOURCE_BYTES_MAX));
    v1::Fill {
        kind: fields.required("kind", kind.and_then(Result::ok)),
        writer: fields.required("writer", writer),
        source: fields.required("source", source),
        snapshot: 0,
    }
}

/// Begin to fill a volume
///
/// From now on, the volume admits only this writer, even if the copy is killed. Without `branch`,
/// the request creates the volume. An existing one must have no clients. A later run of the copy
/// names the earlier writer in `replaces`. The request is safe to repeat. Needs format level 7.
#[utoipa::path(
    post, path = "/volumes/{name}/fill", tag = "volumes", operation_id = "beginFill",
    params(
        ("name" = String, Path, description = "The volume's name, percent-encoded."),
        IdempotencyKey,
    ),
    request_body(content = BeginFill, description = "The copy."),
    responses((status = 200, description = "The volume with its fill.", body = Volume))
)]
pub(super) async fn begin(
    api: Scope,
    Segments(name): Segments<String>,
    params: Params,
    headers: HeaderMap,
    Body(mut fields): Body,
) -> Result<Json<Volume>, ErrorResponse> {
    params.none()?;
    let key = IdempotencyKey::parse(&headers, &api.caller)?;
    let fill = parse_fill(&mut fields);
    // A standby has a round every few seconds, which would displace all other events.
    let noted = FillKind::from_number(fill.kind).filter(|kind| *kind != FillKind::Standby);
    let (shard, volume) = match id(&mut fields, "branch") {
        Some(branch) => take(&api, &name, branch, fill, fields).await?,
        None => create(&api, &name, key.or_random(), fill, fields).await?,
    };
    if let Some(kind) = noted {
        let message = format!("began the {} into the volume", kind.as_str());
        api.record(Event::of(EventKind::FillStarted, message).of_volume(&name).of_shard(shard));
    }
    Ok(Json(volume_view(shard, volume.ok_or_else(|| incomplete(shard))?)))
}

async fn take(
    api: &Scope,
    name: &str,
    branch: u64,
    fill: v1::Fill,
    mut fields: Fields,
) -> Result<(ShardId, Option<v1::Volume>), ErrorResponse> {
    let fill = Some(v1::Fill { snapshot: id(&mut fields, "snapshot").unwrap_or(0), ..fill });
    let replaces = writer(&mut fields, "replaces").unwrap_or_default();
    let keep_as = fields.text("keep_as", 1..=SNAPSHOT_NAME_BYTES_MAX).unwrap_or_default();
    fields.finish()?;
    let (deadline, now_ms) = (api.deadline(), now_ms());
    let (shard, volume) = id_of(api, name, deadline).await?;
    let request =
        v1::BeginFillRequest { target: None, volume, branch, fill, replaces, keep_as, now_ms };
    let reply = api.cluster.begin_fill(shard, deadline.left(), request).await;
    Ok((shard, reply.map_err(|error| ErrorResponse::from(error).without_force())?.volume))
}

async fn create(
    api: &Scope,
    name: &str,
    key: String,
    fill: v1::Fill,
    mut fields: Fields,
) -> Result<(ShardId, Option<v1::Volume>), ErrorResponse> {
    let size = fields.size();
    let size = fields.required("size", size);
    let description = fields.text("description", 0..=DESCRIPTION_BYTES_MAX).unwrap_or_default();
    let labels = fields.labels();
    for (name, value) in &labels {
        fields.rule(name, Some(value));
    }
    fields.finish()?;
    api.check_new_name(name)?;
    api.check_new_labels(labels.keys())?;
    // The nodes may have started after the last round of questions.
    let checked = api.cluster.shard_count_check().ask().await;
    checked.map_err(|error| ErrorResponse::unavailable(error.to_string()))?;
    let volume = v1::CreateVolumeRequest {
        target: None,
        name: name.to_owned(),
        size,
        description,
        labels: labels.into_iter().collect(),
        key,
        now_ms: now_ms(),
    };
    let request =
        v1::CreateFilledVolumeRequest { target: None, volume: Some(volume), fill: Some(fill) };
    let (shard, deadline) = (api.cluster.shard_of(name), api.deadline());
    let create = || api.cluster.create_filled_volume(shard, deadline.left(), request.clone());
    let (shard, reply) = redirects::create_at_home(api, name, deadline, create).await?;
    if !reply.repeated {
        let message = format!("created the volume with {:#}", nbd_service::ByteSize::new(size));
        api.record(Event::of(EventKind::VolumeCreated, message).of_volume(name).of_shard(shard));
    }
    Ok((shard, reply.volume))
}

/// Open an unfinished volume to clients
///
/// Ends the fill in one step, and disconnects its writer. A rollback ends a fill too, and only a
/// rollback ends that of a standby. The request is safe to repeat.
#[utoipa::path(
    post, path = "/volumes/{name}/release", tag = "volumes", operation_id = "endFill",
    params(("name" = String, Path, description = "The volume's name, percent-encoded.")),
    request_body(content = EndFill, description = "The writer of the fill."),
    responses((status = 200, description = "The volume admits clients.", body = Volume))
)]
pub(super) async fn end(
    api: Scope,
    Segments(name): Segments<String>,
    params: Params,
    Body(mut fields): Body,
) -> Result<Json<Volume>, ErrorResponse> {
    params.none()?;
    let writer = writer(&mut fields, "writer");
    let writer = fields.required("writer", writer);
    let (force, back_to) = (fields.flag("force"), id(&mut fields, "snapshot").unwrap_or(0));
    fields.finish()?;
    let (deadline, now_ms) = (api.deadline(), now_ms());
    let (shard, volume) = id_of(&api, &name, deadline).await?;
    let request = v1::EndFillRequest { target: None, volume, writer, force, back_to, now_ms };
    let reply = api.cluster.end_fill(shard, deadline.left(), request).await?;
    let message = match (force, back_to) {
        (false, 0) => "opened the volume to clients",
        (true, 0) => "opened the volume to clients by force, with the content that it had",
        _ => "rolled the volume back, and opened it to clients",
    };
    api.record(Event::of(EventKind::FillEnded, message).of_volume(&name).of_shard(shard));
    Ok(Json(volume_view(shard, reply.volume.ok_or_else(|| incomplete(shard))?)))
}
