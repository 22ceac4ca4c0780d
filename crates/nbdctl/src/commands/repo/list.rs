//! `nbdctl repo list`.

use std::path::PathBuf;

use nbd_backup::Backup;
use serde_json::{Value, json};

use super::{IDENTITY_DIGITS, ListedVolume, Selection, Target};
use crate::api::ApiFlags;
use crate::copying::{ProgressDisplay, RepositoryFlags, print_json};
use crate::failure::{FAILED, Failure};
use crate::human;
use crate::output::{Cell, Column, CommandContext, Output};

pub(super) const HELP: &str = "\
TIME is the time of the content. STORED is the space that a backup needs, most of which it shares
with others. ADDED is the part that it uploaded. IDENTITY stays the same after a rename or a
restore, and differs for a new volume with an old name. Backups with one GROUP show one instant.
Only the rules of its JOB in its CLUSTER let a backup expire. `nbdctl backup` has no JOB.

Examples:
  nbdctl repo list                    # the repositories of the cluster; see also `repo backups`
  nbdctl repo list offsite
  nbdctl repo list /mnt/repo db --json";

/// Flags of `nbdctl repo list`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The repository: its name in the cluster, s3://BUCKET/PREFIX, or a directory.
    #[arg(value_name = "REPO")]
    path: Option<PathBuf>,

    /// The volumes, by a name that they have or had, or by their identity. Default: all.
    #[arg(value_name = "VOLUME")]
    names: Vec<String>,

    #[command(flatten)]
    flags: RepositoryFlags,
}

impl Args {
    /// `None` if the user has named no repository.
    pub(super) fn selection(&self) -> Option<Selection> {
        let repository = Target { path: self.path.clone()?, flags: self.flags.clone() };
        Some(Selection { repository, names: self.names.clone() })
    }
}

pub(super) async fn run(
    selection: Selection,
    api_flags: &ApiFlags,
    progress: &ProgressDisplay,
) -> Result<(), Failure> {
    let mut out = CommandContext::new(api_flags)?.out;
    let (_, volumes) = selection.open(api_flags).await?;
    let backups = volumes.iter().flat_map(|it| it.listing.backups.iter().map(move |one| (it, one)));
    if out.is_json() {
        print_json(api_flags, progress, &backups.map(entry).collect())?;
    } else {
        let left = ["ID", "VOLUME", "TIME"].map(Column::left);
        let right = ["AGE", "SIZE", "STORED", "ADDED"].map(Column::right);
        let rows = backups.map(|backup| row(&out, backup)).collect();
        let added = ["IDENTITY", "KEPT", "GROUP", "JOB", "CLUSTER"].map(Column::left);
        progress.clear();
        out.print_rows(left.into_iter().chain(right).chain(added).collect(), rows)?;
    }
    let mut notes = Vec::new();
    for volume in &volumes {
        let name = human::name(&volume.name);
        notes.extend(volume.listing.damaged.iter().map(|damage| format!("{name}: {damage}")));
    }
    if notes.is_empty() {
        return Ok(());
    }
    let failure = Failure::new(FAILED, "the list lacks backups that cannot be read");
    Err(notes.into_iter().fold(failure, Failure::note))
}

/// `None` for the earlier volumes that an old release has put into the same directory.
fn identity(volume: &ListedVolume, backup: &Backup) -> Option<String> {
    (!backup.is_of_predecessor(&volume.listing.backups)).then(|| volume.id.to_string())
}

fn row(out: &Output, (volume, backup): (&ListedVolume, &Backup)) -> Vec<Cell> {
    let mut identity = identity(volume, backup).unwrap_or_else(|| "earlier".to_owned());
    identity.truncate(IDENTITY_DIGITS);
    let kept = if volume.listing.kept.contains(&backup.id) { "yes" } else { "no" };
    vec![
        backup.id.to_string().into(),
        human::name(&backup.volume).into(),
        format!("{:.0}", backup.snapshot.created).into(),
        human::age(out.now, backup.snapshot.created).into(),
        human::amount(backup.snapshot.size).into(),
        human::amount(backup.stored_bytes).into(),
        human::amount(backup.added_bytes).into(),
        identity.into(),
        kept.to_owned().into(),
        backup.group.as_ref().map_or_else(Cell::none, |group| human::name(&group.id).into()),
        match &backup.job {
            Some(job) => human::name(&job.name).into(),
            None if backup.by_job => "(unknown)".into(),
            None => Cell::none(),
        },
        match backup.snapshot.cluster.as_str() {
            "" => Cell::none(),
            cluster => human::name(cluster).into(),
        },
    ]
}

fn entry((volume, backup): (&ListedVolume, &Backup)) -> Value {
    json!({
        "volume": backup.volume,
        "id": backup.id,
        "time": backup.snapshot.created,
        "size": backup.snapshot.size,
        "labels": backup.settings.labels,
        "data_bytes": backup.data_bytes,
        "stored_bytes": backup.stored_bytes,
        "added_bytes": backup.added_bytes,
        "identity": identity(volume, backup),
        "group": backup.group.as_ref().map(|group| &group.id),
        "by_job": backup.by_job,
        "job": backup.job.as_ref().map(|job| &job.name),
        "cluster": backup.snapshot.cluster,
        "kept": volume.listing.kept.contains(&backup.id),
    })
}
