//! Handlers for `/volumes`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use axum::Json;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use nbd_access::{Labels, Permission, Principal};
use nbd_api::copies::MIRROR_WRITER_PREFIX;
use nbd_api::time::from_millis;
use nbd_api::{
    CreateVolume, HealthStatus, ListedVolume, PREFIX, Page, ProblemType, ResizeVolume, TraceVolume,
    Traced, UpdateVolume, Volume, VolumeDetails,
};
use nbd_model::labels::is_label_name;
use nbd_model::limits::{DESCRIPTION_BYTES_MAX, VOLUME_NAME_BYTES_MAX};
use nbd_model::{LimitsChange, Redirect, ShardId, VolumeId};
use nbd_rpc::v1;
use serde::{Deserialize, Serialize};

use super::idempotency::IdempotencyKey;
use super::input::{Body, Fields, Params, Segments};
use super::problem::ErrorResponse;
use super::revocation::Revocation;
use super::scope::Scope;
use super::snapshots::usage;
use super::{
    Deadline, clones, now_ms, percent_encode, redirects, require_any_shard, with_location,
};
use crate::cluster::{CallError, Conflict};
use crate::limits::{OVERVIEW_DEADLINE, TRACED_MAX};
use crate::overview::Overview;
use crate::paging::{cursor, merge_shards};

/// Converts a volume from gRPC to the API type.
pub(super) fn view(shard: ShardId, volume: v1::Volume) -> Volume {
    let v1::Volume {
        id,
        name,
        size,
        description,
        labels,
        created_ms,
        modified_ms,
        snapshot_schedule,
        branch,
        iops_limit,
        bandwidth_limit,
    } = volume;
    Volume {
        name,
        id: id_text(id),
        branch: (branch != 0).then(|| id_text(branch)),
        shard: shard.0,
        size,
        description,
        labels: labels.into_iter().collect(),
        created: from_millis(created_ms),
        modified: from_millis(modified_ms),
        snapshot_schedule: Some(snapshot_schedule).filter(|text| !text.is_empty()),
        iops_limit: (iops_limit != 0).then_some(iops_limit),
        bandwidth_limit: (bandwidth_limit != 0).then_some(bandwidth_limit),
    }
}

/// A volume's id as the API shows it.
pub(super) fn id_text(id: u64) -> String {
    format!("{id:016x}")
}

/// A listed volume, with its usage if the shard reports it.
type Listed = (ShardId, v1::Volume, Option<v1::VolumeUse>);

/// Pairs each volume in a reply with its usage.
fn listed(shard: ShardId, reply: v1::ListVolumesReply) -> Vec<Listed> {
    let v1::ListVolumesReply { volumes, uses, .. } = reply;
    let uses = uses.into_iter().map(Some).chain(std::iter::repeat(None));
    volumes.into_iter().zip(uses).map(|(volume, used)| (shard, volume, used)).collect()
}

fn listed_view(
    caller: &Principal,
    (shard, volume, used): Listed,
    health: Option<HealthStatus>,
) -> ListedVolume {
    ListedVolume {
        volume: view(shard, volume),
        allocated: used.as_ref().and_then(|used| used.allocated),
        attached: used.as_ref().map(|used| used.attached),
        snapshots: usage(used.as_ref().and_then(|used| used.snapshots)),
        parent: used.and_then(|used| used.parent).map(|it| clones::parent_view(caller, it)),
        health,
    }
}

/// Converts listed volumes. The cost of their health depends only on the number of their shards.
async fn with_health(api: &Scope, volumes: Vec<Listed>) -> Vec<ListedVolume> {
    let shards = BTreeSet::from_iter(volumes.iter().map(|(shard, ..)| *shard));
    let overview = Overview::quick(&api.cluster, shards, OVERVIEW_DEADLINE).await;
    let health_of = |shard: &ShardId| Some((*shard, overview.shard(*shard)?.ok()?.health));
    let health = BTreeMap::from_iter(overview.shards.keys().filter_map(health_of));
    let convert = |listed: Listed| {
        let health = health.get(&listed.0).copied();
        listed_view(&api.caller, listed, health)
    };
    volumes.into_iter().map(convert).collect()
}

