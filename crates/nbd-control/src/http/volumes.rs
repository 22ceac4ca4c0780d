//! Handlers for `/volumes`.

use std::collections::BTreeMap;

use axum::Json;
use axum::http::HeaderMap;
use axum::response::Response;
use nbd_access::Permission;
use nbd_api::copies::MIRROR_WRITER_PREFIX;
use nbd_api::{
    CopyKind, CreateVolume, PREFIX, ProblemReason, ProblemType, ResizeVolume, TraceVolume, Traced,
    UpdateVolume, Volume, VolumeDetails,
};
use nbd_health::cluster::{CallError, Conflict};
use nbd_model::limits::DESCRIPTION_BYTES_MAX;
use nbd_model::{EventKind, LimitsChange, ShardId};
use nbd_rpc::v1::{self, Event};
use nbd_service::ByteSize;

use super::input::{Body, Fields, Params, Segments};
use super::location::{percent_encode, with_location};
use super::revocation::Revocation;
use super::{claims, clones};
use crate::limits::TRACED_MAX;
use crate::service::events::name_beside;
use crate::service::idempotency::IdempotencyKey;
use crate::service::problem::{ErrorResponse, incomplete};
use crate::service::redirects;
use crate::service::scope::Scope;
use crate::service::state::{Deadline, now_ms};
use crate::service::views::{parent_view, split_labels, usage, volume_view};
use crate::service::volumes::{check_managed, find, find_with, unknown};

/// Validates the body of a request to create a volume.
fn parse_create(mut fields: Fields) -> Result<CreateVolume, ErrorResponse> {
    let name = fields.volume_name();
    let size = fields.size();
    let description = fields.text("description", 0..=DESCRIPTION_BYTES_MAX).unwrap_or_default();
    let labels = fields.labels();
    for (name, value) in &labels {
        fields.rule(name, Some(value));
    }
    let source = fields.text("source", 1..=clones::SOURCE_BYTES_MAX);
    if source.is_some() && size.is_some() {
        fields.reject("/size", "a clone has the size of its source: resize it afterwards");
    }
    let schedule = fields.snapshot_schedule().filter(|schedule| !schedule.is_none());
    let snapshot_schedule = schedule.map(|schedule| schedule.to_string());
    let LimitsChange { iops, bandwidth } = fields.limits();
    let [iops_limit, bandwidth_limit] = [iops, bandwidth].map(|it| it.filter(|limit| *limit > 0));
    fields.finish()?;
    Ok(CreateVolume {
        name,
        size,
        description,
        labels,
        source,
        snapshot_schedule,
        iops_limit,
        bandwidth_limit,
    })
}

/// Create a volume
///
/// Only written data uses disk space. With `source`, the volume is a clone that shares the data of
/// a snapshot or of another volume. A retry with the same `Idempotency-Key` returns 200 and creates
/// nothing. The schedule and the limits are set in further steps, which such a retry completes.
#[utoipa::path(
    post, path = "/volumes", tag = "volumes", operation_id = "createVolume",
    params(IdempotencyKey),
    request_body(content = CreateVolume, description = "The new volume."),
    responses(
        (status = 201, description = "The volume was created.", body = Volume,
            headers(("Location" = String, description = "The volume's URL."))),
        (status = 200, description = "An earlier request with the same key created the volume.",
            body = Volume, headers(("Location" = String, description = "The volume's URL."))),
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
    let CreateVolume {
        name,
        size,
        description,
        labels,
        source,
        snapshot_schedule,
        iops_limit,
        bandwidth_limit,
    } = parse_create(fields)?;
    api.check_new_name(&name)?;
    api.check_new_labels(labels.keys())?;
    let limits = LimitsChange { iops: iops_limit, bandwidth: bandwidth_limit };
    // The nodes may have started after the last round of questions.
    let checked = api.cluster.shard_count_check().ask().await;
    checked.map_err(|error| ErrorResponse::unavailable(error.to_string()))?;
    if !limits.is_empty() {
        // A cluster that is too old for limits must not create the volume without them.
        set_limits(&api, api.cluster.shard_of(&name), None, limits, api.deadline()).await?;
    }
    let default_size = api.cluster.config().volumes().default_size.bytes();
    let request = v1::CreateVolumeRequest {
        target: None,
        name,
        size: size.unwrap_or(default_size),
        description,
        labels: labels.into_iter().collect(),
        key: key.or_random(),
        now_ms: now_ms(),
    };
    let message = match &source {
        Some(source) => format!("cloned the volume from {}", name_beside(&request.name, source)),
        None => format!("created the volume with {:#}", ByteSize::new(request.size)),
    };
    let (shard, reply) = match source {
        Some(source) => clones::create(&api, source, request).await?,
        None => {
            let (shard, deadline) = (api.cluster.shard_of(&request.name), api.deadline());
            let create = || api.cluster.create_volume(shard, deadline.left(), request.clone());
            redirects::create_at_home(&api, &request.name, deadline, create).await?
        }
    };
    let mut volume = reply.volume.ok_or_else(|| incomplete(shard))?;
    if !key.is_retry(reply.repeated) {
        api.record(
            Event::of(EventKind::VolumeCreated, message).of_volume(&volume.name).of_shard(shard),
        );
    }
    // A late retry must not replace limits or a schedule that somebody has set since.
    if !limits.is_empty() && (volume.iops_limit, volume.bandwidth_limit) == (0, 0) {
        let done = format!("volume {:?} was created, but may lack its limits", volume.name);
        let changed = set_limits(&api, shard, Some(volume.id), limits, api.deadline()).await;
        volume = changed.map_err(|error| error.after(&done))?.ok_or_else(|| incomplete(shard))?;
    }
    if let Some(schedule) = snapshot_schedule.filter(|_| volume.snapshot_schedule.is_empty()) {
        let done = format!("volume {:?} was created, but may lack its schedule", volume.name);
        let changed = set_schedule(&api, shard, volume.id, schedule, api.deadline()).await;
        volume = changed.map_err(|error| error.after(&done))?;
    }
    let volume = volume_view(shard, volume);
    let status = key.creation_status(reply.repeated);
    Ok(with_location(status, format!("{PREFIX}/volumes/{}", percent_encode(&volume.name)), volume))
}

