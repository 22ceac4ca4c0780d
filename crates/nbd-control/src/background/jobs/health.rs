//! The warnings about jobs. They come from the record and the time, so they need no runner.

use jiff::{SignedDuration, Timestamp};
use nbd_api::{HealthWarning, WarningKind};

use super::record::{Jobs, StoredJob};
use super::views::summary;
use crate::service::state::Api;

/// Nothing shows when a person has dealt with a past incident, so its warning ends after this time.
const INCIDENT_SHOWN: SignedDuration = SignedDuration::from_hours(24);

pub(crate) fn warnings(api: &Api) -> Vec<HealthWarning> {
    api.stored::<Jobs>().jobs.iter().flat_map(|job| of_job(job, Timestamp::now())).collect()
}

pub(super) fn of_job(job: &StoredJob, now: Timestamp) -> Vec<HealthWarning> {
    let (name, mut all) = (job.name(), Vec::new());
    let mut warn = |kind, message: String, advice: &str| {
        all.push(HealthWarning::new(kind, message, advice).of_peer(name));
    };
    if job.matches_nothing {
        let message = format!("the labels of job {name} match no volume, so it backs up nothing");
        let advice = "compare `nbdctl job list` with `nbdctl volume list`";
        warn(WarningKind::JobMatchesNothing, message, advice);
    } else if let Some((_, run)) = job.last.as_ref().filter(|(_, run)| run.error.is_some()) {
        let advice = format!("remove the cause, and run `nbdctl job run {name} --wait`");
        warn(WarningKind::JobFailing, summary(name, run), &advice);
    }
    if job.is_overdue(now) {
        let since = job.coverage.since();
        let what = match &job.coverage.first {
            Some(volume) => format!("volume {volume}"),
            None => "all its volumes".to_owned(),
        };
        let message =
            format!("job {name} is overdue: it has not backed up {what} since {since:.0}");
        let advice = "`nbdctl job list` shows whether it runs or fails. A volume gets no backup \
                      while its import, copy or restore is unfinished";
        warn(WarningKind::JobOverdue, message, advice);
    }
    if let Some((found, volume)) = &job.damage
        && now.duration_since(*found).abs() < INCIDENT_SHOWN
    {
        let advice = "the data was stored again; `nbdctl repo check` shows the affected backups";
        warn(WarningKind::BackupDamaged, damage(job, volume), advice);
    }
    if let Some((left, volume)) = &job.departure
        && now.duration_since(*left).abs() < INCIDENT_SHOWN
    {
        let message = format!(
            "a project or a restore has taken volume {volume} out of the backup job {name}"
        );
        let advice = "if it needs backups, set its label again. `nbdctl events` shows all changes \
                      of labels. This warning ends after a day";
        warn(WarningKind::VolumeLeftJob, message, advice);
    }
    all
}

pub(super) fn damage(job: &StoredJob, volume: &str) -> String {
    let (name, repository) = (job.name(), &job.settings.repository);
    format!("job {name} has found damaged backups of volume {volume} in repository {repository}")
}
