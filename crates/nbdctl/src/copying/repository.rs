//! The flags that open a repository, and choose one of its backups.

use std::path::{Path, PathBuf};

use jiff::tz::TimeZone;
use nbd_api::repository::RepositoryAccess;
use nbd_api::repository::StartBackup;
use nbd_backup::store::{Location, StoreError, StoreErrorKind};
use nbd_backup::{Error, PruneOptions, Repository};
use nbd_copy::{At, BackupChoice};
use nbd_service::HumanDuration;

use super::key_file;
use super::named::{self, Answer};
use crate::api::ApiFlags;
use crate::failure::{Failure, NOT_ALLOWED, NOT_FOUND};
use crate::output::print_warnings;
use crate::shell;

/// Flags of the commands that read one backup of a volume.
#[derive(Debug, clap::Args)]
pub(crate) struct ChoiceFlags {
    /// Use the backup with this ID, or the newest one up to this time: 2026-12-18 (the end of that
    /// day), 2026-12-18T04:30, 2026-12-18T04:30+01:00 or 2h (ago). The default zone is UTC.
    #[arg(long, value_name = "TIME|ID", value_parser = At::parse)]
    at: Option<At>,

    /// Write zeroes in place of damaged data, and list the ranges, instead of failing.
    #[arg(long)]
    zero_damaged: bool,
}

impl ChoiceFlags {
    pub(crate) fn get(&self) -> BackupChoice {
        BackupChoice { at: self.at, zero_damaged: self.zero_damaged }
    }
}

/// Flags of all commands that open a repository.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct RepositoryFlags {
    /// The key of a repository that you name by its location. Default: the file with which you have
    /// created it on this machine.
    #[arg(long, env = "NBDCTL_KEY_FILE", value_name = "FILE")]
    pub(crate) key_file: Option<PathBuf>,

    /// The CA certificates of the S3 server, if the system lacks them.
    #[arg(long, env = "NBDCTL_CA_FILE", value_name = "FILE")]
    pub(crate) ca_file: Option<PathBuf>,
}

impl RepositoryFlags {
    /// Whether the user means a repository, and not a directory of images. A key says so even if
    /// the path is mistyped or its disk is not mounted.
    pub(crate) fn means_repository(&self, path: &Path) -> Result<bool, Failure> {
        let location = Location::from_path(path)?;
        Ok(matches!(location, Location::S3 { .. })
            || self.key_path(&location).is_some()
            || path.join("repository.json").exists())
    }

    /// Warns if a user who tests a copy of the key has named a wrong one.
    fn compare_key(&self, name: &Path, access: &RepositoryAccess) {
        let Some(path) = &self.key_file else { return };
        if !key_file::read(path).is_ok_and(|key| key.to_file() == access.key.0) {
            let (path, name) = (path.display(), name.display());
            print_warnings(&[format!(
                "{path} is not the key of {name}; using that of the cluster"
            )]);
        }
    }

    /// Asks the cluster about `path`, unless that is clearly a location.
    pub(crate) async fn ask(&self, path: &Path, api_flags: &ApiFlags) -> Result<Answer, Failure> {
        match named::possible_name(path) {
            Some(name) => named::ask(name, api_flags).await,
            None => Ok(Answer::Unknown),
        }
    }

    /// Opens a repository by its name in the cluster, or by its location.
    pub(crate) async fn open(
        &self,
        path: &Path,
        api_flags: &ApiFlags,
    ) -> Result<Repository, Failure> {
        self.open_after(path, self.ask(path, api_flags).await?).await
    }

