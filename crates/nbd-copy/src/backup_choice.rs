//! Chooses one of a volume's backups.

use nbd_api::Timestamp;
use nbd_backup::{Backup, Catalog, Id, Repository, VolumeId};

use super::failure::Failure;
use super::failure::FailureKind::NotFound;
use super::progress::Progress;
use crate::human;

/// Which backup of a volume to read, and how.
#[derive(Debug, Clone, Copy, Default)]
pub struct BackupChoice {
    /// `None` chooses the newest backup.
    pub at: Option<At>,
    /// Read damaged data as zeroes, instead of failing.
    pub zero_damaged: bool,
}

/// A backup with an ID, or the newest one up to a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum At {
    Time(Timestamp),
    Id(Id),
}

impl BackupChoice {
    pub(super) fn is_set(&self) -> bool {
        self.at.is_some() || self.zero_damaged
    }

    pub(super) async fn find(
        &self,
        repository: &Repository,
        volume: VolumeId,
    ) -> Result<Option<Backup>, Failure> {
        Ok(match self.at {
            None => repository.find(volume, None).await?,
            Some(At::Time(time)) => repository.find(volume, Some(time)).await?,
            Some(At::Id(id)) => {
                repository.list(volume).await?.backups.into_iter().find(|backup| backup.id == id)
            }
        })
    }

    /// The chosen backups of the volumes with these names. Warns if a name can mean another volume.
    pub async fn require(
        &self,
        repository: &Repository,
        names: &[&str],
        progress: &Progress,
    ) -> Result<Vec<Backup>, Failure> {
        let mut catalog = repository.catalog().await?;
        for (directory, error) in catalog.unreadable() {
            progress.warn(&format!("warning: cannot search the volume {directory}: {error}"));
        }
        let mut backups = Vec::new();
        for name in names {
            catalog.search(name).await?;
            let found = self.find_named(repository, &catalog, name, progress).await?;
            backups.push(found.ok_or_else(|| self.missing(&format!("volume {name:?}")))?);
        }
        Ok(backups)
    }

    async fn find_named(
        &self,
        repository: &Repository,
        catalog: &Catalog,
        name: &str,
        progress: &Progress,
    ) -> Result<Option<Backup>, Failure> {
        let volumes = Vec::from_iter(catalog.named(name));
        let time = match self.at {
            None => None,
            Some(At::Time(time)) => Some(time),
            Some(At::Id(id)) => {
                for (volume, _) in volumes {
                    if let Some(backup) = self.find(repository, volume).await? {
                        return Ok(Some(backup));
                    }
                }
                // The backup of a chosen snapshot can be the only one with this name.
                let Some(volume) = repository.locate(id).await? else { return Ok(None) };
                return Ok(self.find(repository, volume).await?.filter(|it| it.volume == name));
            }
        };
        let mut found = catalog.find(name, time).await?.into_iter();
        let Some(backup) = found.next() else { return Ok(None) };
        let directory = repository.directory_of(&backup);
        if let Some((_, now)) = volumes.iter().find(|(id, now)| *id == directory && *now != name) {
            let (name, now) = (human::name(name), human::name(now));
            progress.warn(&format!("warning: {name} was renamed; its later backups are of {now}"));
        }
        let mut others = Vec::from_iter(found);
        if time.is_some() {
            // The volume that the user means may have only later backups.
            let mut later = catalog.find(name, None).await?;
            later.retain(|it| repository.directory_of(it) != directory);
            later.extend(repository.namesake_of(&backup).await?);
            for other in later {
                let place = repository.directory_of(&other);
                if others.iter().all(|it| repository.directory_of(it) != place) {
                    others.push(other);
                }
            }
        }
        for other in &others {
            warn_of_namesake(name, other, progress);
        }
        Ok(Some(backup))
    }

    /// The failure if `owner` has no matching backup.
    pub(super) fn missing(&self, owner: &str) -> Failure {
        let which = match self.at {
            None => String::new(),
            Some(At::Time(time)) => format!(" up to {time:.0}"),
            Some(At::Id(id)) => format!(" {id}"),
        };
        Failure::new(NotFound, format!("{owner} has no backup{which}"))
            .hint("`nbdctl repo list REPO` shows all backups")
    }
}

/// Names the backup of a volume that `name` does not select.
pub(super) fn warn_of_namesake(name: &str, other: &Backup, progress: &Progress) {
    let (name, id, time) = (human::name(name), other.id, other.snapshot.created);
    progress.warn(&format!(
        "warning: another volume has had the name {name}; --at {id} chooses its backup of {time:.0}"
    ));
}

impl At {
    /// Parses an ID, or a time as [`human::parse_time`] does.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        // `04:30:00` is also a duration, and would choose another backup than the user means.
        let lacks_date = text.contains(':') && !text.contains(['-', 'T']);
        let period = human::parse_time(text, Timestamp::now()).filter(|_| !lacks_date);
        let time = period.map(|period| Self::Time(*period.end()));
        text.parse().map(Self::Id).ok().or(time).ok_or(
            "expected the ID of a backup, or a time such as 2026-12-18, 2026-12-18T04:30:00Z or 2h",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_includes_its_whole_day_or_second() {
        for (text, last) in [
            ("2026-12-18", "2026-12-18T23:59:59.999999999Z"),
            ("2026-12-18 04:30", "2026-12-18T04:30:00.999999999Z"),
            ("2026-12-18T04:30:07Z", "2026-12-18T04:30:07.999999999Z"),
            ("2026-12-18T04:30+01:00", "2026-12-18T03:30:00.999999999Z"),
            ("2026-12-18T04:30:07.25Z", "2026-12-18T04:30:07.25Z"),
        ] {
            assert_eq!(At::parse(text), Ok(At::Time(last.parse().unwrap())), "{text}");
        }
        assert!(matches!(At::parse(&"a".repeat(32)), Ok(At::Id(_))));
        assert!(matches!(At::parse("2h"), Ok(At::Time(time)) if time < Timestamp::now()));
        for text in [
            "",
            "04:30:00",
            "yesterday",
            "2026-02-30",
            "2026-12-18T04:30[Asia/Tokyo]",
            "9999-12-31",
        ] {
            assert!(At::parse(text).is_err(), "{text}");
        }
    }
}