/// Without a volume, only checks that the shard accepts limits.
async fn set_limits(
    api: &Scope,
    shard: ShardId,
    volume: Option<u64>,
    LimitsChange { iops, bandwidth }: LimitsChange,
    deadline: Deadline,
) -> Result<Option<v1::Volume>, ErrorResponse> {
    let (now_ms, by_project) = (now_ms(), api.caller.project.is_some());
    let request =
        v1::LimitVolumeRequest { target: None, volume, iops, bandwidth, now_ms, by_project };
    let reply = api.cluster.limit_volume(shard, deadline.left(), request).await?;
    if !reply.refusal.is_empty() {
        let refusal = ErrorResponse::new(ProblemType::Forbidden, reply.refusal);
        return Err(refusal.because(ProblemReason::AdminLimit));
    }
    Ok(reply.volume)
}

pub(super) async fn set_schedule(
    api: &Scope,
    shard: ShardId,
    volume: u64,
    snapshot_schedule: String,
    deadline: Deadline,
) -> Result<v1::Volume, ErrorResponse> {
    let request =
        v1::ConfigureVolumeRequest { target: None, volume, snapshot_schedule, now_ms: now_ms() };
    let reply = api.cluster.configure_volume(shard, deadline.left(), request).await?;
    reply.volume.ok_or_else(|| incomplete(shard))
}

/// Show a volume
///
/// Includes the volume's disk usage and number of clients.
#[utoipa::path(
    get, path = "/volumes/{name}", tag = "volumes", operation_id = "getVolume",
    params(("name" = String, Path, description = "The volume's name, percent-encoded.")),
    responses((status = 200, description = "The volume.", body = VolumeDetails))
)]
pub(super) async fn get(
    api: Scope,
    Segments(name): Segments<String>,
    params: Params,
) -> Result<Json<VolumeDetails>, ErrorResponse> {
    params.none()?;
    let home = api.cluster.shard_of(&name);
    // The shard's state is optional in the response, so a failed lookup is ignored.
    let status_of = |shard| api.health.of(&api.cluster, [shard], api.list_deadline());
    let (found, status) =
        tokio::join!(find_with(&api, &name, Permission::Manage, api.deadline()), status_of(home));
    let (shard, reply) = found?;
    let status = if shard == home { status } else { status_of(shard).await }.remove(&shard);
    let has_snapshots = reply.snapshots.is_some_and(|used| used.count > 0);
    let keep_deleted_seconds = claims::keep_deleted_seconds(&api, has_snapshots).await;
    Ok(Json(VolumeDetails {
        volume: volume_view(shard, reply.volume.ok_or_else(|| incomplete(shard))?),
        allocated: reply.allocated,
        parent: reply.parent.map(|it| parent_view(&api.caller, it)),
        sessions: reply.sessions,
        attached: reply.attached,
        snapshots: usage(reply.snapshots),
        schedule_overdue: reply.schedule_overdue,
        keep_deleted_seconds,
        holder: reply.holder,
        health: status.as_ref().map(|it| it.health),
        health_reason: status.as_ref().and_then(|it| it.reason.clone()),
        writable: status.as_ref().and_then(|it| it.writable),
        leader: status.and_then(|it| it.leader),
    }))
}

