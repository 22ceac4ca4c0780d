//! Opens a repository, follows its long operations, and gives its errors exit codes.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nbd_backup::store::{Location, StoreError, StoreErrorKind};
use nbd_backup::{Error, PruneOptions, PruneReport, Repository, VolumeId};
use nbd_model::Schedule;
use nbd_service::exit::USAGE;

use super::key_file;
use super::progress::{Progress, bytes};
use crate::failure::{CONFLICT, FAILED, Failure, NOT_ALLOWED, NOT_FOUND, UNAVAILABLE};
use crate::user_dirs::state_directory;
use crate::{human, shell};

/// How often the counters of an operation are read.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Flags of all commands that open a repository.
#[derive(Debug, clap::Args)]
pub(super) struct RepositoryFlags {
    /// The key of the repository. Default: the file that you gave to `nbdctl repo init` on this
    /// machine.
    #[arg(long, env = "NBDCTL_KEY_FILE", value_name = "FILE")]
    pub(super) key_file: Option<PathBuf>,

    /// The CA certificates of the S3 server, if the system lacks them.
    #[arg(long, env = "NBDCTL_CA_FILE", value_name = "FILE")]
    pub(super) ca_file: Option<PathBuf>,
}

impl RepositoryFlags {
    /// Whether the user means a repository, and not a directory of images. A key says so even if
    /// the path is mistyped or its disk is not mounted.
    pub(super) fn means_repository(&self, path: &Path) -> Result<bool, Failure> {
        let location = Location::from_path(path)?;
        Ok(matches!(location, Location::S3 { .. })
            || self.key_path(&location).is_some()
            || path.join("repository.json").exists())
    }

    pub(super) async fn open(&self, path: &Path) -> Result<Repository, Failure> {
        let location = Location::from_path(path)?;
        let missing = || {
            let init = shell::nbdctl("repo init", &[&location.to_string()]);
            Failure::new(NOT_FOUND, format!("there is no repository at {location}"))
                .hint(format!("check the path, or create one with `{init} --key-file FILE`"))
        };
        let store = match location.open(self.ca_file.as_deref()) {
            Err(error) if error.kind() == StoreErrorKind::NoStore => return Err(missing()),
            opened => opened?,
        };
        let Some(key_path) = self.key_path(&location) else {
            let no_key = Failure::usage(format!("the repository {location} needs its key"))
                .hint("name the key file with --key-file or NBDCTL_KEY_FILE");
            return Err(if Repository::exists(&*store).await? { no_key } else { missing() });
        };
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

    fn key_path(&self, location: &Location) -> Option<PathBuf> {
        self.key_file.clone().or_else(|| key_file::remembered(location))
    }
}

/// Parses `--keep`. The schedule `none` could mean both "keep nothing" and "delete nothing".
pub(super) fn parse_keep(text: &str) -> Result<Schedule, String> {
    match text.parse::<Schedule>() {
        Ok(schedule) if schedule.is_none() => {
            Err("give a rule such as daily:14, or omit the option to keep all backups".to_owned())
        }
        parsed => parsed.map_err(|error| error.to_string()),
    }
}

/// Lets a run take over the lock on `volume` that a killed run of this user has left.
///
/// The caller must keep the returned file. Its local lock proves that the earlier run has ended.
pub(super) fn as_successor(
    repository: &Repository,
    volume: VolumeId,
) -> (Repository, Option<File>) {
    let succeed = || -> anyhow::Result<_> {
        let directory = state_directory()?.join("locks");
        fs::create_dir_all(&directory)?;
        let path = directory.join(format!("{}-{volume}", repository.id()));
        let file = File::options().append(true).create(true).open(path)?;
        file.try_lock()?;
        // This name survives a reboot, and differs for a copy of the file.
        let (host, about) = (fs::read_to_string("/proc/sys/kernel/hostname")?, file.metadata()?);
        let holder = format!("{host} {} {} {}", about.ino(), about.mtime(), about.mtime_nsec());
        Ok((repository.clone().with_holder(&holder), Some(file)))
    };
    // The run then yields to every lock, as on another machine.
    succeed().unwrap_or_else(|_| (repository.clone(), None))
}

/// Shows the `counters` of an operation. After a signal, the operation can release its lock.
pub(super) async fn follow<T>(
    progress: &Progress,
    counters: &nbd_backup::Progress,
    operation: impl Future<Output = T>,
) -> T {
    progress.next_copy();
    let show = async {
        while tokio::time::timeout(POLL_INTERVAL, progress.interrupt.raised()).await.is_err() {
            let (done, total) = counters.bytes();
            progress.set(total, done);
        }
        counters.stop();
        std::future::pending().await
    };
    let followed = async {
        tokio::select! {
            result = operation => result,
            never = show => never,
        }
    };
    progress.interrupt.defer(followed).await
}

/// Deletes backups of the volume `name`, and the data that no backup needs.
pub(super) async fn prune(
    repository: &Repository,
    volume: VolumeId,
    name: &str,
    options: &PruneOptions,
    progress: &Progress,
) -> Result<PruneReport, Failure> {
    let (repository, _proof) = as_successor(repository, volume);
    let counters = nbd_backup::Progress::default();
    let pruned = follow(progress, &counters, repository.prune(volume, options, &counters)).await;
    let report = pruned.map_err(|error| match error {
        Error::Invalid(unknown) if !options.forget.is_empty() => Failure::new(NOT_FOUND, unknown),
        error => error.into(),
    })?;
    let (name, verb) =
        (human::name(name), if options.dry_run { "would delete" } else { "deleted" });
    for backup in &report.deleted {
        progress.info(&format!("{name}: {verb} the backup of {:.0}", backup.snapshot.created));
    }
    let (freed, kept) = (bytes(report.deleted_bytes), human::counted(report.kept as u64, "backup"));
    progress.info(&match report.deleted_packs {
        0 => format!("{name}: no unused data; {kept} left"),
        _ => format!("{name}: {verb} {freed} of unused data; {kept} left"),
    });
    Ok(report)
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        let code = match error.kind() {
            StoreErrorKind::NoStore => NOT_FOUND,
            StoreErrorKind::Settings => USAGE,
            StoreErrorKind::Denied | StoreErrorKind::Tls => NOT_ALLOWED,
            StoreErrorKind::Unavailable => UNAVAILABLE,
            StoreErrorKind::NotFound
            | StoreErrorKind::Unreadable
            | StoreErrorKind::Full
            | StoreErrorKind::Other => FAILED,
        };
        Self::new(code, error.to_string())
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let code = match &error {
            Error::Store(cause) => return cause.clone().into(),
            Error::Source(cause) => match cause.downcast_ref::<Self>() {
                Some(failure) => return failure.clone(),
                None => FAILED,
            },
            Error::NoRepository => NOT_FOUND,
            Error::AlreadyExists | Error::Locked { .. } | Error::LockLost => CONFLICT,
            Error::WrongKey => NOT_ALLOWED,
            _ => FAILED,
        };
        Self::new(code, error.to_string())
    }
}
