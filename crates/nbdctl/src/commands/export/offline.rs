//! A volume or snapshot in the data directory of a stopped node, as the source of an export.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use nbd_api::command::Command;
use nbd_copy::{LocalSource, Progress, Region};
use nbd_model::SnapshotName;
use nbd_store::offline::{OfflineStore, OfflineVolume};
use tokio::task::spawn_blocking;

use crate::data_dir::{DataDirFlags, Remark};
use crate::failure::{FAILED, Failure, NOT_FOUND};
use crate::human;

/// The number of damaged ranges that an error names.
const RANGES_NAMED_MAX: usize = 100;

/// A volume that is read from a data directory.
#[derive(Debug)]
pub(super) struct StoredVolume {
    volume: OfflineVolume,
    /// Whether damaged blocks read as zeroes, instead of failing the read.
    zero_damaged: bool,
    /// Identifies the content, so that an export resumes only from the same one.
    origin: String,
    _store: OfflineStore,
}

impl StoredVolume {
    /// Finds the volume or snapshot `name` in `store`, and tells the user what its content covers.
    pub(super) fn new(
        store: OfflineStore,
        dir: &Path,
        flags: &DataDirFlags,
        name: &str,
        zero_damaged: bool,
        progress: &Progress,
    ) -> Result<Self> {
        let found = store.volume(name).or_else(|| store.snapshot(SnapshotName::parse(name)?));
        let Some((shard, mut volume)) = found else { bail!(missing(&store, dir, name)) };
        if let Some(fill) = shard.reader.volume_by_name(name).and_then(|info| info.fill) {
            let whole = fill.snapshot.and_then(|(id, _)| shard.reader.volume_snapshot(id));
            let whole = whole.as_ref().map(|it| SnapshotName { volume: name, snapshot: &it.name });
            match whole.filter(|_| fill.is_standby()).and_then(|round| store.snapshot(round)) {
                Some((_, round)) => volume = round,
                None => progress.warn(&not_whole(name, whole)),
            }
        }
        for Remark { text, is_warning } in flags.report(&store, shard) {
            if is_warning { progress.warn(&text) } else { progress.info(&text) }
        }
        let (directory, entry) = (store.identity.directory, shard.reader.applied());
        let origin = format!("directory {directory:032x}, entry {entry}, zeroes {zero_damaged}");
        Ok(Self { volume, zero_damaged, origin, _store: store })
    }

    pub(super) fn origin(&self) -> &str {
        &self.origin
    }

    /// Adds the damaged ranges to the result of an export.
    pub(super) async fn report_damage(
        self: &Arc<Self>,
        exported: Result<(), nbd_copy::Failure>,
        progress: &Progress,
    ) -> Result<()> {
        match exported {
            Ok(()) => {
                for range in self.volume.damaged() {
                    progress
                        .warn(&format!("warning: {}, and exported as zeroes", describe(&range)));
                }
                Ok(())
            }
            Err(failure) if failure == damaged_block() => {
                progress.info("a block is damaged; checking the rest of the volume");
                let this = Arc::clone(self);
                let scanned = spawn_blocking(move || this.volume.scan()).await?;
                let failure = self.damage_failure();
                bail!(match scanned {
                    Ok(()) => failure,
                    Err(error) => failure.note(format!("the check is incomplete: {error}")),
                })
            }
            Err(error) => Err(error.into()),
        }
    }

    fn damage_failure(&self) -> Failure {
        let damaged = self.volume.damaged();
        let total = human::amount(damaged.iter().map(|range| range.end - range.start).sum());
        let ranges = human::counted(damaged.len() as u64, "range");
        let name = human::name(&self.volume.info().name);
        let failure =
            Failure::new(FAILED, format!("volume {name} has {total} of damaged data in {ranges}"));
        let named = damaged.iter().take(RANGES_NAMED_MAX).map(describe);
        named.fold(failure, Failure::note).hint(
            "use the directory of another node, or add --zero-damaged to export these ranges as \
             zeroes and list all of them",
        )
    }
}

impl LocalSource for StoredVolume {
    fn size(&self) -> u64 {
        self.volume.info().size
    }

    fn regions(&self, offset: u64, len: u64) -> Result<Vec<Region>> {
        let extents = self.volume.extents(offset, len);
        let extents = extents.with_context(|| format!("find the data after offset {offset}"))?;
        Ok(extents.iter().map(|it| Region { len: it.len, zero: it.status.zero }).collect())
    }

    fn read(&self, offset: u64, mut buffer: Vec<u8>) -> Result<Vec<u8>> {
        let read = self.volume.read(offset, &mut buffer);
        let is_intact = read.with_context(|| format!("read the volume at offset {offset}"))?;
        if is_intact || self.zero_damaged { Ok(buffer) } else { bail!(damaged_block()) }
    }
}

/// The error of a read. A copy returns it unchanged, even if its steps have added context.
fn damaged_block() -> nbd_copy::Failure {
    nbd_copy::Failure::new(nbd_copy::FailureKind::Other, "a block is damaged")
}

fn missing(store: &OfflineStore, dir: &Path, name: &str) -> Failure {
    let dir = dir.display().to_string();
    let parent = SnapshotName::parse(name).and_then(|name| store.volume(name.volume));
    if let Some((shard, volume)) = parent {
        let snapshots = shard.reader.snapshots_of(volume.info().id);
        let names: Vec<&str> = snapshots.iter().map(|snapshot| &*snapshot.name).collect();
        return Failure::new(NOT_FOUND, format!("there is no snapshot {name:?} in {dir}"))
            .note(format!("the volume has the snapshots [{}]", names.join(", ")));
    }
    let volume = SnapshotName::parse(name).map_or(name, |name| name.volume);
    if let Some(clone) = store.shards.iter().find_map(|it| it.reader.redirect(volume)) {
        let shard = clone.shard;
        return Failure::new(NOT_FOUND, format!("there is no volume {volume:?} in {dir}"))
            .hint(format!("the name leads to a clone in shard {shard}: use a node of that shard"));
    }
    let shards: Vec<String> = store.shards.iter().map(|it| it.shard.to_string()).collect();
    let shards = shards.join(", ");
    let message = format!("there is no volume {name:?} in {dir}, which holds shards [{shards}]");
    let list = Command::new("volume list", &[]).option("--data-dir", &dir).line(None);
    let hint = format!("`{list}` shows its volumes");
    Failure::new(NOT_FOUND, message).hint(hint)
}

fn describe(range: &Range<u64>) -> String {
    format!("{} bytes at offset {} are damaged", range.end - range.start, range.start)
}

/// Refuses to write an image anywhere within the data directory `dir`.
pub(super) fn refuse_target_within(dir: &Path, directory_of_file: &Path) -> Result<(), Failure> {
    match (dir.canonicalize(), directory_of_file.canonicalize()) {
        (Ok(dir), Ok(target)) if target.starts_with(&dir) => {
            Err(Failure::usage("the image must be outside of the data directory"))
        }
        // Opening the directory or the image reports other errors.
        _ => Ok(()),
    }
}

fn not_whole(name: &str, whole: Option<SnapshotName<'_>>) -> String {
    let hint =
        whole.map(|it| format!("; {} has its previous content", human::name(&it.to_string())));
    let (name, hint) = (human::name(name), hint.unwrap_or_default());
    format!("warning: a copy into {name} has not finished, so the image can mix two states{hint}")
}
