//! The user's renames, undeletes and purges; see `snapshots`.
//!
//! Spare volumes compete for a few names. The user often acts on an outdated view of them, as a
//! late request does.

use nbd_model::ShardId;
use nbd_model::command::{GuardedDelete, NameVolume, SeenVolume};
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::World;
use crate::ledger::SPARE_PREFIX;
use crate::random::Draw;

const NAMES: u32 = 3;

/// The user creates no further spare volume while a shard has this many.
const SPARES_MAX: usize = 2;

impl World {
    pub(super) fn change_spare(&mut self, shard: ShardId) -> Option<()> {
        let name = &format!("{SPARE_PREFIX}{}", self.user.rng.random_range(0..NAMES));
        let spares = self.ledger.spares(shard);
        if spares.len() <= self.user.rng.random_range(0..SPARES_MAX) {
            let source = self.draw_source(shard)?;
            self.create_clone(source, name);
            return Some(());
        }
        let volume = *spares.choose(&mut self.user.rng)?;
        self.user.seen.push(volume);
        let outdated = *self.user.seen.choose(&mut self.user.rng)?;
        let volume = if self.user.rng.chance(300_000) { outdated } else { volume };
        let naming = NameVolume { volume, name, needs_redirect: false, now_ms: 1 };
        let naming = naming.encode().expect("the name is valid");
        let purge = GuardedDelete::purge(volume.id, volume.name_id);
        let (command, what) = match (self.user.rng.random_range(0..6), volume.is_deleted) {
            (0, _) => {
                self.snapshot_volumes(&[volume.id]);
                return Some(());
            }
            (1 | 2, false) => (naming, "volumes renamed"),
            (_, false) => {
                let delete = GuardedDelete { volume, keep_until_ms: u64::MAX, ..purge };
                (delete.encode(), "deleted volumes kept")
            }
            (1 | 2, true) => (purge.encode(), "volumes purged"),
            (_, true) => (naming, "volumes undeleted"),
        };
        self.submit(volume.id.creator(), command, what);
        Some(())
    }

    /// The deleted volumes that a shard must still have, oldest first.
    pub(super) fn kept(&self, shard: ShardId) -> Vec<SeenVolume> {
        self.ledger.spares(shard).into_iter().filter(|volume| volume.is_deleted).collect()
    }
}
