//! Copies volumes out of the cluster.
//!
//! - `incremental`: into a repository; `source` gives it the snapshots of a volume.
//! - `directory`: into a directory of raw images.

mod directory;
mod incremental;
mod source;

use std::path::Path;

use nbd_api::Volume;
use nbd_api_client::requests;
use nbd_backup::{BackupReport, Repository};
use nbd_model::Schedule;

use super::clone;
use super::failure::Failure;
use super::failure::FailureKind::{Conflict, NotFound};
use super::managed::ManagedCluster;
pub use super::manifest::SavedVolume;
use super::outcome::Outcome;
use super::progress::{Call, Progress};
use super::restore::UNFINISHED;
use crate::{human, standby};

/// During a round, a standby mixes old and new data.
const IS_STANDBY: &str = "it is a standby, so back up its source";

/// The volumes to back up.
#[derive(Debug, Clone, Default)]
pub struct Selection {
    /// If empty, all volumes that have the labels.
    pub names: Vec<String>,
    /// Pairs of a name and a value.
    pub labels: Vec<(String, String)>,
}

/// Stores the changes of each volume since its last backup, and then applies the schedule `keep`.
/// With [`restart`](super::CopyOptions::restart), it reads and stores all data again.
pub fn to_repository<'a>(
    selection: &'a Selection,
    repository: &'a Repository,
    keep: Option<Schedule>,
    cluster: &'a ManagedCluster,
) -> Call<'a, Outcome<BackupReport>> {
    cluster.progress.call(incremental::run(selection, repository, keep, cluster))
}

/// Writes a raw image of each volume into `dir`, which is new or holds an unfinished backup.
pub fn to_directory<'a>(
    selection: &'a Selection,
    dir: &'a Path,
    cluster: &'a ManagedCluster,
) -> Call<'a, Vec<SavedVolume>> {
    cluster.progress.call(directory::run(selection, dir, cluster))
}

/// The volumes that the user asks for, and the shards that did not list theirs.
async fn selected(
    selection: &Selection,
    cluster: &ManagedCluster,
) -> Result<(Vec<Volume>, Vec<u32>), Failure> {
    let mut volumes: Vec<Volume> = Vec::new();
    for name in &selection.names {
        if volumes.iter().all(|volume| volume.name != *name) {
            volumes.push(cluster.ask(requests::volume(name).once()).await?);
        }
    }
    let mut missing = Vec::new();
    if selection.names.is_empty() {
        let mut list = requests::volumes().once();
        for (name, value) in &selection.labels {
            list = list.labelled(name, value);
        }
        let page = cluster.collect(list).await?;
        (volumes, missing) = (page.items, page.missing_shards);
    }
    // A job with a mistyped label must not succeed night after night.
    if volumes.is_empty() && missing.is_empty() && !selection.labels.is_empty() {
        return Err(Failure::new(NotFound, "no volume matches --label")
            .hint("`nbdctl volume list` shows the labels"));
    }
    Ok((volumes, missing))
}

/// Why the present content of a volume must not count as its backup.
fn why_unfit(volume: &Volume) -> Option<&'static str> {
    if standby::source_of(volume).is_some() {
        Some(IS_STANDBY)
    } else if volume.is_deleted_claim() {
        Some("it was deleted, and only stays for its snapshots")
    } else if volume.description.starts_with(clone::UNFINISHED) {
        Some("it is an unfinished copy")
    } else {
        volume.description.starts_with(UNFINISHED).then_some("its restore is unfinished")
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