/// Change a volume's description, labels, snapshot schedule and limits
///
/// The body is a JSON merge patch (RFC 7396). Absent fields are unchanged, and null removes a
/// label, the schedule or a limit. The label `cinderblock/access/PROJECT` is an access rule, with
/// the value `read` or `write`. Its change ends the sessions that it no longer allows.
#[utoipa::path(
    patch, path = "/volumes/{name}", tag = "volumes", operation_id = "updateVolume",
    params(("name" = String, Path, description = "The volume's name, percent-encoded.")),
    request_body(content(
        (UpdateVolume = "application/merge-patch+json"), (UpdateVolume = "application/json"))),
    responses((status = 200, description = "The updated volume.", body = Volume))
)]
pub(super) async fn update(
    api: Scope,
    Segments(name): Segments<String>,
    params: Params,
    Body(mut fields): Body,
) -> Result<Json<Volume>, ErrorResponse> {
    params.none()?;
    let (description, labels) = (fields.description(), fields.label_changes());
    let (schedule, limits) = (fields.snapshot_schedule(), fields.limits());
    let rules = labels.iter().filter_map(|(name, it)| fields.rule(name, it.as_deref())).collect();
    fields.finish()?;
    let deadline = api.deadline();
    let (shard, found) = find(&api, &name, deadline).await?;
    let before = found.volume.ok_or_else(|| incomplete(shard))?;
    let (volume, revocation) = (before.id, Revocation::new(rules, &before));
    let is_new =
        |name, value: &Option<_>| value.is_some() && value.as_ref() != before.labels.get(name);
    api.check_new_labels(labels.iter().filter(|it| is_new(it.0, it.1)).map(|(name, _)| name))?;
    // The newest feature comes first, so that a shard that is too old for it changes nothing.
    let mut changed = None;
    if !limits.is_empty() {
        changed = set_limits(&api, shard, Some(volume), limits, deadline).await?;
    }
    if let Some(schedule) = schedule {
        changed = Some(set_schedule(&api, shard, volume, schedule.to_string(), deadline).await?);
    }
    let record =
        |after: &v1::Volume| change_event(&before, after).map(|it| api.record(it.of_shard(shard)));
    if let Some(changed) = changed.filter(|_| description.is_none() && labels.is_empty()) {
        record(&changed);
        return Ok(Json(volume_view(shard, changed)));
    }
    let (set_labels, remove_labels) = split_labels(labels);
    let request = v1::UpdateVolumeRequest {
        target: None,
        volume,
        description,
        set_labels,
        remove_labels,
        now_ms: now_ms(),
    };
    let reply = api.cluster.update_volume(shard, deadline.left(), request).await?;
    let changed = reply.volume.ok_or_else(|| incomplete(shard))?;
    record(&changed);
    let done = "the rules have changed, but clients stay attached until you repeat the request";
    let enforced = revocation.enforce(&api, shard, &changed).await;
    enforced.map_err(|error| ErrorResponse::from(error).after(done))?;
    Ok(Json(volume_view(shard, changed)))
}

