//! Decides which backups expire: by the rules of `--keep`, unless a mark keeps them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use jiff::tz::Offset;
use nbd_model::schedule::SCHEDULE_KEPT_MAX;
use nbd_model::{InvalidSchedule, Schedule};

use crate::lock::Lock;
use crate::repository::VolumeStore;
use crate::{Backup, Error, Id, Progress, PruneOptions, Repository, Result, VolumeId};

const KEEP: &str = ".keep";

const RULES: &str = "use last:N, hourly:N, daily:N, weekly:N, monthly:N or yearly:N, as in \
                     \"daily:14 weekly:8\"";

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

    pub(crate) fn sees(&self, backup: &Backup) -> bool {
        self.by_job.is_none_or(|by_job| by_job == backup.by_job)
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
        let mut kept = Vec::from_iter(backups.iter().rev().take(self.keep_last.max(1)));
        // The next backup builds on this one, even if a chosen snapshot is newer.
        kept.extend(backups.iter().rfind(|backup| !backup.chosen));
        let mut years = BTreeSet::new();
        let is_first = |it: &&&Backup| years.insert(Offset::UTC.to_datetime(it.time()).year());
        let firsts = Vec::from_iter(backups.iter().filter(is_first));
        kept.extend(firsts.into_iter().rev().take(self.keep_yearly));
        let kept = BTreeSet::from_iter(kept.into_iter().map(|backup| backup.id));

        let unix_ms = |it: &&Backup| u64::try_from(it.time().as_millisecond()).unwrap_or(0);
        let expired = match self.keep.filter(|schedule| !schedule.is_none()) {
            Some(schedule) => schedule.expired(backups.to_vec(), unix_ms),
            None => backups.to_vec(),
        };
        expired.into_iter().map(|backup| backup.id).filter(|id| !kept.contains(id)).collect()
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

/// The backup that an object in `backups/` marks as kept.
pub(crate) fn kept_by(name: &str) -> Option<Id> {
    name.strip_suffix(KEEP)?.parse().ok()
}
