//! Takes, finds and deletes snapshot groups, for a caller.
//!
//! A group has no record of its own. Each of its snapshots has the group's id and size, so a
//! look-up asks all shards.

use std::collections::{BTreeMap, BTreeSet};

use nbd_api::{CreateSnapshotGroup, Labels, Page, SnapshotGroup};
use nbd_health::cluster::{CallError, Conflict, Route, fan_out};
use nbd_health::paging::{cursor, merge_shards};
use nbd_model::limits::SNAPSHOT_VOLUMES_MAX;
use nbd_model::{EventKind, ShardId, VolumeId};
use nbd_rpc::v1::{self, Event};

use super::idempotency::IdempotencyKey;
use super::problem::{ErrorResponse, incomplete, require_any_shard};
use super::scope::Scope;
use super::snapshots::{Position, fetch, id_of};
use super::state::{Deadline, now_ms};
use super::views::{Found, id_text, snapshot_view, volume_view};
use super::volumes::{check_managed, labelled};
use crate::limits::{GROUP_EXTRA_TIME, OVERVIEW_DEADLINE};

/// The most items that a shard returns at a time.
const PAGE_ITEMS: u32 = 1000;

/// The shard of each volume, by the volume's id.
type Volumes = BTreeMap<u64, ShardId>;

/// The snapshots of one group, by their ids. A rename during a scan can list a snapshot twice.
type Members = BTreeMap<u64, Found>;

/// Takes the snapshots of a validated request. Also returns whether the cluster knew the `key`.
pub(crate) async fn take(
    api: &Scope,
    wanted: CreateSnapshotGroup,
    key: &IdempotencyKey,
) -> Result<(SnapshotGroup, bool), ErrorResponse> {
    let deadline = api.deadline();
    let volumes = if wanted.selector.is_empty() {
        named(api, &wanted, deadline).await?
    } else {
        selected(api, wanted.selector).await?
    };
    let Some((&first, &shard)) = volumes.first_key_value() else {
        return Err(ErrorResponse::invalid("/selector", "no volume has these labels"));
    };
    let listed = volumes.iter().map(|(&volume, shard)| v1::GroupVolume { volume, shard: shard.0 });
    let request = v1::CreateSnapshotGroupRequest {
        target: None,
        volumes: listed.collect(),
        name: wanted.name,
        labels: wanted.labels.into_iter().collect(),
        key: key.or_random(),
        now_ms: now_ms(),
    };
    let route = Route::from(shard).following(VolumeId(first));
    let time = deadline.left() + GROUP_EXTRA_TIME;
    let reply = match api.cluster.create_snapshot_group(route, time, request).await {
        Ok(reply) => reply,
        Err(error) => return Err(explain(api, &volumes, error).await),
    };
    let found = reply.snapshots.into_iter().map(|snapshot| {
        (snapshot.id, (volumes.get(&snapshot.volume).copied().unwrap_or(shard), snapshot))
    });
    let group = view(api, found.collect()).ok_or_else(|| incomplete(shard))?;
    if !key.is_retry(reply.repeated) {
        record(api, EventKind::SnapshotGroupCreated, "took", &group);
    }
    Ok((group, reply.repeated))
}

/// Finds a group. One with a volume of another project looks like a missing one.
pub(crate) async fn find(api: &Scope, id: &str) -> Result<SnapshotGroup, ErrorResponse> {
    view(api, members(api, id).await?).ok_or_else(|| unknown(id))
}

/// Lists the first `limit` groups after the id `after`, of which a snapshot matches `filter`.
pub(crate) async fn list(
    api: &Scope,
    filter: v1::ListSnapshotsRequest,
    after: u64,
    limit: usize,
) -> Result<Page<SnapshotGroup>, ErrorResponse> {
    let mut filter = v1::ListSnapshotsRequest { group: Some(0), ..filter };
    // Labels can differ within a group, so the first scan only chooses the groups.
    let mut groups = BTreeMap::<u64, Members>::new();
    let mut more = false;
    let mut missing = scan(api, &filter, |(_, snapshot)| {
        if snapshot.group > after && api.caller.manages(&snapshot.volume_name) {
            groups.entry(snapshot.group).or_default();
        }
        if groups.len() > limit {
            groups.pop_last();
            more = true;
        }
    })
    .await?;
    if !groups.is_empty() {
        filter.labels.clear();
        let silent = scan(api, &filter, |found| {
            if let Some(members) = groups.get_mut(&found.1.group) {
                members.insert(found.1.id, found);
            }
        });
        missing.extend(silent.await?);
    }
    let next = groups.last_key_value().filter(|_| more).map(|(id, _)| cursor(id));
    let items = groups.into_values().filter_map(|members| view(api, members)).collect();
    Ok(Page { items, next, missing_shards: missing.into_iter().collect() })
}