/// The error for a reply that lacks a required field.
pub(super) fn incomplete(shard: ShardId) -> ErrorResponse {
    let reason = "the reply is incomplete".to_owned();
    CallError::Unavailable { shard, reason }.into()
}

/// The sort order of a volume list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Sort {
    order: v1::VolumeOrder,
    descending: bool,
}

/// A volume's position in a sorted list. The name breaks ties.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct SortKey {
    value: u64,
    name: String,
}

/// The content of a cursor: the sort order and the last key of the previous page.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Cursor {
    sort: String,
    after: SortKey,
}

impl Sort {
    fn parse(text: &str) -> Option<Self> {
        let (name, descending) = match text.strip_prefix('-') {
            Some(name) => (name, true),
            None => (text, false),
        };
        let order = match name {
            "name" => v1::VolumeOrder::Name,
            "size" => v1::VolumeOrder::Size,
            "created" => v1::VolumeOrder::Created,
            "modified" => v1::VolumeOrder::Modified,
            _ => return None,
        };
        Some(Self { order, descending })
    }

    fn sort_key(self, volume: &v1::Volume) -> SortKey {
        let value = match self.order {
            v1::VolumeOrder::Name | v1::VolumeOrder::Unspecified => 0,
            v1::VolumeOrder::Size => volume.size,
            v1::VolumeOrder::Created => volume.created_ms,
            v1::VolumeOrder::Modified => volume.modified_ms,
        };
        SortKey { value, name: volume.name.clone() }
    }
}

/// A sort key that compares in ascending or descending order.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum DirectedKey {
    Ascending(SortKey),
    Descending(Reverse<SortKey>),
}

impl DirectedKey {
    fn new(sort_key: SortKey, descending: bool) -> Self {
        if descending { Self::Descending(Reverse(sort_key)) } else { Self::Ascending(sort_key) }
    }

    fn position(self) -> v1::VolumePosition {
        let (Self::Ascending(sort_key) | Self::Descending(Reverse(sort_key))) = self;
        v1::VolumePosition { name: sort_key.name, value: sort_key.value }
    }
}

/// Parses the label filters. Returns `None` if they contradict each other.
pub(super) fn labels_of(params: &Params) -> Result<Option<HashMap<String, String>>, ErrorResponse> {
    let mut labels = HashMap::<String, String>::new();
    let mut possible = true;
    for text in params.all("label") {
        let pair = text.split_once('=').filter(|(name, _)| is_label_name(name));
        let Some((name, value)) = pair else {
            return Err(ErrorResponse::malformed("label", format!("{text:?} is not NAME=VALUE")));
        };
        let before = labels.insert(name.to_owned(), value.to_owned());
        possible &= before.is_none_or(|before| before == value);
    }
    Ok(possible.then_some(labels))
}

