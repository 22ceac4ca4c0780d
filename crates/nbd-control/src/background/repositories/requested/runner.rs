//! Runs the requested backups. The lease only saves work, because the repository's locks decide.

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nbd_access::Principal;
use nbd_api::{OperationState, human};
use nbd_copy::backup::{self, Selection};
use nbd_copy::{Failure, Outcome, Progress, RateLimit, Reporter};
use nbd_model::EventKind;
use nbd_rpc::v1::Event;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

use super::{Requested, end, retention};
use crate::background::jobs::is_locked;
use crate::background::repositories::{self, Repositories};
use crate::background::tasks::{Leased, POLL_INTERVAL, run_each, run_leased};
use crate::background::{Background, copies, jobs, saved_settings};
use crate::service::problem::ErrorResponse;

/// A free lease comes sooner. After this time, another control API has probably won it.
const LEASE_WAIT: Duration = Duration::from_secs(2);

/// How long a stopped backup may save its work and unlock, normally and when the process ends.
const STOP_GRACE: Duration = Duration::from_secs(25);
const SHUTDOWN_GRACE: Duration = Duration::from_secs(3);

/// Between two attempts to lock a volume that another run has.
const LOCK_PAUSE: Duration = Duration::from_secs(5);

/// What the runner publishes.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Note {
    /// Of the present volume: done, and in total.
    pub(super) bytes: (u64, u64),
    pub(super) is_waiting: bool,
}

/// Collects what a backup reports beside its result.
#[derive(Debug, Default)]
struct Remarks {
    failures: Mutex<Vec<(String, Failure)>>,
    warnings: Mutex<Vec<String>>,
    is_waiting: AtomicBool,
}

impl Reporter for Remarks {
    fn info(&self, text: &str) {
        debug!(text, "a requested backup advances");
    }

    fn warn(&self, text: &str) {
        warn!(text, "a requested backup has a problem");
        self.warnings.lock().push(text.to_owned());
    }

    fn volume_failed(&self, volume: &str, failure: &Failure) {
        self.failures.lock().push((volume.to_owned(), failure.clone()));
    }
}

/// Takes on the backups that no control API runs, until the shutdown.
pub(crate) async fn run(api: &Arc<Background>) {
    let next = |running: &BTreeSet<String>| {
        let record = api.stored::<Repositories>();
        let free = record.requested.iter().find(|it| {
            it.end.is_none()
                && !running.contains(&it.id)
                && api.peers.holder(&it.id).is_none()
                && repositories::is_suited(api, &it.repository)
        })?;
        Some((free.id.clone(), run_under_lease(api, free.clone())))
    };
    run_each(&api.shutdown, SHUTDOWN_GRACE, next).await;
}

async fn run_under_lease(api: &Arc<Background>, requested: Requested) {
    let id = requested.id.clone();
    let is_wanted = || {
        let record = api.stored::<Repositories>();
        record.requested.iter().any(|it| it.id == id && it.end.is_none())
            && !api.shutdown.has_started()
    };
    let lease = api.peers.lease(&id);
    if timeout(LEASE_WAIT, lease.acquired()).await.is_err() || !is_wanted() {
        return;
    }
    let remarks = Arc::new(Remarks::default());
    let progress = Progress::new(Arc::clone(&remarks) as _);
    let report = || {
        let is_waiting = remarks.is_waiting.load(Ordering::Relaxed);
        api.peers.publish(&id, &Note { bytes: progress.bytes(), is_waiting });
    };
    let repository = requested.repository.clone();
    let work = back_up(Arc::clone(api), requested, Arc::clone(&progress), Arc::clone(&remarks));
    let work = api.copies.threads.run(Box::pin(work));
    let result =
        run_leased(&lease, is_wanted, report, || progress.cancel(), STOP_GRACE, work).await;
    // A successor or the shutdown may have caused a failure, which then must not end the backup.
    let (state, message, event) = match result {
        Leased::Ended(Ok(summary)) | Leased::Stopped(Some(Ok(summary))) => {
            let event = Event::of(EventKind::BackupDone, &summary);
            let lines = [vec![summary], remarks.warnings.lock().clone()].concat();
            (OperationState::Done, lines.join("; "), event)
        }
        Leased::Ended(Err(error)) => {
            let message =
                format!("the backup to {repository} has failed: {}", error.problem().detail);
            let event = Event::of(EventKind::BackupFailed, &message).warning();
            (OperationState::Ended, message, event)
        }
        Leased::Stopped(_) => return api.peers.withdraw(&id),
    };
    // No other process knows the result, so this waits out an outage of shard 0.
    while is_wanted() {
        if matches!(end(api, &id, state, &message).await, Ok(true)) {
            api.record_as(String::new(), event);
            break;
        }
        sleep(POLL_INTERVAL).await;
    }
    api.peers.withdraw(&id);
}