/// Describes an update. The cluster hears of backups and standby copies only by their labels.
fn change_event(before: &v1::Volume, after: &v1::Volume) -> Option<Event> {
    // A restore records its progress each minute, which would displace other events.
    let differs = |label: &&String| {
        *label != nbd_api::RESTORE_PROGRESS_LABEL
            && before.labels.get(*label) != after.labels.get(*label)
    };
    let changed = BTreeMap::from_iter(
        before
            .labels
            .keys()
            .chain(after.labels.keys())
            .filter(differs)
            .map(|it| (it.as_str(), after.labels.get(it))),
    );
    for kind in CopyKind::ALL {
        if let Some(Some(time)) = changed.get(kind.time_label()).filter(|_| changed.len() == 1) {
            // A mirror has a round every few seconds, which would displace all other events.
            let message = format!("backed up the volume as of {time}");
            let event = Event::of(EventKind::BackupFinished, message).of_volume(&after.name);
            return (kind == CopyKind::Backup).then_some(event);
        }
    }
    let label = |(name, value): (&str, Option<&String>)| match value {
        Some(value) => format!("set the label {name}={value}"),
        None => format!("removed the label {name}"),
    };
    let limits = |it: &v1::Volume| (it.iops_limit, it.bandwidth_limit);
    let (schedule, (iops, bandwidth)) = (&after.snapshot_schedule, limits(after));
    let others = [
        (before.description != after.description, "changed the description".to_owned()),
        (before.snapshot_schedule != *schedule, format!("set the schedule to {schedule:?}")),
        (limits(before) != limits(after), limits_change(iops, bandwidth)),
    ];
    let others = others.into_iter().filter_map(|(differs, text)| differs.then_some(text));
    let parts = Vec::from_iter(others.chain(changed.into_iter().map(label)));
    (!parts.is_empty())
        .then(|| Event::of(EventKind::VolumeChanged, parts.join(", ")).of_volume(&after.name))
}

/// Describes the new limits of a volume, in which 0 means no limit.
fn limits_change(iops: u64, bandwidth: u64) -> String {
    let rate = ByteSize::new(bandwidth);
    match (iops, bandwidth) {
        (0, 0) => "removed the limits".to_owned(),
        (_, 0) => format!("set the limits to {iops} IOPS and any bandwidth"),
        (0, _) => format!("set the limits to {rate:#}/s and any IOPS"),
        _ => format!("set the limits to {iops} IOPS and {rate:#}/s"),
    }
}

/// Validates the body of a resize request.
fn parse_resize(mut fields: Fields) -> Result<ResizeVolume, ErrorResponse> {
    let size = fields.size();
    let size = fields.required("size", size);
    let force = fields.flag("force");
    fields.finish()?;
    Ok(ResizeVolume { size, force })
}

/// Change a volume's size
///
/// Added space reads as zeroes. Attached clients see the new size when they next attach. Shrinking
/// requires `force` and destroys the data beyond the new size. The API never repeats a forced
/// shrink that may have taken effect. After a 503, check the size before retrying. While a mirror
/// holds the volume, a shrink needs `holder`. So does any change while the volume has a `fill`.
#[utoipa::path(
    post, path = "/volumes/{name}/resize", tag = "volumes", operation_id = "resizeVolume",
    params(
        ("name" = String, Path, description = "The volume's name, percent-encoded."),
        ("holder" = Option<String>, Query, description =
            "Answer 409 unless the volume has this `holder` when the request arrives."),
        ("partial" = Option<bool>, Query, description =
            "A shrink may cut off only a part: repeat it until the volume has the size. Otherwise \
             cutting off hundreds of GiB of data can pause all volumes of the same nodes."),
        ("branch" = Option<String>, Query, description =
            "For a repetition: the `branch` of the first response, or else its `id`. Answer 409 if \
             the volume was rolled back since, or another one has its name."),
    ),
    request_body(content = ResizeVolume, description = "The new size."),
    responses((status = 200, description = "The updated volume.", body = Volume))
)]
pub(super) async fn resize(
    api: Scope,
    Segments(name): Segments<String>,
    params: Params,
    Body(fields): Body,
) -> Result<Json<Volume>, ErrorResponse> {
    params.only(&["holder", "partial", "branch"], &[])?;
    let in_steps = params.flag("partial")?;
    let ResizeVolume { size, force } = parse_resize(fields)?;
    let deadline = api.deadline();
    let (shard, reply) = find(&api, &name, deadline).await?;
    if let Some(holder) = params.one("holder").filter(|it| reply.holder.as_deref() != Some(it)) {
        let detail = format!("volume {name:?} keeps its size, because {holder:?} does not hold it");
        return Err(ErrorResponse::new(ProblemType::Conflict, detail));
    }
    let writer = reply.holder.as_deref().and_then(|holder| holder.strip_prefix("writer "));
    let is_in_round = writer.is_some_and(|id| id.starts_with(MIRROR_WRITER_PREFIX));
    let now = reply.volume.ok_or_else(|| incomplete(shard))?;
    let (view, begun) = (volume_view(shard, now.clone()), params.one("branch"));
    if begun.is_some_and(|branch| branch != view.branch.as_ref().unwrap_or(&view.id)) {
        let detail = format!(
            "volume {name:?} keeps its size, because it was rolled back or replaced meanwhile"
        );
        return Err(ErrorResponse::new(ProblemType::Conflict, detail));
    }
    if now.fill.is_some() && size != now.size && params.one("holder").is_none() {
        let detail = format!(
            "volume {name:?} keeps its size, because it is a standby or unfinished: resize its \
             source, or wait for the copy"
        );
        return Err(ErrorResponse::new(ProblemType::Conflict, detail));
    }
    // The round would not notice the lost data if the volume grew again.
    if is_in_round && size < now.size && params.one("holder").is_none() {
        let detail = format!(
            "volume {name:?} keeps its size, because a mirror holds it: resize its source instead"
        );
        return Err(ErrorResponse::new(ProblemType::Conflict, detail));
    }
    let (cluster, now_ms) = (&api.cluster, now_ms());
    let request = |force| v1::ResizeVolumeRequest {
        target: None,
        volume: now.id,
        size,
        force,
        now_ms,
        from: now.size,
        branch: params.one("holder").or(begun).map(|_| now.branch),
        in_steps,
    };
    // Send `force` only if necessary. A delayed attempt then cannot shrink a volume that has grown
    // in the meantime.
    let mut answer = None;
    if !force || size >= now.size {
        answer = Some(cluster.resize_volume(shard, deadline.left(), request(false)).await);
    }
    let reply = match answer {
        // The volume grew after its size was read.
        Some(Err(CallError::Conflict { conflict: Conflict::Shrinks(_), .. })) if force => {
            cluster.shrink_volume(shard, deadline.left(), request(true)).await?
        }
        Some(answer) => answer?,
        None => cluster.shrink_volume(shard, deadline.left(), request(true)).await?,
    };
    let volume = reply.volume.ok_or_else(|| incomplete(shard))?;
    let [from, to] = [now.size, size].map(ByteSize::new);
    let message = match (begun, volume.size > size) {
        (None, false) => Some(format!("resized the volume from {from:#} to {to:#}")),
        (None, true) => Some(format!("began to shrink the volume from {from:#} to {to:#}")),
        // The steps of a large shrink would displace other events.
        (Some(_), true) => None,
        (Some(_), false) => Some(format!("finished the shrink to {to:#}")),
    };
    if let Some(message) = message.filter(|_| size != now.size) {
        api.record(Event::of(EventKind::VolumeResized, message).of_volume(&name).of_shard(shard));
    }
    Ok(Json(volume_view(shard, volume)))
}