/// Deletes each snapshot of a group, with the flags of `request`.
pub(crate) async fn delete(
    api: &Scope,
    id: &str,
    request: v1::DeleteSnapshotRequest,
) -> Result<(), ErrorResponse> {
    let members = members(api, id).await?;
    let group = view(api, members.clone()).ok_or_else(|| unknown(id))?;
    let deadline = api.deadline();
    for found in members.values() {
        check_unused(api, found, &request, deadline).await?;
    }
    let results = fan_out(members, |(snapshot, (shard, _))| {
        let cluster = api.cluster.clone();
        let request = v1::DeleteSnapshotRequest { snapshot, ..request.clone() };
        async move { cluster.delete_snapshot(shard, deadline.left(), request).await.err() }
    });
    let mut errors = Vec::from_iter(results.await.into_iter().flatten());
    errors.retain(|error| !matches!(error, CallError::NotFound { .. }));
    let count = group.snapshots.len();
    let deleted = count - errors.len();
    if deleted > 0 {
        let verb = if errors.is_empty() { "deleted" } else { "deleted a part of" };
        record(api, EventKind::SnapshotGroupDeleted, verb, &group);
    }
    errors.pop().map_or(Ok(()), |error| {
        Err(api.deletion_error(error).after(&format!("deleted {deleted} of {count} snapshots")))
    })
}

/// Parses a group's id: exactly 16 lowercase hexadecimal digits. No group has the id 0.
pub(crate) fn parse_id(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok().filter(|id| *id != 0 && id_text(*id) == text)
}

async fn named(
    api: &Scope,
    wanted: &CreateSnapshotGroup,
    deadline: Deadline,
) -> Result<Volumes, ErrorResponse> {
    wanted.volumes.iter().try_for_each(|name| check_managed(api, name))?;
    let found = fan_out(wanted.volumes.clone(), |name| {
        let api = api.clone();
        async move { id_of(&api, &name, deadline).await }
    })
    .await;
    let mut volumes = Volumes::new();
    for (name, found) in wanted.volumes.iter().zip(found) {
        let (shard, id) = found?;
        if wanted.volume_ids.get(name).is_some_and(|expected| *expected != id_text(id)) {
            let detail = format!("the name {name:?} belongs to another volume now");
            return Err(ErrorResponse::not_found(detail));
        }
        if volumes.insert(id, shard).is_some() {
            return Err(ErrorResponse::conflict(format!("{name:?} was just renamed: try again")));
        }
    }
    Ok(volumes)
}

/// Leaves out the deleted claims of Kubernetes. They keep their labels, and would stay for as long
/// as they get new snapshots.
async fn selected(api: &Scope, labels: Labels) -> Result<Volumes, ErrorResponse> {
    let (mut volumes, mut after) = (Volumes::new(), None);
    loop {
        let page = labelled(api, &api.prefix(), &labels, after, SNAPSHOT_VOLUMES_MAX + 1).await?;
        after = page.items.last().filter(|_| page.more).map(|(_, volume)| volume.name.clone());
        for (shard, volume) in page.items {
            let id = volume.id;
            if !volume_view(shard, volume).is_deleted_claim() {
                volumes.insert(id, shard);
            }
        }
        if volumes.len() > SNAPSHOT_VOLUMES_MAX {
            let detail = format!("selects more than {SNAPSHOT_VOLUMES_MAX} volumes: add a label");
            return Err(ErrorResponse::invalid("/selector", detail));
        }
        if let Some(&shard) = page.missing.first() {
            return Err(silent(
                shard,
                "a selector needs all shards; try again, or name the volumes",
            ));
        }
        if after.is_none() {
            return Ok(volumes);
        }
    }
}

/// A timeout names the first volume's shard, although its leader may have waited for another one.
async fn explain(api: &Scope, volumes: &Volumes, error: CallError) -> ErrorResponse {
    let CallError::Unavailable { .. } = error else { return error.into() };
    let shards = BTreeSet::from_iter(volumes.values().copied());
    let probes = fan_out(shards, |shard| {
        let cluster = api.cluster.clone();
        async move { cluster.shard(shard, OVERVIEW_DEADLINE).await.is_err().then_some(shard) }
    });
    match probes.await.into_iter().flatten().next() {
        Some(shard) => silent(shard.0, "the snapshots may still be taken"),
        None => error.into(),
    }
}

/// Fails if a snapshot is missing that a silent shard could have.
async fn members(api: &Scope, id: &str) -> Result<Members, ErrorResponse> {
    let group = Some(parse_id(id).ok_or_else(|| unknown(id))?);
    let filter = v1::ListSnapshotsRequest { group, ..Default::default() };
    let mut members = Members::new();
    let missing = scan(api, &filter, |found| _ = members.insert(found.1.id, found)).await?;
    match missing.first() {
        Some(&shard) if !(is_complete(&members) && is_managed(api, &members)) => {
            Err(silent(shard, "it may have snapshots of the group"))
        }
        _ => Ok(members),
    }
}

