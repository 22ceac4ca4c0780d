//! Handlers that take a name from a volume or give it one: delete, rename and `/deleted-volumes`.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use axum::Json;
use axum::http::StatusCode;
use nbd_api::time::from_millis;
use nbd_api::volume::NAME_USERS;
use nbd_api::{DELETED_LABEL, DeletedVolume, Page, RenameVolume, UndeleteVolume, Volume};
use nbd_health::cluster::CallError;
use nbd_health::paging::{cursor, merge_shards};
use nbd_model::limits::VOLUME_NAME_BYTES_MAX;
use nbd_model::{EventKind, ShardId, VolumeId};
use nbd_rpc::v1::{self, Event};
use serde::{Deserialize, Serialize};

use super::claims;
use super::input::{Body, OptionalBody, Params, Segments};
use super::volume_list::{listed, own_prefix};
use crate::service::events::name_beside;
use crate::service::problem::{ErrorResponse, incomplete, require_any_shard};
use crate::service::redirects;
use crate::service::scope::Scope;
use crate::service::state::Deadline;
use crate::service::views::{id_text, usage, volume_view};
use crate::service::volumes::find;

/// The position of a deleted volume in the list, and the content of a cursor.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Position {
    deleted_ms: u64,
    name: String,
}

impl Position {
    fn of(volume: &v1::Volume) -> Self {
        Self { deleted_ms: volume.modified_ms, name: volume.name.clone() }
    }
}

/// Delete a volume
///
/// Deletes the volume's data for good, unless the cluster has `keep_deleted_seconds`. Fails while
/// clients are attached or a single writer holds the volume, unless `force` is set. A forced delete
/// disconnects the clients. A volume with snapshots needs `with_snapshots`.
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
    let (shard, volume) = named(&api, &name, deadline).await?;
    let request =
        v1::DeleteVolumeRequest { force, with_snapshots, when_unused, ..Default::default() };
    delete_found(&api, shard, &volume, request, deadline).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// The volume that has `name`, and its shard.
pub(super) async fn named(
    api: &Scope,
    name: &str,
    deadline: Deadline,
) -> Result<(ShardId, v1::Volume), ErrorResponse> {
    let (shard, reply) = find(api, name, deadline).await?;
    Ok((shard, reply.volume.ok_or_else(|| incomplete(shard))?))
}

/// Deletes `volume` with the flags of `request`, and frees its name.
pub(super) async fn delete_found(
    api: &Scope,
    shard: ShardId,
    volume: &v1::Volume,
    request: v1::DeleteVolumeRequest,
    deadline: Deadline,
) -> Result<(), ErrorResponse> {
    let (name, purge) = (redirects::name_of(shard, volume), request.purge);
    let keep = api.cluster.map().map(|map| map.keep_deleted).unwrap_or_default();
    let keep_ms = u64::try_from(keep.as_millis()).unwrap_or(u64::MAX);
    let request =
        v1::DeleteVolumeRequest { volume: volume.id, name_id: name.volume.0, keep_ms, ..request };
    let mut kept_until = None;
    let deletion = async {
        match api.cluster.delete_volume(shard, deadline.left(), request).await {
            Ok(reply) => kept_until = from_millis(reply.kept_until_ms),
            // Ids are never reused, so "not found" after a retry means that the volume was deleted.
            Err(CallError::NotFound { repeated: true, .. }) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    };
    let deleted = redirects::delete(api, &name, deadline, deletion).await;
    deleted.map_err(|error| api.deletion_error(error))?;
    let event = match kept_until {
        _ if purge => Event::of(EventKind::VolumePurged, "freed the deleted volume for good"),
        Some(time) => Event::of(
            EventKind::VolumeDeleted,
            format!("deleted the volume, which is kept until {time:.0}"),
        ),
        None => Event::of(EventKind::VolumeDeleted, "deleted the volume"),
    };
    api.record(event.of_volume(&volume.name).of_shard(shard));
    Ok(())
}

/// Rename a volume
///
/// Copies no data, and keeps the id, the snapshots, the clones and all settings. Fails while the
/// volume or a snapshot has clients. After a 503, look up both names. Needs format level 6.
#[utoipa::path(
    post, path = "/volumes/{name}/rename", tag = "volumes", operation_id = "renameVolume",
    params(
        ("name" = String, Path, description = "The volume's name, percent-encoded."),
        ("force" = Option<bool>, Query, description =
            "Rename even a volume that Kubernetes, Docker or a mirror finds by its name."),
    ),
    request_body(content = RenameVolume, description = "The new name."),
    responses((status = 200, description = "The renamed volume.", body = Volume))
)]
pub(super) async fn rename(
    api: Scope,
    Segments(old): Segments<String>,
    params: Params,
    Body(mut fields): Body,
) -> Result<Json<Volume>, ErrorResponse> {
    params.only(&["force"], &[])?;
    let force = params.flag("force")?;
    let new = fields.volume_name();
    fields.finish()?;
    api.check_new_name(&new)?;
    let deadline = api.deadline();
    let (shard, volume) = named(&api, &old, deadline).await?;
    let user = NAME_USERS.iter().find(|(label, _)| volume.labels.contains_key(*label));
    // Scripts of earlier releases send no `force`. Their clusters have no access record.
    let is_guarded = !force && new != old && api.access_record().is_some();
    if let Some((label, user)) = user.filter(|_| is_guarded) {
        return Err(ErrorResponse::conflict(format!(
            "the label {label} shows that {user} finds this volume by its name: \
             `nbdctl volume rename --force` renames it anyway"
        )));
    }
    let renamed = give_name(&api, shard, &volume, &new, deadline).await?;
    if new != old {
        for (name, how, other) in [(&old, "to", &new), (&new, "from", &old)] {
            let message = format!("renamed the volume {how} {}", name_beside(name, other));
            api.record(
                Event::of(EventKind::VolumeRenamed, message).of_volume(name).of_shard(shard),
            );
        }
    }
    Ok(Json(renamed))
}

