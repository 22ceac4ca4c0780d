//! Mounts a volume for its first container, and releases it after the last one.
//!
//! Docker tells a restarted plugin nothing, so a file counts the mounts of each volume. The file
//! exists from before the attach until after the detach.
//!
//! Counts leak: Docker sends no `Unmount` after it was killed, and never repeats one that failed. A
//! volume that no container has used for a while is therefore released, whatever its counts say.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nbd_access::Project;
use nbd_attach::DialError;
use nbd_attach::Error::Dial;
use nbd_mount::{Busy, Error, FileSystem, Keys, MountOptions, Mounter, mounts};
use parking_lot::Mutex;
use tracing::{info, warn};

use crate::containers::{DATA, used_devices};
use crate::json_file;
use crate::name::Name;

/// The mounts of each ID. `docker cp` mounts once more with the ID of the running container.
type Counts = BTreeMap<String, u64>;

#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) project: Project,
    pub(crate) retry_for: Duration,
    pub(crate) release_after: Duration,
}

/// What the labels of a volume say about its content.
#[derive(Debug)]
pub(crate) struct Content {
    /// Only a volume without data gets it.
    pub(crate) file_system: FileSystem,
    /// `None` for a plain volume.
    pub(crate) keys: Option<Keys>,
}

/// The context of a failed mount that may succeed once the cluster and the device manager run.
#[derive(Debug, thiserror::Error)]
#[error("the volume was out of reach")]
pub(crate) struct Outage;

/// The volumes that Docker has mounted on this machine.
#[derive(Debug)]
pub(crate) struct Mounted {
    mounter: Mounter,
    settings: Settings,
    /// The directory of the mount points.
    points: PathBuf,
    /// The directory of the files with [`Counts`].
    counts: PathBuf,
    busy: Busy,
    /// Has the volumes that have a file.
    last_used: Mutex<BTreeMap<Name, Instant>>,
}

impl Mounted {
    /// Takes over the mounts that an earlier process has left in `directory`.
    pub(crate) fn open(mounter: Mounter, directory: &Path, settings: Settings) -> Result<Self> {
        fs::create_dir_all(directory)?;
        // Docker and the mount table need absolute paths.
        let directory = directory.canonicalize()?;
        let (points, counts) = (directory.join("volumes"), directory.join("counts"));
        // A container's files must stay out of reach for the machine's users.
        DirBuilder::new().recursive(true).mode(0o700).create(&points)?;
        fs::create_dir_all(&counts)?;
        let mut last_used = BTreeMap::new();
        for file in fs::read_dir(&counts)? {
            // A temporary file has no valid name.
            if let Ok(name) = file?.file_name().to_string_lossy().parse() {
                last_used.insert(name, Instant::now());
            }
        }
        let (busy, last_used) = (Busy::default(), Mutex::new(last_used));
        Ok(Self { mounter, settings, points, counts, busy, last_used })
    }

    /// The directory for containers, if the volume is mounted.
    pub(crate) fn path(&self, name: &Name) -> Option<PathBuf> {
        self.has(name).then(|| self.point(name).join(DATA))
    }

    /// Whether the cluster and the device manager can answer a mount, even with a refusal.
    pub(crate) fn answers(&self, name: &Name) -> bool {
        self.mounter.answers(&self.volume(name))
    }

    /// Returns the directory for containers.
    pub(crate) fn mount(&self, name: &Name, id: &str, content: &Content) -> Result<PathBuf> {
        // The wait for other containers counts, because Docker limits the whole call.
        let called_at = Instant::now();
        let was_down = mounts::at(&self.point(name))?.is_none() && !self.answers(name);
        self.count_mount(name, id, content, called_at).map_err(|error| {
            let is_outage = match error.downcast_ref() {
                // After a power failure, this machine's own earlier writer has to time out first.
                Some(Error::Attach(Dial(DialError::Refused(_)))) => was_down,
                other => other.is_some_and(Error::is_temporary),
            };
            if is_outage { error.context(Outage) } else { error }
        })
    }

    fn count_mount(
        &self,
        name: &Name,
        id: &str,
        content: &Content,
        called_at: Instant,
    ) -> Result<PathBuf> {
        let _alone = self.busy.lock(name.as_str());
        // A failed mount or the release would detach that device below its user.
        ensure!(
            self.has(name) || self.mounter.devices(&self.volume(name))?.is_empty(),
            "the volume was attached by hand: run `nbdctl detach` first"
        );
        let mut counts: Counts = json_file::read(&self.file(name))?;
        self.record(name, &counts)?;
        let retry_for = self.settings.retry_for.saturating_sub(called_at.elapsed());
        let path = self.mount_data(name, content, retry_for).inspect_err(|_| {
            if counts.is_empty() {
                self.try_release(name);
            }
        })?;
        *counts.entry(id.to_owned()).or_default() += 1;
        self.record(name, &counts)?;
        Ok(path)
    }

