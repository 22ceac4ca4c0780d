//! Tries once to back up each volume that has no backup of the current run.

use std::collections::VecDeque;
use std::num::NonZeroU64;
use std::pin::pin;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use nbd_access::Principal;
use nbd_api::Volume;
use nbd_backup::Downloads;
use nbd_copy::backup::{Attempt, JobBackups};
use nbd_copy::{
    Call, Failure, FailureCause, FailureKind, ManagedCluster, Progress, RateLimit, check_complete,
    human,
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::left::{Left, is_uncovered};
use super::record::{Jobs, Outcome, RunState, StoredJob};
use super::schedule::period;
use super::tally::Tally;
use super::volumes::{Covered, Key, covered, key, short_name};
use super::{permit, topic};
use crate::background::copies::{self, Connection};
use crate::background::{Background, repositories, saved_settings};
use crate::metrics;
use crate::service::problem::ErrorResponse;

/// The machine of the previous runner may have led a shard.
const ELECTION_WAIT: Duration = Duration::from_secs(20);

/// Another job or a timer may have the lock of a volume, which mostly ends within seconds.
const CONFLICT_RETRIES: u32 = 3;

/// The pause before locked volumes are tried again. It doubles each time.
const LOCK_PAUSE_MIN: Duration = Duration::from_secs(1);
const LOCK_PAUSE_MAX: Duration = Duration::from_secs(30);

/// A cancelled step may save its work for this long. On a share that hangs, it would never end.
const CANCEL_GRACE: Duration = Duration::from_mins(1);

/// A step may go without progress for this long, plus a time that grows with its volume.
const STALL_MIN: Duration = Duration::from_mins(15);
const STALL_BYTES_PER_SECOND: u64 = 20 << 20;

/// Listing the changes and the packs shows no progress, but covers only this much at a time.
const STALL_BYTES_MAX: u64 = 256 << 30;

/// A backup gives way to other volumes after one period of its job, but not before this time.
const TURN_MIN: Duration = Duration::from_hours(1);

const WATCH_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct Pass {
    pub(super) api: Arc<Background>,
    pub(super) job: StoredJob,
    pub(super) tally: Arc<Mutex<Tally>>,
    /// Makes the backups save their work and release their locks. The outcome means nothing then.
    pub(super) stop: CancellationToken,
}

/// What the two concurrent backups share.
#[derive(Default)]
struct Queue {
    waiting: VecDeque<Volume>,
    /// The volumes that were deleted or renamed, which is no failure.
    gone: u64,
    /// The volumes whose lock another backup has. They are tried again after all others.
    locked: Vec<Volume>,
    /// Why a group must wait for an unfinished volume.
    unfinished: Option<String>,
    /// A failure that is not that of one volume.
    error: Option<String>,
    /// The volume that has begun to fail last, because the others are no news.
    failing: Option<Failing>,
    has_outage: bool,
    left: Option<Left>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Failing {
    order: (Timestamp, Key),
    volume: String,
    error: String,
}

/// The way to the cluster.
struct Source {
    connection: Connection,
    limit: Option<RateLimit>,
    subject: String,
}

impl Source {
    fn cluster(&self) -> (ManagedCluster, Arc<Progress>) {
        let progress = copies::progress(self.subject.clone());
        (self.connection.cluster(Arc::clone(&progress), self.limit.clone()), progress)
    }
}

impl Pass {
    pub(super) async fn run(self) -> Outcome {
        let Covered { mut volumes, missing_shards } = match self.list().await {
            Ok(covered) => covered,
            Err(error) => return Outcome { error: Some(detail(&error)), ..Outcome::default() },
        };
        // A group that lacks the volumes of a silent shard would look complete.
        if self.job.settings.together
            && let Err(failure) = check_complete(&missing_shards)
        {
            let (failed, error) = (volumes.len() as u64, Some(message(failure)));
            return Outcome { failed, error, ..Outcome::default() };
        }
        let queue = Mutex::new(self.plan(&mut volumes));
        let ended = self.back_up(&queue).await;

        let (queue, tally, listed) = (queue.into_inner(), self.tally.lock(), volumes.len());
        let is_complete = missing_shards.is_empty();
        let matches_nothing = is_complete && listed == 0 && !self.job.settings.labels.is_empty();
        volumes.retain(|volume| !tally.has(key(volume)));
        let unsaved = volumes.iter().filter(|volume| volume.fill.is_none()).count() as u64;
        let failing = queue.failing.filter(|_| queue.error.is_none());
        let (failing, its_error) = failing.map(|it| (it.volume, it.error)).unzip();
        let errors = [
            queue.error,
            its_error,
            ended.as_ref().err().map(detail),
            check_complete(&missing_shards).err().map(message),
            tally.prune_error.clone(),
            matches_nothing.then(|| "no volume has the job's labels".to_owned()),
        ];
        let error = errors.into_iter().flatten().next();
        let locked = self.locked(&queue.locked).map(|what| {
            format!("another backup or a prune has the lock of {what}; the job tries again")
        });
        let delay = queue.unfinished.or(locked).filter(|_| error.is_none());
        let excused = queue.gone + if delay.is_some() { 0 } else { queue.locked.len() as u64 };
        Outcome {
            succeeded: (listed - volumes.len()) as u64,
            failed: unsaved.saturating_sub(excused),
            uploaded_bytes: tally.note.uploaded_bytes,
            waits: delay.is_some(),
            error: error.or(delay),
            failing,
            left: queue.left,
            has_outage: queue.has_outage,
            missed: is_complete.then_some(volumes),
            matches_nothing,
            damaged: tally.note.damaged.clone(),
        }
    }

    async fn list(&self) -> Result<Covered, ErrorResponse> {
        let started_at = Instant::now();
        loop {
            let found = covered(&self.api, &self.job.settings.labels).await;
            let is_complete = found.as_ref().is_ok_and(|it| it.missing_shards.is_empty());
            if is_complete || started_at.elapsed() > ELECTION_WAIT || self.stop.is_cancelled() {
                return found;
            }
            sleep(WATCH_INTERVAL).await;
        }
    }

    /// Volumes that have failed before come last. Unfinished ones wait for a later pass, but fail a
    /// group.
    fn plan(&self, volumes: &mut [Volume]) -> Queue {
        let coverage = &self.job.coverage;
        volumes.sort_by_cached_key(|it| (coverage.behind_since(it).is_some(), it.created, key(it)));
        let together = self.job.settings.together;
        let ready = volumes.iter().filter(|volume| together || volume.fill.is_none());
        let mut tally = self.tally.lock();
        tally.begin(ready.clone().map(key).collect());
        // One volume without a backup needs a new group of all.
        let repeats = together && tally.note.tried < tally.note.total;
        if repeats {
            tally.note.tried = 0;
        }
        let waiting = ready.filter(|volume| repeats || !tally.has(key(volume))).cloned().collect();
        Queue { waiting, ..Queue::default() }
    }

    async fn back_up(&self, queue: &Mutex<Queue>) -> Result<(), ErrorResponse> {
        let (api, settings, subject) = (&self.api, &self.job.settings, topic(self.job.name()));
        let has_recorded = self.tally.lock().has_recorded_deletions;
        if has_recorded && queue.lock().waiting.is_empty() {
            return Ok(());
        }
        let rules = self.job.rules()?;
        // With one holder for all runners, none waits for the locks of a dead one.
        let repository = repositories::open(api, &settings.repository).await?.with_holder(&subject);
        let caller = Principal { project: None, name: subject.clone() };
        let connection = copies::connect(api, caller, false).await?;
        let limit = settings.limit_rate.and_then(NonZeroU64::new).map(RateLimit::new);
        let source = Source { connection, limit, subject };

        let (cluster, progress) = source.cluster();
        let begin = JobBackups::begin(&repository, &rules, &cluster);
        let backups = self.watch(begin, &progress, &[]).await?;
        // A first run can take days. A failure here must not cost the volumes their backups.
        let store = Box::pin(saved_settings::store(api, &repository));
        let stored = self.watch(store, &copies::progress(String::new()), &[]).await;
        let mut pause = LOCK_PAUSE_MIN;
        loop {
            if settings.together {
                self.work_together(queue, &backups, &source).await;
            } else {
                let work = || self.work(queue, &backups, &source);
                tokio::join!(work(), work());
            }
            if !self.wait_for_locks(queue, pause).await {
                break;
            }
            pause = (pause * 2).min(LOCK_PAUSE_MAX);
        }
        let has_outage = queue.lock().has_outage;
        stored?;
        if !has_recorded && !has_outage {
            let jobs = api.stored::<Jobs>();
            let is_uncovered = |volume: &Volume| is_uncovered(&jobs, volume);
            let record = backups.record_deletions(&is_uncovered, &cluster);
            let (left, recorded) = self.watch(record, &progress, &[]).await?;
            queue.lock().left = left.map(Left::of);
            recorded?;
            self.tally.lock().has_recorded_deletions = true;
        }
        Ok(())
    }

    /// Queues the locked volumes again after a `pause`. Returns false if the pass must end instead.
    async fn wait_for_locks(&self, queue: &Mutex<Queue>, pause: Duration) -> bool {
        let locked = {
            let queue = queue.lock();
            // A failure must be told at once. The runner then repeats the pass.
            let is_sound = queue.error.is_none() && queue.failing.is_none();
            self.locked(&queue.locked).filter(|_| is_sound)
        };
        let now = Timestamp::now();
        let Ok(time) = Duration::try_from(self.job.next_run(now).duration_since(now)) else {
            return false;
        };
        if locked.is_none() || time.is_zero() || self.job.state() != Some(RunState::Running) {
            return false;
        }
        self.tally.lock().note.locked = locked;
        let waited = self.stop.run_until_cancelled(sleep(pause.min(time))).await;
        self.tally.lock().note.locked = None;
        let mut queue = queue.lock();
        queue.waiting = std::mem::take(&mut queue.locked).into();
        waited.is_some()
    }

    /// Names the first of the `locked` volumes. A whole group waits for any of its volumes.
    fn locked(&self, locked: &[Volume]) -> Option<String> {
        locked.first().map(|volume| match self.job.settings.together {
            true => "a volume of the group".to_owned(),
            false => format!("volume {}", short_name(volume)),
        })
    }

    /// `None` if the pass is stopped.
    async fn permit(&self) -> Option<impl Send> {
        self.stop.run_until_cancelled(permit(&self.api, &self.job.settings.repository)).await
    }

    /// Backs up one waiting volume after the other.
    async fn work(&self, queue: &Mutex<Queue>, backups: &JobBackups<'_>, source: &Source) {
        loop {
            let Some(volume) = queue.lock().waiting.pop_front() else { return };
            let Some(_permit) = self.permit().await else { return };
            let attempt = self.save(&volume, backups, source).await;
            self.count(&volume, attempt, &mut queue.lock());
        }
    }

    /// Backs up all waiting volumes as one group.
    async fn work_together(&self, queue: &Mutex<Queue>, backups: &JobBackups<'_>, source: &Source) {
        let volumes = Vec::from_iter(queue.lock().waiting.drain(..));
        let Some(_permit) = self.permit().await else { return };
        let mut retries = 0..CONFLICT_RETRIES;
        let saved = loop {
            let (cluster, progress) = source.cluster();
            match self.watch(backups.save_together(&volumes, &cluster), &progress, &volumes).await {
                Err(it) if is_conflict(&it) && retries.next().is_some() => after_conflict().await,
                saved => break saved,
            }
        };
        let mut queue = queue.lock();
        match saved {
            Ok(outcome) => {
                for (volume, report) in volumes.iter().zip(outcome.done) {
                    let (report, pruned) = (Box::new(report), outcome.result.clone());
                    self.count(volume, Attempt::Saved { report, pruned }, &mut queue);
                }
            }
            Err(failure) if failure.kind() == FailureKind::Cancelled => {}
            Err(failure) if is_locked(&failure) => queue.locked = volumes,
            Err(failure) if is_conflict(&failure) && volumes.iter().any(|it| it.fill.is_some()) => {
                queue.unfinished = Some(message(failure));
            }
            Err(failure) => {
                queue.has_outage = failure.kind() == FailureKind::Unavailable;
                queue.error = Some(message(failure));
                metrics::backup_ended(false);
            }
        }
    }

    async fn save(&self, volume: &Volume, backups: &JobBackups<'_>, source: &Source) -> Attempt {
        let mut retries = 0..CONFLICT_RETRIES;
        loop {
            let (cluster, progress) = source.cluster();
            let attempt = self
                .watch(backups.save(volume, &cluster), &progress, slice::from_ref(volume))
                .await;
            match attempt.unwrap_or_else(Attempt::Failed) {
                Attempt::Failed(it) if is_conflict(&it) && retries.next().is_some() => {}
                attempt => return attempt,
            }
            after_conflict().await;
        }
    }

    fn count(&self, volume: &Volume, attempt: Attempt, queue: &mut Queue) {
        if matches!(&attempt, Attempt::Failed(failure) if is_locked(failure)) {
            return queue.locked.push(volume.clone());
        }
        let (name, mut tally) = (short_name(volume), self.tally.lock());
        tally.note.tried += 1;
        match attempt {
            Attempt::Saved { report, pruned } => {
                tally.add(key(volume));
                tally.note.uploaded_bytes += report.uploaded_bytes;
                // After a conflict with another run, old backups only stay a period longer.
                if let Some(cause) = pruned.err().filter(|it| !is_conflict(it)).map(message) {
                    let error = format!("{name} has its backup, but older ones stay: {cause}");
                    tally.prune_error.get_or_insert(error);
                }
                if report.found_damage {
                    tally.note.damaged = Some(name);
                }
                return metrics::backup_ended(true);
            }
            Attempt::Gone => {
                queue.gone += 1;
                return;
            }
            Attempt::Failed(failure) if failure.kind() == FailureKind::Cancelled => return,
            Attempt::Failed(failure) => {
                let since = self.job.coverage.behind_since(volume).unwrap_or(Timestamp::MAX);
                let error = format!("volume {name}: {}", message(failure));
                let failing = Failing { order: (since, key(volume)), volume: name, error };
                queue.failing = queue.failing.take().max(Some(failing));
            }
            Attempt::Outage(failure) => {
                queue.waiting.clear();
                queue.has_outage = true;
                queue.error.get_or_insert_with(|| message(failure));
            }
        }
        metrics::backup_ended(false);
    }

    /// Runs a step for these `volumes`. Cancels it if it holds up the other volumes.
    async fn watch<T>(
        &self,
        step: Call<'_, T>,
        progress: &Progress,
        volumes: &[Volume],
    ) -> Result<T, Failure> {
        let bytes: u64 = volumes.iter().map(|volume| volume.size.min(STALL_BYTES_MAX)).sum();
        let patience = STALL_MIN + Duration::from_secs(bytes / STALL_BYTES_PER_SECOND);
        let turn = period(&self.job.settings).unsigned_abs().max(TURN_MIN);
        let turn = turn.saturating_mul(u32::try_from(volumes.len().max(1)).unwrap_or(u32::MAX));
        let downloads = Downloads::default();
        let mut step = pin!(downloads.observe(step));
        let reason = tokio::select! {
            biased;
            () = self.stop.cancelled() => None,
            result = &mut step => return result,
            reason = overrun(progress, || downloads.count(), &self.tally, patience, turn) => {
                Some(Failure::new(FailureKind::Other, reason))
            }
        };
        progress.cancel();
        let dropped = |_| Err(Failure::new(FailureKind::Cancelled, "the backup was cancelled"));
        let ended = timeout(CANCEL_GRACE, step).await.unwrap_or_else(dropped);
        ended.map_err(|failure| reason.unwrap_or(failure))
    }
}

/// Counts the bytes of a step until it has taken too long, and then says why.
pub(super) async fn overrun(
    progress: &Progress,
    downloads: impl Fn() -> u64,
    tally: &Mutex<Tally>,
    patience: Duration,
    turn: Duration,
) -> String {
    let (started_at, mut advanced_at) = (Instant::now(), Instant::now());
    let (mut seen, mut seen_downloads) = ((0, 0), 0);
    while advanced_at.elapsed() < patience {
        sleep(WATCH_INTERVAL).await;
        // Downloads end no turn, because each attempt might be cancelled in the same read-back.
        if downloads() != seen_downloads {
            (seen_downloads, advanced_at) = (downloads(), Instant::now());
        }
        let bytes = progress.bytes();
        if bytes == seen {
            continue;
        }
        tally.lock().note.read_bytes += bytes.0.saturating_sub(seen.0);
        (seen, advanced_at) = (bytes, Instant::now());
        if started_at.elapsed() > turn && bytes.0 > 0 {
            let time = human::time(turn.as_secs());
            return format!("not finished after {time}; the next attempt continues the work");
        }
    }
    format!("no progress for {}", human::time(patience.as_secs()))
}

/// Two runs that lock at the same moment both yield.
async fn after_conflict() {
    sleep(Duration::from_millis(200 + rand::random::<u64>() % 1000)).await;
}

fn is_conflict(failure: &Failure) -> bool {
    failure.kind() == FailureKind::Conflict
}

pub(crate) fn is_locked(failure: &Failure) -> bool {
    failure.cause() == Some(FailureCause::Locked)
}

/// Leaves out the hints, which name flags of `nbdctl backup`.
fn message(failure: Failure) -> String {
    failure.into_texts().0
}

fn detail(error: &ErrorResponse) -> String {
    error.problem().detail.clone()
}