async fn give_name(
    api: &Scope,
    shard: ShardId,
    volume: &v1::Volume,
    name: &str,
    deadline: Deadline,
) -> Result<Volume, ErrorResponse> {
    let named = redirects::give_name(api, shard, volume, name, deadline).await;
    // No flag can disconnect the clients.
    let (shard, volume) = named.map_err(|error| ErrorResponse::from(error).without_force())?;
    Ok(volume_view(shard, volume))
}

/// List deleted volumes
///
/// Lists the volumes that can still be undeleted, the last deleted one first. These include the
/// deleted claims of Kubernetes that keep their name for their VolumeSnapshots.
#[utoipa::path(
    get, path = "/deleted-volumes", tag = "volumes", operation_id = "listDeletedVolumes",
    params(
        ("prefix" = Option<String>, Query, description = "Only names that begin with this."),
        ("limit" = Option<u32>, Query, description = "Maximum volumes per page.",
            minimum = 1, maximum = 1000),
        ("cursor" = Option<String>, Query, description = "`next` of the previous page."),
    ),
    responses((status = 200, description = "A page of volumes.", body = Page<DeletedVolume>))
)]
pub(super) async fn list_deleted(
    api: Scope,
    params: Params,
) -> Result<Json<Page<DeletedVolume>>, ErrorResponse> {
    params.only(&["prefix", "limit", "cursor"], &[])?;
    let (limit, after) = (params.limit()?, params.cursor::<Position>()?);
    let Some(prefix) = own_prefix(&api, &params)? else {
        return Ok(Json(Page { items: Vec::new(), next: None, missing_shards: Vec::new() }));
    };
    let kept_claims = claims::list(&api, prefix.clone());
    let order = v1::VolumeOrder::Modified.into();
    let request = v1::ListVolumesRequest {
        prefix,
        order,
        descending: true,
        deleted: true,
        ..Default::default()
    };
    let page = merge_shards(
        &api.cluster,
        None,
        limit as usize,
        after.clone().map(Reverse),
        |listed: &super::volume_list::Listed| Reverse(Position::of(&listed.volume)),
        |route, after: Option<Reverse<Position>>, limit| {
            let (cluster, time) = (api.cluster.clone(), api.list_deadline());
            let after =
                after.map(|Reverse(at)| v1::VolumePosition { name: at.name, value: at.deleted_ms });
            let request = v1::ListVolumesRequest { after, limit, ..request.clone() };
            async move {
                let shard = route.shard;
                let reply = cluster.list_volumes(route, time, request).await?;
                // An earlier release lists its other volumes instead.
                let is_understood = reply.volumes.iter().all(|volume| volume.kept_until_ms != 0);
                Ok(if is_understood { listed(shard, reply) } else { (Vec::new(), false) })
            }
        },
    );
    let (page, kept_claims) = tokio::join!(page, kept_claims);
    let (mut page, (kept_claims, missing)) = (page?, kept_claims?);
    require_any_shard(page.asked, &page.missing)?;
    let follows = |volume: &v1::Volume| after.as_ref().is_none_or(|at| Position::of(volume) < *at);
    page.items.extend(kept_claims.into_iter().filter(|listed| follows(&listed.volume)));
    page.items.sort_by_cached_key(|listed| Reverse(Position::of(&listed.volume)));
    page.more |= page.items.len() > limit as usize;
    page.items.truncate(limit as usize);
    let missing_shards = Vec::from_iter(BTreeSet::from_iter([page.missing, missing].concat()));
    let next = page.items.last().filter(|_| page.more).map(|it| cursor(&Position::of(&it.volume)));
    let items = page.items.into_iter().map(|listed| DeletedVolume {
        deleted: from_millis(listed.volume.modified_ms).unwrap_or_default(),
        kept_until: from_millis(listed.volume.kept_until_ms)
            .or_else(|| claims::kept_until(listed.shard, &listed.volume))
            .unwrap_or_default(),
        allocated: listed.used.as_ref().and_then(|used| used.allocated),
        snapshots: usage(listed.used.and_then(|used| used.snapshots)),
        volume: volume_view(listed.shard, listed.volume),
    });
    Ok(Json(Page { items: items.collect(), next, missing_shards }))
}

