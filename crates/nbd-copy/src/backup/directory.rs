//! Exports volumes into a directory of raw images.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use nbd_api::{BACKUP_LABEL, Snapshot, Timestamp, Volume, VolumeDetails};
use nbd_api_client::requests;
use xxhash_rust::xxh3::xxh3_64;

use super::{IS_IMPORTING, Selection, selected, skip, why_unfit};
use crate::endpoint::Endpoint;
use crate::export::{self, Source};
use crate::failure::Failure;
use crate::failure::FailureKind::{Conflict, Unavailable};
use crate::file::LocalFile;
use crate::journal::with_suffix;
use crate::managed::{ManagedCluster, export_name};
use crate::manifest::{self, IMAGES_DIR, MANIFEST_FILE, Manifest, SavedVolume, UNFINISHED_FILE};
use crate::snapshots::unique_name;
use crate::without_fill::claim;
use crate::{FailedVolumes, check_complete, human, standby};

/// Starts the label of a temporary snapshot. A hash of the directory follows.
const TEMPORARY: &str = "temporary-";

/// A running backup attaches its snapshot well within this number of seconds.
const ABANDONED_AFTER_SECONDS: i64 = 3600;

pub(super) async fn run(
    selection: &Selection,
    target: &Path,
    cluster: &ManagedCluster,
) -> Result<Vec<SavedVolume>, Failure> {
    let progress = &cluster.progress;
    let about = cluster.ask(requests::cluster()).await?;
    let mut failed = FailedVolumes::default();
    let (volumes, missing) = selected(selection, cluster, &mut failed).await?;
    if let Some(chosen) = volumes.iter().find_map(|it| it.snapshot.as_ref()) {
        let name = human::name(&chosen.export);
        return Err(Failure::invalid(format!("the backup of {name} needs a repository"))
            .hint("`nbdctl export` writes the image of a snapshot"));
    }
    let volumes = Vec::from_iter(volumes.into_iter().map(|it| it.volume));
    let unfinished = "the backup is unfinished; repeat the command to continue";
    let mut backup = Unfinished::open(target, cluster.options.restart)?;
    if let Err(refusal) = backup.check_earlier(&volumes) {
        // A volume may only seem deleted, because its shard does not answer.
        check_complete(&missing)?;
        failed.check(unfinished)?;
        return Err(refusal);
    }
    let dir = target.display();
    progress.info(&format!("{dir} is no repository, so it gets raw images without encryption"));
    let mut saved = Vec::new();
    for volume in &volumes {
        if let Some(earlier) = backup.take_earlier(volume) {
            let (name, copied) = (human::name(&volume.name), earlier.copied);
            progress.info(&format!("keeping the image of {name} from {copied:.0}"));
            saved.push(earlier);
            continue;
        }
        match save(selection, target, cluster, &volume.name).await {
            Ok(Some(volume)) => {
                backup.record(&volume)?;
                saved.push(volume);
            }
            Ok(None) => {}
            Err(failure) => cluster.add_failure(&mut failed, &volume.name, failure, None).await?,
        }
    }
    failed.check(unfinished)?;
    check_complete(&missing).map_err(|failure| failure.note(unfinished))?;
    let count = human::counted(saved.len() as u64, "volume");
    let attached = saved.iter().filter(|volume| volume.attached > 0).count();
    let (version, finished) = (manifest::VERSION, Timestamp::now());
    let manifest = Manifest { version, cluster: about.name, finished, volumes: saved };
    backup.finish(&manifest)?;
    let caveat = match attached {
        0 => String::new(),
        attached => format!("; {attached} had attached clients, and may mix old and new data"),
    };
    progress.info(&format!("backed up {count} to {dir}{caveat}"));
    Ok(manifest.volumes)
}