/// List volumes
///
/// Lists the volumes of all shards in pages, with their disk usage and number of attached clients.
/// Ties in the sort order are broken by name.
#[utoipa::path(
    get, path = "/volumes", tag = "volumes", operation_id = "listVolumes",
    params(
        ("prefix" = Option<String>, Query, description = "Only names that begin with this."),
        ("label" = Option<Vec<String>>, Query, description =
            "Only volumes with this label, as `name=value`. Repeat to require several labels."),
        ("sort" = Option<String>, Query, description =
            "`name` (the default), `size`, `created` or `modified`. Prefix `-` for descending \
             order."),
        ("limit" = Option<u32>, Query, description = "Maximum volumes per page.",
            minimum = 1, maximum = 1000),
        ("cursor" = Option<String>, Query, description =
            "`next` of the previous page, for the same `sort`."),
    ),
    responses((status = 200, description = "A page of volumes.", body = Page<ListedVolume>))
)]
pub(super) async fn list(
    api: Scope,
    params: Params,
) -> Result<Json<Page<ListedVolume>>, ErrorResponse> {
    params.only(&["prefix", "sort", "limit", "cursor"], &["label"])?;
    let text = params.one("sort").unwrap_or("name");
    let allowed = "must be name, size, created or modified; prefix - for descending order";
    let sort = Sort::parse(text).ok_or_else(|| ErrorResponse::malformed("sort", allowed))?;
    let after = params.cursor::<Cursor>()?;
    if after.as_ref().is_some_and(|cursor| cursor.sort != text) {
        return Err(ErrorResponse::malformed("cursor", "belongs to a different sort order"));
    }
    let limit = params.limit()?;
    let prefix = params.one("prefix").unwrap_or_default();
    if prefix.len() > VOLUME_NAME_BYTES_MAX {
        let detail = format!("a name has at most {VOLUME_NAME_BYTES_MAX} bytes");
        return Err(ErrorResponse::malformed("prefix", detail));
    }
    let own = api.prefix();
    let prefix = if own.starts_with(prefix) { &own } else { prefix };
    let Some(labels) = labels_of(&params)?.filter(|_| api.caller.manages(prefix)) else {
        return Ok(Json(Page { items: Vec::new(), next: None, missing_shards: Vec::new() }));
    };
    let request = v1::ListVolumesRequest {
        prefix: prefix.to_owned(),
        labels,
        order: sort.order.into(),
        descending: sort.descending,
        ..v1::ListVolumesRequest::default()
    };
    let page = merge_shards(
        &api.cluster,
        None,
        limit as usize,
        after.map(|cursor| DirectedKey::new(cursor.after, sort.descending)),
        |(_, volume, _)| DirectedKey::new(sort.sort_key(volume), sort.descending),
        |route, after: Option<DirectedKey>, limit| {
            let (cluster, time) = (api.cluster.clone(), api.list_deadline());
            let after = after.map(DirectedKey::position);
            let request = v1::ListVolumesRequest { after, limit, ..request.clone() };
            async move {
                let shard = route.shard;
                let reply = cluster.list_volumes(route, time, request).await?;
                let more = reply.more;
                Ok((listed(shard, reply), more))
            }
        },
    )
    .await?;
    require_any_shard(page.asked, &page.missing)?;
    let last = page.items.last().filter(|_| page.more);
    let next = last
        .map(|(_, last, _)| cursor(&Cursor { sort: text.to_owned(), after: sort.sort_key(last) }));
    let items = with_health(&api, page.items).await;
    Ok(Json(Page { items, next, missing_shards: page.missing }))
}

/// Splits the labels of a merge patch into those to set and the names of those to remove.
pub(super) fn split_labels(
    changes: BTreeMap<String, Option<String>>,
) -> (HashMap<String, String>, Vec<String>) {
    let (mut set, mut removed) = (HashMap::new(), Vec::new());
    for (name, value) in changes {
        match value {
            Some(value) => _ = set.insert(name, value),
            None => removed.push(name),
        }
    }
    (set, removed)
}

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
    let (shard, reply) = match source {
        Some(source) => clones::create(&api, source, request).await?,
        None => {
            let (shard, deadline) = (api.cluster.shard_of(&request.name), api.deadline());
            let create = || api.cluster.create_volume(shard, deadline.left(), request.clone());
            redirects::create_at_home(&api, &request.name, deadline, create).await?
        }
    };
    let mut volume = reply.volume.ok_or_else(|| incomplete(shard))?;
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
    let volume = view(shard, volume);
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
    let request =
        v1::LimitVolumeRequest { target: None, volume, iops, bandwidth, now_ms: now_ms() };
    Ok(api.cluster.limit_volume(shard, deadline.left(), request).await?.volume)
}

