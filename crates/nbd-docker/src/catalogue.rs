//! Creates, finds and deletes the volumes of one project, through the control API.

use std::collections::BTreeMap;
use std::thread;
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use nbd_access::Project;
use nbd_api::{
    CopyKind, CreateVolume, ENCRYPTION_LABEL, Labels, ProblemType, STANDBY_OF_LABEL, Snapshot,
    Volume,
};
use nbd_api_client::{Client, Error, ListScope, requests};
use nbd_model::snapshot::KEEP_LABEL;
use nbd_mount::FileSystem;
use parking_lot::Mutex;
use tracing::{info, warn};

use crate::key_directory::key_name;
use crate::last_list::LastList;
use crate::limits::{DETACH_TIMEOUT, RETRY_DELAY, SLOW_FAILURE};
use crate::name::Name;
use crate::options::Options;

/// The label of the volumes that Docker may delete.
const MANAGED: (&str, &str) = (nbd_api::volume::DOCKER_LABEL, "true");

/// The label that names the file system, because any machine may be the first to mount.
const FILE_SYSTEM: &str = "docker/fs";

#[derive(Debug)]
pub(crate) struct Catalogue {
    api: Client,
    project: Project,
    last_list: LastList,
    /// The last error, while the control API keeps requests waiting. Docker asks every plugin for
    /// each new name, so waiting again would delay even containers that have none of our volumes.
    silence: Mutex<Option<String>>,
}

impl Catalogue {
    pub(crate) const fn new(api: Client, project: Project, last_list: LastList) -> Self {
        Self { api, project, last_list, silence: Mutex::new(None) }
    }

    pub(crate) fn is_silent(&self) -> bool {
        self.silence.lock().is_some()
    }

    /// Returns whether the volume is new. An existing one stays as it is, as with Docker's driver.
    pub(crate) fn create(&self, name: &Name, options: Options) -> Result<bool> {
        let (file_system, key) = match &options.from {
            Some(from) => {
                let source = from.split_once('@').map_or(from.as_str(), |(volume, _)| volume);
                let source = self.get(&source.parse()?)?;
                let inherited = key_name(&source)?;
                ensure!(
                    options.key.is_none() || inherited.is_some(),
                    "the source is not encrypted, so its clone cannot be: omit key"
                );
                (file_system(&source), options.key.or(inherited))
            }
            None => (options.file_system.unwrap_or_default(), options.key),
        };
        let labels = [MANAGED, (FILE_SYSTEM, &file_system.to_string())];
        let mut labels =
            Labels::from(labels.map(|(name, value)| (name.to_owned(), value.to_owned())));
        labels.extend(key.as_ref().map(|key| (ENCRYPTION_LABEL.to_owned(), key.to_string())));
        let request = CreateVolume {
            size: options.size,
            labels,
            source: options.from.map(|from| format!("{}{from}", self.project.prefix())),
            ..CreateVolume::new(name.in_project(&self.project), options.settings)
        };
        let volume = match self.api.ask(&requests::create_volume(&request, None)) {
            Err(error) if error.problem_type() == Some(ProblemType::VolumeExists) => {
                *self.silence.lock() = None;
                let found = self.get(name)?;
                ensure!(
                    key.is_none() || key == key_name(&found)?,
                    "the volume exists, but is not encrypted with this key: choose another name"
                );
                return Ok(false);
            }
            created => created?,
        };
        info!(volume = request.name, "created");
        self.last_list.update([(request.name, Some(volume))]);
        Ok(true)
    }

    /// Answers from the last list if the request fails, or if the control API is silent.
    pub(crate) fn get(&self, name: &Name) -> Result<Volume> {
        let volume = name.in_project(&self.project);
        if let Some(error) = self.silence.lock().clone() {
            return self.last_list.get(&volume).context(error);
        }
        match self.find(&volume) {
            Ok(found) => found.with_context(|| format!("there is no volume {volume}")),
            Err(error) => {
                warn!(volume, %error, "answering from the last list");
                Ok(self.last_list.get(&volume).ok_or(error)?)
            }
        }
    }

    /// The last list supplies the volumes that the cluster cannot report.
    pub(crate) fn list(&self) -> Vec<(Name, Volume)> {
        if !self.is_silent() {
            self.refresh();
        }
        let named = |volume: Volume| {
            Some((volume.name.strip_prefix(&self.project.prefix())?.parse().ok()?, volume))
        };
        self.last_list.all().into_values().filter_map(named).collect()
    }