/// Exports one volume, from a snapshot if possible. Returns `None` if it is left out.
async fn save(
    selection: &Selection,
    target: &Path,
    cluster: &ManagedCluster,
    name: &str,
) -> Result<Option<SavedVolume>, Failure> {
    let progress = &cluster.progress;
    let Some(VolumeDetails { volume, attached, sessions, .. }) = cluster.details(name).await?
    else {
        progress.warn(&format!("{} was deleted", human::name(name)));
        return Ok(None);
    };
    // An image keeps the description, which marks a volume without a fill as unfinished.
    let is_closed = volume.fill.is_some() || standby::source_of(&volume).is_some();
    if let Some(why) = why_unfit(&volume).filter(|_| is_closed) {
        return skip(selection, &volume, why, progress).map(|()| None);
    }
    let live = cluster.attach_to_read(&volume).await?;
    let write = async |endpoint: Endpoint, attached| {
        if claim::is_present(&endpoint).await? {
            return skip(selection, &volume, IS_IMPORTING, progress).map(|()| None);
        }
        write_image(target, cluster, volume.clone(), endpoint, attached).await.map(Some)
    };
    let copy = async |snapshot: Result<Snapshot, Failure>| {
        let why = match async { cluster.attach_snapshot(&snapshot?).await }.await {
            Ok(frozen) => {
                drop(live);
                return write(frozen, 0).await;
            }
            Err(failure) if failure.kind() == Unavailable => return Err(failure),
            Err(failure) => failure.without_notes(),
        };
        let (name, attached) = (human::name(name), attached.unwrap_or(sessions));
        progress.info(&format!("copying {name} without a snapshot: {why}"));
        if attached > 0 {
            progress.warn(&format!(
                "warning: {name} has attached clients; if they write, its image may mix old and \
                 new data"
            ));
        }
        write(live, attached).await
    };
    let with_snapshot = async {
        let snapshot = take_temporary(target, cluster, name).await;
        let saved = tokio::select! {
            saved = copy(snapshot.clone()) => saved,
            () = progress.cancelled() => Ok(None),
        };
        if let Ok(snapshot) = snapshot {
            cluster.discard(&snapshot, true).await;
        }
        saved
    };
    progress.defer(with_snapshot).await
}

/// Takes a snapshot for the backup in `dir`, and deletes those that killed backups have left.
async fn take_temporary(
    dir: &Path,
    cluster: &ManagedCluster,
    volume: &str,
) -> Result<Snapshot, Failure> {
    let dir = dir.canonicalize().with_context(|| format!("find {}", dir.display()))?;
    let mark = format!("{TEMPORARY}{:016x}", xxh3_64(dir.as_os_str().as_encoded_bytes()));
    let is_old = |then| Timestamp::now().duration_since(then).as_secs() > ABANDONED_AFTER_SECONDS;
    for snapshot in cluster.snapshots(volume).await? {
        let Some(label) = snapshot.labels.get(BACKUP_LABEL) else { continue };
        let is_abandoned = snapshot.sessions == 0 && snapshot.created.is_some_and(is_old);
        if *label == mark || label.starts_with(TEMPORARY) && is_abandoned {
            cluster.discard(&snapshot, false).await;
        }
    }
    let labels = [(BACKUP_LABEL.to_owned(), mark)].into();
    cluster.take_snapshot(volume, &unique_name("backup"), labels).await
}

/// Writes the image of `volume`. `attached` counts the clients that can change `endpoint`.
async fn write_image(
    target: &Path,
    cluster: &ManagedCluster,
    volume: Volume,
    endpoint: Endpoint,
    attached: u32,
) -> Result<SavedVolume, Failure> {
    let (progress, name, copied) = (&cluster.progress, &volume.name, Timestamp::now());
    let (size, file) = (endpoint.size(), manifest::file_name(&volume));
    let path = target.join(IMAGES_DIR).join(&file);
    // Resuming compares only samples, so it could miss writes since the interruption.
    let raw = export::Options::raw(export_name(name)?, path.clone());
    let options = export::Options { restart: true, verify: cluster.options.verify, ..raw };
    let source = Source {
        endpoint,
        id: Some(volume.id.clone()),
        origin: cluster.options.nbd.first().to_string(),
    };
    progress.set_subject(name);
    progress.next_copy();
    export::write_file(&options, source, progress).await?;
    let image = Endpoint::File(Arc::new(LocalFile::open(&path)?));
    let checksum = manifest::checksum(&image, progress).await?;
    let (name, created) = (name.clone(), volume.created);
    let saved =
        SavedVolume { name, size, file, checksum, created, copied, attached, ..Default::default() };
    Ok(saved.with_settings(volume.into()))
}

/// The directory of a backup that this process is writing.
struct Unfinished<'a> {
    dir: &'a Path,
    /// [`UNFINISHED_FILE`]. Its lock keeps other backups out.
    list: File,
    /// The volumes that earlier runs have copied, by name.
    earlier: BTreeMap<String, SavedVolume>,
    /// Whether the user has given up the images of earlier runs.
    restart: bool,
}

