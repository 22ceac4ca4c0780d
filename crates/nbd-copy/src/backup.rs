//! Copies volumes out of the cluster.
//!
//! - `incremental`: into a repository; `source` gives it the snapshots of a volume, and
//!   `identity` what tells the volume from its namesakes.
//! - `together`: the same for several volumes at one instant.
//! - `job`: the same in single steps, which the control API schedules.
//! - `directory`: into a directory of raw images.

mod directory;
pub(crate) mod identity;
mod incremental;
mod job;
mod source;
mod together;

use std::path::Path;

use nbd_api::{FillKind, Snapshot, Volume};
use nbd_api_client::requests;
use nbd_backup::{BackupReport, PruneOptions, Repository};
use nbd_model::is_snapshot_name;

pub(crate) use self::incremental::cluster_id;
pub use self::job::{Attempt, JobBackups, JobRules, Recorded};
use super::failure::Failure;
use super::failure::FailureKind::{Conflict, Invalid, NotFound, Unavailable};
use super::managed::ManagedCluster;
pub use super::manifest::SavedVolume;
use super::outcome::{FailedVolumes, Outcome};
use super::progress::{Call, Progress};
use crate::state::VolumeState;

use crate::human;

/// During a round, a standby mixes old and new data.
const IS_STANDBY: &str = "it is a standby, so back up its source";

/// An import leaves its marker in the data until it is complete.
const IS_IMPORTING: &str = "an import into it is unfinished";

/// The volumes to back up.
#[derive(Debug, Clone, Default)]
pub struct Selection {
    /// If empty, all volumes that have the labels. `VOLUME@NAME` chooses a snapshot.
    pub names: Vec<String>,
    /// Pairs of a name and a value.
    pub labels: Vec<(String, String)>,
}

/// A volume to back up.
struct Selected {
    volume: Volume,
    /// The snapshot that the user has chosen.
    snapshot: Option<Snapshot>,
}

/// Stores the changes of each volume since its last backup, and then prunes it with `keep`.
/// With [`restart`](super::CopyOptions::restart), it reads and stores all data again.
pub fn to_repository<'a>(
    selection: &'a Selection,
    repository: &'a Repository,
    keep: Option<&'a PruneOptions>,
    cluster: &'a ManagedCluster,
) -> Call<'a, Outcome<BackupReport>> {
    cluster.progress.call(incremental::run(selection, repository, keep, false, cluster))
}

/// Like [`to_repository`], but all backups show the same instant. One failure ends the call.
pub fn together_to_repository<'a>(
    selection: &'a Selection,
    repository: &'a Repository,
    keep: Option<&'a PruneOptions>,
    cluster: &'a ManagedCluster,
) -> Call<'a, Outcome<BackupReport>> {
    cluster.progress.call(incremental::run(selection, repository, keep, true, cluster))
}

/// Writes a raw image of each volume into `dir`, which is new or holds an unfinished backup.
pub fn to_directory<'a>(
    selection: &'a Selection,
    dir: &'a Path,
    cluster: &'a ManagedCluster,
) -> Call<'a, Vec<SavedVolume>> {
    cluster.progress.call(directory::run(selection, dir, cluster))
}

/// The volumes that the user asks for, and the shards that did not list theirs. A named volume
/// whose shard does not answer is added to `failed`.
async fn selected(
    selection: &Selection,
    cluster: &ManagedCluster,
    failed: &mut FailedVolumes,
) -> Result<(Vec<Selected>, Vec<u32>), Failure> {
    let mut volumes = Vec::new();
    for (at, name) in selection.names.iter().enumerate() {
        if selection.names[..at].contains(name) {
            continue;
        }
        match named(name, cluster).await {
            Err(failure) if failure.kind() == Unavailable => {
                cluster.add_failure(failed, name, failure, None).await?;
            }
            found => volumes.push(found?),
        }
    }
    let mut missing = Vec::new();
    if selection.names.is_empty() {
        let mut list = requests::volumes();
        for (name, value) in &selection.labels {
            list = list.labelled(name, value);
        }
        let page = cluster.collect(list).await?;
        volumes.extend(page.items.into_iter().map(|volume| Selected { volume, snapshot: None }));
        missing = page.missing_shards;
    }
    // A job with a mistyped label must not succeed night after night.
    if volumes.is_empty() && missing.is_empty() && !selection.labels.is_empty() {
        return Err(Failure::new(NotFound, "no volume matches --label")
            .hint("`nbdctl volume list` shows the labels"));
    }
    Ok((volumes, missing))
}

/// Finds `VOLUME` or `VOLUME@NAME`. The name of an old volume can contain `@`, and comes first.
async fn named(name: &str, cluster: &ManagedCluster) -> Result<Selected, Failure> {
    let found = cluster.ask(requests::volume(name)).await;
    let parts = name.rsplit_once('@').filter(|(it, name)| !it.is_empty() && is_snapshot_name(name));
    let is_missing = found.as_ref().is_err_and(|it| matches!(it.kind(), NotFound | Invalid));
    let Some((volume, snapshot)) = parts.filter(|_| is_missing) else {
        return Ok(Selected { volume: found?, snapshot: None });
    };
    let volume: Volume = cluster.ask(requests::volume(volume)).await?;
    let snapshot =
        cluster.snapshots(&volume.name).await?.into_iter().find(|it| it.name == snapshot);
    if snapshot.is_none() {
        return Err(Failure::new(NotFound, format!("there is no snapshot {name:?}"))
            .hint("`nbdctl snapshot list` shows all names"));
    }
    Ok(Selected { volume, snapshot })
}

/// Why the present content of a volume must not count as its backup.
fn why_unfit(volume: &Volume) -> Option<&'static str> {
    let deleted = "it was deleted, and only stays for its snapshots";
    why_incomplete(volume).or_else(|| volume.is_deleted_claim().then_some(deleted))
}

/// [`why_unfit`] or [`why_incomplete`].
type WhyUnfit = fn(&Volume) -> Option<&'static str>;

/// Why a volume may hold a mix of old and new data.
fn why_incomplete(volume: &Volume) -> Option<&'static str> {
    match VolumeState::of(volume) {
        VolumeState::Whole => None,
        VolumeState::Standby => Some(IS_STANDBY),
        VolumeState::Unfinished(FillKind::Copy) => Some("it is an unfinished copy"),
        VolumeState::Unfinished(FillKind::Restore) => Some("its restore is unfinished"),
        VolumeState::Unfinished(_) => Some("its import is unfinished"),
    }
}

/// Leaves out a volume. Fails if the user has named it.
fn skip(
    selection: &Selection,
    volume: &Volume,
    why: &str,
    progress: &Progress,
) -> Result<(), Failure> {
    if !selection.names.is_empty() {
        return Err(refusal(why));
    }
    progress.warn(&format!("skipping {}: {why}", human::name(&volume.name)));
    Ok(())
}

fn refusal(why: &str) -> Failure {
    Failure::new(Conflict, format!("cannot back up the volume: {why}"))
}
