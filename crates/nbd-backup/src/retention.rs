//! Decides which backups expire: by the rules of `--keep`, unless a mark keeps them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use nbd_model::schedule::SCHEDULE_KEPT_MAX;
use nbd_model::{InvalidSchedule, Period, Schedule};
use serde::{Deserialize, Serialize};

use crate::lock::Lock;
use crate::repository::VolumeStore;
use crate::{Backup, Error, Id, Progress, PruneOptions, Repository, Result, VolumeId};

const KEEP: &str = ".keep";

const RULES: &str = "use last:N, hourly:N, daily:N, weekly:N, monthly:N or yearly:N, as in \
                     \"daily:14 weekly:8\"";

/// What a manifest records about the job that has made it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Job {
    pub name: String,
    /// Tells the job from a removed one with its name. Without it, the job owns no backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created: Option<Timestamp>,
    /// When the run was due, or when a requested run has started. The rules count by this time,
    /// because a snapshot can be late or early enough to fall into the period of another run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scheduled: Option<Timestamp>,
    /// The job's settings at the time of the backup.
    pub settings: serde_json::Value,
}

/// Selects backups by the job that has made them.
#[derive(Debug, Clone)]
pub enum JobFilter {
    /// Those that the rules of this job may delete.
    Own(Box<Job>),
    /// Those of each job that has had this name.
    Named(String),
    /// Those that a job of an earlier release has made. They do not say which job that was.
    Unknown,
}

impl JobFilter {
    fn selects(&self, backup: &Backup) -> bool {
        match (self, &backup.job) {
            // A name alone must not hand the archive of a removed job to shorter rules.
            (Self::Own(job), Some(maker)) => {
                job.name == maker.name && job.created.is_some() && job.created == maker.created
            }
            (Self::Named(name), Some(maker)) => *name == maker.name,
            (Self::Unknown, None) => backup.by_job,
            (Self::Own(_) | Self::Named(_), None) | (Self::Unknown, Some(_)) => false,
        }
    }
}

impl PruneOptions {
    /// Parses the rules of a [`Schedule`], together with `last:N` and `yearly:N`.
    ///
    /// # Errors
    /// A rule is invalid, or no rule keeps anything.
    pub fn keeping(text: &str) -> Result<Self> {
        let invalid = |message: String| Err(Error::Invalid(message));
        let text = text.split([':', '=']).map(str::trim).collect::<Vec<_>>().join(":");
        let (mut last, mut yearly, mut others) = (None, None, Vec::new());
        for rule in text.split(|c: char| c == ',' || c == ';' || c.is_whitespace()) {
            let (name, count) = rule.split_once(':').unwrap_or_default();
            let slot = match &*name.to_ascii_lowercase() {
                "last" => &mut last,
                "yearly" => &mut yearly,
                _ => {
                    others.push(rule);
                    continue;
                }
            };
            let Ok(count) = count.parse::<u16>() else {
                return invalid(format!("{name} has an invalid count: keep 0 to 65535 backups"));
            };
            if slot.replace(count).is_some() {
                return invalid(format!("the schedule names {name} twice: name each rule once"));
            }
        }
        let keep = match others.join(" ").parse::<Schedule>() {
            Ok(schedule) => Some(schedule).filter(|schedule| !schedule.is_none()),
            Err(InvalidSchedule::KeepsNothing) => None,
            Err(InvalidSchedule::Rule(rule)) => {
                return invalid(format!("{rule:?} is not a rule of a schedule: {RULES}"));
            }
            Err(InvalidSchedule::Count(rule)) => {
                return invalid(format!(
                    "{rule:?} has an invalid count: keep 0 to {SCHEDULE_KEPT_MAX} backups"
                ));
            }
            Err(InvalidSchedule::TooMany(count)) => {
                return invalid(format!(
                    "the rules from hourly to monthly keep {count} backups: keep at most \
                     {SCHEDULE_KEPT_MAX}, or use last:N"
                ));
            }
            Err(error) => return invalid(error.to_string()),
        };
        let [keep_last, keep_yearly] = [last, yearly].map(|it| it.unwrap_or(0).into());
        let options = Self { keep, keep_last, keep_yearly, ..Self::default() };
        if !options.has_rules() {
            // That could mean both "keep nothing" and "delete nothing".
            let advice = "give a rule such as daily:14, or omit the option to keep all backups";
            return invalid(advice.to_owned());
        }
        Ok(options)
    }

    /// Whether any rule limits the backups of an existing volume.
    #[must_use]
    pub fn has_rules(&self) -> bool {
        self.keep.is_some_and(|it| !it.is_none()) || self.keep_last > 0 || self.keep_yearly > 0
    }

    /// Whether the rules count `backup`, and may delete it.
    #[must_use]
    pub fn sees(&self, backup: &Backup) -> bool {
        self.cluster.as_ref().is_none_or(|cluster| *cluster == backup.snapshot.cluster)
            && self.by_job.is_none_or(|by_job| by_job == backup.by_job)
            && self.job.as_ref().is_none_or(|job| job.selects(backup))
    }

    /// `None` if someone keeps the backups of deleted volumes forever.
    pub(crate) fn longest_keep_deleted(&self) -> Option<Duration> {
        let mut others = self.also_keep.iter();
        others.try_fold(self.keep_deleted?, |longest, it| Some(longest.max(it.keep_deleted?)))
    }