impl<'a> Unfinished<'a> {
    fn open(dir: &'a Path, restart: bool) -> Result<Self> {
        nbd_backup::store::refuse_remote(dir).map_err(Failure::from)?;
        // Never create the parent: it may be missing because a disk is not mounted.
        create_private_dir(dir)?;
        let refusal = |why: &str| {
            Failure::new(Conflict, format!("{} {why}", dir.display())).hint("name a new directory")
        };
        let is_complete = || dir.join(MANIFEST_FILE).exists();
        let path = dir.join(UNFINISHED_FILE);
        let mut entries = fs::read_dir(dir).with_context(|| format!("list {}", dir.display()))?;
        if is_complete() {
            bail!(refusal("holds a complete backup"));
        }
        if !path.exists() && entries.any(|it| !it.is_ok_and(|it| it.file_name() == "lost+found")) {
            bail!(refusal("is not empty"));
        }
        let about = || format!("write to {}", path.display());
        let list = File::options().append(true).create(true).open(&path).with_context(about)?;
        match list.try_lock() {
            Ok(()) if is_complete() => bail!(refusal("holds a complete backup")),
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => bail!(refusal("is in use by another backup")),
            Err(TryLockError::Error(error)) => return Err(error).with_context(about),
        }
        if restart {
            list.set_len(0).and_then(|()| list.sync_data()).with_context(about)?;
        }
        create_private_dir(&dir.join(IMAGES_DIR))?;
        let earlier = manifest::read_unfinished(dir)?.unwrap_or_default();
        let earlier = earlier.into_iter().map(|saved| (saved.name.clone(), saved)).collect();
        Ok(Self { dir, list, earlier, restart })
    }

    /// Fails if the volume of a finished image is gone. That image may be the last copy.
    fn check_earlier(&self, volumes: &[Volume]) -> Result<(), Failure> {
        let volumes: BTreeMap<&str, &Volume> =
            volumes.iter().map(|volume| (volume.name.as_str(), volume)).collect();
        let mut notes = Vec::new();
        for saved in self.earlier.values().filter(|saved| saved.image(self.dir).exists()) {
            let change = match volumes.get(saved.name.as_str()) {
                Some(volume) if saved.is_copy_of(volume) => continue,
                Some(_) => "was recreated or resized",
                None => "is not in the cluster, or not selected",
            };
            notes.push(format!("{} {change}", human::name(&saved.name)));
        }
        if notes.is_empty() {
            return Ok(());
        }
        let message = format!("continuing would delete finished images in {}", self.dir.display());
        Err(notes
            .into_iter()
            .fold(Failure::new(Conflict, message), Failure::note)
            .hint("`nbdctl restore --allow-unfinished` restores these images")
            .hint("back up into a new directory, or add --restart to give the images up"))
    }

    /// The finished copy of `volume`, unless the volume was replaced or resized since.
    fn take_earlier(&mut self, volume: &Volume) -> Option<SavedVolume> {
        let saved = self.earlier.remove(&volume.name)?;
        let is_same = saved.is_copy_of(volume);
        let has_image = saved.image(self.dir).metadata().is_ok_and(|it| it.len() == saved.size);
        (is_same && has_image).then(|| saved.with_settings(volume.clone().into()))
    }

    /// Notes durably that a volume is copied.
    fn record(&mut self, volume: &SavedVolume) -> Result<()> {
        // The line break comes first, because a crash may have cut the previous line short.
        let line = format!("\n{}", serde_json::to_string(volume)?);
        let written = self.list.write_all(line.as_bytes()).and_then(|()| self.list.sync_data());
        written.with_context(|| format!("write to {}", self.dir.join(UNFINISHED_FILE).display()))
    }

    /// Removes the partial images of interrupted runs, and writes the manifest. Removes finished
    /// images that the manifest lacks only after a restart.
    fn finish(self, manifest: &Manifest) -> Result<()> {
        let about = || format!("complete the backup in {}", self.dir.display());
        let files: BTreeSet<&str> = manifest.volumes.iter().map(|it| it.file.as_str()).collect();
        for entry in fs::read_dir(self.dir.join(IMAGES_DIR)).with_context(about)? {
            let entry = entry.with_context(about)?;
            let is_leftover = |name: &str| {
                let is_given_up = self.restart && name.contains(".img") && !files.contains(name);
                is_given_up || name.contains(".img.")
            };
            if entry.file_name().to_str().is_some_and(is_leftover) {
                fs::remove_file(entry.path()).with_context(about)?;
            }
        }
        let path = self.dir.join(MANIFEST_FILE);
        let part = with_suffix(&path, ".part");
        fs::write(&part, serde_json::to_string_pretty(manifest)? + "\n").with_context(about)?;
        export::complete(&part, &path, false)?;
        fs::remove_file(self.dir.join(UNFINISHED_FILE)).with_context(about)
    }
}

/// Durably creates a directory that only its owner can read, unless it exists.
fn create_private_dir(dir: &Path) -> Result<()> {
    let created = match DirBuilder::new().mode(0o700).create(dir) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        created => created.and_then(|()| File::open(export::directory_of(dir))?.sync_all()),
    };
    created.with_context(|| format!("create the directory {}", dir.display()))
}
