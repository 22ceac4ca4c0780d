//! A repository and a volume in memory, with faults at any request.

mod gate;
mod memory;
mod volume;

use std::sync::Arc;

use nbd_model::limits::to_usize;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

pub(crate) use self::gate::{Fault, Gate};
use self::memory::MemoryStore;
use self::volume::{Image, MemoryVolume};
use crate::limits::format::{CHUNK_BYTES, PAGE_CHUNKS, SECTION_CHUNKS};
use crate::{
    Backup, BackupOptions, BackupReport, CheckReport, Homes, Key, LiveVolume, Origin, Progress,
    PruneOptions, PruneReport, Repository, Result, Settings, VolumeId,
};

pub(crate) const CHUNK: u64 = CHUNK_BYTES;
pub(crate) const PAGE: u64 = PAGE_CHUNKS * CHUNK;
pub(crate) const SECTION: u64 = SECTION_CHUNKS * CHUNK;
pub(crate) const MIB: u64 = 1 << 20;

/// One process's view of a store, and of the volume `db`.
pub(crate) struct World {
    pub(crate) store: Arc<MemoryStore>,
    pub(crate) volume: MemoryVolume,
    pub(crate) gate: Arc<Gate>,
    pub(crate) key: Key,
    pub(crate) id: VolumeId,
    pub(crate) options: BackupOptions,
    pub(crate) progress: Progress,
}

impl World {
    pub(crate) async fn new(size: u64) -> Self {
        let (gate, key) = (Arc::new(Gate::default()), Key::generate());
        let store = Arc::new(MemoryStore::new(gate.clone()));
        let id = Repository::init(store.clone(), &key).await.unwrap().volume_id("db");
        let volume = MemoryVolume::new(size, gate.clone());
        let options = BackupOptions::new("db", Settings::default());
        Self { store, volume, gate, key, id, options, progress: Progress::default() }
    }

    /// Another process, whose request number `at` meets `fault`.
    pub(crate) fn process(&self, fault: Fault, at: usize) -> Self {
        let gate = Arc::new(Gate::new(fault, at));
        self.with(self.store.behind(gate.clone()), self.volume.behind(gate.clone()), gate)
    }

    /// An independent copy of the store and the volume.
    pub(crate) fn fork(&self) -> Self {
        self.with(self.store.fork(), self.volume.fork(), self.gate.clone())
    }

    /// Another volume of the same cluster, with the same store.
    pub(crate) fn with_new_volume(&self, size: u64) -> Self {
        let volume = MemoryVolume::new(size, self.gate.clone());
        volume.edit(|it| it.clock = self.volume.edit(|it| it.clock));
        self.with(self.store.behind(self.gate.clone()), volume, self.gate.clone())
    }

    fn with(&self, store: MemoryStore, volume: MemoryVolume, gate: Arc<Gate>) -> Self {
        let (store, key, options) = (Arc::new(store), self.key.clone(), self.options.clone());
        Self { store, volume, gate, key, id: self.id, options, progress: Progress::default() }
    }

    pub(crate) async fn open(&self) -> Repository {
        self.try_open().await.unwrap()
    }

    pub(crate) async fn try_open(&self) -> Result<Repository> {
        Repository::open(self.store.clone(), &self.key).await
    }

    pub(crate) async fn backup(&self) -> Result<BackupReport> {
        self.try_open().await?.backup(&self.volume, &self.options, &self.progress).await
    }

    /// Finds the directory of `volume`, which becomes that of this world, and makes a backup there.
    pub(crate) async fn backup_as(
        &mut self,
        volume: &LiveVolume,
        all: &[LiveVolume],
    ) -> Result<BackupReport> {
        let (repository, snapshots) = (self.try_open().await?, self.volume.snapshot_list());
        let homes = Homes::new(&repository, self.volume.edit(|it| it.cluster));
        let home = homes.find(volume, &snapshots, Some(all)).await?;
        self.id = home.directory;
        (self.options.volume, self.options.home) = (volume.name.clone(), Some(home));
        self.backup().await
    }

    pub(crate) async fn prune(&self, keep: &str) -> Result<PruneReport> {
        let keep = Some(keep.parse().unwrap());
        self.prune_with(PruneOptions { keep, ..PruneOptions::default() }).await
    }

    pub(crate) async fn prune_with(&self, options: PruneOptions) -> Result<PruneReport> {
        self.try_open().await?.prune(self.id, &options, &self.progress).await
    }

    pub(crate) async fn check(&self, read_share: f64) -> CheckReport {
        self.open().await.check(self.id, read_share, &self.progress).await.unwrap()
    }

    pub(crate) async fn backups(&self) -> Vec<Backup> {
        self.open().await.list(self.id).await.unwrap().backups
    }

    /// The paths of all packs, largest first.
    pub(crate) fn data_packs(&self) -> Vec<String> {
        let mut paths = self.store.paths("/packs/");
        paths.sort_by_key(|path| std::cmp::Reverse(self.store.content(path).len()));
        paths
    }

    /// Restores a backup. Panics if that succeeds with other bytes than those of the snapshot.
    pub(crate) async fn restore(&self, backup: &Backup) -> Result<()> {
        let reader = self.try_open().await?.reader(backup).sequential();
        let (mut image, mut at) = (Image::new(reader.size()), 0);
        while at < reader.size() {
            for region in reader.regions(at, reader.size() - at).await? {
                let end = at + region.len;
                while !region.zero && at < end {
                    let data = reader.read(at, vec![1; to_usize(MIB.min(end - at))]).await?;
                    image.write(at, &data);
                    at += data.len() as u64;
                }
                at = end;
            }
        }
        assert!(image == self.volume.image(&backup.snapshot), "wrong bytes in {backup:?}");
        Ok(())
    }

    /// Restores every backup that looks complete, and returns them.
    pub(crate) async fn restore_all(&self) -> Vec<Backup> {
        let backups = self.backups().await;
        for backup in &backups {
            self.restore(backup).await.unwrap();
        }
        backups
    }
}

/// A volume without labels.
pub(crate) fn live(name: &str, id: usize) -> LiveVolume {
    let origin = Origin { id: id.to_string(), created: None };
    LiveVolume { name: name.to_owned(), origin, last_backup: None, restored_from: None }
}

/// Bytes that do not compress.
pub(crate) fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    StdRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes
}