    /// The backups of a `directory` that no rule keeps, if only those count that `counts`.
    ///
    /// The backups are in the order of their sequence numbers, so no clock decides which is the
    /// newest. Each cluster counts apart: a copy in a test cluster must not displace the original.
    pub(crate) fn expired(
        &self,
        directory: &[Backup],
        counts: impl Fn(&Backup) -> bool,
    ) -> BTreeSet<Id> {
        let mut volumes = BTreeMap::<_, Vec<_>>::new();
        for backup in directory.iter().filter(|it| self.sees(it) && counts(it)) {
            let volume = (&backup.snapshot.cluster, backup.is_of_predecessor(directory));
            volumes.entry(volume).or_default().push(backup);
        }
        let expired_by = |rules: &Self| -> BTreeSet<Id> {
            let limited = volumes.values().filter(|_| rules.has_rules());
            limited.flat_map(|backups| rules.expired_of_volume(backups)).collect()
        };
        self.also_keep.iter().fold(expired_by(self), |expired, it| &expired & &expired_by(it))
    }

    fn expired_of_volume(&self, backups: &[&Backup]) -> Vec<Id> {
        let mut kept = Vec::from_iter(backups.iter().copied().rev().take(self.keep_last.max(1)));
        // The next backup builds on this one, even if a chosen snapshot is newer.
        kept.extend(backups.iter().copied().rfind(|backup| !backup.chosen));
        let zone = &self.time_zone.clone().unwrap_or(TimeZone::UTC);
        let local = |time| zone.to_datetime(time);
        kept.extend(firsts(backups, self.keep_yearly, |time| local(time).year()));
        for (period, count) in self.keep.unwrap_or_default().rules() {
            kept.extend(match period {
                Period::Hourly => firsts(backups, count, |time| start_of_hour(zone, time)),
                Period::Daily => firsts(backups, count, |time| local(time).date()),
                Period::Weekly => firsts(backups, count, |time| {
                    let week = local(time).date().iso_week_date();
                    (week.year(), week.week())
                }),
                Period::Monthly => {
                    firsts(backups, count, |time| local(time).date().first_of_month())
                }
            });
        }
        let kept = BTreeSet::from_iter(kept.into_iter().map(|backup| backup.id));
        backups.iter().map(|backup| backup.id).filter(|id| !kept.contains(id)).collect()
    }
}

impl Repository {
    /// The directory that has the complete backup `id`.
    ///
    /// # Errors
    /// The store fails.
    pub async fn locate(&self, id: Id) -> Result<Option<VolumeId>> {
        let has = move |volume: VolumeStore| async move {
            Ok(volume.list_complete().await?.iter().any(|name| name.id == id))
        };
        let mut found = self.survey(has).await?.into_iter();
        Ok(found.find(|(_, has)| matches!(has, Ok(true))).map(|(volume, _)| volume))
    }

    /// Marks a backup, so that no prune deletes it.
    ///
    /// # Errors
    /// The store fails, or the backup is gone. After [`Error::Locked`], the mark is set, but a
    /// running prune may have missed it.
    pub async fn keep(&self, volume: VolumeId, backup: Id) -> Result<()> {
        let volume = &self.volume(volume);
        volume.store.put(&volume.keep_path(backup), Bytes::new()).await?;
        let confirm = |_| async move {
            let exists = volume.list_complete().await?.iter().any(|name| name.id == backup);
            if exists { Ok(()) } else { Err(Error::Pruned) }
        };
        Lock::new(volume, None).hold(&Progress::default(), confirm).await
    }

    /// Removes the mark of [`Self::keep`], if there is one.
    ///
    /// # Errors
    /// The store fails.
    pub async fn stop_keeping(&self, volume: VolumeId, backup: Id) -> Result<()> {
        Ok(self.store.delete(&self.volume(volume).keep_path(backup)).await?)
    }
}

impl VolumeStore {
    pub(crate) fn keep_path(&self, backup: Id) -> String {
        self.path(&format!("backups/{backup}{KEEP}"))
    }
}

/// The first backup of each of the last `count` periods that have one.
fn firsts<'a, P: Ord>(
    backups: &[&'a Backup],
    count: usize,
    period_of: impl Fn(Timestamp) -> P,
) -> Vec<&'a Backup> {
    let mut seen = BTreeSet::new();
    let mut firsts = backups.to_vec();
    firsts.retain(|backup| {
        let scheduled = backup.job.as_ref().and_then(|job| job.scheduled);
        seen.insert(period_of(scheduled.unwrap_or_else(|| backup.time())))
    });
    firsts.split_off(firsts.len().saturating_sub(count))
}

/// In Unix seconds, so that an hour which the change of clocks repeats counts as two.
fn start_of_hour(zone: &TimeZone, time: Timestamp) -> i64 {
    let local = zone.to_datetime(time);
    time.as_second() - i64::from(local.minute()) * 60 - i64::from(local.second())
}

/// The backup that an object in `backups/` marks as kept.
pub(crate) fn kept_by(name: &str) -> Option<Id> {
    name.strip_suffix(KEEP)?.parse().ok()
}
