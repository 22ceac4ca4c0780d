//! Random histories of writes, resizes, backups, faults and prunes, and of the names of volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::assert_recovers;
use crate::testing::{CHUNK, Fault, PAGE, SECTION, World, live, noise};
use crate::{Backup, Deletions, Id, Leases, LiveVolume, PruneOptions, VolumeId};

#[tokio::test]
async fn every_reported_backup_of_a_random_history_restores() {
    for seed in 0..6 {
        println!("seed {seed}");
        history(&mut StdRng::seed_from_u64(seed)).await;
    }
}

async fn history(random: &mut StdRng) {
    let world = World::new(3 * SECTION).await;
    let mut reported = BTreeSet::new();
    for _ in 0..25 {
        for _ in 0..random.random_range(0..8) {
            let offset = near_a_border(random);
            match random.random_range(0..30) {
                0..2 => world.volume.resize(offset),
                2..5 => world.volume.resize(offset + SECTION),
                5..10 => world.volume.write(offset, &vec![0; 200_000]),
                10 => world.volume.edit(|it| it.snapshots.retain(|_| random.random())),
                _ => world.volume.write(offset, &noise(random.random(), 2000)),
            }
        }
        let fault = [Fault::Fail, Fault::LoseAnswer, Fault::Kill][random.random_range(0..3)];
        let mut process = world.process(fault, random.random_range(0..70));
        process.options.read_back = true;
        process.options.full = random.random_ratio(1, 10);
        if random.random() {
            process.options.checkpoint_interval = Duration::ZERO;
        }
        if random.random_ratio(1, 4) {
            let _ = process.prune("hourly:3").await;
            let backups = world.restore_all().await;
            // All backups are in different hours, so only those before the last three may go.
            reported
                .retain(|sequence| backups.iter().filter(|it| it.sequence > *sequence).count() < 3);
            assert!(reported.is_subset(&backups.iter().map(|it| it.sequence).collect()));
        } else if let Ok(report) = process.backup().await {
            world.restore(&report.backup).await.unwrap();
            reported.insert(report.backup.sequence);
        }
        world.store.pass_minutes(30);
    }
    assert_eq!(world.check(1.0).await.damage, []);
    assert_recovers(&world).await;
}

fn near_a_border(random: &mut StdRng) -> u64 {
    let border = [4 * CHUNK, PAGE, SECTION, SECTION + PAGE][random.random_range(0..4)];
    let within = [0, 512, CHUNK - 512][random.random_range(0..3)];
    border - 3 * CHUNK + random.random_range(0..6) * CHUNK + within
}

#[tokio::test]
async fn no_random_history_of_names_costs_a_protected_backup() {
    for seed in 0..8 {
        println!("seed {seed}");
        let (root, random) = (World::new(4096).await, StdRng::seed_from_u64(seed));
        let (volumes, kept, last_words) = Default::default();
        let mut model = Model { root, random, volumes, kept, last_words };
        for _ in 0..120 {
            model.step().await;
            model.root.store.pass_minutes(30);
        }
    }
}

/// A cluster whose volumes compete for three names.
struct Model {
    root: World,
    random: StdRng,
    /// Also the deleted ones. The position is the volume's id.
    volumes: Vec<Volume>,
    kept: BTreeSet<Id>,
    /// The last backups of the deleted volumes, until a restored volume continues them.
    last_words: BTreeMap<VolumeId, Id>,
}

struct Volume {
    world: World,
    live: LiveVolume,
    exists: bool,
    /// Where its reported backups went.
    directory: Option<VolumeId>,
}