    /// An unknown ID is no error, because its volume may have been released.
    pub(crate) fn unmount(&self, name: &Name, id: &str) -> Result<()> {
        let _alone = self.busy.lock(name.as_str());
        let mut counts: Counts = json_file::read(&self.file(name))?;
        if let Some(count) = counts.remove(id) {
            counts.extend((count > 1).then(|| (id.to_owned(), count - 1)));
            self.record(name, &counts)?;
        }
        if counts.is_empty() { self.release(name) } else { Ok(()) }
    }

    /// Releases a volume before its deletion. Docker knows no user of it, so any count has leaked.
    pub(crate) fn release_now(&self, name: &Name) -> Result<()> {
        let _alone = self.busy.lock(name.as_str());
        self.release(name)
    }

    /// Notes which volumes containers use now, and returns the others.
    pub(crate) fn unused(&self) -> Result<Vec<Name>> {
        if self.last_used.lock().is_empty() {
            return Ok(Vec::new());
        }
        let (devices, mut used) = (used_devices()?, mounts::all()?);
        used.retain(|mount| mount.device().is_some_and(|device| devices.contains(&device)));
        let mut unused = Vec::new();
        for (name, last_used) in self.last_used.lock().iter_mut() {
            let point = self.point(name);
            if used.iter().any(|mount| mount.point == point) {
                *last_used = Instant::now();
            } else {
                unused.push(name.clone());
            }
        }
        Ok(unused)
    }

    pub(crate) fn release_if_abandoned(&self, name: &Name) {
        let Some(_alone) = self.busy.try_lock(name.as_str()) else { return };
        let unused_for = self.last_used.lock().get(name).map(Instant::elapsed);
        if unused_for.is_some_and(|time| time >= self.settings.release_after) {
            info!(volume = self.volume(name), "releasing a volume that no container uses");
            self.try_release(name);
        }
    }

    fn mount_data(&self, name: &Name, content: &Content, retry_for: Duration) -> Result<PathBuf> {
        let (volume, point) = (self.volume(name), self.point(name));
        let mount = |file_system| {
            // With this option, systemd unmounts before it stops the network.
            let flags = vec!["_netdev".to_owned()];
            let options = MountOptions { file_system, read_only: false, flags, retry_for };
            self.mounter.mount_with_keys(&volume, &point, &options, content.keys.as_ref())
        };
        // The mounter replaces what has failed, but does not see the mounts of containers.
        let present = mounts::at(&point)?;
        for attached in self.mounter.devices(&volume)? {
            if let Some(reason) = attached.failure(present.as_ref()) {
                ensure!(!used_devices()?.contains(&attached.device), Error::Failed(reason));
            }
        }
        let present = present.and_then(|mount| mount.kind.parse().ok());
        match mount(present.unwrap_or(content.file_system)) {
            // The volumes that `nbdctl` clones or imports have no label that names their content.
            Err(Error::OtherFileSystem { found, .. }) => mount(found)?,
            mounted => mounted?,
        }
        let data = point.join(DATA);
        ensure_directory(&data).with_context(|| format!("cannot use {}", data.display()))?;
        Ok(data)
    }

    fn release(&self, name: &Name) -> Result<()> {
        // A device without a file belongs to a user of `nbdctl attach`.
        if !self.has(name) {
            return Ok(());
        }
        let (point, file) = (self.point(name), self.file(name));
        if let Some(device) = mounts::at(&point)?.and_then(|mount| mount.device()) {
            ensure!(!used_devices()?.contains(&device), "a container still uses the volume");
        }
        self.mounter.unmount(&self.volume(name), &point)?;
        // A failed mount may have made no directory, and an empty one does no harm.
        let _ = fs::remove_dir(point);
        self.last_used.lock().remove(name);
        fs::remove_file(&file).with_context(|| format!("cannot remove {}", file.display()))
    }

    /// After a failure, the volume keeps its file, so that the periodic check tries again.
    fn try_release(&self, name: &Name) {
        if let Err(error) = self.release(name) {
            warn!(volume = self.volume(name), error = format!("{error:#}"), "cannot release yet");
        }
    }

    fn record(&self, name: &Name, counts: &Counts) -> Result<()> {
        json_file::write(&self.file(name), counts)?;
        self.last_used.lock().insert(name.clone(), Instant::now());
        Ok(())
    }

    fn has(&self, name: &Name) -> bool {
        self.last_used.lock().contains_key(name)
    }

    fn volume(&self, name: &Name) -> String {
        name.in_project(&self.settings.project)
    }

    fn point(&self, name: &Name) -> PathBuf {
        self.points.join(name.as_str())
    }

    fn file(&self, name: &Name) -> PathBuf {
        self.counts.join(name.as_str())
    }
}

fn ensure_directory(path: &Path) -> Result<()> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => fs::create_dir(path)?,
        // Docker would follow a link, and give the container a directory of the machine.
        found => ensure!(found?.is_dir(), "it is not a directory"),
    }
    Ok(())
}
