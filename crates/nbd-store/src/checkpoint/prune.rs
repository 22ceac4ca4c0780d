//! Frees the preserved versions that the source of a resync no longer has.
//!
//! A manifest lists only changed chunks, so the versions of deleted snapshots normally stay until
//! the installation. A full disk needs their slots earlier. The result equals a fetch of the same
//! histories, so the rules of `receive.rs` and `sources.rs` apply.

use nbd_model::{ChunkIndex, ShardId, VolumeId};

use super::{CheckpointError, Checkpointer, ReceiveError};

use crate::chunk::history::KnownReferences;
use crate::chunk::meta::ChunkKey;
use crate::limits::RECLAIM_VERSIONS_MAX;
use crate::shard::snapshot;
use crate::transfer::{ShardSnapshot, SourceIndexes};

/// The progress of a scan for the versions that no snapshot of a source needs.
#[derive(Debug)]
pub struct PruneScan {
    shard: ShardId,
    source: SourceIndexes,
    known: KnownReferences,
    next: ChunkKey,
}

impl PruneScan {
    /// Begins a scan of the branches from `first` on, or of all branches. Decodes all of the
    /// source's `snapshot`, which can take a while.
    ///
    /// # Errors
    /// [`ReceiveError::BadSnapshot`].
    pub fn new(
        shard: ShardId,
        snapshot: &ShardSnapshot,
        first: Option<VolumeId>,
    ) -> Result<Self, ReceiveError> {
        let metadata = snapshot::decode(shard, snapshot).ok_or(ReceiveError::BadSnapshot)?;
        let next = (first.unwrap_or(VolumeId(0)), ChunkIndex(0));
        let source = snapshot.last_entry().into();
        Ok(Self { shard, source, known: metadata.known_references(), next })
    }
}

impl Checkpointer {
    /// Continues `scan` in one transaction. Returns the scan unless it has ended.
    ///
    /// # Errors
    /// [`ReceiveError::Stale`] as for [`Self::write_chunks`], or [`ReceiveError::Store`].
    pub fn prune(&mut self, scan: PruneScan) -> Result<Option<PruneScan>, ReceiveError> {
        let upto = scan.known.as_of;
        self.reject_stale_source(scan.shard, upto)?;
        self.receiving.entry(scan.shard).or_default();
        let next = self.attempt_from(scan.shard, scan.source, |this| this.prune_some(&scan))?;
        Ok(next.map(|next| PruneScan { next, ..scan }))
    }

    /// Returns the chunk at which the scan continues.
    fn prune_some(&mut self, scan: &PruneScan) -> Result<Option<ChunkKey>, CheckpointError> {
        let reader = self.base.database().read_histories(scan.shard)?;

        let (max, mut unneeded, mut next) = (self.changes_max()?, Vec::new(), None);
        let mut changed = Vec::new();
        for (seen, row) in reader.shard_versions(scan.shard, scan.next).enumerate() {
            let (key, version) = row?;
            if seen == RECLAIM_VERSIONS_MAX || unneeded.len() == max {
                next = Some(key);
                break;
            }
            if !scan.known.needs(key.0, &version) {
                unneeded.push((key, version));
                // This replica still lists the snapshots. The unchanged row makes the cache forget
                // their slots.
                changed.push((key, reader.current.chunk(key)?));
            }
        }
        drop(reader);
        if !unneeded.is_empty() {
            let txn = self.base.database().write()?;
            self.remove_versions(txn, &unneeded, changed)?;
        }
        Ok(next)
    }
}
