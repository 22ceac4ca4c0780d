//! The jobs and their results, as shard 0 stores them.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use nbd_api::job::{JobRun, JobSettings};
use nbd_api::text::clipped;
use nbd_api::{ProblemType, Volume};
use nbd_backup::{Job, PruneOptions};
use nbd_copy::backup::JobRules;
use nbd_copy::human::one_line;
use nbd_model::cluster_map::RecordKind;
use serde::{Deserialize, Serialize};

use super::coverage::Coverage;
use super::left::Left;
use super::schedule::{Schedule, period, time_zone};
use crate::service::problem::ErrorResponse;
use crate::service::records::{Record, check_name};

// These limits leave room in the record for all results.
pub(super) const JOBS_MAX: usize = 20;
pub(super) const SETTINGS_BYTES_MAX: usize = 1024;
const ERROR_BYTES_MAX: usize = 400;
const RUNS_MAX: usize = 8;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Jobs {
    /// Sorted by name.
    pub(super) jobs: Vec<StoredJob>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct StoredJob {
    pub(super) settings: JobSettings,
    /// When the job got its name. New settings keep it. If an earlier release has dropped it, the
    /// next run sets a new time, and the job's older backups stay like those of a removed job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) created: Option<Timestamp>,
    /// From when its periods count. New settings always change it.
    pub(super) added: Timestamp,
    /// The number of the run that has started last, and its time.
    pub(super) current: u64,
    pub(super) started: Timestamp,
    /// When that run was due, or else when it has started. An earlier release drops it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) scheduled: Option<Timestamp>,
    /// The latest runs by their numbers, oldest first.
    pub(super) runs: Vec<(u64, RunState)>,
    /// The last result, and the number of its run.
    pub(super) last: Option<(u64, JobRun)>,
    pub(super) coverage: Coverage,
    pub(super) matches_nothing: bool,
    /// When a run last found damage, and in the backups of which volume.
    pub(super) damage: Option<(Timestamp, String)>,
    /// The volume whose failure the last result quotes.
    pub(super) failing: Option<String>,
    /// The last run lacks only volumes that are locked or unfinished, so it raises no alarm.
    pub(super) waits: bool,
    pub(super) left: Left,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum RunState {
    Requested,
    Running,
    Done,
    Failed,
    Cancelled,
}

/// Tells a run from those of a removed or replaced job with the same name.
pub(super) type RunId = (Timestamp, u64);

/// Where a run stands after a pass over its volumes.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    pub(super) succeeded: u64,
    pub(super) failed: u64,
    pub(super) uploaded_bytes: u64,
    pub(super) error: Option<String>,
    /// The volume whose failure is the error.
    pub(super) failing: Option<String>,
    /// The error only says that a volume is locked or unfinished.
    pub(super) waits: bool,
    /// `None` unless this pass has looked for the volumes that have left the job.
    pub(super) left: Option<Left>,
    /// The repository or the cluster has stopped answering this process.
    pub(super) has_outage: bool,
    /// The covered volumes without a backup of this run. `None` if a shard did not list its own.
    pub(super) missed: Option<Vec<Volume>>,
    pub(super) matches_nothing: bool,
    /// A volume in whose older backups the pass has found damage.
    pub(super) damaged: Option<String>,
}

impl Record for Jobs {
    const KIND: RecordKind = RecordKind::Jobs;
}

impl Jobs {
    pub(super) fn get(&self, name: &str) -> Option<&StoredJob> {
        self.jobs.iter().find(|job| job.name() == name)
    }

    pub(super) fn get_mut(&mut self, name: &str) -> Result<&mut StoredJob, ErrorResponse> {
        let unknown = || ErrorResponse::not_found("no job has this name: see `nbdctl job list`");
        self.jobs.iter_mut().find(|job| job.name() == name).ok_or_else(unknown)
    }

    pub(super) fn using<'a>(&'a self, repository: &'a str) -> impl Iterator<Item = &'a StoredJob> {
        self.jobs.iter().filter(move |job| job.settings.repository == repository)
    }

    /// Returns the settings that the job had before.
    pub(super) fn add(
        &mut self,
        settings: &JobSettings,
        may_replace: bool,
        now: Timestamp,
    ) -> Result<Option<JobSettings>, ErrorResponse> {
        if let Ok(job) = self.get_mut(&settings.name) {
            let before = job.settings.clone();
            if before != *settings {
                if !may_replace {
                    let detail = "a job has this name and other settings: `nbdctl job set` changes \
                                  some of them, and --replace all";
                    return Err(ErrorResponse::conflict(detail));
                }
                // An unchanged period keeps its rhythm. The time must still tell the runs apart.
                let added = job.added.checked_add(SignedDuration::from_millis(1)).ok();
                let keeps_period = before.every_seconds == settings.every_seconds;
                let added = added.filter(|_| keeps_period).unwrap_or(now);
                // The coverage stays, because new settings make no backup.
                (job.settings, job.added, job.started) = (settings.clone(), added, now);
                if job.is_overdue(now) || job.is_overdue(job.next_run(now)) {
                    job.request();
                }
            }
            return Ok(Some(before));
        }
        if self.jobs.len() >= JOBS_MAX {
            let detail = format!("the cluster has {JOBS_MAX} jobs already: remove one");
            return Err(ErrorResponse::new(ProblemType::LimitReached, detail));
        }
        let (settings, coverage) = (settings.clone(), Coverage::new(now));
        let job = StoredJob { settings, added: now, started: now, coverage, ..Default::default() };
        self.jobs.push(StoredJob { created: Some(now), ..job });
        self.jobs.sort_by(|a, b| a.name().cmp(b.name()));
        Ok(None)
    }
}

impl StoredJob {
    pub(super) fn name(&self) -> &str {
        &self.settings.name
    }

    pub(super) fn rules(&self) -> Result<JobRules, ErrorResponse> {
        let settings = &self.settings;
        let job = Job {
            name: settings.name.clone(),
            created: self.created,
            scheduled: Some(self.scheduled.unwrap_or(self.started)),
            settings: serde_json::json!(settings),
        };
        let mut keep = retention(settings)?;
        keep.time_zone = time_zone(settings);
        if keep.time_zone.is_none() {
            // The periods of another zone would select the wrong backups.
            tracing::warn!(job = %job.name, "no backup expires: this machine lacks the time zone");
            keep = PruneOptions::default();
        }
        // The default age suits daily backups, and would raise a false alarm for rarer ones.
        let hours = period(settings).as_hours();
        let max_age = (hours > 24).then(|| format!("{}h", 2 * hours));
        Ok(JobRules { job, labels: settings.labels.clone(), keep, max_age, others: Vec::new() })
    }

    pub(super) const fn run_id(&self) -> RunId {
        (self.added, self.current)
    }

    /// The state of the current run.
    pub(super) fn state(&self) -> Option<RunState> {
        self.runs.iter().find(|(number, _)| *number == self.current).map(|(_, state)| *state)
    }

    /// Whether work for this run still counts.
    pub(super) fn wants(&self, run: RunId) -> bool {
        self.run_id() == run && self.state() != Some(RunState::Cancelled)
    }

    fn schedule(&self) -> Schedule {
        // This machine may not know the time zone. A backup at another hour is better than none.
        let daily = Schedule::Every(period(&self.settings));
        Schedule::of(&self.settings).unwrap_or(daily)
    }

    pub(super) fn next_run(&self, now: Timestamp) -> Timestamp {
        self.schedule().next(self.added, self.started, now)
    }

    /// A time far in the future proves no backup either.
    pub(super) fn is_overdue(&self, now: Timestamp) -> bool {
        now.duration_since(self.coverage.since()).abs() > self.patience()
    }

    /// How long a volume may be without a backup.
    pub(super) fn patience(&self) -> SignedDuration {
        period(&self.settings) * 2
    }

    pub(super) fn is_due(&self, now: Timestamp) -> bool {
        let is_requested = matches!(self.runs.last(), Some((_, RunState::Requested)));
        self.state() != Some(RunState::Running) && (is_requested || self.next_run(now) <= now)
    }

    /// Returns the number of a run that has yet to start, so its content is newer than this call.
    pub(super) fn request(&mut self) -> u64 {
        let number = match self.runs.last() {
            Some((number, RunState::Requested)) => return *number,
            last => last.map_or(1, |(number, _)| number + 1),
        };
        if self.runs.len() >= RUNS_MAX {
            let oldest = usize::from(self.runs[0].0 == self.current);
            self.runs.remove(oldest);
        }
        self.runs.push((number, RunState::Requested));
        number
    }

    pub(super) fn start_if_due(&mut self, now: Timestamp) {
        if self.is_due(now) {
            self.created.get_or_insert(now);
            let due = self.schedule().latest(self.added, self.started, now);
            self.scheduled = Some(due.unwrap_or(now));
            (self.current, self.started) = (self.request(), now);
            self.set_state(RunState::Running);
        }
    }

    /// Returns false if the run has ended, or is unknown.
    pub(super) fn cancel(&mut self, number: u64) -> bool {
        let Some(run) = self.runs.iter_mut().find(|run| run.0 == number) else { return false };
        if run.1.is_open() {
            run.1 = RunState::Cancelled;
        }
        run.1 == RunState::Cancelled
    }

    /// Records the outcome of the current run. A retry with the same outcome changes nothing.
    pub(super) fn end(&mut self, outcome: &Outcome, now: Timestamp) {
        let Outcome { succeeded, failed, uploaded_bytes, .. } = *outcome;
        let earlier = self.last.as_ref().filter(|(number, _)| *number == self.current);
        // The time stands for all backups of the run, so a retry must not make them look younger.
        let kept = earlier.map(|(_, run)| run).filter(|run| run.succeeded > 0 || succeeded == 0);
        let ended = kept.map_or(now, |run| run.ended);
        let started = earlier.map_or(self.started, |(_, run)| run.started);
        let error =
            outcome.error.as_deref().map(|error| clipped(&one_line(error), ERROR_BYTES_MAX));
        self.set_state(if error.is_some() { RunState::Failed } else { RunState::Done });
        let run = JobRun { started, ended, succeeded, failed, uploaded_bytes, error };
        self.last = Some((self.current, run));
        if let Some(missed) = &outcome.missed {
            let limit = now.checked_sub(self.patience()).unwrap_or(Timestamp::MIN);
            self.coverage = self.coverage.after(missed, ended, limit);
        }
        (self.failing, self.waits) = (outcome.failing.clone(), outcome.waits);
        if let Some(left) = &outcome.left {
            self.left = left.clone();
        }
        self.matches_nothing = outcome.matches_nothing;
        if let Some(volume) = &outcome.damaged {
            self.damage = Some((now, volume.clone()));
        }
    }

    fn set_state(&mut self, state: RunState) {
        if let Some(run) = self.runs.iter_mut().find(|run| run.0 == self.current) {
            run.1 = state;
        }
    }
}

impl RunState {
    pub(super) const fn is_open(self) -> bool {
        matches!(self, Self::Requested | Self::Running)
    }
}

/// Refuses settings that no job can have.
pub(super) fn check(settings: &JobSettings) -> Result<(), ErrorResponse> {
    check_name("/name", &settings.name)?;
    check_name("/repository", &settings.repository)?;
    Schedule::of(settings)?;
    retention(settings)?;
    if settings.limit_rate == Some(0) {
        return Err(ErrorResponse::invalid("/limit_rate", "must be above 0: omit it for no limit"));
    }
    if serde_json::to_vec(settings).is_ok_and(|json| json.len() > SETTINGS_BYTES_MAX) {
        let detail = format!("a job's settings have at most {SETTINGS_BYTES_MAX} bytes: use fewer");
        return Err(ErrorResponse::invalid("/labels", detail));
    }
    Ok(())
}

fn retention(settings: &JobSettings) -> Result<PruneOptions, ErrorResponse> {
    let rules = settings.keep.as_deref().map(PruneOptions::keeping).transpose();
    let rules = rules.map_err(|error| ErrorResponse::invalid("/keep", error.to_string()))?;
    let keep_deleted = settings.keep_deleted_seconds.map(Duration::from_secs);
    Ok(PruneOptions { keep_deleted, ..rules.unwrap_or_default() })
}