/// Finds a deleted volume or a kept claim of the caller by the text of its id.
pub(super) async fn deleted(
    api: &Scope,
    text: &str,
    deadline: Deadline,
) -> Result<(ShardId, v1::Volume), ErrorResponse> {
    let unknown = || ErrorResponse::not_found(format!("there is no deleted volume {text:?}"));
    let id = u64::from_str_radix(text, 16).ok().filter(|id| *id != 0 && id_text(*id) == text);
    let id = VolumeId(id.ok_or_else(unknown)?);
    let found = async {
        api.cluster.discover(id.creator(), deadline.left()).await?;
        let request = v1::GetVolumeRequest { deleted: id.0, ..Default::default() };
        api.cluster.get_volume(id.creator(), deadline.left(), request).await
    };
    match found.await {
        Ok((shard, reply)) => {
            let own = reply.volume.filter(|volume| api.caller.manages(&volume.name));
            Ok((shard, own.ok_or_else(unknown)?))
        }
        Err(CallError::NotFound { .. } | CallError::Invalid { .. }) => {
            let (kept, _) = claims::list(api, api.prefix()).await?;
            let found = kept.into_iter().find(|listed| listed.volume.id == id.0);
            found.map(|listed| (listed.shard, listed.volume)).ok_or_else(unknown)
        }
        Err(error) => Err(error.into()),
    }
}

/// Undelete a volume
///
/// Brings a deleted volume back with its snapshots and settings. Fails if another volume has the
/// name. After a 503, look the name up. A deleted claim loses the label `cinderblock/deleted`.
#[utoipa::path(
    post, path = "/deleted-volumes/{id}/undelete", tag = "volumes", operation_id = "undeleteVolume",
    params(("id" = String, Path, description = "The volume's id: 16 hexadecimal digits.")),
    request_body(content = Option<UndeleteVolume>, description = "Another name."),
    responses((status = 200, description = "The volume.", body = Volume))
)]
pub(super) async fn undelete(
    api: Scope,
    Segments(id): Segments<String>,
    params: Params,
    OptionalBody(mut fields): OptionalBody,
) -> Result<Json<Volume>, ErrorResponse> {
    params.none()?;
    let name = fields.text("name", 1..=VOLUME_NAME_BYTES_MAX);
    fields.finish()?;
    name.as_deref().map_or(Ok(()), |name| api.check_new_name(name))?;
    let deadline = api.deadline();
    let (shard, volume) = deleted(&api, &id, deadline).await?;
    let name = name.as_deref().unwrap_or(&volume.name);
    let mut undeleted = if volume.kept_until_ms != 0 {
        give_name(&api, shard, &volume, name, deadline).await?
    } else if name == volume.name {
        volume_view(shard, volume.clone())
    } else {
        let why = "the volume must keep its name for its VolumeSnapshots: undelete and clone it";
        return Err(ErrorResponse::conflict(why.to_owned()));
    };
    if undeleted.labels.contains_key(DELETED_LABEL) && !undeleted.is_emptied_claim() {
        undeleted = claims::undelete(&api, &undeleted, volume.id, deadline).await?;
    }
    let message = match name == volume.name {
        true => "undeleted the volume".to_owned(),
        false => format!("undeleted the volume, which had {}", name_beside(name, &volume.name)),
    };
    api.record(Event::of(EventKind::VolumeUndeleted, message).of_volume(name).of_shard(shard));
    Ok(Json(undeleted))
}

/// Purge a deleted volume
///
/// Frees the volume and its snapshots now. It cannot be undeleted afterwards. A deleted claim keeps
/// its VolumeSnapshots, and the CSI driver frees the rest.
#[utoipa::path(
    delete, path = "/deleted-volumes/{id}", tag = "volumes", operation_id = "purgeVolume",
    params(("id" = String, Path, description = "The volume's id: 16 hexadecimal digits.")),
    responses((status = 204, description = "The volume is gone for good."))
)]
pub(super) async fn purge(
    api: Scope,
    Segments(id): Segments<String>,
    params: Params,
) -> Result<StatusCode, ErrorResponse> {
    params.none()?;
    let deadline = api.deadline();
    let (shard, volume) = deleted(&api, &id, deadline).await?;
    if volume.kept_until_ms == 0 {
        claims::purge(&api, (shard, volume.id), deadline).await?;
        let event = Event::of(EventKind::VolumePurged, "ended the time of the deleted claim");
        api.record(event.of_volume(&volume.name).of_shard(shard));
        return Ok(StatusCode::NO_CONTENT);
    }
    let request = v1::DeleteVolumeRequest { purge: true, force: true, ..Default::default() };
    delete_found(&api, shard, &volume, request, deadline).await?;
    Ok(StatusCode::NO_CONTENT)
}
