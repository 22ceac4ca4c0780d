//! Asks for the lease of each job. Its holder starts the runs, and records their results.

use std::collections::BTreeSet;

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use nbd_model::EventKind;
use nbd_rpc::v1::Event;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::pass::Pass;
use super::record::{Jobs, Outcome, RunId, RunState, StoredJob};
use super::tally::{Note, Tally};
use super::{health, topic, views, volumes};
use crate::background::tasks::{Leased, POLL_INTERVAL, run_each, run_leased};
use crate::background::{Background, repositories};
use crate::service::peers::Lease;
use crate::service::problem::ErrorResponse;

/// The pause before failed volumes are tried again. It doubles each time.
const PAUSE_MIN: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_mins(15);

/// How long stopped backups may save their work and unlock, normally and when the process ends.
const STOP_GRACE: Duration = Duration::from_secs(25);
const SHUTDOWN_GRACE: Duration = Duration::from_secs(3);

/// Each other control API asks for a free lease within this time.
const HANDOVER: Duration = Duration::from_secs(2);

/// How often a job whose labels match nothing looks for a volume.
const MATCH_INTERVAL: Duration = Duration::from_secs(5);

/// How often a job looks whether the volumes that have left it are covered again.
const LEFT_INTERVAL: Duration = Duration::from_secs(10);

/// Takes part in all jobs whose repository this process can use, until the shutdown.
pub(crate) async fn run(api: &Arc<Background>) {
    let next = |names: &BTreeSet<String>| {
        let record = api.stored::<Jobs>();
        let job = record.jobs.iter().find(|it| !names.contains(it.name()) && is_suited(api, it))?;
        Some((job.name().to_owned(), Runner::new(Arc::clone(api), job.name()).run()))
    };
    run_each(&api.shutdown, SHUTDOWN_GRACE, next).await;
}

fn is_suited(api: &Background, job: &StoredJob) -> bool {
    repositories::is_suited(api, &job.settings.repository)
}

/// This process's part in one job.
struct Runner {
    api: Arc<Background>,
    name: String,
    /// `None` while the others get their turn.
    lease: Option<Lease>,
    tally: Arc<Mutex<Tally>>,
    /// Whether this process knows of volumes that the current run has left out.
    has_missed: bool,
    pause: Duration,
    retry_at: Instant,
    match_at: Instant,
    left_at: Instant,
}

impl Runner {
    fn new(api: Arc<Background>, name: &str) -> Self {
        Self {
            lease: Some(api.peers.lease(&topic(name))),
            api,
            name: name.to_owned(),
            tally: Arc::default(),
            has_missed: false,
            pause: PAUSE_MIN,
            retry_at: Instant::now(),
            match_at: Instant::now(),
            left_at: Instant::now(),
        }
    }

    /// Ends once this process has no part in the job any more.
    async fn run(mut self) {
        while let Some(job) = self.job() {
            if !self.has_lease() {
                self.follow(&job);
            } else if let Err(error) = self.step(job).await {
                let cause = &error.problem().detail;
                tracing::warn!(job = %self.name, %cause, "cannot record the state of a job");
                sleep(PAUSE_MIN).await;
            }
            sleep(POLL_INTERVAL).await;
        }
        self.api.peers.withdraw(&topic(&self.name));
    }

    fn job(&self) -> Option<StoredJob> {
        let job = self.api.stored::<Jobs>().get(&self.name).cloned();
        job.filter(|job| !self.api.shutdown.has_started() && is_suited(&self.api, job))
    }

    fn has_lease(&self) -> bool {
        self.lease.as_ref().is_some_and(Lease::is_held)
    }

    /// Lets another control API try, because the cause of a failure may be on this machine.
    async fn hand_over(&mut self) {
        if self.api.peers.names().len() > 1 {
            self.lease = None;
            sleep(HANDOVER).await;
            self.lease = Some(self.api.peers.lease(&topic(&self.name)));
        }
    }

    /// Forgets the work and the pauses of an earlier run.
    fn enter(&mut self, run: RunId) {
        if self.note().run != run {
            self.tally = Arc::new(Mutex::new(Tally::new(run)));
            (self.has_missed, self.pause, self.retry_at) = (false, PAUSE_MIN, Instant::now());
        }
    }

    /// Remembers how far the holder of the lease is, because its note ends with it.
    fn follow(&mut self, job: &StoredJob) {
        self.enter(job.run_id());
        self.api.peers.withdraw(&topic(&self.name));
        if let Some(note) = views::note(&self.api, job) {
            *self.tally.lock() = Tally::continuing(note);
        }
    }

