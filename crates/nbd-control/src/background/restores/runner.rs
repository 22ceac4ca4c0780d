//! Runs the open restores.
//!
//! The lease only saves work. The volume's fill admits one writer, and a successor takes it over.
//! It then compares the volume with the backup, and writes what is missing.
//!
//! The record says how far a runner has come, so no successor writes into a reopened volume.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use nbd_access::Principal;
use nbd_api::Timestamp;
use nbd_api::operation::{Progress, ProgressUnit};
use nbd_api_client::requests;
use nbd_backup::Repository;
use nbd_copy::restore::{Journal, Milestone, Target, run_one};
use nbd_copy::{Failure, FailureCause, FailureKind, ManagedCluster};
use nbd_model::EventKind;
use nbd_planted::{Fault, is_planted};
use nbd_rpc::v1::Event;
use tokio::time::{sleep, timeout};

use super::record::{Outcome, REOPENED, Restore, Restores, Stage};
use crate::background::repositories::{self, CAUSE_CHARS_MAX};
use crate::background::tasks::{Leased, POLL_INTERVAL, run_each, run_leased};
use crate::background::{Background, copies};
use crate::service::problem::{ErrorResponse, shortened};
use crate::service::state::Api;

/// Restores in one process. Each has a cache of about 100 MiB. A project gets only one of them.
const RUNNING_MAX: usize = 2;

/// A free lease comes sooner. After this time, another control API has probably won it.
const LEASE_WAIT: Duration = Duration::from_secs(2);

/// How long a stopped copy may tidy up in the repository.
const STOP_GRACE: Duration = Duration::from_secs(2);

/// How many outages a restore may meet without writing data between them. Each attempt waits for
/// some time by itself.
const ATTEMPTS_MAX: u32 = 4;
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// The id and the project of each restore that this process runs.
type Running = BTreeSet<(String, Option<String>)>;

/// The outages since a restore has last written data.
#[derive(Default)]
struct Outages(u32);

impl Outages {
    /// Counts the outage of an attempt that has written these many bytes. Only writes are progress,
    /// because the next attempt may have to compare the same data again.
    fn allow_retry(&mut self, written: u64) -> bool {
        self.0 = if written > 0 { 1 } else { self.0 + 1 };
        self.0 < ATTEMPTS_MAX
    }
}

/// Why an attempt has failed.
struct Setback {
    cause: String,
    is_outage: bool,
    is_of_repository: bool,
}

impl From<ErrorResponse> for Setback {
    fn from(error: ErrorResponse) -> Self {
        let problem = error.problem();
        let (cause, is_outage) = (problem.detail.clone(), problem.status == 503);
        Self { cause, is_outage, is_of_repository: false }
    }
}

/// Takes on the restores that no control API runs, until the shutdown.
pub(crate) async fn run(api: &Arc<Background>) {
    let start = |running: &Running| {
        let restore = next(api, running)?;
        let key = (restore.id.clone(), project_name(&restore));
        let task = async move {
            run_under_lease(api, &restore).await;
            // A restore that this process has given back first goes to the others.
            sleep(POLL_INTERVAL).await;
        };
        Some((key, task))
    };
    run_each(&api.shutdown, STOP_GRACE, start).await;
}

/// What `runner` has last published about a restore.
pub(super) fn progress(api: &Api, id: &str, runner: &str) -> Option<Progress> {
    let (done, total) = BTreeMap::from_iter(api.peers.notes::<(u64, u64)>(id)).remove(runner)?;
    (total > 0).then_some(Progress { done, total, unit: ProgressUnit::Bytes, seconds_left: None })
}

/// The oldest restore that this process can take on, beside those that it runs.
fn next(api: &Background, running: &Running) -> Option<Restore> {
    if running.len() >= RUNNING_MAX || !api.peers.has_leader() {
        return None;
    }
    let record = api.stored::<Restores>();
    let free = record.open().find(|it| {
        let own = project_name(it);
        running.iter().all(|(id, project)| *id != it.id && (own.is_none() || *project != own))
            && api.peers.holder(&it.id).is_none()
            && repositories::is_suited(api, &it.repository)
    });
    free.cloned()
}