/// Validates the body of a trace request.
fn parse_trace(mut fields: Fields) -> Result<TraceVolume, ErrorResponse> {
    let requests = fields.count("requests", 1..=TRACED_MAX);
    let requests = fields.required("requests", requests);
    fields.finish()?;
    Ok(TraceVolume { requests })
}

/// Builds the Jaeger search URL for a volume. Each trace has a leader span with the volume's id.
fn search(jaeger_ui: &str, volume: u64) -> String {
    let tags = percent_encode(&format!(r#"{{"cinderblock.volume.id":"{volume}"}}"#));
    format!("{jaeger_ui}/search?service=nbd-replica&lookback=1h&limit=100&tags={tags}")
}

/// Trace the next requests of a volume
///
/// Traces the next requests of each attached client, from the front end to every replica. Has no
/// effect unless a trace collector is configured.
#[utoipa::path(
    post, path = "/volumes/{name}/trace", tag = "volumes", operation_id = "traceVolume",
    params(("name" = String, Path, description = "The volume's name, percent-encoded.")),
    request_body(content = TraceVolume, description = "How many requests."),
    responses((status = 200, description = "Tracing was requested.", body = Traced))
)]
pub(super) async fn trace(
    api: Scope,
    Segments(name): Segments<String>,
    params: Params,
    Body(fields): Body,
) -> Result<Json<Traced>, ErrorResponse> {
    params.none()?;
    let TraceVolume { requests } = parse_trace(fields)?;
    check_managed(&api, &name)?;
    let request = v1::TraceVolumeRequest { target: None, name, requests };
    let deadline = api.deadline();
    let ask = |route| api.cluster.trace_volume(route, deadline.left(), request.clone());
    let reply = match redirects::by_name(&api, &request.name, ask).await {
        Err(CallError::NotFound { .. }) => return Err(unknown(&request.name)),
        answer => answer?,
    };
    let search = api.jaeger_ui.as_deref().map(|base| search(base, reply.volume));
    Ok(Json(Traced { requests, sessions: reply.sessions, search }))
}