/// Returns a summary. Waits for the volumes that another run has locked.
async fn back_up(
    api: Arc<Background>,
    Requested { id, repository: name, request, .. }: Requested,
    progress: Arc<Progress>,
    remarks: Arc<Remarks>,
) -> Result<String, ErrorResponse> {
    let keep = retention(&request)?;
    // With one holder for all runners, none waits for the locks of a dead one.
    let repository = repositories::open(&api, &name).await?.with_holder(&id);
    let connection = copies::connect(&api, Principal { project: None, name: id }, false).await?;
    let limit = request.limit_rate.and_then(NonZeroU64::new).map(RateLimit::new);
    let connection = connection.thorough(request.full, request.verify);
    let cluster = connection.cluster(Arc::clone(&progress), limit);
    let save =
        if request.together { backup::together_to_repository } else { backup::to_repository };
    let mut selection =
        Selection { names: request.volumes, labels: request.labels.into_iter().collect() };
    let (mut volumes, mut sent) = (0, 0);
    loop {
        let permit =
            progress.cancellable(async { Ok::<_, Failure>(jobs::permit(&api, &name).await) });
        let permit = permit.await?;
        remarks.is_waiting.store(false, Ordering::Relaxed);
        let saved = save(&selection, &repository, Some(&keep), &cluster).await;
        drop(permit);
        let Outcome { done, result } = match saved {
            Err(failure) if is_locked(&failure) => {
                pause(&remarks).await;
                continue;
            }
            saved => saved?,
        };
        volumes += done.len() as u64;
        sent += done.iter().map(|report| report.uploaded_bytes).sum::<u64>();
        let mut failures = std::mem::take(&mut *remarks.failures.lock());
        if let Some((volume, failure)) = failures.iter().find(|(_, it)| !is_locked(it)) {
            let (volume, cause) = (human::name(volume), failure.clone().into_texts().0);
            let count = human::counted(failures.len() as u64, "volume");
            let message = format!("{count} failed, such as {volume}: {cause}");
            return Err(Failure::new(failure.kind(), message).into());
        }
        if failures.is_empty() {
            result?;
        }
        // If only the prune has met a lock, old backups stay until the next one.
        failures.retain(|(volume, _)| done.iter().all(|it| it.backup.volume != *volume));
        if failures.is_empty() {
            break;
        }
        let locked = BTreeSet::from_iter(failures.into_iter().map(|(volume, _)| volume));
        let is_left = |name: &String| {
            locked.contains(name) || name.rsplit_once('@').is_some_and(|it| locked.contains(it.0))
        };
        selection.names.retain(is_left);
        if selection.names.is_empty() {
            selection = Selection { names: locked.into_iter().collect(), labels: Vec::new() };
        }
        pause(&remarks).await;
    }
    saved_settings::store(&api, &repository).await?;
    let (volumes, sent) = (human::counted(volumes, "volume"), human::amount(sent));
    Ok(format!("backed up {volumes} to {name}, and sent {sent}"))
}

async fn pause(remarks: &Remarks) {
    remarks.is_waiting.store(true, Ordering::Relaxed);
    sleep(LOCK_PAUSE).await;
}
