//! Follows the long operations of a repository, and classifies its errors.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use nbd_backup::store::{StoreError, StoreErrorKind};
use nbd_backup::{CheckReport, Error, Leases, PruneOptions, PruneReport, Repository, VolumeId};
use tokio::sync::Notify;

use super::failure::FailureKind::{Conflict, Invalid, NotAllowed, NotFound, Other, Unavailable};
use super::failure::{Failure, FailureCause};
use super::progress::{Call, Progress};
use crate::human;

/// How often the counters of an operation are read.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Lets a run take over the lock on `volume` that a killed run of this user has left.
///
/// The caller must keep the returned file. Its local lock proves that the earlier run has ended.
pub(super) fn as_successor(
    repository: &Repository,
    volume: VolumeId,
    state_directory: Option<&Path>,
) -> (Repository, Option<File>) {
    let succeed = || -> anyhow::Result<_> {
        let directory = state_directory.context("no state directory")?.join("locks");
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

/// Shows the `counters` of an operation. After a cancellation, the operation can release its lock.
pub(super) async fn follow<T>(
    progress: &Progress,
    counters: &nbd_backup::Progress,
    operation: impl Future<Output = T>,
) -> T {
    progress.next_copy();
    let show = async {
        while tokio::time::timeout(POLL_INTERVAL, progress.cancelled()).await.is_err() {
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
    progress.defer(followed).await
}

/// Runs `work`, and then ends the leases that it has taken. A cancellation waits for that.
pub async fn with_leases<T, F: Future<Output = T>>(
    progress: &Progress,
    work: impl FnOnce(Leases) -> F,
) -> T {
    let (leases, is_done) = (Leases::default(), Notify::new());
    let work = async {
        let result = work(leases.clone()).await;
        is_done.notify_one();
        result
    };
    let end = progress.defer(async {
        tokio::select! {
            () = is_done.notified() => {}
            () = progress.cancelled() => {}
        }
        leases.end().await;
    });
    tokio::join!(end, work).1
}

/// Looks for damage in the backups of a volume, and reads this `share` of their packs.
pub fn check<'a>(
    repository: &'a Repository,
    volume: VolumeId,
    share: f64,
    progress: &'a Progress,
) -> Call<'a, CheckReport> {
    progress.call(with_leases(progress, move |leases| async move {
        let _lease = leases.take_all(repository, volume).await;
        let counters = nbd_backup::Progress::default();
        Ok(follow(progress, &counters, repository.check(volume, share, &counters)).await?)
    }))
}

/// Deletes backups of the volume `name`, and the data that no backup needs.
pub fn prune<'a>(
    repository: &'a Repository,
    volume: VolumeId,
    name: &'a str,
    options: &'a PruneOptions,
    state_directory: Option<&'a Path>,
    progress: &'a Progress,
) -> Call<'a, PruneReport> {
    progress.call(async move {
        let (repository, _proof) = as_successor(repository, volume, state_directory);
        let counters = nbd_backup::Progress::default();
        progress.set_subject(name);
        let pruned =
            follow(progress, &counters, repository.prune(volume, options, &counters)).await;
        let report = pruned.map_err(|error| match error {
            Error::Invalid(unknown) if !options.forget.is_empty() => {
                Failure::new(NotFound, unknown)
            }
            error => error.into(),
        })?;
        let (name, verb) =
            (human::name(name), if options.dry_run { "would delete" } else { "deleted" });
        for backup in &report.deleted {
            progress.info(&format!("{name}: {verb} the backup of {:.0}", backup.snapshot.created));
        }
        for backup in &report.deleted {
            let is_forgotten = options.forget_all || options.forget.contains(&backup.id);
            if let Some(group) = backup.group.as_ref().filter(|_| is_forgotten) {
                let id = human::name(&group.id);
                progress.warn(&format!("warning: the group {id} is incomplete without {name}"));
            }
        }
        for backup in &report.grouped {
            let time = backup.snapshot.created;
            progress.info(&format!("{name}: the backup of {time:.0} stays with its group"));
        }
        for backup in &report.leased {
            let time = backup.snapshot.created;
            progress.info(&format!("{name}: the backup of {time:.0} stays while it is being read"));
        }
        let (freed, kept) =
            (human::amount(report.deleted_bytes), human::counted(report.kept as u64, "backup"));
        progress.info(&match report.deleted_packs {
            0 => format!("{name}: no unused data; {kept} left"),
            _ => format!("{name}: {verb} {freed} of unused data; {kept} left"),
        });
        Ok(report)
    })
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        let kind = match error.kind() {
            StoreErrorKind::NoStore => NotFound,
            StoreErrorKind::Settings => Invalid,
            StoreErrorKind::Denied | StoreErrorKind::Tls => NotAllowed,
            StoreErrorKind::Unavailable => Unavailable,
            StoreErrorKind::NotFound
            | StoreErrorKind::Unreadable
            | StoreErrorKind::Full
            | StoreErrorKind::Other => Other,
        };
        Self::new(kind, error.to_string()).caused_by(Some(FailureCause::Store))
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let kind = match &error {
            Error::Store(cause) => return cause.clone().into(),
            Error::Source(cause) => match cause.downcast_ref::<Self>() {
                Some(failure) => return failure.clone(),
                None => Other,
            },
            Error::NoRepository => NotFound,
            Error::AlreadyExists
            | Error::Locked { .. }
            | Error::LockLost
            | Error::Kept(_)
            | Error::Leased(_) => Conflict,
            Error::WrongKey => NotAllowed,
            _ => Other,
        };
        let cause = matches!(error, Error::Locked { .. }).then_some(FailureCause::Locked);
        Self::new(kind, error.to_string()).caused_by(cause)
    }
}