    /// Brings the last list up to date.
    pub(crate) fn refresh(&self) {
        // A volume that is created meanwhile may be missing from the pages, and must stay.
        let mut reports: BTreeMap<_, _> =
            self.last_list.all().into_keys().map(|name| (name, None)).collect();
        let list = requests::volumes().with_prefix(Some(&self.project.prefix()));
        let (mut gap, started_at) = (None, Instant::now());
        for page in self.api.pages::<Volume>(list.url(), ListScope::All) {
            match page {
                Ok(page) => {
                    gap = page.missing_shards.first().copied().map(Error::MissingShard).or(gap);
                    reports.extend(page.items.into_iter().map(|it| (it.name.clone(), Some(it))));
                }
                Err(error) => gap = Some(error),
            }
        }
        self.note_answer(started_at, gap.as_ref());
        if let Some(error) = gap {
            warn!(%error, "the list of volumes may be out of date");
            reports.retain(|_, volume| volume.is_some());
        }
        self.last_list.update(reports);
    }

    /// Deletes only a volume that a plugin has created, and that has no snapshots and no clients.
    /// The base snapshots of backups and mirrors do not count.
    pub(crate) fn remove(&self, name: &Name) -> Result<()> {
        let volume = name.in_project(&self.project);
        let (started_at, mut bases) = (Instant::now(), Vec::new());
        while let Some(found) = self.find(&volume)? {
            ensure!(
                found.labels.get(MANAGED.0).is_some_and(|value| value == MANAGED.1),
                "Docker did not create this volume: delete it with `nbdctl volume rm {volume}`"
            );
            // One step deletes all or nothing, and an undelete brings the bases back too.
            let has_bases = !bases.is_empty();
            let request = requests::delete_volume(&volume).with_snapshots(has_bases);
            let Err(error) = self.api.send(&request.when_unused(has_bases)) else {
                info!(volume, "deleted");
                break;
            };
            match error.problem_type() {
                Some(ProblemType::NotFound) => break,
                Some(ProblemType::VolumeAttached) => {
                    // The next attempt checks the snapshots again.
                    if let Some(read) = bases.drain(..).find(|it: &Snapshot| it.sessions > 0) {
                        let export = read.export;
                        bail!(
                            "a backup or mirror is reading {export}: try again when it has ended"
                        );
                    }
                }
                Some(ProblemType::VolumeHasSnapshots) => {
                    bases = self.only_bases(&found)?;
                    if !bases.is_empty() {
                        continue;
                    }
                }
                _ => return Err(error.into()),
            }
            ensure!(
                started_at.elapsed() < DETACH_TIMEOUT,
                "the volume has a client: see `nbdctl volume show {volume}`"
            );
            thread::sleep(RETRY_DELAY);
        }
        self.last_list.update([(volume, None)]);
        Ok(())
    }

    /// The base snapshots of backups and mirrors. Fails if any snapshot must keep the volume.
    fn only_bases(&self, Volume { name, labels, .. }: &Volume) -> Result<Vec<Snapshot>> {
        let snapshots: Vec<Snapshot> = self.api.list(requests::snapshots(Some(name)).url())?;
        let is_base = |Snapshot { labels, .. }: &Snapshot| {
            CopyKind::of_base(labels).is_some() && !labels.contains_key(KEEP_LABEL)
        };
        // The snapshots of a standby may be the last copy of a lost volume.
        ensure!(
            snapshots.iter().all(is_base) && !labels.contains_key(STANDBY_OF_LABEL),
            "the volume has snapshots: `nbdctl volume rm {name} --with-snapshots` deletes them too"
        );
        Ok(snapshots)
    }

    /// The outage of one shard is no silence, because the others may have new volumes.
    fn note_answer(&self, asked_at: Instant, error: Option<&Error>) {
        let is_of_server = |it: &&Error| {
            it.is_unavailable() && it.problem().is_none() && !matches!(it, Error::MissingShard(_))
        };
        let slow = error.filter(|_| asked_at.elapsed() >= SLOW_FAILURE);
        *self.silence.lock() = slow.filter(is_of_server).map(ToString::to_string);
    }

    fn find(&self, volume: &str) -> Result<Option<Volume>, Error> {
        let started_at = Instant::now();
        let found = self.api.look_up(&requests::volume(volume));
        self.note_answer(started_at, found.as_ref().err());
        let found = found?;
        self.last_list.update([(volume.to_owned(), found.clone())]);
        Ok(found)
    }
}

/// The file system that the volume gets if it has no data.
pub(crate) fn file_system(volume: &Volume) -> FileSystem {
    volume.labels.get(FILE_SYSTEM).and_then(|name| name.parse().ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests;
