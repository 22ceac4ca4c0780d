//! Backs up several volumes as of one instant.
//!
//! All locks come before the snapshots, because another backup deletes each snapshot of the
//! repository that no manifest names.

use std::collections::BTreeMap;

use futures_util::future::BoxFuture;
use jiff::Timestamp;

use super::start::Survey;
use super::{BackupOptions, BackupReport, Context};
use crate::lock::Lock;
use crate::{Error, Group, GroupSource, Id, Progress, Repository, Result, Source, VolumeId};

/// One volume of [`back_up_together`].
#[derive(Clone, Copy)]
pub struct Member<'a> {
    /// The same for all members, but for its [holder](Repository::with_holder).
    pub repository: &'a Repository,
    pub source: &'a dyn Source,
    /// They must not choose a snapshot.
    pub options: &'a BackupOptions,
}

/// Why a group is incomplete.
#[derive(Debug, Clone)]
pub struct GroupError {
    /// The index of the member that has failed, if it was a single one.
    pub member: Option<usize>,
    pub error: Error,
}

impl From<Error> for GroupError {
    fn from(error: Error) -> Self {
        Self { member: None, error }
    }
}

impl GroupError {
    pub(crate) fn of(member: usize) -> impl Fn(Error) -> Self {
        move |error| Self { member: Some(member), error }
    }
}

impl Member<'_> {
    fn directory(&self) -> VolumeId {
        self.repository.volume_id(self.options.directory_name())
    }
}

/// Finishes the interrupted backups of `members`, and then backs up a new group of snapshots.
/// Returns the reports of that group, in the order of `members`.
///
/// # Errors
/// As for [`Repository::backup`]. The first failure ends the run, and finished backups stay.
pub fn back_up_together<'a>(
    members: &'a [Member<'a>],
    source: &'a dyn GroupSource,
    progress: &'a Progress,
) -> BoxFuture<'a, Result<Vec<BackupReport>, GroupError>> {
    Box::pin(async move {
        let (mut ids, mut volumes, mut locks) = (BTreeMap::new(), Vec::new(), Vec::new());
        for (at, member) in members.iter().enumerate() {
            let refuse = |why: &str| GroupError::of(at)(Error::Invalid(why.to_owned()));
            if member.options.snapshot.is_some() {
                return Err(refuse("a group takes its own snapshots; choose none"));
            }
            if ids.insert(member.directory(), Id::random()).is_some() {
                return Err(refuse("two volumes want one directory; back up this one alone first"));
            }
            let volume = member.repository.volume(member.directory());
            locks.push(Lock::new(&volume, member.repository.holder));
            volumes.push(volume);
        }
        let mut parts = Vec::new();
        for ((member, volume), lock) in members.iter().zip(&volumes).zip(&locks) {
            let Member { source, options, .. } = *member;
            let context = Context { volume, lock, source, options, progress };
            parts.push((context, ids[&member.directory()]));
        }
        let parts = &parts;
        Lock::hold_all(&locks, progress, |now| Box::pin(run(parts, ids, source, now))).await
    })
}

/// Each of `parts` has the ID that its backup will get.
async fn run(
    parts: &[(Context<'_>, Id)],
    backups: BTreeMap<VolumeId, Id>,
    source: &dyn GroupSource,
    now: Timestamp,
) -> Result<Vec<BackupReport>, GroupError> {
    let mut prepared = Vec::new();
    for (at, (context, _)) in parts.iter().enumerate() {
        prepared.push(prepare(*context, now).await.map_err(GroupError::of(at))?);
    }
    let name = format!("backup-{}", Id::random());
    let (id, snapshots) = source.take_snapshots(&name).await.map_err(Error::from)?;
    let time = snapshots.iter().map(|snapshot| snapshot.created).min().unwrap_or(now);
    let group = Group { id, time, backups };

    let (mut reports, mut failure) = (Vec::new(), None);
    for (((context, id), (survey, resumed)), snapshot) in parts.iter().zip(prepared).zip(snapshots)
    {
        if failure.is_some() {
            context.delete_snapshots(&[snapshot]).await;
            continue;
        }
        let mut start = survey.start_from(*context, *id, snapshot, now);
        let report = &mut start.report;
        report.backup.group = Some(group.clone());
        if let Some(resumed) = resumed {
            report.read_bytes = resumed.read_bytes;
            report.uploaded_bytes = resumed.uploaded_bytes;
            report.found_damage |= resumed.found_damage;
            report.warnings.extend(resumed.warnings);
        }
        match context.run(start).await {
            Ok(report) => reports.push(report),
            Err(error) => failure = Some(GroupError::of(reports.len())(error)),
        }
    }
    failure.map_or(Ok(reports), Err)
}

/// Finishes an interrupted backup, so that its work becomes the base. That backup is in no group.
async fn prepare(context: Context<'_>, now: Timestamp) -> Result<(Survey, Option<BackupReport>)> {
    let mut resumed = None;
    loop {
        let survey = context.progress.unless_stopped(Survey::take(context, now)).await?;
        if survey.interrupted().is_none() {
            return Ok((survey, resumed));
        }
        resumed = Some(context.run(survey.start(context, now).await?).await?);
    }
}
