//! Random histories of writes, resizes, backups, faults and prunes.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::assert_recovers;
use crate::testing::{CHUNK, Fault, PAGE, SECTION, World, noise};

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
