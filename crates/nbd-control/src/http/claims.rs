//! Lets `/deleted-volumes` treat the kept claims of [`nbd_api::claims`] like other deleted volumes.

use std::collections::HashMap;

use nbd_api::claims::{
    EMPTIED_BYTES, EMPTYING_LABEL, KEPT_LABELS, KEPT_SCHEDULE_LABEL, KEPT_UNTIL_LABEL,
};
use nbd_api::{DELETED_LABEL, Timestamp, Volume};
use nbd_health::cluster::CallError;
use nbd_health::overview::placement::fetch_plan;
use nbd_health::paging::merge_shards;
use nbd_model::ShardId;
use nbd_rpc::v1;

use super::volume_list::{Listed, listed};
use super::volumes::set_schedule;
use crate::service::problem::{ErrorResponse, incomplete};
use crate::service::scope::Scope;
use crate::service::state::{Deadline, now_ms};
use crate::service::views::volume_view;

/// Labelled volumes in one call to a shard.
const PAGE_ITEMS: usize = 1000;

/// The cluster's setting, which a project cannot read elsewhere.
///
/// The driver empties a claim with snapshots by this answer. For such a volume, a process that has
/// just started therefore asks for the map. Only shard 0 can tell that there is none.
pub(super) async fn keep_deleted_seconds(api: &Scope, has_snapshots: bool) -> Option<u64> {
    if has_snapshots && api.cluster.map().is_none() {
        let _ = tokio::time::timeout(api.list_deadline(), api.cluster.maps().ask_all()).await;
    }
    if has_snapshots && api.cluster.map().is_none() {
        return match fetch_plan(&api.cluster, api.list_deadline()).await {
            Ok(plan) => Some(plan.settings.keep_deleted_seconds),
            Err(CallError::Conflict { .. }) => Some(0),
            Err(_) => None,
        };
    }
    api.cluster.map().map(|map| map.keep_deleted.as_secs())
}

/// The time until which a deleted claim is kept, unless its emptying has begun.
pub(super) fn kept_until(shard: ShardId, volume: &v1::Volume) -> Option<Timestamp> {
    volume_view(shard, volume.clone()).claim_kept_until().filter(|_| !is_too_late(volume))
}

/// The kept claims whose name begins with `prefix`, and the shards that do not answer.
pub(super) async fn list(
    api: &Scope,
    prefix: String,
) -> Result<(Vec<Listed>, Vec<u32>), ErrorResponse> {
    let labels = HashMap::from([(DELETED_LABEL.to_owned(), "true".to_owned())]);
    let order = v1::VolumeOrder::Name.into();
    let request = v1::ListVolumesRequest { prefix, labels, order, ..Default::default() };
    let name = |listed: &Listed| listed.volume.name.clone();
    let fetch = |route: nbd_health::cluster::Route, after: Option<String>, limit| {
        let (cluster, time) = (api.cluster.clone(), api.list_deadline());
        let after = after.map(|name| v1::VolumePosition { name, value: 0 });
        let request = v1::ListVolumesRequest { after, limit, ..request.clone() };
        async move {
            let shard = route.shard;
            Ok(listed(shard, cluster.list_volumes(route, time, request).await?))
        }
    };
    let (mut kept, mut missing, mut after) = (Vec::new(), Vec::new(), None);
    loop {
        let page = merge_shards(&api.cluster, None, PAGE_ITEMS, after, name, fetch).await?;
        after = page.items.last().filter(|_| page.more).map(name);
        kept.extend(page.items.into_iter().filter(|it| kept_until(it.shard, &it.volume).is_some()));
        missing.extend(page.missing);
        if after.is_none() {
            return Ok((kept, missing));
        }
    }
}

/// Makes a kept claim an ordinary volume, unless the driver has begun to empty it.
pub(super) async fn undelete(
    api: &Scope,
    volume: &Volume,
    id: u64,
    deadline: Deadline,
) -> Result<Volume, ErrorResponse> {
    let (shard, schedule) = (ShardId(volume.shard), volume.labels.get(KEPT_SCHEDULE_LABEL));
    // The schedule comes first, because the labels let a failed request be repeated.
    if let Some(schedule) = schedule {
        set_schedule(api, shard, id, schedule.clone(), deadline).await?;
    }
    let names = KEPT_LABELS.into_iter().filter(|name| *name != EMPTYING_LABEL);
    let names = Vec::from_iter(names.chain([DELETED_LABEL]).map(str::to_owned));
    let unlabelled = relabel(api, (shard, id), HashMap::new(), names.clone(), deadline).await?;
    if !is_too_late(&unlabelled) {
        return Ok(volume_view(shard, unlabelled));
    }
    let labels = volume.labels.clone().into_iter().filter(|(name, _)| names.contains(name));
    relabel(api, (shard, id), labels.collect(), Vec::new(), deadline).await?;
    if schedule.is_some() {
        set_schedule(api, shard, id, "none".to_owned(), deadline).await?;
    }
    Err(ErrorResponse::conflict(format!(
        "the time of {:?} has ended, and the CSI driver empties it: restore a VolumeSnapshot",
        volume.name
    )))
}

/// Ends the time of a kept claim. The driver then empties it, and spares its VolumeSnapshots.
pub(super) async fn purge(
    api: &Scope,
    volume: (ShardId, u64),
    deadline: Deadline,
) -> Result<(), ErrorResponse> {
    let labels = HashMap::from([
        (KEPT_UNTIL_LABEL.to_owned(), Timestamp::UNIX_EPOCH.to_string()),
        (EMPTYING_LABEL.to_owned(), "true".to_owned()),
    ]);
    relabel(api, volume, labels, Vec::new(), deadline).await.map(drop)
}

fn is_too_late(volume: &v1::Volume) -> bool {
    volume.labels.contains_key(EMPTYING_LABEL) || volume.size == EMPTIED_BYTES
}

async fn relabel(
    api: &Scope,
    (shard, volume): (ShardId, u64),
    set_labels: HashMap<String, String>,
    remove_labels: Vec<String>,
    deadline: Deadline,
) -> Result<v1::Volume, ErrorResponse> {
    let (target, description, now_ms) = (None, None, now_ms());
    let request =
        v1::UpdateVolumeRequest { target, volume, description, set_labels, remove_labels, now_ms };
    let reply = api.cluster.update_volume(shard, deadline.left(), request).await?;
    reply.volume.ok_or_else(|| incomplete(shard))
}
