//! Bounds on requests, transferred bytes and stored bytes.

use futures_util::future::join_all;
use nbd_model::limits::{VOLUME_BYTES_MAX, to_usize};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::small_history;
use crate::Error;
use crate::testing::{CHUNK, MIB, PAGE, SECTION, World, noise};

#[tokio::test]
async fn a_thousand_scattered_writes_cost_few_requests_and_bytes() {
    // Only the chunks that change hold random data. The others would only make the test slow.
    let world = World::new(8 << 30).await;
    let offsets = || (0..1000).map(|number| number * 131 * CHUNK);
    offsets().for_each(|offset| world.volume.write(offset, b"old"));
    world.backup().await.unwrap();
    let chunk = noise(0, to_usize(CHUNK));
    offsets().for_each(|offset| world.volume.write(offset, &chunk));
    world.store.take_counts();
    let report = world.backup().await.unwrap();
    let counts = world.store.take_counts();
    println!("backup: {counts:?}");
    assert!(counts.requests <= 40 && counts.sent <= 70 * MIB && report.read_bytes <= 70 * MIB);

    world.restore(&report.backup).await.unwrap();
    let counts = world.store.take_counts();
    println!("restore: {counts:?}");
    assert!(counts.requests <= 25 && counts.received <= report.backup.stored_bytes + 4096);
}

#[tokio::test]
async fn the_hundredth_backup_is_about_as_cheap_as_a_fresh_one() {
    for writes in [2, 20] {
        let world = World::new(32 * PAGE).await;
        let mut random = StdRng::seed_from_u64(writes);
        let write = |number: u64, seed| world.volume.write(number * PAGE / 4, &noise(seed, 2000));
        (0..128).for_each(|number| write(number, 0));
        let fresh = world.backup().await.unwrap().backup.stored_bytes;
        let mut worst = 0;
        for seed in 1..100 {
            (0..writes).for_each(|_| write(random.random_range(0..128), seed));
            worst = worst.max(world.backup().await.unwrap().backup.stored_bytes);
        }
        world.backup().await.unwrap();
        world.store.take_counts();
        let unchanged = world.backup().await.unwrap();
        let requests = world.store.take_counts().requests;
        world.prune("hourly:1").await.unwrap();
        let packs = world.data_packs().len();
        println!("{worst} against {fresh} bytes, {packs} packs, {requests} requests");
        assert!(worst * 10 <= fresh * 22 && packs <= 20);
        assert!(requests <= 15 && unchanged.uploaded_bytes == 0);
        world.restore_all().await;
    }
}

#[tokio::test]
async fn the_largest_volume_has_a_small_manifest_and_short_listings() {
    let world = World::new(VOLUME_BYTES_MAX).await;
    (1..=256).for_each(|section| world.volume.write(section * SECTION - 4, b"last"));
    world.backup().await.unwrap();
    world.volume.write(0, b"first");
    assert_eq!(world.backup().await.unwrap().read_bytes, CHUNK);
    world.prune("hourly:1").await.unwrap();
    assert_eq!(world.check(1.0).await.damage, []);
    world.restore_all().await;
    assert!(world.store.content(&world.store.paths("/backups/")[0]).len() < 16 << 10);
    assert!(world.store.take_counts().listed_max <= 4);
}

#[tokio::test]
async fn sequential_reads_share_requests_and_random_reads_fetch_one_chunk() {
    let world = World::new(48 * MIB).await;
    // Neighbouring chunks come from different backups.
    for round in 0..4 {
        let chunk = noise(round, to_usize(CHUNK));
        (0..192).for_each(|number| world.volume.write((4 * number + round) * CHUNK, &chunk));
        world.backup().await.unwrap();
    }
    let backup = world.backups().await.pop().unwrap();
    let image = world.volume.image(&backup.snapshot);
    for (eager, len, requests_max) in [(true, MIB, 25), (false, 2 * CHUNK, 50)] {
        let reader = world.open().await.reader(&backup);
        let reader = if eager { reader.sequential() } else { reader };
        let read = async |offset| {
            let data = reader.read(offset, vec![0; to_usize(len)]).await.unwrap();
            assert!(data == image.read(offset, data.len()));
        };
        world.store.take_counts();
        for start in (0..48 * MIB).step_by(to_usize(16 * len)) {
            join_all((0..16).map(|number| read(start + (number ^ 1) * len))).await;
        }
        let counts = world.store.take_counts();
        println!("eager {eager}: {counts:?}");
        assert!(counts.requests <= requests_max && counts.received < 49 * MIB);
    }

    let reader = world.open().await.reader(&backup);
    world.store.take_counts();
    for offset in (0..50).map(|number| number * 331 % 768 * CHUNK + 100) {
        for data in join_all([(); 3].map(|()| reader.read(offset, vec![0; 4096]))).await {
            assert!(data.unwrap() == image.read(offset, 4096));
        }
    }
    let counts = world.store.take_counts();
    assert!(counts.requests == 52 && counts.received < 51 * CHUNK, "{counts:?}");
    for offset in [48 * MIB, u64::MAX] {
        assert!(matches!(reader.read(offset, vec![0]).await, Err(Error::Invalid(_))));
    }
}

#[tokio::test]
async fn reading_a_repository_writes_nothing() {
    let world = small_history().await;
    world.store.take_counts();
    let repository = world.open().await;
    assert_eq!(repository.volumes().await.unwrap(), [world.id]);
    for backup in world.restore_all().await {
        let found = repository.find(world.id, Some(backup.snapshot.created)).await.unwrap();
        assert_eq!(found.unwrap().id, backup.id);
    }
    assert_eq!(world.check(1.0).await.backups, 2);
    assert_eq!(world.store.take_counts().writes, 0);
}

#[tokio::test]
async fn a_check_reads_each_chunk_of_a_long_history_once() {
    let world = World::new(100 * CHUNK).await;
    (0..100).for_each(|number| world.volume.write(number * CHUNK, &noise(number, 8000)));
    let (mut known, mut chunk_bytes) = (Vec::new(), 0);
    for round in 0..50 {
        world.volume.write(round * 37 % 100 * CHUNK, &noise(100 + round, 8000));
        world.backup().await.unwrap();
        // The larger of the two new packs has the chunks.
        let packs = world.data_packs();
        let new = packs.iter().find(|pack| !known.contains(*pack)).unwrap();
        chunk_bytes += world.store.content(new).len() as u64;
        known = packs;
    }
    let report = world.check(1.0).await;
    assert_eq!((report.read_bytes, report.damage), (chunk_bytes, vec![]));
}
