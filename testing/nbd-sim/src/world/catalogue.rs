//! Resizes and deletes volumes while clients use them.
//!
//! The ledger reports each change when a serving leader has applied its entry, because clients see
//! the change from then on. A command that is sent again can arrive late and shrink a volume once
//! more; the end of the run restores the size.

use bytes::Bytes;
use nbd_model::{
    FormatLevel, Labels, NewVolume, VolumeId, encode_delete_volume,
    encode_delete_volume_when_unused, encode_new_volume, encode_resize_volume,
};
use rand::RngExt;

use super::front::TaskKind;
use super::{Volume, World};
use crate::history::SECTOR_BYTES;
use crate::ledger::VolumeChange;
use crate::profile::FaultKind;
use crate::random::Draw;

/// Sectors of the smallest volume.
const SECTORS_MIN: u64 = 8;

impl Volume {
    pub(super) const fn new(shard: nbd_model::ShardId, name: String) -> Self {
        let (busy, resized, deleted) = (false, false, false);
        Self { shard, name, id: None, busy, resized, deleted, is_clone: false, successor: None }
    }

    pub(super) const fn is_idle(&self) -> bool {
        self.id.is_some() && !self.busy && !self.deleted
    }
}

impl World {
    fn draw_volume(&mut self) -> Option<usize> {
        let idle: Vec<usize> =
            (0..self.volumes.len()).filter(|at| self.volumes[*at].is_idle()).collect();
        let at = self.nemesis.rng.random_range(0..idle.len().max(1));
        idle.get(at).copied()
    }

    /// Shrinks a random volume. The volume grows back once the shrink has completed.
    pub(super) fn resize_one(&mut self) {
        let Some(volume) = self.draw_volume() else { return };
        self.record_fault(FaultKind::Resize, 0);
        let size = self.profile.sectors;
        let rng = &mut self.nemesis.rng;
        let sectors = if rng.chance(500_000) {
            size - rng.random_range(1..=(size - SECTORS_MIN).clamp(1, 40))
        } else {
            rng.random_range(SECTORS_MIN..=size)
        };
        self.volumes[volume].resized = true;
        self.resize(volume, sectors.max(SECTORS_MIN), TaskKind::Shrink(volume));
    }

    pub(super) fn grow(&mut self, volume: usize) {
        self.resize(volume, self.profile.sectors, TaskKind::Grow(volume));
    }

    fn resize(&mut self, volume: usize, sectors: u64, kind: TaskKind) {
        let at = &mut self.volumes[volume];
        let Some(id) = at.id else { return };
        at.busy = true;
        let command = encode_resize_volume(id, None, sectors * SECTOR_BYTES, true, 0);
        let (shard, front) = (at.shard, self.profile.nodes);
        self.add_task(front, shard, command, kind);
    }

    /// Deletes a random volume by force. The volume is recreated once the deletion has completed.
    pub(super) fn recreate_one(&mut self) {
        let Some(volume) = self.draw_volume() else { return };
        self.record_fault(FaultKind::Recreate, 0);
        self.delete(volume);
    }

    /// Deletes a volume by force, with its snapshots.
    pub(super) fn delete(&mut self, volume: usize) {
        let at = &mut self.volumes[volume];
        let Some(id) = at.id else { return };
        at.busy = true;
        let (front, command) = (self.profile.nodes, self.deletion_of(id));
        self.add_task(front, id.creator(), command, TaskKind::DeleteVolume(volume));
    }

    /// The most forceful command that the shard's level has for deleting a volume.
    pub(super) fn deletion_of(&self, id: VolumeId) -> Bytes {
        if self.level_of(id.creator()) >= Some(FormatLevel::SNAPSHOTS) {
            encode_delete_volume_when_unused(id, true)
        } else {
            encode_delete_volume(id, true)
        }
    }

    /// Creates a new volume with the name of a deleted one, unless that was a clone.
    pub(super) fn create_successor(&mut self, volume: usize) {
        if self.volumes[volume].is_clone {
            return;
        }
        let (new, at) = (self.volumes.len(), &mut self.volumes[volume]);
        (at.busy, at.successor) = (false, Some(new));
        let mut successor = Volume::new(at.shard, at.name.clone());
        successor.busy = true;
        let (shard, front) = (at.shard, self.profile.nodes);
        let (labels, size) = (Labels::new(), self.profile.sectors * SECTOR_BYTES);
        let key = Some(u128::from(self.workload.number()) + 1);
        let name = &successor.name;
        let new_volume = NewVolume { name, size, description: "", labels: &labels, key, now_ms: 1 };
        let Ok(command) = encode_new_volume(&new_volume) else {
            unreachable!("the names of the world's volumes are short")
        };
        self.volumes.push(successor);
        self.add_task(front, shard, command, TaskKind::CreateVolume(new));
    }

    /// Copies the ledger's volume changes into the client history.
    pub(super) fn volumes_changed(&mut self) {
        for change in self.ledger.take_changes() {
            let id = match &change {
                VolumeChange::Trimmed { session, seq, sectors } => {
                    if let Some(trim) = self.trims.remove(&(*session, *seq)) {
                        self.history.trimmed(trim, sectors.clone());
                    }
                    continue;
                }
                VolumeChange::Restored { volume, content } => {
                    self.on_restored(*volume, content.clone());
                    continue;
                }
                VolumeChange::Shrunk { volume, .. } | VolumeChange::Deleted(volume) => *volume,
            };
            let Some(volume) = self.volumes.iter().position(|volume| volume.id == Some(id)) else {
                continue;
            };
            match change {
                VolumeChange::Shrunk { sectors, .. } => {
                    self.count("volumes shrunk");
                    self.history.shrunk(volume, sectors);
                }
                VolumeChange::Trimmed { .. } | VolumeChange::Restored { .. } => {}
                VolumeChange::Deleted(_) => {
                    self.count("volumes deleted");
                    self.volumes[volume].deleted = true;
                    self.history.deleted(volume);
                }
            }
        }
    }

    /// Fails the in-flight requests of a client whose volume was deleted, and moves the client to
    /// the recreated volume.
    pub(super) fn leave_deleted(&mut self, client: usize) {
        self.close_attachment(client);
        let at = &mut self.clients[client];
        at.generation += 1;
        at.outstanding.clear();
        if let Some(mut link) = at.link.take() {
            let failed = link.session.abandon().len() as u64;
            *self.counts.entry("requests failed by volume deletion").or_default() += failed;
        }
        let at = &mut self.clients[client];
        while let Some(next) = self.volumes[at.volume].successor {
            at.volume = next;
        }
        self.schedule_reconnect(client);
    }

    pub(super) fn is_on_deleted(&self, client: usize) -> bool {
        let at = &self.clients[client];
        at.snapshot.is_none() && self.volumes[at.volume].deleted
    }

    /// Starts growing each shrunk volume. Returns whether all volumes already have their full size.
    pub(super) fn restore_sizes(&mut self) -> bool {
        let mut restored = true;
        for volume in 0..self.volumes.len() {
            let at = &self.volumes[volume];
            let Some(id) = at.id.filter(|_| !at.deleted) else { continue };
            let sectors = self.ledger.volumes(at.shard).get(&id).map(|(_, sectors)| *sectors);
            if sectors.is_some_and(|sectors| sectors != self.profile.sectors) {
                restored = false;
                if !at.busy {
                    self.grow(volume);
                }
            }
        }
        restored
    }
}