fn project_name(restore: &Restore) -> Option<String> {
    restore.project().map(|project| project.to_string())
}

fn is_open(api: &Background, id: &str) -> bool {
    api.stored::<Restores>().open().any(|it| it.id == id)
}

async fn run_under_lease(api: &Arc<Background>, restore: &Restore) {
    let id = restore.id.as_str();
    let lease = api.peers.lease(id);
    if timeout(LEASE_WAIT, lease.acquired()).await.is_err() || !is_open(api, id) {
        return;
    }
    let progress = copies::progress(id.to_owned());
    let is_wanted = || is_open(api, id) && !api.shutdown.has_started();
    let report = || api.peers.publish(id, &progress.bytes());
    let work = run_attempts(api, restore, &progress);
    let result =
        run_leased(&lease, is_wanted, report, || progress.cancel(), STOP_GRACE, work).await;
    api.peers.withdraw(id);
    // A successor or the shutdown may have caused a failure, which then must not end the restore.
    if let Leased::Ended(Some(outcome))
    | Leased::Stopped(Some(Some(outcome @ Outcome::Done { .. }))) = result
    {
        finish(api, restore, &outcome).await;
    }
}

/// Returns `None` if the work was stopped, or is better left to another control API.
async fn run_attempts(
    api: &Arc<Background>,
    restore: &Restore,
    progress: &Arc<nbd_copy::Progress>,
) -> Option<Outcome> {
    let mut outages = Outages::default();
    while !progress.is_cancelled() && repositories::is_suited(api, &restore.repository) {
        // An attempt that fails early must not count the writes of the one before.
        progress.next_copy();
        match attempt(api, restore, progress).await {
            Ok(saved_as) => return Some(Outcome::Done { saved_as }),
            Err(_) if progress.is_cancelled() => {}
            Err(Setback { cause, is_outage: true, .. })
                if outages.allow_retry(progress.transferred()) =>
            {
                progress.warn(&format!("{cause}; trying again"));
                sleep(RETRY_PAUSE).await;
            }
            Err(Setback { cause, is_of_repository, .. }) => {
                let cause = shortened(&cause, CAUSE_CHARS_MAX);
                return Some(Outcome::Failed { cause, is_of_repository });
            }
        }
    }
    None
}

/// Returns the name of the snapshot that has the replaced content.
async fn attempt(
    api: &Arc<Background>,
    restore: &Restore,
    progress: &Arc<nbd_copy::Progress>,
) -> Result<Option<String>, Setback> {
    // This changes nothing, but reads the current record.
    let stage = |record: &mut Restores| {
        Ok(record.open().find(|it| it.id == restore.id).and_then(|it| it.stage.clone()))
    };
    let restore = Restore { stage: api.change_stored(stage).await?, ..restore.clone() };

    let opened = repositories::open(api, &restore.repository).await;
    let repository =
        opened.map_err(|it| Setback { is_of_repository: true, ..Setback::from(it) })?;
    let connection = copies::connect(api, Principal::decode(&restore.caller), true).await?;
    let cluster = Arc::new(connection.cluster(Arc::clone(progress), None));
    let journal = journal(Arc::clone(api), Arc::clone(&cluster), &restore);
    let copied = api.copies.threads.run(copy(repository, restore, journal, cluster)).await;
    copied.map_err(|failure| {
        let (cause, is_outage) = (failure.to_string(), failure.kind() == FailureKind::Unavailable);
        let is_of_repository = failure.cause() == Some(FailureCause::Store);
        Setback { cause, is_outage, is_of_repository }
    })
}

