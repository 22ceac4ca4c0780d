//! The user's clones, rollbacks and flattens; see `snapshots`.

use nbd_model::limits::{CHAIN_BRANCHES_MAX, to_usize};
use nbd_model::{
    Labels, NewClone, Rollback, ShardId, VolumeId, encode_clone_volume, encode_copy_inherited,
    encode_flatten_volume, encode_rollback_volume,
};
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::{Volume, World};
use crate::history::Value;
use crate::random::Draw;

/// With this many clones, the user deletes one before creating another.
const CLONES_MAX: usize = 3;

/// The user restores only from earlier generations. The ledger does not know the limit on the
/// ancestors of a volume, so no command may reach it.
const GENERATIONS_MAX: usize = CHAIN_BRANCHES_MAX / 2;

/// Probability that a step of a running flatten follows a request, in parts per million.
const FLATTEN_STEP_PPM: u32 = 300_000;

impl World {
    /// Clones a snapshot or a volume, or deletes a clone.
    pub(super) fn clone_or_delete(&mut self, shard: ShardId) -> Option<()> {
        let clones = self.clones();
        if clones.len() > self.user.rng.random_range(0..CLONES_MAX) {
            let clone = *clones.choose(&mut self.user.rng)?;
            return self.volumes[clone].is_idle().then(|| self.delete(clone));
        }
        let (source, name) = (self.draw_source(shard)?, self.user.next_name("clone"));
        self.create_clone(source, &name);
        Some(())
    }

    pub(super) fn draw_source(&mut self, shard: ShardId) -> Option<VolumeId> {
        let mut sources = self.ledger.snapshots(shard);
        sources.extend(self.ledger.volumes(shard).into_keys());
        sources.retain(|id| self.ledger.generation(*id) < GENERATIONS_MAX);
        sources.choose(&mut self.user.rng).copied()
    }

    pub(super) fn create_clone(&mut self, source: VolumeId, name: &str) {
        let (description, labels, needs_redirect) = ("", &Labels::new(), false);
        let new = NewClone {
            source,
            source_name: "",
            name,
            description,
            labels,
            key: None,
            now_ms: 1,
            needs_redirect,
        };
        let command = encode_clone_volume(&new).expect("the request is valid");
        self.submit(source.creator(), command, "clones created");
    }

    /// Rolls a volume back. With `may_keep`, a new snapshot sometimes keeps the current content.
    pub(super) fn roll_back(&mut self, shard: ShardId, may_keep: bool) -> Option<()> {
        let snapshot = self.draw_snapshot(shard)?;
        let volume = self.ledger.volume_of(snapshot)?;
        // The history cannot record a rollback of a volume whose id the world has yet to learn.
        let is_known = self.volumes.iter().any(|known| known.id == Some(volume));
        if !is_known || self.ledger.generation(snapshot) >= GENERATIONS_MAX {
            return None;
        }
        let name = self.user.next_name("before-rollback");
        let keep_as = (may_keep && self.user.rng.random()).then_some(&*name);
        let force = self.user.rng.chance(900_000);
        let rollback = Rollback { volume, snapshot, keep_as, force, key: None, now_ms: 1 };
        let command = encode_rollback_volume(&rollback).expect("the request is valid");
        self.submit(shard, command, "rollbacks");
        Some(())
    }

    pub(super) fn begin_flatten(&mut self, shard: ShardId) -> Option<()> {
        let mut volumes = self.reader(self.leader_of(shard)?, shard)?.volumes();
        volumes.retain(|volume| volume.parent.is_some() && volume.flatten_next.is_none());
        let volume = volumes.choose(&mut self.user.rng)?.id;
        self.submit(shard, encode_flatten_volume(volume), "flattens begun");
        Some(())
    }

    /// Sends the step that the leader plans for a running flatten. The plan may be outdated when it
    /// reaches the log.
    pub(super) fn maybe_continue_flatten(&mut self) -> Option<()> {
        if !self.user.rng.chance(FLATTEN_STEP_PPM) || self.is_user_waiting() {
            return None;
        }
        let shard = self.draw_shard();
        let reader = self.reader(self.leader_of(shard)?, shard)?;
        let volume = reader.flattening().choose(&mut self.user.rng)?.id;
        let slots_max = 1 << self.user.rng.random_range(0..5);
        let step = reader.stored().next_flatten_step(volume, slots_max).ok()??;
        self.submit(shard, encode_copy_inherited(&step), "steps of flattens");
        Some(())
    }

    /// The indexes of the existing clones among the volumes.
    pub(super) fn clones(&self) -> Vec<usize> {
        let is_clone = |at: &usize| self.volumes[*at].is_clone && !self.volumes[*at].deleted;
        (0..self.volumes.len()).filter(is_clone).collect()
    }

    /// Tells the client history of a new clone or a rollback. A small volume then grows.
    pub(super) fn on_restored(&mut self, id: VolumeId, mut content: Vec<Value>) {
        let known = self.volumes.iter().position(|volume| volume.id == Some(id));
        let volume = known.unwrap_or_else(|| {
            let clone = Volume::new(id.creator(), String::new());
            self.volumes.push(Volume { id: Some(id), is_clone: true, ..clone });
            self.volumes.len() - 1
        });
        let sectors = to_usize(self.profile.sectors);
        if content.len() < sectors {
            content.resize(sectors, Value::ZERO);
            self.volumes[volume].resized = true;
            if self.volumes[volume].is_idle() {
                self.grow(volume);
            }
        }
        self.history.restored(volume, &content);
    }
}
