//! Compares the volumes and snapshots of a replica with the ledger, whole.
//!
//! A replica must have the content of its applied index. The exception is a replica that has copied
//! chunks in a resync: these can be newer, until it has applied all entries that its source knew.

use nbd_model::limits::to_usize;
use nbd_model::{ShardId, VolumeId};
use nbd_store::ShardReader;

use super::{World, changes};
use crate::content;
use crate::failure::FailureKind;
use crate::history::{SECTOR_BYTES, Value};
use crate::profile::FaultKind;

impl World {
    /// Compares each volume and snapshot that must exist at the replica's applied index.
    pub(super) fn check_contents(&self, n: usize, reader: &ShardReader) -> Result<(), FailureKind> {
        let unreadable = |reason| FailureKind::Unreadable { node: n, reason };
        let mut contents = self.ledger.contents(reader.shard(), reader.applied());
        // A deleted volume is unreadable, so it is compared only once it is back.
        contents.retain(|(id, _)| {
            let volume = reader.volume_snapshot(*id).map_or(*id, |snapshot| snapshot.volume);
            reader.stored_volume(volume).is_none_or(|volume| !volume.is_deleted())
        });
        for (id, expected) in &contents {
            let mut bytes = vec![0; expected.len() * to_usize(SECTOR_BYTES)];
            self.read_or_fill_lost(reader, *id, 0, &mut bytes)
                .map_err(|error| unreadable(format!("cannot read {id}: {error}")))?;
            self.compare(n, *id, 0, &bytes, expected)?;
        }
        changes::check(n, reader, &contents)
    }

    /// Compares bytes that begin at the sector `first` with the whole content of `volume`.
    pub(super) fn compare(
        &self,
        node: usize,
        volume: VolumeId,
        first: u64,
        bytes: &[u8],
        expected: &[Value],
    ) -> Result<(), FailureKind> {
        let found = content::values(bytes, self.ledger.origin(volume), first)
            .map_err(|error| FailureKind::Unreadable { node, reason: error.to_string() })?;
        let pairs = found.into_iter().zip(expected[to_usize(first)..].iter().copied());
        match (first..).zip(pairs).find(|(_, (found, expected))| found != expected) {
            None => Ok(()),
            Some((sector, (found, expected))) => {
                Err(FailureKind::ReplicaDiffers { node, volume, sector, expected, found })
            }
        }
    }

    /// Like [`Self::check_contents`], while faults are active. Counts a clean check as `what`.
    pub(super) fn check_during_faults(&mut self, n: usize, shard: ShardId, what: &'static str) {
        let Some(reader) = self.reader(n, shard) else { return };
        let checked = self.check_contents(n, &reader);
        let may_fail =
            self.nodes[n].disk.crashed() || self.profile.faults.contains_key(&FaultKind::BitFlip);
        match checked {
            Ok(()) => self.count(what),
            Err(FailureKind::Unreadable { .. }) if may_fail => {}
            Err(kind) => self.fail(kind),
        }
    }

    /// Checks what a node has recovered, before later deletions can hide a wrong snapshot.
    pub(super) fn check_recovered(&mut self, n: usize, shard: ShardId) {
        let node = &mut self.nodes[n];
        let Some(applied) = node.group(shard).map(|group| group.reader.applied()) else { return };
        if self.profile.snapshots.is_none() || applied.0 == 0 {
            return;
        }
        if node.copied_upto.get(&shard).is_some_and(|upto| applied < *upto) {
            node.unchecked.insert(shard);
        } else {
            self.check_during_faults(n, shard, "replicas checked after a restart");
        }
    }

    /// Records that a resync is about to change the chunks of a replica.
    pub(super) fn note_copy(&mut self, n: usize, shard: ShardId) {
        self.nodes[n].copied_upto.insert(shard, self.ledger.last(shard));
    }
}
