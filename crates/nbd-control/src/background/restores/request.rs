//! Refuses at once what a restore would fail on later, and records the others.

use nbd_api::repository::RestoreVolume;
use nbd_api::{FillKind, Operation, ProblemType, Timestamp};
use nbd_copy::At;
use nbd_model::quota::Amount;
use nbd_model::{EventKind, ShardId};
use nbd_rpc::v1::{Event, ListWritersRequest};

use super::operation;
use super::record::{Restore, Restores};
use crate::background::Context;
use crate::background::repositories::search::{self, Summary, Wanted};
use crate::service::problem::{ErrorResponse, incomplete};
use crate::service::scope::Scope;
use crate::service::views::volume_view;
use crate::service::volumes;

/// Records a restore. Its backup is chosen now, so that each runner continues with the same one.
pub(crate) async fn start(
    api: &Context,
    repository: &str,
    request: &RestoreVolume,
) -> Result<Operation, ErrorResponse> {
    let volume = request.new_name.as_ref().unwrap_or(&request.volume);
    api.check_new_name(volume)?;
    let backup = choose(api, repository, request).await?;
    let new = Restore {
        id: format!("restore-{:016x}", rand::random::<u64>()),
        caller: api.caller.encode(),
        repository: repository.to_owned(),
        directory: backup.directory,
        backup: backup.id,
        taken: backup.taken,
        group: backup.group.clone(),
        is_group_incomplete: backup.is_group_incomplete,
        has_group_labels: backup.has_group_labels,
        volume: volume.clone(),
        is_copy: *volume != request.volume,
        overwrite: request.overwrite,
        stage: None,
        fill_snapshot: None,
        end: None,
    };
    check_target(api, &new, backup.size).await?;
    let add = |record: &mut Restores| record.add(&new, Timestamp::now());
    let restore = api.change_stored(add).await?;
    if restore.id == new.id {
        let message = format!("began {} from {}", new.id, new.source());
        api.record(Event::of(EventKind::RestoreStarted, message).of_volume(volume));
    }
    Ok(operation(api, &restore))
}

async fn choose(
    api: &Context,
    repository: &str,
    request: &RestoreVolume,
) -> Result<Summary, ErrorResponse> {
    let volume = request.volume.clone();
    let (wanted, which) = match parse_choice(request)? {
        None => (Wanted::Newest { volume, at: None }, String::new()),
        Some(At::Time(at)) => (Wanted::Newest { volume, at: Some(at) }, format!(" up to {at:.0}")),
        Some(At::Id(id)) => (Wanted::WithId { volume, id }, format!(" {id}")),
    };
    search::find(api, repository, wanted, 1).await?.backups.pop().ok_or_else(|| {
        let volume = &request.volume;
        ErrorResponse::not_found(format!(
            "the volume {volume:?} has no backup{which} in the repository {repository}"
        ))
    })
}

fn parse_choice(request: &RestoreVolume) -> Result<Option<At>, ErrorResponse> {
    let (field, parsed) = match (&request.at, &request.backup) {
        (None, None) => return Ok(None),
        (Some(at), None) => ("/at", At::parse(at)),
        (None, Some(id)) => {
            ("/backup", id.parse().map(At::Id).map_err(|_| "must be 32 hexadecimal digits"))
        }
        (Some(_), Some(_)) => ("/backup", Err("choose either a time or the ID of a backup")),
    };
    parsed.map(Some).map_err(|problem| ErrorResponse::invalid(field, problem))
}

/// The shard decides again when the restore runs.
async fn check_target(api: &Scope, restore: &Restore, size: u64) -> Result<(), ErrorResponse> {
    let name = restore.volume.as_str();
    let (shard, reply) = match volumes::find(api, name, api.deadline()).await {
        Err(error) if error.is_not_found() && name.contains(['@', '\0']) => {
            return Err(ErrorResponse::invalid("/new_name", "must not contain @ or NUL"));
        }
        Err(error) if error.is_not_found() => {
            return api.check_quota(name, Amount::volume(size)).await;
        }
        found => found?,
    };
    let volume = reply.volume.ok_or_else(|| incomplete(shard))?;
    let is_held = reply.holder.is_some() && has_living_writer(api, shard, volume.id).await;
    let volume = volume_view(shard, volume);
    let backup = restore.backup.to_string();
    let (kind, problem) = match &volume.fill {
        Some(fill) if fill.kind == FillKind::Restore && fill.source == backup => return Ok(()),
        _ if !restore.overwrite => (
            ProblemType::VolumeExists,
            "exists: choose another name with --as, or replace it with --overwrite",
        ),
        Some(fill) if fill.kind == FillKind::Standby => {
            (ProblemType::Conflict, "is a standby: run `nbdctl volume promote` first")
        }
        None if reply.sessions > 0 => {
            (ProblemType::Conflict, "has attached clients: detach them first")
        }
        None if is_held => (
            ProblemType::Conflict,
            "is held by a writer that may be reconnecting: wait for its timeout, or run \
             `nbdctl volume fence`",
        ),
        _ if size > volume.size => {
            return api.check_quota(name, Amount { bytes: size - volume.size, volumes: 0 }).await;
        }
        _ => return Ok(()),
    };
    Err(ErrorResponse::new(kind, format!("the volume {name:?} {problem}")))
}

/// A writer whose timeout has passed does not prevent a restore.
async fn has_living_writer(api: &Scope, shard: ShardId, volume: u64) -> bool {
    let request = ListWritersRequest { target: None, volume };
    let reply = api.cluster.list_writers(shard, api.deadline().left(), request).await;
    reply.is_ok_and(|reply| reply.writers.iter().any(|writer| writer.held && !writer.silent))
}
