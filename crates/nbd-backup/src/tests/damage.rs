//! Objects that are unreadable, flipped, cut, swapped or missing.

use super::small_history;
use crate::testing::{CHUNK, Fault, MIB, PAGE, World, noise};
use crate::{Downloads, Error, FullReason, Progress};

const DAMAGE: [fn(&World, &str); 6] = [
    |world, path| world.store.break_sector(path, 0),
    |world, path| world.store.flip(path, 0),
    |world, path| world.store.flip(path, world.store.content(path).len() - 1),
    |world, path| {
        let content = world.store.content(path);
        world.store.replace(path, content.slice(..content.len() - 1));
    },
    |world, path| {
        let mut siblings = world.store.paths(path.rsplit_once('/').unwrap().0).into_iter();
        world.store.replace(path, world.store.content(&siblings.find(|it| it != path).unwrap()));
    },
    |world, path| world.store.remove(path),
];

#[tokio::test]
async fn any_damaged_pack_fails_restores_and_checks_and_the_next_backup_avoids_it() {
    let start = small_history().await;
    assert_eq!(start.check(1.0).await.damage, []);
    for path in start.data_packs() {
        for damage in DAMAGE {
            let world = start.fork();
            damage(&world, &path);
            let check = world.check(1.0).await;
            assert_eq!(check.damage.iter().map(|it| &it.path).collect::<Vec<_>>(), [&path]);
            let mut failures = 0;
            for backup in world.backups().await {
                if let Err(error) = world.restore(&backup).await {
                    assert!(matches!(error, Error::Damaged(damage) if damage.path == path));
                    assert!(check.broken.contains(&backup.id));
                    failures += 1;
                }
            }
            assert!(failures > 0);
            super::assert_recovers(&world).await;
            assert_eq!(world.store.paths(&path), [""; 0]);
        }
    }
}

