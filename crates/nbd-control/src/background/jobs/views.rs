//! Jobs and their runs, as callers see them.

use futures_util::future::join_all;
use jiff::Timestamp;
use nbd_api::job::{Job, JobRun};
use nbd_api::operation::{Progress, ProgressUnit};
use nbd_api::{Operation, OperationKind, OperationState, human};

use super::record::{Jobs, RunState, StoredJob};
use super::tally::Note;
use super::{health, topic, volumes};
use crate::service::problem::ErrorResponse;
use crate::service::scope::Scope;
use crate::service::state::Api;

const ID_PREFIX: &str = "backup-";

pub(crate) async fn list(api: &Api) -> Vec<Job> {
    let stored = api.stored::<Jobs>();
    let count = stored.jobs.iter().map(|job| volumes::count(api, &job.settings.labels));
    let counts = join_all(count).await;
    stored.jobs.iter().zip(counts).map(|(job, count)| view(api, job.clone(), count)).collect()
}

pub(crate) async fn get(api: &Api, name: &str) -> Result<Job, ErrorResponse> {
    let job = Jobs::clone(&api.stored()).get_mut(name)?.clone();
    let count = volumes::count(api, &job.settings.labels).await;
    Ok(view(api, job, count))
}

/// The latest runs of all jobs. A project sees none.
pub(crate) fn operations(api: &Scope) -> Vec<Operation> {
    let mut all = Vec::new();
    if api.caller.project.is_none() {
        for job in &api.stored::<Jobs>().jobs {
            all.extend(job.runs.iter().map(|(number, state)| operation(api, job, *number, *state)));
        }
    }
    all
}

pub(super) fn view(api: &Api, mut job: StoredJob, volumes: Option<u64>) -> Job {
    let (now, settings) = (Timestamp::now(), job.settings.clone());
    if let Some(count) = volumes {
        job.matches_nothing = count == 0 && !settings.labels.is_empty();
    }
    let warnings = health::of_job(&job, now).into_iter().map(|it| it.message).collect();
    let open = job.runs.iter().find(|(_, state)| state.is_open());
    Job {
        settings,
        volumes,
        next_run: job.next_run(now),
        operation: open.map(|(number, _)| id(job.name(), *number)),
        runner: open.and_then(|_| api.peers.holder(&topic(job.name()))),
        last_run: job.last.map(|(_, run)| run),
        warnings,
    }
}

pub(super) fn operation(api: &Api, job: &StoredJob, number: u64, state: RunState) -> Operation {
    let name = job.name();
    let note = (state == RunState::Running).then(|| note(api, job)).flatten();
    let message = match (state, &job.last, api.peers.holder(&topic(name))) {
        (RunState::Cancelled, ..) => format!("the run of job {name} was cancelled"),
        (_, Some((last, run)), _) if *last == number => summary(name, run),
        (RunState::Done, ..) => format!("job {name} has backed up its volumes"),
        (RunState::Failed, ..) => format!("job {name} has failed: see `nbdctl events`"),
        (.., None) => format!("job {name} waits for a control API that can run it"),
        (RunState::Requested, ..) => format!("job {name} is queued to run"),
        (RunState::Running, _, Some(runner)) => {
            match note.as_ref().map_or((None, 0), |it| (it.locked.as_ref(), it.read_bytes)) {
                (Some(volume), _) => {
                    format!("{runner} runs job {name}, and waits for another backup of {volume}")
                }
                (None, 0) => format!("{runner} runs job {name}"),
                (None, read) => format!(
                    "{runner} runs job {name}, and has read at least {}",
                    human::amount(read)
                ),
            }
        }
    };
    Operation {
        id: id(name, number),
        kind: OperationKind::Backup,
        state: match state {
            RunState::Requested | RunState::Running => OperationState::Running,
            RunState::Done => OperationState::Done,
            RunState::Failed | RunState::Cancelled => OperationState::Ended,
        },
        message,
        shard: None,
        node: None,
        progress: note.filter(|note| note.total > 0).map(|note| Progress {
            done: note.tried,
            total: note.total,
            unit: ProgressUnit::Volumes,
            seconds_left: None,
        }),
        cancellable: state.is_open(),
        reason: None,
    }
}

/// What a control API has published about the current run.
pub(super) fn note(api: &Api, job: &StoredJob) -> Option<Note> {
    let notes = api.peers.notes::<Note>(&topic(job.name())).into_iter().map(|(_, note)| note);
    notes.filter(|note| note.run == job.run_id()).max_by_key(|note| note.tried)
}

pub(super) fn summary(job: &str, run: &JobRun) -> String {
    let [succeeded, failed] = [run.succeeded, run.failed].map(|it| human::counted(it, "volume"));
    let sent = human::amount(run.uploaded_bytes);
    match &run.error {
        None => format!("job {job} has backed up {succeeded}, and sent {sent}"),
        Some(error) if run.failed == 0 => format!("job {job} has failed: {error}"),
        Some(error) => format!("job {job} has failed to back up {failed}: {error}"),
    }
}

fn id(job: &str, number: u64) -> String {
    format!("{ID_PREFIX}{job}-{number}")
}

/// The job and the number of a run.
pub(super) fn parse_id(id: &str) -> Option<(&str, u64)> {
    let (job, number) = id.strip_prefix(ID_PREFIX)?.rsplit_once('-')?;
    Some((job, number.parse().ok()?))
}
