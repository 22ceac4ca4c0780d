//! The backups that an admin asks for. They belong to no job, like those of `nbdctl backup`.

mod runner;

use std::time::Duration;

use jiff::tz::TimeZone;
use nbd_api::operation::{Progress, ProgressUnit};
use nbd_api::repository::StartBackup;
use nbd_api::{Operation, OperationKind, OperationState, ProblemType, human};
use nbd_backup::PruneOptions;
use nbd_model::cluster_map::RECORD_BYTES_MAX;
use serde::{Deserialize, Serialize};

pub(crate) use self::runner::run;
use super::{Repositories, json_bytes, unknown};
use crate::service::problem::ErrorResponse;
use crate::service::scope::Scope;
use crate::service::state::Api;
use crate::service::volumes;

/// With the ended ones, which make room for new requests.
const REQUESTED_MAX: usize = 8;
const REQUEST_BYTES_MAX: usize = 2048;
const RESULT_BYTES_MAX: usize = 500;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Requested {
    /// Names the operation, its lease, its note, and the holder of its locks.
    id: String,
    repository: String,
    request: StartBackup,
    /// How it has ended, and the message of its operation.
    end: Option<(OperationState, String)>,
}

/// The IDs of the open backups into a repository.
pub(super) fn using(api: &Api, repository: &str) -> Vec<String> {
    let record = api.stored::<Repositories>();
    let open = record.requested.iter().filter(|it| it.end.is_none() && it.repository == repository);
    open.map(|it| it.id.clone()).collect()
}

/// Records a backup. It has all data that was written before this call.
pub(crate) async fn start(
    api: &Scope,
    repository: &str,
    request: StartBackup,
) -> Result<Operation, ErrorResponse> {
    check(api, &request).await?;
    let id = format!("backup-now.{:016x}", rand::random::<u64>());
    let new = Requested { id, repository: repository.to_owned(), request, end: None };
    let add = |record: &mut Repositories| {
        record.by_name.get(repository).ok_or_else(|| unknown(repository))?;
        record.requested.push(new.clone());
        // Each open backup must find room for its result.
        while record.requested.len() > REQUESTED_MAX
            || json_bytes(record) + REQUESTED_MAX * 2 * RESULT_BYTES_MAX > RECORD_BYTES_MAX
        {
            let ended = record.requested.iter().position(|it| it.end.is_some());
            let detail = "too many backups are waiting or running: try again when one has ended";
            let full = || ErrorResponse::new(ProblemType::LimitReached, detail);
            record.requested.remove(ended.ok_or_else(full)?);
        }
        Ok(())
    };
    api.change_stored(add).await?;
    Ok(operation(api, &new))
}

/// Refuses at once what the backup would fail on later.
async fn check(api: &Scope, request: &StartBackup) -> Result<(), ErrorResponse> {
    retention(request)?;
    if request.limit_rate == Some(0) {
        return Err(ErrorResponse::invalid("/limit_rate", "must be above 0: omit it for no limit"));
    }
    if !request.volumes.is_empty() && !request.labels.is_empty() {
        return Err(ErrorResponse::invalid("/labels", "give either volumes or labels"));
    }
    if json_bytes(request) > REQUEST_BYTES_MAX {
        return Err(ErrorResponse::invalid("/volumes", "are too many: select them by a label"));
    }
    let deadline = api.deadline();
    for name in request.volumes.iter().filter(|name| !name.contains('@')) {
        volumes::find(api, name, deadline).await?;
    }
    if !request.labels.is_empty() {
        let found = volumes::labelled(api, "", &request.labels, None, 1).await?;
        if found.items.is_empty() && found.missing.is_empty() {
            return Err(ErrorResponse::not_found("no volume has these labels"));
        }
    }
    Ok(())
}

fn retention(request: &StartBackup) -> Result<PruneOptions, ErrorResponse> {
    let rules = request.keep.as_deref().map(PruneOptions::keeping).transpose();
    let rules = rules.map_err(|error| ErrorResponse::invalid("/keep", error.to_string()))?;
    let time_zone = request.time_zone.as_deref().map(TimeZone::get).transpose();
    let unknown = |_| ErrorResponse::invalid("/time_zone", "is no known time zone");
    let keep_deleted = request.keep_deleted_seconds.map(Duration::from_secs);
    let time_zone = time_zone.map_err(unknown)?;
    Ok(PruneOptions { keep_deleted, time_zone, ..rules.unwrap_or_default() })
}

/// The open and the latest ended ones. A project sees none.
pub(crate) fn operations(api: &Scope) -> Vec<Operation> {
    let record = api.stored::<Repositories>();
    let shown = record.requested.iter().filter(|_| api.caller.project.is_none());
    shown.map(|requested| operation(api, requested)).collect()
}

pub(crate) fn exists(api: &Api, id: &str) -> bool {
    api.stored::<Repositories>().requested.iter().any(|it| it.id == id)
}

/// The runner stops when it sees the end. The next backup continues its work.
pub(crate) async fn cancel(api: &Api, id: &str) -> Result<(), ErrorResponse> {
    if end(api, id, OperationState::Ended, "the backup was cancelled").await? {
        return Ok(());
    }
    Err(ErrorResponse::conflict("the operation cannot be cancelled: the backup has ended"))
}

/// Returns whether the backup was still open.
async fn end(
    api: &Api,
    id: &str,
    state: OperationState,
    message: &str,
) -> Result<bool, ErrorResponse> {
    let end = |record: &mut Repositories| {
        let open = record.requested.iter_mut().find(|it| it.id == id && it.end.is_none());
        let message = nbd_api::text::clipped(message, RESULT_BYTES_MAX);
        Ok(open.map(|requested| requested.end = Some((state, message))).is_some())
    };
    api.change_stored(end).await
}

fn operation(api: &Api, Requested { id, repository, request, end }: &Requested) -> Operation {
    let what = match request.volumes.as_slice() {
        [] if request.labels.is_empty() => "all volumes".to_owned(),
        [] => "the labelled volumes".to_owned(),
        [only] => human::name(only),
        several => human::counted(several.len() as u64, "volume"),
    };
    let runner = api.peers.holder(id).filter(|_| end.is_none());
    let mut notes = api.peers.notes::<runner::Note>(id).into_iter();
    let note = notes.find(|(peer, _)| Some(peer) == runner.as_ref()).map(|(_, note)| note);
    let (state, message) = end.clone().unwrap_or_else(|| {
        let doing = match &note {
            None => "waiting for a control API to back up",
            Some(note) if note.is_waiting => "waiting for another run to back up",
            Some(_) => "backing up",
        };
        (OperationState::Running, format!("{doing} {what} to {repository}"))
    });
    let bytes = note.map(|note| note.bytes).filter(|(_, total)| *total > 0);
    let unit = ProgressUnit::Bytes;
    Operation {
        id: id.clone(),
        kind: OperationKind::Backup,
        state,
        message,
        shard: None,
        node: runner,
        progress: bytes.map(|(done, total)| Progress { done, total, unit, seconds_left: None }),
        cancellable: end.is_none(),
        reason: None,
    }
}
