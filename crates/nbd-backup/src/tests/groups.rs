//! Backups of two volumes at one instant.

use std::pin::pin;
use std::time::Duration;

use async_trait::async_trait;

use crate::testing::{CHUNK, Fault, PAGE, World, noise};
use crate::{
    Backup, Error, GroupError, GroupSource, Member, PruneOptions, Snapshot, Source as _,
    SourceError, back_up_together,
};

struct Pair([World; 2]);

#[async_trait]
impl GroupSource for Pair {
    async fn take_snapshots(&self, name: &str) -> Result<(String, Vec<Snapshot>), SourceError> {
        let first = self.0[0].volume.take_snapshot(name).await?;
        Ok((name.to_owned(), vec![first, self.0[1].volume.take_snapshot(name).await?]))
    }
}

#[async_trait]
impl GroupSource for World {
    async fn take_snapshots(&self, name: &str) -> Result<(String, Vec<Snapshot>), SourceError> {
        Ok((name.to_owned(), vec![self.volume.take_snapshot(name).await?]))
    }
}

impl Pair {
    /// Has one group, and changes since then. The clock of the second volume is ahead.
    async fn new() -> Self {
        let mut db = World::new(PAGE + CHUNK).await;
        db.options.checkpoint_interval = Duration::ZERO;
        let mut log = db.with_new_volume(PAGE + CHUNK);
        (log.id, log.options.volume) = (db.open().await.volume_id("log"), "log".to_owned());
        log.volume.edit(|it| it.clock += Duration::from_secs(5));
        let pair = Self([db, log]);
        pair.backup().await.unwrap();
        for (seed, world) in (0..).zip(&pair.0) {
            world.volume.write(0, &noise(seed, 500));
            world.volume.write(PAGE, &noise(seed, 500));
        }
        pair
    }

    /// Another process, which meets `fault` at the request number `at` for one of the volumes.
    fn process(&self, member: usize, fault: Fault, at: usize) -> Self {
        Self([0, 1].map(|it| self.0[it].process(fault, if it == member { at } else { usize::MAX })))
    }

    async fn backup(&self) -> Result<Vec<Backup>, GroupError> {
        let repositories = [self.0[0].try_open().await?, self.0[1].try_open().await?];
        let members = [0, 1].map(|it| Member {
            repository: &repositories[it],
            source: &self.0[it].volume,
            options: &self.0[it].options,
        });
        let reports = back_up_together(&members, self, &self.0[0].progress).await?;
        Ok(reports.into_iter().map(|report| report.backup).collect())
    }

    /// Prunes both volumes. Returns the number of complete groups, all of which must restore.
    async fn keep_last(&self) -> usize {
        let mut left = Vec::new();
        for world in &self.0 {
            world.prune_with(PruneOptions::keeping("last:1").unwrap()).await.unwrap();
            left.push(Vec::from_iter(
                world.restore_all().await.into_iter().filter_map(|it| it.group),
            ));
        }
        left[0].iter().filter(|group| left[1].contains(group)).count()
    }
}

#[tokio::test]
async fn a_run_that_dies_at_any_request_costs_no_group_and_leaks_no_snapshot() {
    for member in [0, 1] {
        for at in 0.. {
            let pair = Pair::new().await;
            let killed = pair.process(member, Fault::Pause, at);
            if !killed.0[member].gate.run_to_fault(&mut pin!(killed.backup())).await {
                break;
            }
            pair.0[0].store.pass_minutes(30);
            assert_eq!(pair.keep_last().await, 1, "request {at} of {member}");
            let backups = pair.backup().await.unwrap();
            assert_eq!(pair.keep_last().await, 1);
            for (world, backup) in pair.0.iter().zip(backups) {
                assert_eq!(world.backups().await.len(), 1);
                assert_eq!(world.volume.snapshot_list(), [backup.snapshot]);
            }
        }
    }
}

#[tokio::test]
async fn one_locked_volume_prevents_all_snapshots() {
    let pair = Pair::new().await;
    let other = pair.0[1].process(Fault::Pause, 3);
    assert!(other.gate.run_to_fault(&mut pin!(other.backup())).await);
    let next_time = || pair.0[0].volume.edit(|it| it.clock);
    let before = next_time();
    let failed = pair.backup().await.unwrap_err();
    assert!(matches!(failed, GroupError { member: Some(1), error: Error::Locked { .. } }));
    assert_eq!(next_time(), before);
    assert_eq!(other.store.paths("/locks/").len(), 1);
}

#[tokio::test]
async fn a_single_backup_displaces_no_group_and_one_mark_keeps_a_whole_group() {
    let pair = Pair::new().await;
    let db = &pair.0[0];
    db.backup().await.unwrap();
    assert_eq!(pair.keep_last().await, 1);
    db.open().await.keep(db.id, db.backups().await[0].id).await.unwrap();
    pair.backup().await.unwrap();
    assert_eq!(pair.keep_last().await, 2);
}

#[tokio::test]
async fn the_time_of_any_member_finds_the_whole_group() {
    let pair = Pair::new().await;
    let backups = pair.backup().await.unwrap();
    let (log, time) = (&pair.0[1], backups[0].snapshot.created);
    let found = log.open().await.find(log.id, Some(time)).await.unwrap();
    assert_eq!(found.unwrap().id, backups[1].id);
}

#[tokio::test]
async fn only_a_group_with_all_its_volumes_displaces_a_group() {
    let pair = Pair::new().await;
    let db = &pair.0[0];
    let repository = db.open().await;
    let members = [Member { repository: &repository, source: &db.volume, options: &db.options }];
    for _ in 0..2 {
        back_up_together(&members, db, &db.progress).await.unwrap();
        assert_eq!(pair.keep_last().await, 1);
        assert_eq!(db.backups().await.len(), 2);
    }
    pair.backup().await.unwrap();
    assert_eq!(pair.keep_last().await, 1);
    assert_eq!(db.backups().await.len(), 1);
}

#[tokio::test]
async fn a_group_with_a_broken_backup_displaces_no_group_in_its_other_volumes() {
    let pair = Pair::new().await;
    pair.backup().await.unwrap();
    let [db, log] = &pair.0;
    for pack in db.store.paths(&format!("{}/packs/", db.id)) {
        db.store.remove(&pack);
    }
    let keep = PruneOptions::keeping("last:1").unwrap();
    db.prune_with(keep.clone()).await.unwrap_err();
    assert_eq!(log.prune_with(keep).await.unwrap().kept, 2);
}