    /// Like [`Self::open`], with the `answer` of [`Self::ask`].
    pub(crate) async fn open_after(
        &self,
        path: &Path,
        answer: Answer,
    ) -> Result<Repository, Failure> {
        let about_name = match answer {
            Answer::Known(access) => {
                self.compare_key(path, &access);
                return named::open(&access).await;
            }
            Answer::Unknown => "`nbdctl repo list` shows the names of the cluster".to_owned(),
            Answer::Missing(failure) => {
                format!("a name needs the cluster, but {}", failure.without_notes())
            }
        };
        let location = Location::from_path(path)?;
        let missing = || {
            let mut failure =
                Failure::new(NOT_FOUND, format!("there is no repository at {location}"));
            if named::as_name(path).is_some() {
                failure = failure.hint(&about_name);
            }
            let init = shell::nbdctl("repo init", &[&location.to_string()]);
            failure.hint(format!("check the path, or create one with `{init} --key-file FILE`"))
        };
        let store = match location.open(self.ca_file.as_deref()) {
            Err(error) if error.kind() == StoreErrorKind::NoStore => return Err(missing()),
            opened => opened?,
        };
        let key_path = self.require_key_path(&location);
        if key_path.is_err() && !Repository::exists(&*store).await? {
            return Err(missing());
        }
        let key_path = key_path?;
        Repository::open(store, &key_file::read(&key_path)?).await.map_err(|error| match error {
            Error::NoRepository => missing(),
            Error::WrongKey => {
                let message = format!("{} is the wrong key for {location}", key_path.display());
                Failure::new(NOT_ALLOWED, message)
                    .hint("--key-file must name the key with which the repository was created")
            }
            error => error.into(),
        })
    }

    pub(crate) fn require_key_path(&self, location: &Location) -> Result<PathBuf, Failure> {
        self.key_path(location).ok_or_else(|| {
            Failure::usage(format!("the repository {location} needs its key"))
                .hint("name the key file with --key-file or NBDCTL_KEY_FILE")
        })
    }

    fn key_path(&self, location: &Location) -> Option<PathBuf> {
        self.key_file.clone().or_else(|| key_file::remembered(location))
    }
}

/// Flags of the commands that let backups expire.
#[derive(Debug, clap::Args)]
pub(crate) struct KeepFlags {
    /// Delete the backups that no rule keeps: last:N, hourly:N, daily:N, weekly:N, monthly:N and
    /// yearly:N. Default: keep all.
    #[arg(long, value_name = "SCHEDULE", value_parser = parse_keep)]
    keep: Option<(String, PruneOptions)>,

    /// Delete all backups of a volume this long after its deletion, such as 90d. Default: never.
    #[arg(long, value_name = "TIME", value_parser = parse_keep_deleted)]
    keep_deleted: Option<HumanDuration>,

    /// The time zone in which --keep counts days and other periods, such as Europe/Berlin.
    /// Default: UTC.
    #[arg(long, alias = "timezone", value_name = "ZONE", requires = "keep")]
    #[arg(value_parser = parse_time_zone)]
    time_zone: Option<TimeZone>,
}

impl KeepFlags {
    /// `None` if no flag is set.
    pub(crate) fn get(&self) -> Option<PruneOptions> {
        let keep_deleted = self.keep_deleted.map(HumanDuration::get);
        let (time_zone, (_, rules)) =
            (self.time_zone.clone(), self.keep.clone().unwrap_or_default());
        let options = PruneOptions { keep_deleted, time_zone, ..rules };
        (self.keep.is_some() || keep_deleted.is_some()).then_some(options)
    }

    /// A request to the cluster that has these rules.
    pub(crate) fn request(&self) -> StartBackup {
        StartBackup {
            keep: self.keep.as_ref().map(|(text, _)| text.clone()),
            time_zone: self.time_zone.as_ref().and_then(TimeZone::iana_name).map(str::to_owned),
            keep_deleted_seconds: self.keep_deleted.map(|time| time.get().as_secs()),
            ..StartBackup::default()
        }
    }
}

fn parse_keep(text: &str) -> Result<(String, PruneOptions), Error> {
    Ok((text.to_owned(), PruneOptions::keeping(text)?))
}

fn parse_time_zone(name: &str) -> Result<TimeZone, &'static str> {
    TimeZone::get(name).map_err(|_| "this is no known time zone: use a name such as Europe/Berlin")
}

/// Users of restic and Borg write `6m` for six months. Six minutes would cost them last backups.
pub(crate) fn parse_keep_deleted(text: &str) -> Result<HumanDuration, String> {
    let number = text.trim().strip_suffix('m').and_then(|it| it.trim().parse::<u32>().ok());
    if let Some(number) = number.filter(|number| *number > 0) {
        let days = u64::from(number) * 31;
        return Err(format!("m can mean months or minutes; write {days}d or {number}min"));
    }
    text.parse::<HumanDuration>().map_err(|error| error.to_string())
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        nbd_copy::Failure::from(error).into()
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        nbd_copy::Failure::from(error).into()
    }
}
