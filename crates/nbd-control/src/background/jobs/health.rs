//! The warnings about jobs. They come from the record and the time, so they need no runner.

use jiff::{SignedDuration, Timestamp};
use nbd_api::command::Command;
use nbd_api::copies::NO_BACKUP_LABEL;
use nbd_api::{HealthWarning, WarningKind, human};
use nbd_rpc::v1;

use super::left::Left;
use super::record::{Jobs, StoredJob};
use super::views::summary;
use crate::service::state::Api;

/// Nothing shows when a person has dealt with a past incident, so its warning ends after this time.
const INCIDENT_SHOWN: SignedDuration = SignedDuration::from_hours(24);

pub(crate) fn warnings(api: &Api) -> Vec<HealthWarning> {
    api.stored::<Jobs>().jobs.iter().flat_map(|job| of_job(job, Timestamp::now())).collect()
}

/// The volumes about whose backups the jobs warn. `None` if there is no job.
pub(crate) fn watched(api: &Api) -> Option<v1::JobVolumes> {
    let mut volumes = v1::JobVolumes::default();
    for job in &api.stored::<Jobs>().jobs {
        let labels = job.settings.labels.clone().into_iter().collect();
        volumes.covered.push(v1::LabelSet { labels });
        volumes.left.extend_from_slice(&job.left.names);
    }
    (!volumes.covered.is_empty()).then_some(volumes)
}

pub(super) fn of_job(job: &StoredJob, now: Timestamp) -> Vec<HealthWarning> {
    let all = [failing(job), overdue(job, now), damaged(job, now), left(job)];
    all.into_iter().flatten().map(|warning| warning.of_peer(job.name())).collect()
}

fn failing(job: &StoredJob) -> Option<HealthWarning> {
    let name = job.name();
    if job.matches_nothing {
        let message = format!("the labels of job {name} match no volume, so it backs up nothing");
        let advice = "compare `nbdctl job list` with `nbdctl volume list`";
        return Some(HealthWarning::new(WarningKind::JobMatchesNothing, message, advice));
    }
    let (_, run) = job.last.as_ref().filter(|(_, run)| run.error.is_some() && !job.waits)?;
    let advice = format!("remove the cause, and run `nbdctl job run {name} --wait`");
    let warning = HealthWarning::new(WarningKind::JobFailing, summary(name, run), advice);
    Some(match &job.failing {
        Some(volume) => warning.of_volumes(vec![volume.clone()], run.failed),
        None => warning,
    })
}

fn overdue(job: &StoredJob, now: Timestamp) -> Option<HealthWarning> {
    if !job.is_overdue(now) {
        return None;
    }
    // If no run has ended since, the volumes that the last one has saved are overdue too.
    let last = job.last.as_ref().map(|(_, run)| run);
    let stale = last.filter(|run| now.duration_since(run.ended).abs() > job.patience());
    let saved = stale.map_or(0, |run| run.succeeded);
    let names = Vec::from_iter(job.coverage.named.clone().filter(|_| saved == 0));
    let count = job.coverage.overdue.max(names.len() as u64) + saved;
    let what = match names.is_empty() {
        true => "all its volumes".to_owned(),
        false => format!("volume {}", human::listed(&names, count)),
    };
    let (name, since) = (job.name(), job.coverage.since());
    let message = format!("job {name} is overdue: it has not backed up {what} since {since:.0}");
    let advice = "`nbdctl job list` shows whether it runs or fails. A volume gets no backup while \
                  its import, copy or restore is unfinished, or while another backup of it runs";
    let warning = HealthWarning::new(WarningKind::JobOverdue, message, advice);
    Some(if count > 0 { warning.of_volumes(names, count) } else { warning })
}

fn damaged(job: &StoredJob, now: Timestamp) -> Option<HealthWarning> {
    let (found, volume) = job.damage.as_ref()?;
    let advice = "the data was stored again; `nbdctl repo check` shows the affected backups";
    let warning = HealthWarning::new(WarningKind::BackupDamaged, damage(job, volume), advice);
    (now.duration_since(*found).abs() < INCIDENT_SHOWN).then_some(warning)
}

fn left(job: &StoredJob) -> Option<HealthWarning> {
    let (name, Left { count, names }) = (job.name(), &job.left);
    let labels = Vec::from_iter(job.settings.labels.iter().map(|(key, it)| format!("{key}={it}")));
    let label = |labels: &[String]| {
        let mut words = vec![job.left.whole_name().unwrap_or("VOLUME")];
        words.extend(labels.iter().map(String::as_str));
        Command::new("volume label", &words).line(None)
    };
    let (all, advice) = if names.is_empty() {
        (human::counted(*count, "volume"), format!("`nbdctl job run {name} --wait` names them"))
    } else {
        let shown = Vec::from_iter(names.iter().map(|it| human::name(it)));
        let (cover, waive) = (label(&labels), label(&[format!("{NO_BACKUP_LABEL}=true")]));
        let advice = format!("run `{cover}`. If it needs no backups, run `{waive}`");
        (format!("volume {}", human::listed(&shown, *count)), advice)
    };
    let message = format!("no job covers {all}, whose name job {name} has backed up");
    let warning = HealthWarning::new(WarningKind::VolumeLeftJob, message, advice);
    // A job without labels covers all volumes. Its record is only behind.
    (*count > 0 && !labels.is_empty()).then(|| warning.of_volumes(names.clone(), *count))
}

pub(super) fn damage(job: &StoredJob, volume: &str) -> String {
    let (name, repository) = (job.name(), &job.settings.repository);
    format!("job {name} has found damaged backups of volume {volume} in repository {repository}")
}