    /// Does what is due, if anything.
    async fn step(&mut self, mut job: StoredJob) -> Result<(), ErrorResponse> {
        let now = Timestamp::now();
        if job.is_due(now) {
            job = self.change(job.run_id(), |job| job.start_if_due(now)).await?;
        }
        let run = job.run_id();
        self.enter(run);
        if job.matches_nothing && self.match_at <= Instant::now() {
            self.match_at = Instant::now() + MATCH_INTERVAL;
            if volumes::count(&self.api, &job.settings.labels).await > Some(0) {
                self.change(run, |job| job.matches_nothing = false).await?;
                self.retry_at = Instant::now();
            }
        }
        self.check_left(&job).await?;
        let may_retry = self.retry_at <= Instant::now();
        let has_work = match job.state() {
            Some(RunState::Running) => true,
            Some(RunState::Failed) => may_retry,
            Some(RunState::Done) => may_retry && self.has_missed,
            _ => false,
        };
        if has_work && let Some(outcome) = self.pass(&job).await {
            self.end(&job, &outcome).await?;
            if outcome.has_outage || (outcome.failed > 0 && outcome.succeeded == 0) {
                self.hand_over().await;
            }
        }
        Ok(())
    }

    /// Ends the warning about a volume that has left the job, without a wait for the next run.
    async fn check_left(&mut self, job: &StoredJob) -> Result<(), ErrorResponse> {
        if job.left.count == 0 || Instant::now() < self.left_at {
            return Ok(());
        }
        self.left_at = Instant::now() + LEFT_INTERVAL;
        if let Some(left) = job.left.checked(&self.api).await.filter(|it| *it != job.left) {
            self.change(job.run_id(), |job: &mut StoredJob| job.left = left.clone()).await?;
        }
        Ok(())
    }

    /// Returns `None` if the run was cancelled, or this process must leave it to another.
    async fn pass(&self, job: &StoredJob) -> Option<Outcome> {
        let (api, tally) = (Arc::clone(&self.api), Arc::clone(&self.tally));
        let stop = CancellationToken::new();
        let pass = Pass { api, job: job.clone(), tally, stop: stop.clone() };
        let work = self.api.copies.threads.run(Box::pin(pass.run()));
        let is_wanted = || self.job().is_some_and(|it| it.wants(job.run_id()));
        let lease = self.lease.as_ref()?;
        match run_leased(lease, is_wanted, || self.publish(), || stop.cancel(), STOP_GRACE, work)
            .await
        {
            Leased::Ended(outcome) => Some(outcome),
            Leased::Stopped(_) => None,
        }
    }

    async fn end(&mut self, before: &StoredJob, outcome: &Outcome) -> Result<(), ErrorResponse> {
        let (run, now) = (before.run_id(), Timestamp::now());
        let end = |job: &mut StoredJob| {
            if job.wants(run) {
                job.end(outcome, now);
            }
        };
        let after = self.change(run, end).await?;
        for event in events(before, &after) {
            self.api.record_as(String::new(), event);
        }
        self.tally.lock().note.damaged = None;
        self.publish();
        self.has_missed = outcome.missed.as_ref().is_none_or(|missed| !missed.is_empty());
        self.retry_at = Instant::now() + self.pause;
        self.pause = (self.pause * 2).min(PAUSE_MAX);
        Ok(())
    }

    /// Changes the job, unless `run` is no longer its current run. Returns the job.
    async fn change(
        &self,
        run: RunId,
        change: impl Fn(&mut StoredJob) + Send + Sync,
    ) -> Result<StoredJob, ErrorResponse> {
        let changed = self.api.change_stored(|jobs: &mut Jobs| {
            let job = jobs.get_mut(&self.name)?;
            if job.run_id() == run {
                change(job);
            }
            Ok(job.clone())
        });
        changed.await
    }

    fn note(&self) -> Note {
        self.tally.lock().note.clone()
    }

    fn publish(&self) {
        self.api.peers.publish(&topic(&self.name), &self.note());
    }
}

/// The events for a new result. The same news is recorded only once in each hour.
pub(super) fn events(before: &StoredJob, after: &StoredJob) -> Vec<Event> {
    let hour = |time: Timestamp| time.as_second() / 3600;
    let result = |job: &StoredJob| {
        job.last.as_ref().map(|(_, run)| (hour(run.started), run.error.is_some()))
    };
    let damage = |job: &StoredJob| job.damage.as_ref().map(|(found, _)| hour(*found));
    let mut events = Vec::new();
    if let Some((_, run)) = after.last.as_ref().filter(|_| result(before) != result(after)) {
        let message = views::summary(after.name(), run);
        events.push(match run.error {
            Some(_) => Event::of(EventKind::BackupFailed, message).warning(),
            None => Event::of(EventKind::BackupDone, message),
        });
    }
    if let Some((_, volume)) = after.damage.as_ref().filter(|_| damage(before) != damage(after)) {
        events.push(Event::of(EventKind::BackupDamaged, health::damage(after, volume)).warning());
    }
    events
}