async fn set_schedule(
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

/// Finds a volume that the caller manages.
pub(super) async fn find(
    api: &Scope,
    name: &str,
    deadline: Deadline,
) -> Result<(ShardId, v1::GetVolumeReply), ErrorResponse> {
    find_with(api, name, Permission::Manage, deadline).await
}

/// Finds a volume by its name. Without the permission `needed`, it looks like a missing one.
pub(super) async fn find_with(
    api: &Scope,
    name: &str,
    needed: Permission,
    deadline: Deadline,
) -> Result<(ShardId, v1::GetVolumeReply), ErrorResponse> {
    if needed == Permission::Manage {
        check_managed(api, name)?;
    }
    let is_allowed = |reply: &v1::GetVolumeReply| {
        let labels = Labels::from_iter(reply.volume.iter().flat_map(|it| it.labels.clone()));
        api.caller.permission(name, &labels) >= needed
    };
    let request = v1::GetVolumeRequest { target: None, name: name.to_owned() };
    let ask = |route| api.cluster.get_volume(route, deadline.left(), request.clone());
    match redirects::by_name(api, name, ask).await {
        Ok((shard, reply)) if is_allowed(&reply) => Ok((shard, reply)),
        Ok(_) | Err(CallError::NotFound { .. } | CallError::Invalid { .. }) => Err(unknown(name)),
        Err(error) => Err(error.into()),
    }
}

/// Hides a volume of another project. It asks no shard, whose delay could reveal the volume.
pub(super) fn check_managed(api: &Scope, name: &str) -> Result<(), ErrorResponse> {
    if api.caller.manages(name) { Ok(()) } else { Err(unknown(name)) }
}

fn unknown(name: &str) -> ErrorResponse {
    ErrorResponse::not_found(format!("there is no volume {name:?}"))
}

/// Finds a volume's id, for calls that change it.
pub(super) async fn id_of(
    api: &Scope,
    name: &str,
    deadline: Deadline,
) -> Result<(ShardId, u64), ErrorResponse> {
    let (shard, reply) = find(api, name, deadline).await?;
    let volume = reply.volume.ok_or_else(|| incomplete(shard))?;
    Ok((shard, volume.id))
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
    let status_of = |shard| Overview::quick(&api.cluster, [shard], api.list_deadline());
    let (found, status) = tokio::join!(find(&api, &name, api.deadline()), status_of(home));
    let (shard, reply) = found?;
    let status = if shard == home { status } else { status_of(shard).await };
    let status = status.shard(shard).and_then(Result::ok);
    Ok(Json(VolumeDetails {
        volume: view(shard, reply.volume.ok_or_else(|| incomplete(shard))?),
        allocated: reply.allocated,
        parent: reply.parent.map(|it| clones::parent_view(&api.caller, it)),
        sessions: reply.sessions,
        attached: reply.attached,
        snapshots: usage(reply.snapshots),
        schedule_overdue: reply.schedule_overdue,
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
    // The newest feature comes first, so that a shard that is too old for it changes nothing.
    let mut changed = None;
    if !limits.is_empty() {
        changed = set_limits(&api, shard, Some(volume), limits, deadline).await?;
    }
    if let Some(schedule) = schedule {
        changed = Some(set_schedule(&api, shard, volume, schedule.to_string(), deadline).await?);
    }
    if let Some(changed) = changed.filter(|_| description.is_none() && labels.is_empty()) {
        return Ok(Json(view(shard, changed)));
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
    let done = "the rules have changed, but clients stay attached until you repeat the request";
    let enforced = revocation.enforce(&api, shard, &changed).await;
    enforced.map_err(|error| ErrorResponse::from(error).after(done))?;
    Ok(Json(view(shard, changed)))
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
/// holds the volume, a shrink needs `holder`.
#[utoipa::path(
    post, path = "/volumes/{name}/resize", tag = "volumes", operation_id = "resizeVolume",
    params(
        ("name" = String, Path, description = "The volume's name, percent-encoded."),
        ("holder" = Option<String>, Query, description =
            "Answer 409 unless the volume has this `holder` when the request arrives."),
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
    params.only(&["holder"], &[])?;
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
    Ok(Json(view(shard, reply.volume.ok_or_else(|| incomplete(shard))?)))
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

/// Delete a volume
///
/// Permanently deletes the volume's data. Fails while clients are attached or a single writer holds
/// the volume, unless `force` is set. A forced delete disconnects the clients. A volume with
/// snapshots needs `with_snapshots`.
#[utoipa::path(
    delete, path = "/volumes/{name}", tag = "volumes", operation_id = "deleteVolume",
    params(
        ("name" = String, Path, description = "The volume's name, percent-encoded."),
        ("force" = Option<bool>, Query, description = "Delete even if clients are attached."),
        ("with_snapshots" = Option<bool>, Query, description = "Delete the snapshots too."),
        ("when_unused" = Option<bool>, Query, description =
            "With `with_snapshots`: hide the snapshots that clones need, and free them later."),
    ),
    responses((status = 204, description = "The volume was deleted."))
)]
pub(super) async fn delete(
    api: Scope,
    Segments(name): Segments<String>,
    params: Params,
) -> Result<StatusCode, ErrorResponse> {
    params.only(&["force", "with_snapshots", "when_unused"], &[])?;
    let (force, with_snapshots) = (params.flag("force")?, params.flag("with_snapshots")?);
    let when_unused = params.flag("when_unused")?;
    let deadline = api.deadline();
    let (shard, volume) = id_of(&api, &name, deadline).await?;
    let request =
        v1::DeleteVolumeRequest { target: None, volume, force, with_snapshots, when_unused };
    delete_by_id(&api, shard, &name, request, deadline).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Deletes the volume that was found under `name`, and frees the name.
pub(super) async fn delete_by_id(
    api: &Scope,
    shard: ShardId,
    name: &str,
    request: v1::DeleteVolumeRequest,
    deadline: Deadline,
) -> Result<(), ErrorResponse> {
    let volume = Redirect { name: name.into(), volume: VolumeId(request.volume), shard };
    let deletion = async {
        match api.cluster.delete_volume(shard, deadline.left(), request).await {
            // Ids are never reused, so "not found" after a retry means that the volume was deleted.
            Ok(_) | Err(CallError::NotFound { repeated: true, .. }) => Ok(()),
            Err(error) => Err(error),
        }
    };
    let deleted = redirects::delete(api, &volume, deadline, deletion).await;
    deleted.map_err(|error| api.deletion_error(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_leaders_report_no_usage() {
        let volumes = vec![v1::Volume::default(); 2];
        let used = v1::VolumeUse { allocated: Some(65536), attached: 3, ..Default::default() };
        for (uses, expected) in [(vec![], None), (vec![used; 2], Some((65536, 3)))] {
            let reply =
                v1::ListVolumesReply { volumes: volumes.clone(), uses, ..Default::default() };
            let listed: Vec<_> = listed(ShardId(0), reply)
                .into_iter()
                .map(|it| listed_view(&Principal::default(), it, None))
                .collect();
            assert_eq!(listed.len(), 2);
            assert_eq!(listed[1].allocated.zip(listed[1].attached), expected);
        }
    }

    #[test]
    fn orders_are_named_as_in_the_query() {
        let size = Sort { order: v1::VolumeOrder::Size, descending: true };
        assert_eq!(Sort::parse("-size"), Some(size));
        assert!(!Sort::parse("modified").unwrap().descending);
        for bad in ["", "-", "Name", "--name", "color"] {
            assert_eq!(Sort::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn descending_order_reverses_keys() {
        let sort_key = |value, name: &str| SortKey { value, name: name.to_owned() };
        let up = |value, name| DirectedKey::new(sort_key(value, name), false);
        let down = |value, name| DirectedKey::new(sort_key(value, name), true);
        assert!(up(1, "b") < up(2, "a") && up(2, "a") < up(2, "b"));
        assert!(down(2, "b") < down(2, "a") && down(2, "a") < down(1, "b"));
    }
}
