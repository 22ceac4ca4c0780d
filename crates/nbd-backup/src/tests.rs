//! Tests of whole operations on the store and the volume in memory.

mod backups;
mod costs;
mod damage;
mod format;
mod groups;
mod identity;
mod locks;
mod model;
mod prunes;
mod retention;

use crate::testing::{CHUNK, PAGE, SECTION, World, noise};

/// Two sections with two backups that share packs and pages, and with changes since then.
async fn small_history() -> World {
    let world = World::new(SECTION + CHUNK + 512).await;
    let offsets = [0, 2 * CHUNK, 4 * CHUNK, PAGE, 2 * PAGE, SECTION + CHUNK];
    for (seed, changed) in (0..).zip([&offsets[..], &[0, SECTION + CHUNK], &[0, PAGE, SECTION]]) {
        if seed > 0 {
            world.backup().await.unwrap();
        }
        for offset in changed {
            world.volume.write(*offset, &noise(offset + seed, 500));
        }
    }
    world
}

/// Asserts that a backup and a prune succeed, and leave nothing but that backup and its base.
async fn assert_recovers(world: &World) {
    world.store.pass_minutes(30);
    let backup = world.backup().await.unwrap().backup;
    world.prune("hourly:1").await.unwrap();
    world.restore(&backup).await.unwrap();
    let sizes = world.data_packs().into_iter().map(|path| world.store.content(&path).len() as u64);
    assert_eq!(sizes.sum::<u64>(), backup.stored_bytes);
    assert_eq!(world.store.paths("/backups/").len(), 1);
    assert_eq!(world.store.paths("/locks/"), [""; 0]);
    assert_eq!(world.volume.snapshot_list(), [backup.snapshot]);
}