fn journal(api: Arc<Background>, cluster: Arc<ManagedCluster>, restore: &Restore) -> Box<Journal> {
    let (id, volume) = (restore.id.clone(), restore.volume.clone());
    Box::new(move |milestone: Milestone| {
        let (api, cluster) = (Arc::clone(&api), Arc::clone(&cluster));
        let (id, volume) = (id.clone(), volume.clone());
        Box::pin(async move {
            use FailureKind::{Conflict, Unavailable};
            if is_planted(Fault::RestoreRepeated) {
                return Ok(());
            }
            let snapshot = if matches!(milestone, Milestone::Begun { .. }) {
                let fill = cluster.ask(requests::volume(&volume)).await?.fill;
                let fill = fill.ok_or_else(|| Failure::new(Conflict, REOPENED))?;
                Some(fill.snapshot.unwrap_or_default())
            } else {
                None
            };
            // The connections to the nodes belong to the runtime of the requests.
            let stored = api.request_runtime().clone().spawn(async move {
                let reach = |record: &mut Restores| {
                    record.reach(&id, milestone.clone())?;
                    snapshot.as_deref().map_or(Ok(()), |it| record.bind_fill(&id, it))
                };
                api.change_stored(reach).await
            });
            let stored =
                stored.await.map_err(|error| Failure::new(Unavailable, error.to_string()))?;
            stored.map_err(Setback::from).map_err(|Setback { cause, is_outage, .. }| {
                Failure::new(if is_outage { Unavailable } else { Conflict }, cause)
            })
        })
    })
}

async fn copy(
    repository: Repository,
    restore: Restore,
    journal: Box<Journal>,
    cluster: Arc<ManagedCluster>,
) -> Result<Option<String>, Failure> {
    let Restore { directory, backup: id, volume: name, is_copy, overwrite, stage, .. } = restore;
    if let Some(stage) = stage {
        let fill = cluster.ask(requests::volume(&name)).await?.fill;
        match stage {
            _ if fill.as_ref().is_some_and(|fill| fill.source == id.to_string()) => {}
            Stage::Written { saved_as } if fill.is_none() => return Ok(saved_as),
            _ => return Err(Failure::new(FailureKind::Conflict, REOPENED)),
        }
    }
    let backup = repository.find_id(directory, id).await?.ok_or_else(|| {
        Failure::new(FailureKind::NotFound, "the backup was pruned or damaged; use another one")
    })?;
    let target = Target { name, is_copy, overwrite };
    Ok(run_one(&repository, &backup, &target, &*journal, &cluster).await?.saved_as)
}

/// Waits out an outage of shard 0, because no other process knows the outcome.
async fn finish(api: &Background, restore: &Restore, outcome: &Outcome) {
    let id = restore.id.as_str();
    let end = |record: &mut Restores| Ok(record.end(id, outcome.clone(), Timestamp::now()));
    loop {
        match api.change_stored(end).await {
            Ok(true) => break,
            Ok(false) => return,
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
    // The volume's project reads the event, so only the operation and the log have the cause.
    let event = if let Outcome::Failed { cause, .. } = outcome {
        tracing::warn!(id, %cause, "a restore has failed");
        Event::of(EventKind::RestoreFailed, format!("{id} has failed; the operation says why"))
            .warning()
    } else {
        Event::of(
            EventKind::RestoreFinished,
            format!("restored the volume from {}", restore.source()),
        )
    };
    api.record_as(Principal::decode(&restore.caller).to_string(), event.of_volume(&restore.volume));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_outages_without_progress_end_a_restore() {
        let retries = |written: &[u64]| {
            let mut outages = Outages::default();
            written.iter().take_while(|bytes| outages.allow_retry(**bytes)).count()
        };
        assert_eq!(retries(&[0; 9]), 3);
        assert_eq!(retries(&[512; 9]), 9);
        assert_eq!(retries(&[0, 0, 0, 512, 0, 0, 0, 0, 0]), 6);
    }
}