impl Model {
    async fn step(&mut self) {
        let name = ["a", "b", "c"][self.random.random_range(0..3)];
        let named = |name| self.volumes.iter().position(|it| it.exists && it.live.name == name);
        let other_name = ["a", "b", "c"][self.random.random_range(0..3)];
        let (volume, other) = (named(name), named(other_name));
        let (repository, backups) = (self.root.open().await, self.backups().await);
        let backup = backups.choose(&mut self.random);
        match (self.random.random_range(0..12), volume) {
            (action, None) => {
                let restored_from =
                    backup.filter(|_| action < 6).map(|it| repository.directory_of(it));
                let live = LiveVolume { restored_from, ..live(name, self.volumes.len()) };
                let world = self.root.with_new_volume(4 * CHUNK);
                self.volumes.push(Volume { world, live, exists: true, directory: None });
            }
            (0, Some(at)) => {
                self.volumes[at].exists = false;
                let origin = Some(&self.volumes[at].live.origin);
                let last = backups.iter().rfind(|it| it.origin() == origin);
                self.last_words.extend(last.map(|it| (repository.directory_of(it), it.id)));
            }
            (1 | 2, Some(at)) => {
                other.into_iter().for_each(|it| self.volumes[it].live.name = name.to_owned());
                self.volumes[at].live.name = other_name.to_owned();
            }
            (3, _) => {
                let Some(backup) = backup else { return };
                let directory = repository.directory_of(backup);
                if self.kept.insert(backup.id) {
                    repository.keep(directory, backup.id).await.unwrap();
                } else {
                    self.kept.remove(&backup.id);
                    repository.stop_keeping(directory, backup.id).await.unwrap();
                }
            }
            (4 | 5, _) => self.prune(backup).await,
            (_, Some(at)) => self.back_up(at).await,
        }
    }

    fn existing(&self) -> Vec<LiveVolume> {
        self.volumes.iter().filter(|it| it.exists).map(|it| it.live.clone()).collect()
    }

    async fn backups(&self) -> Vec<Backup> {
        let (repository, mut backups) = (self.root.open().await, Vec::new());
        for directory in repository.volumes().await.unwrap() {
            backups.extend(repository.list(directory).await.unwrap().backups);
        }
        // The order of the directories depends on the random key.
        backups.sort_by_key(|backup| backup.sequence);
        backups
    }

    async fn back_up(&mut self, at: usize) {
        let (existing, volume) = (self.existing(), &mut self.volumes[at]);
        let offset = self.random.random_range(0..4) * CHUNK;
        volume.world.volume.write(offset, &noise(self.random.random(), 100));
        let mut process = volume.world.process(Fault::Kill, self.random.random_range(0..120));
        process.id = self.root.id;
        let result = process.backup_as(&volume.live, &existing).await;
        // Even a killed run may have stored its manifest.
        if volume.live.restored_from == Some(process.id) {
            self.last_words.remove(&process.id);
        }
        let Ok(report) = result else { return };
        volume.live.restored_from.take_if(|it| *it != process.id);
        if let Some(directory) = volume.directory.replace(process.id) {
            assert_eq!((directory, report.full), (process.id, None), "a rename is no new start");
        }
        let sharing =
            self.volumes.iter().filter(|it| it.exists && it.directory == Some(process.id));
        assert_eq!(sharing.count(), 1);
        let repository = self.root.open().await;
        let catalog = repository.catalog().await.unwrap();
        let found = catalog.find(&report.backup.volume, None).await.unwrap();
        assert_eq!(found[0].id, report.backup.id);
    }

    /// Prunes all directories while `read` has a lease, and checks what is left.
    async fn prune(&mut self, read: Option<&Backup>) {
        let (repository, leases) = (self.root.open().await, Leases::default());
        let mut held = None;
        if let Some(backup) = read {
            held = leases.take(&repository, backup).await.unwrap();
        }
        repository.census("a").await.unwrap().record(&self.existing()).await.unwrap();
        let options = PruneOptions::keeping("last:1").unwrap();
        let pruner = self.root.process(Fault::Kill, self.random.random_range(1..200));
        let pruning = pruner.open().await;
        for directory in repository.volumes().await.unwrap() {
            let _ = pruning.prune(directory, &options, &pruner.progress).await;
        }
        drop(held);
        leases.end().await;

        let (backups, mut deletions) = (self.backups().await, Deletions::new(&repository));
        for id in self.kept.iter().chain(self.last_words.values()).chain(read.map(|it| &it.id)) {
            assert!(backups.iter().any(|backup| backup.id == *id));
        }
        for backup in &backups {
            let volume = &self.volumes[backup.origin().unwrap().id.parse::<usize>().unwrap()];
            volume.world.restore(backup).await.unwrap();
            let directory = repository.directory_of(backup);
            let is_deleted = deletions.since(backup).await.unwrap().is_some();
            if volume.exists {
                assert!(!is_deleted);
            } else if self.last_words.contains_key(&directory) {
                let is_restored =
                    self.existing().iter().any(|it| it.restored_from == Some(directory));
                assert_eq!(is_deleted, !is_restored);
            }
        }
    }
}
