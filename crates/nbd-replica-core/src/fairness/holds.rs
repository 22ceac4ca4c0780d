//! The volumes whose mutations wait for a cut, which snapshots several volumes at one instant.
//!
//! A hold only makes it likely that the cut succeeds. The log decides whether a volume has changed.
//! So a hold lives in the leader's memory, and may end at any time.

use std::collections::BTreeMap;

use nbd_model::{CutId, ShardId, VolumeId};

/// `T` is a waiting mutation.
#[derive(Debug)]
pub(super) struct Holds<T> {
    volumes: BTreeMap<(ShardId, VolumeId), (CutId, Vec<T>)>,
}

impl<T> Default for Holds<T> {
    fn default() -> Self {
        Self { volumes: BTreeMap::new() }
    }
}

impl<T> Holds<T> {
    /// Whether no other cut holds one of `volumes`.
    pub(super) fn may_hold(&self, shard: ShardId, volumes: &[VolumeId], cut: CutId) -> bool {
        let mut holds = volumes.iter().filter_map(|volume| self.volumes.get(&(shard, *volume)));
        holds.all(|(held_by, _)| *held_by == cut)
    }

    /// Holds a volume, whose mutations `waiting` have not been admitted yet.
    pub(super) fn begin(&mut self, shard: ShardId, volume: VolumeId, cut: CutId, waiting: Vec<T>) {
        self.volumes.entry((shard, volume)).or_insert_with(|| (cut, Vec::new())).1.extend(waiting);
    }

    /// The waiting mutations of a volume, oldest first. `None` unless the volume is held.
    pub(super) fn queue(&mut self, shard: ShardId, volume: VolumeId) -> Option<&mut Vec<T>> {
        self.volumes.get_mut(&(shard, volume)).map(|(_, queue)| queue)
    }

    /// Ends the holds of `cut`, and returns their mutations. Those of one volume keep their order.
    /// Returns `None` if the cut holds nothing.
    pub(super) fn end(&mut self, shard: ShardId, cut: CutId) -> Option<Vec<T>> {
        let mut released = None;
        self.volumes.retain(|(held_in, _), (held_by, queue)| {
            let ends = (*held_in, *held_by) == (shard, cut);
            if ends {
                released.get_or_insert_with(Vec::new).append(queue);
            }
            !ends
        });
        released
    }
}
