//! Takes and finds snapshots, for a caller.

use std::collections::BTreeMap;
use std::time::Duration;

use nbd_access::Permission;
use nbd_api::{CopyKind, Snapshot, Timestamp};
use nbd_health::cluster::{CallError, Cluster, Conflict, Route};
use nbd_model::{EventKind, FormatLevel, ShardId, VolumeId, is_snapshot_name};
use nbd_rpc::v1::{self, Event};
use serde::{Deserialize, Serialize};

use super::export_name::{self, Export};
use super::idempotency::IdempotencyKey;
use super::problem::{ErrorResponse, incomplete};
use super::scope::Scope;
use super::state::{Deadline, now_ms};
use super::views::{Found, id_text, snapshot_view};
use super::volumes::find_with;

/// A position in a list of snapshots, and the content of a cursor. Ids grow with time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Position {
    pub(crate) volume: String,
    pub(crate) snapshot: u64,
}

impl Position {
    pub(crate) fn of((_, snapshot): &Found) -> Self {
        Self { volume: snapshot.volume_name.clone(), snapshot: snapshot.id }
    }
}

impl From<Position> for v1::SnapshotPosition {
    fn from(Position { volume, snapshot }: Position) -> Self {
        Self { volume_name: volume, snapshot }
    }
}

/// Takes a snapshot of `volume`. Without a `name`, the time is the name. Also returns whether the
/// shard knew the `key`.
pub(crate) async fn take(
    api: &Scope,
    volume: &str,
    name: Option<String>,
    labels: BTreeMap<String, String>,
    key: &IdempotencyKey,
) -> Result<(Snapshot, bool), ErrorResponse> {
    let deadline = api.deadline();
    let (shard, volume) = id_of(api, volume, deadline).await?;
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
    let snapshot =
        snapshot_view(&api.caller, (shard, reply.snapshot.ok_or_else(|| incomplete(shard))?));
    if !key.is_retry(reply.repeated)
        && CopyKind::of_base(&snapshot.labels) != Some(CopyKind::Mirror)
    {
        let message = format!("took snapshot {}", snapshot.name);
        api.record(
            Event::of(EventKind::SnapshotCreated, message)
                .of_volume(&snapshot.volume)
                .of_shard(shard),
        );
    }
    Ok((snapshot, reply.repeated))
}

/// Finds a snapshot by its id. One of another project looks like a missing one.
pub(crate) async fn find(api: &Scope, id: &str) -> Result<Found, ErrorResponse> {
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
pub(crate) async fn own_id(api: &Scope, id: &str) -> Result<(ShardId, u64), ErrorResponse> {
    if api.caller.project.is_some() {
        find(api, id).await?;
    }
    parse_id(api, id).await
}

/// Backups take and list snapshots, and must work while the shard of the volume's name is down.
pub(crate) async fn id_of(
    api: &Scope,
    name: &str,
    deadline: Deadline,
) -> Result<(ShardId, u64), ErrorResponse> {
    let (shard, reply) = find_with(api, name, Permission::Manage, deadline).await?;
    Ok((shard, reply.volume.ok_or_else(|| incomplete(shard))?.id))
}

/// Finds the id of a volume, or of the snapshot `VOLUME@NAME`.
pub(crate) async fn id_of_export(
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

/// Fetches one page of a shard's snapshots, and whether more follow.
pub(crate) async fn fetch(
    cluster: Cluster,
    route: Route,
    time: Duration,
    request: v1::ListSnapshotsRequest,
) -> Result<(Vec<Found>, bool), CallError> {
    let wants_groups = request.group.is_some();
    match cluster.list_snapshots(route.clone(), time, request).await {
        // A leader of an earlier release ignores the filter. Its shard has no groups.
        Ok((_, reply)) if wants_groups && reply.snapshots.iter().any(|it| it.group == 0) => {
            Ok((Vec::new(), false))
        }
        Ok((shard, reply)) => {
            Ok((reply.snapshots.into_iter().map(|it| (shard, it)).collect(), reply.more))
        }
        Err(error) => {
            confirm_old_level(&cluster, route.shard, time, error).await?;
            Ok((Vec::new(), false))
        }
    }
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