/// Calls `each` for the matching snapshots of all projects. Returns the silent shards.
async fn scan(
    api: &Scope,
    filter: &v1::ListSnapshotsRequest,
    mut each: impl FnMut(Found),
) -> Result<BTreeSet<u32>, ErrorResponse> {
    let (mut after, mut missing) = (None, BTreeSet::new());
    loop {
        let next = |route: Route, after: Option<Position>, limit| {
            let after = after.map(Into::into);
            let request = v1::ListSnapshotsRequest { after, limit, ..filter.clone() };
            // Each further page would wait for a silent shard again.
            let is_silent = missing.contains(&route.shard.0);
            let page = fetch(api.cluster.clone(), route, api.list_deadline(), request);
            async move { if is_silent { Ok((Vec::new(), false)) } else { page.await } }
        };
        let page = merge_shards(&api.cluster, None, PAGE_ITEMS as usize, after, Position::of, next)
            .await?;
        require_any_shard(page.asked, &page.missing)?;
        after = page.items.last().filter(|_| page.more).map(Position::of);
        page.items.into_iter().for_each(&mut each);
        missing.extend(page.missing);
        if after.is_none() {
            return Ok(missing);
        }
    }
}

/// Refuses before the first deletion, so that a snapshot in use does not cost the others.
async fn check_unused(
    api: &Scope,
    found @ (_, snapshot): &Found,
    flags: &v1::DeleteSnapshotRequest,
    deadline: Deadline,
) -> Result<(), CallError> {
    let (conflict, users) = if !flags.force && has_clients(api, found, deadline).await? {
        (Conflict::SnapshotAttached, "clients are attached to")
    } else if !flags.when_unused && snapshot.clone_count > 0 {
        (Conflict::HasClones, "clones need")
    } else {
        return Ok(());
    };
    let export = format!("{}@{}", snapshot.volume_name, snapshot.name);
    let message = format!("nothing was deleted, because {users} {export:?}");
    Err(CallError::Conflict { message, conflict })
}

/// A lost session does not prevent a deletion.
async fn has_clients(
    api: &Scope,
    (shard, snapshot): &Found,
    deadline: Deadline,
) -> Result<bool, CallError> {
    if snapshot.sessions == 0 {
        return Ok(false);
    }
    let request =
        v1::ListSessionsRequest { volume: snapshot.id, limit: PAGE_ITEMS, ..Default::default() };
    match api.cluster.list_sessions(*shard, deadline.left(), request).await {
        Ok((_, reply)) => Ok(reply.sessions.iter().any(|it| it.lost_expires_in_ms.is_none())),
        Err(CallError::NotFound { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

fn is_complete(members: &Members) -> bool {
    members.values().next().is_some_and(|(_, first)| first.group_size as usize == members.len())
}

fn is_managed(api: &Scope, members: &Members) -> bool {
    members.values().all(|(_, snapshot)| api.caller.manages(&snapshot.volume_name))
}

/// `None` if the group is empty, or if the caller does not manage all of its volumes.
fn view(api: &Scope, members: Members) -> Option<SnapshotGroup> {
    let (_, first) = members.values().next().filter(|_| is_managed(api, &members))?;
    let mut group = SnapshotGroup {
        id: id_text(first.group),
        name: first.name.clone(),
        created: nbd_api::time::from_millis(first.created_ms),
        volume_count: first.group_size,
        complete: is_complete(&members),
        snapshots: members.into_values().map(|found| snapshot_view(&api.caller, found)).collect(),
    };
    group.snapshots.sort_by(|left, right| left.volume.cmp(&right.volume));
    Some(group)
}

/// The event belongs to one volume, so that its project can read it. It names no other volume.
fn record(api: &Scope, kind: EventKind, verb: &str, group: &SnapshotGroup) {
    let SnapshotGroup { id, name, volume_count, snapshots, .. } = group;
    let volumes = nbd_api::human::counted((*volume_count).into(), "volume");
    let event = Event::of(kind, format!("{verb} group {id}: snapshot {name} of {volumes}"));
    if let Some(first) = snapshots.first() {
        api.record(event.of_volume(&first.volume).of_shard(ShardId(first.shard)));
    }
}

fn silent(shard: u32, effect: &str) -> ErrorResponse {
    CallError::Unavailable { shard: ShardId(shard), reason: effect.to_owned() }.into()
}

fn unknown(id: &str) -> ErrorResponse {
    ErrorResponse::not_found(format!("there is no snapshot group with the id {id:?}"))
}
