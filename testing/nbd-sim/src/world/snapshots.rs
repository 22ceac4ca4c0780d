//! A user who takes and deletes snapshots while clients write; `branches` has the other commands.
//!
//! Commands follow client requests at random, so each profile gets some, however long it runs. The
//! user does not wait for outcomes, and a retry can take effect twice. The ledger decides what each
//! committed command must do.

use bytes::Bytes;
use nbd_model::command::{GuardedDelete, SeenVolume};
use nbd_model::{
    Labels, NewSnapshot, ShardId, VolumeId, encode_create_snapshot,
    encode_delete_snapshot_when_unused,
};
use nbd_store::ShardReader;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::World;
use super::front::TaskKind;
use super::phases::Phase;
use crate::failure::FailureKind;
use crate::random::Draw;

/// The user sends nothing while this many commands wait at its front end.
const WAITING_MAX: usize = 4;

#[derive(Debug)]
pub(super) struct User {
    pub(super) rng: StdRng,
    /// Number of names that the user has given.
    names: u32,
    /// Each state in which the user has seen a spare volume.
    pub(super) seen: Vec<SeenVolume>,
}

impl User {
    pub(super) const fn new(rng: StdRng) -> Self {
        Self { rng, names: 0, seen: Vec::new() }
    }

    pub(super) fn next_name(&mut self, prefix: &str) -> String {
        self.names += 1;
        format!("{prefix}-{}", self.names)
    }
}

impl World {
    /// Called after each client request.
    pub(super) fn maybe_send_command(&mut self) {
        let Some(profile) = self.profile.snapshots else { return };
        // Each flatten that ends restarts a resync's pass, so a stream of them could starve it.
        if profile.branches && self.phase == Phase::Busy {
            self.maybe_continue_flatten();
        }
        if !self.user.rng.chance(profile.commands_ppm) || self.is_user_waiting() {
            return;
        }
        let shard = self.draw_shard();
        let Some(level) = self.level_of(shard) else { return };
        if level < self.profile.last_level() {
            if self.workload.left <= self.profile.operations / 2 {
                self.raise_level(shard);
            }
            return;
        }
        if profile.renames && self.user.rng.random() {
            self.change_spare(shard);
            return;
        }
        let is_full = self.ledger.snapshots(shard).len() >= profile.snapshots_max;
        match self.user.rng.random_range(0..if profile.branches { 18 } else { 10 }) {
            0..8 if profile.only_flattens => self.clone_or_delete(shard),
            _ if profile.only_flattens => self.begin_flatten(shard),
            0..7 if !is_full => self.take_snapshot(shard),
            0..10 => self.delete_snapshot(shard),
            10..13 => self.clone_or_delete(shard),
            13..15 => self.roll_back(shard, !is_full),
            _ => self.begin_flatten(shard),
        };
    }

    pub(super) fn is_user_waiting(&self) -> bool {
        self.fronts[self.profile.nodes].tasks.len() >= WAITING_MAX
    }

    pub(super) fn draw_shard(&mut self) -> ShardId {
        ShardId(self.user.rng.random_range(0..self.profile.shards))
    }

    pub(super) fn draw_snapshot(&mut self, shard: ShardId) -> Option<VolumeId> {
        self.ledger.snapshots(shard).choose(&mut self.user.rng).copied()
    }

    /// Sends a command until it has an outcome, and counts a success as `what`.
    pub(super) fn submit(&mut self, shard: ShardId, command: Bytes, what: &'static str) {
        self.add_task(self.profile.nodes, shard, command, TaskKind::OfUser(what));
    }

    /// Takes a snapshot of one volume, or sometimes of all volumes of the shard.
    fn take_snapshot(&mut self, shard: ShardId) -> Option<()> {
        let mut volumes = Vec::from_iter(self.ledger.volumes(shard).into_keys());
        let one = *volumes.choose(&mut self.user.rng)?;
        if self.user.rng.chance(850_000) {
            volumes = vec![one];
        }
        self.snapshot_volumes(&volumes);
        Some(())
    }

    pub(super) fn snapshot_volumes(&mut self, volumes: &[VolumeId]) {
        let (name, labels) = (&self.user.next_name("snapshot"), &Labels::new());
        let new = NewSnapshot { volumes, name, labels, key: None, now_ms: 1 };
        let command = encode_create_snapshot(&new).expect("the request is valid");
        self.submit(volumes[0].creator(), command, "snapshots taken");
    }

    pub(super) fn delete_snapshot(&mut self, shard: ShardId) -> Option<()> {
        let (snapshot, force) = (self.draw_snapshot(shard)?, self.user.rng.chance(800_000));
        self.submit(
            shard,
            encode_delete_snapshot_when_unused(snapshot, force),
            "snapshots deleted",
        );
        Some(())
    }

    /// Requests the deletion of each volume with its snapshots. Returns whether any exists.
    pub(super) fn delete_all(&mut self, shard: ShardId) -> bool {
        let volumes = self.ledger.volumes(shard);
        for &id in volumes.keys() {
            let command = self.deletion_of(id);
            self.submit(shard, command, "final deletions");
        }
        let kept = self.kept(shard);
        for SeenVolume { id, name_id, .. } in &kept {
            self.submit(shard, GuardedDelete::purge(*id, *name_id).encode(), "final deletions");
        }
        !volumes.is_empty() || !kept.is_empty()
    }

    /// Checks that a replica has exactly the committed snapshots.
    pub(super) fn check_snapshot_list(
        &self,
        node: usize,
        reader: &ShardReader,
    ) -> Result<(), FailureKind> {
        let expected = self.ledger.snapshots(reader.shard());
        let found = reader.volumes().into_iter().flat_map(|volume| reader.snapshots_of(volume.id));
        let mut found: Vec<VolumeId> = found.map(|snapshot| snapshot.id).collect();
        found.sort_unstable();
        if found == expected {
            Ok(())
        } else {
            Err(FailureKind::SnapshotsDiffer { node, expected, found })
        }
    }
}