#[tokio::test]
async fn a_backup_notices_a_damaged_map_or_a_lost_pack_without_a_check() {
    let start = World::new(2 * PAGE).await;
    start.volume.write(PAGE - 4096, &noise(0, 8192));
    start.backup().await.unwrap();
    let [chunks, map] = start.data_packs().try_into().unwrap();
    for (path, kinds) in [(chunks, &DAMAGE[3..]), (map, &DAMAGE[..])] {
        for damage in kinds {
            let world = start.fork();
            damage(&world, &path);
            let report = world.backup().await.unwrap();
            assert!(report.warnings[0].contains(&path));
            world.restore(&report.backup).await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_damaged_manifest_is_not_passed_over_for_an_older_one() {
    let start = small_history().await;
    let path = start.store.paths("/backups/").pop().unwrap();
    for damage in &DAMAGE[..5] {
        let world = start.fork();
        damage(&world, &path);
        let repository = world.open().await;
        assert!(matches!(repository.find(world.id, None).await, Err(Error::Damaged(_))));
        let listing = repository.list(world.id).await.unwrap();
        assert_eq!((listing.backups.len(), &listing.damaged[0].path), (1, &path));
        assert_eq!(world.check(0.0).await.damage, listing.damaged);
        assert_eq!(world.backup().await.unwrap().full, Some(FullReason::BaseDamaged));
        assert_eq!(world.restore_all().await.len(), 2);
    }
}

#[tokio::test]
async fn only_damaged_chunks_become_zeroes_and_an_outage_is_no_damage() {
    let world = World::new(MIB).await;
    let mut data = noise(0, 4 << 16);
    world.volume.write(0, &data);
    let backup = world.backup().await.unwrap().backup;
    let pack = &world.data_packs()[0];
    world.store.flip(pack, 70_000);
    world.store.break_sector(pack, 140_000);
    data[1 << 16..3 << 16].fill(0);
    // The requests are for the index, the page and the chunks.
    for at in 1..=3 {
        let reader = world.process(Fault::Fail, at).open().await.reader(&backup);
        let read = || reader.read_or_zero(5, vec![1; data.len() - 5]);
        assert!(matches!(read().await, Err(Error::Store(_))));
        let (buffer, ranges) = read().await.unwrap();
        assert!(buffer == data[5..]);
        assert_eq!((ranges.len(), &ranges[0]), (1, &(CHUNK..3 * CHUNK)));
    }
}

#[tokio::test]
async fn a_mark_lasts_until_the_pack_is_repaired() {
    let world = small_history().await;
    let pack = &world.data_packs()[0];
    world.store.flip(pack, 0);
    for (read_share, found) in [(0.0, 0), (1.0, 1), (0.0, 1)] {
        assert_eq!(world.check(read_share).await.damage.len(), found);
    }
    world.store.flip(pack, 0);
    assert_eq!(world.check(0.0).await.damage, []);
    assert_eq!(world.store.paths(".damaged"), [""; 0]);
}

#[tokio::test]
async fn a_reader_marks_damage_for_the_next_backup() {
    let world = World::new(MIB).await;
    world.volume.write(0, &noise(0, 4 << 16));
    let backup = world.backup().await.unwrap().backup;
    world.store.flip(&world.data_packs()[0], 70_000);
    world.restore(&backup).await.unwrap_err();
    world.restore(&world.backup().await.unwrap().backup).await.unwrap();
}

#[tokio::test]
async fn backups_read_back_each_pack_within_a_month() {
    for (backups, minutes) in [(30, 24 * 60), (5, 7 * 24 * 60), (1, 90 * 24 * 60)] {
        let mut world = World::new(MIB).await;
        world.options.read_back = true;
        world.volume.write(0, &noise(0, 4 << 16));
        world.backup().await.unwrap();
        world.store.flip(&world.data_packs()[0], 70_000);
        let mut warnings = Vec::new();
        for _ in 0..backups {
            world.store.pass_minutes(minutes);
            warnings.extend(world.backup().await.unwrap().warnings);
        }
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        world.restore(&world.backups().await.pop().unwrap()).await.unwrap();
    }
}

#[tokio::test]
async fn the_maps_show_where_two_backups_differ() {
    let world = World::new(2 * PAGE).await;
    world.volume.write(0, &noise(0, 16 << 16));
    world.volume.write(PAGE + 9 * CHUNK, b"cut off");
    let old = world.backup().await.unwrap().backup;
    let old_packs = world.data_packs();
    world.volume.write(CHUNK, &vec![0; 1 << 16]);
    world.volume.write(2 * CHUNK + 5, b"changed");
    world.volume.write(PAGE, b"new");
    world.volume.resize(PAGE + 512);
    let new = world.backup().await.unwrap().backup;
    let compare = async |one, other| {
        let repository = world.open().await;
        repository.reader(one).differences(&repository.reader(other)).await.unwrap()
    };
    world.store.take_counts();
    assert_eq!(compare(&new, &old).await, [CHUNK..3 * CHUNK, PAGE..PAGE + 512]);
    assert!(world.store.take_counts().received < 4096);
    let cut_off = PAGE + 9 * CHUNK..PAGE + 10 * CHUNK;
    assert_eq!(compare(&old, &new).await, [CHUNK..3 * CHUNK, PAGE..PAGE + CHUNK, cut_off]);
    world.store.remove(&old_packs[1]);
    assert!(compare(&new, &old).await.into_iter().eq(Some(0..PAGE + 512)));
}

#[tokio::test]
async fn a_read_back_and_a_prune_show_downloads_while_their_bytes_stand_still() {
    let mut world = World::new(MIB).await;
    world.volume.write(0, b"data");
    world.backup().await.unwrap();
    world.store.pass_minutes(30 * 24 * 60);
    (world.options.read_back, world.progress) = (true, Progress::default());
    let [backup, prune] = [(); 2].map(|()| Downloads::default());
    backup.observe(world.backup()).await.unwrap();
    prune.observe(world.prune("hourly:9")).await.unwrap();
    // The backup reads a manifest, the index, a page and a chunk. The prune reads two manifests.
    assert_eq!((backup.count(), prune.count(), world.progress.bytes()), (4, 3, (0, 0)));
}
