//! Stores and removes whole chunk histories during a resync; see `receive.rs`.
//!
//! Invariant: one transaction replaces or removes all versions of a chunk. Replay skips the changes
//! that the newest version contains, so a history with a missing version would stay wrong.

use nbd_model::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK, to_usize};
use nbd_model::{FormatLevel, ShardId};
use nbd_planted::{Fault, is_planted};
use redb::WriteTransaction;

use super::receive::{Former, ImageBuffer};
use super::{CheckpointError, Checkpointer, ReceiveError, TransactionState};
use crate::chunk::database::snapshots::{StoredHistory, VersionTable};
use crate::chunk::database::{self, MetadataError};
use crate::chunk::gaps::Gap;
use crate::chunk::history::Version;
use crate::chunk::meta::{ChunkKey, ChunkMeta, StoredBlock};
use crate::limits::{RECLAIM_VERSIONS_MAX, VERSIONS_PER_CHANGE};
use crate::transfer::{ChunkHistory, ChunkImage, SourceIndexes};

impl Checkpointer {
    /// Stores what a resync has fetched: with [`Self::write_chunks`] if each history is only a
    /// current version, and with [`Self::write_histories`] otherwise.
    ///
    /// # Errors
    /// As these functions.
    pub fn write_fetched(
        &mut self,
        shard: ShardId,
        source: impl Into<SourceIndexes>,
        histories: Vec<ChunkHistory>,
    ) -> Result<(), ReceiveError> {
        let has_content = |it: &ChunkHistory| it.current.as_ref().is_some_and(|it| !it.is_hole());
        if histories.iter().any(|it| !has_content(it) || !it.preserved.is_empty()) {
            return self.write_histories(shard, source, &histories);
        }
        self.write_chunks(
            shard,
            source,
            histories.into_iter().filter_map(|it| it.current).collect(),
        )
    }

    /// Replaces the histories of chunks with those of another replica. An empty history removes the
    /// chunk. Atomic, and durable on return. `source` is as for [`Self::write_chunks`].
    ///
    /// # Errors
    /// [`ReceiveError::BadChunk`]; [`ReceiveError::Stale`] as for [`Self::write_chunks`];
    /// [`ReceiveError::Level`] or [`ReceiveError::Store`].
    pub fn write_histories(
        &mut self,
        shard: ShardId,
        source: impl Into<SourceIndexes>,
        histories: &[ChunkHistory],
    ) -> Result<(), ReceiveError> {
        let source = source.into();
        self.reject_stale_source(shard, source.upto.index)?;
        self.admit_histories(shard, histories)?;
        self.receiving.entry(shard).or_default();
        self.attempt_from(shard, source, |this| this.put_histories(histories))?;
        let receiving = self.receiving.entry(shard).or_default();
        histories.iter().for_each(|history| receiving.received_history(history));
        Ok(())
    }

    /// Validates histories from a peer, and prepares the database for their versions.
    pub(super) fn admit_histories(
        &mut self,
        shard: ShardId,
        histories: &[ChunkHistory],
    ) -> Result<(), ReceiveError> {
        if let Some(bad) =
            histories.iter().find(|it| !self.owns(shard, it.volume) || !it.is_consistent())
        {
            return Err(ReceiveError::BadChunk { volume: bad.volume, chunk: bad.chunk });
        }
        let has_hole_row = |history: &ChunkHistory| history.images().any(ChunkImage::is_hole);
        if histories.iter().any(|history| !history.preserved.is_empty() || has_hole_row(history)) {
            self.require_level::<ReceiveError>(FormatLevel::SNAPSHOTS)?;
        }
        Ok(())
    }

    pub(super) fn put_histories(
        &mut self,
        histories: &[ChunkHistory],
    ) -> Result<(), CheckpointError> {
        let changes =
            histories.iter().map(|it| 1 + it.preserved.len().div_ceil(VERSIONS_PER_CHANGE));
        if self.changes_max()? < changes.sum() {
            return Err(CheckpointError::NoSpace);
        }
        let txn = self.base.database().write()?;
        let (mut table, mut versions) = (database::chunk_table(&txn)?, VersionTable::new(&txn));
        let (mut progress, mut buffer) = (TransactionState::default(), ImageBuffer::default());
        for history in histories {
            let key = (history.volume, history.chunk);
            let mut old = Vec::from_iter(database::get_chunk(&table, key)?);
            if self.may_have_versions(&versions, key) {
                old.extend(versions.remove_all(key)?);
            }
            let omitted = usize::from(is_planted(Fault::PartialHistory));
            for preserved in history.preserved.iter().skip(omitted) {
                let meta =
                    self.store_image(&preserved.image, &mut old, &mut buffer, &mut progress)?;
                versions.put(key, &Version { until: preserved.until, meta })?;
            }
            let store = |image| self.store_image(image, &mut old, &mut buffer, &mut progress);
            let current = history.current.as_ref().map(store).transpose()?;
            database::put_chunk(&mut table, key, current.as_ref())?;
            progress.changed.push((key, current));
            old.iter().for_each(|replaced| self.slots.retire(replaced.slot));
        }
        self.close(table);
        self.close_versions(versions);
        buffer.write(self)?;
        self.sync_data()?;
        self.commit_chunks(txn, progress.changed)
    }

    /// Adds an image to `buffer` for a fresh slot, unless a copy of the same version in `old` is as
    /// good. Takes such a copy out of the list. A replica that was away for a short time thus needs
    /// space only for the new versions.
    fn store_image(
        &mut self,
        image: &ChunkImage,
        old: &mut Vec<ChunkMeta>,
        buffer: &mut ImageBuffer,
        progress: &mut TransactionState,
    ) -> Result<ChunkMeta, CheckpointError> {
        if image.is_hole() {
            return Ok(ChunkMeta::hole(image.last_index));
        }
        let own = old.iter().position(|meta| meta.last_index == image.last_index);
        if let Some(own) = own.filter(|own| image.damaged != 0 || self.holds(&old[*own], image)) {
            return Ok(old.swap_remove(own));
        }
        let slot = self.take_slot(progress)?.ok_or(CheckpointError::NoSpace)?;
        let meta = image.meta(slot, image.last_index);
        buffer.add(image, &meta);
        if buffer.is_full() {
            buffer.write(self)?;
        }
        Ok(meta)
    }

    /// Whether the stored version equals the image, also in the data file.
    fn holds(&self, stored: &ChunkMeta, image: &ChunkImage) -> bool {
        let mut block = vec![0; to_usize(BLOCK_BYTES)];
        let is_equal = |at| match stored.block(at) {
            StoredBlock::Data { offset, .. } => {
                self.base.read_data(&mut block, offset).is_ok() && image.block(at) == block
            }
            StoredBlock::Hole | StoredBlock::Zero => true,
        };
        *stored == image.meta(stored.slot, image.last_index) && (0..BLOCKS_PER_CHUNK).all(is_equal)
    }

    /// Like [`Self::remove_some`], for a shard with preserved versions.
    pub(super) fn remove_some_histories(
        &mut self,
        shard: ShardId,
        gaps: &[Gap],
    ) -> Result<(u64, bool), CheckpointError> {
        let max = self.changes_max()?.min(RECLAIM_VERSIONS_MAX);
        let (mut keys, mut changes, mut more) = (Vec::new(), 0, false);
        let reader = self.base.database().read_histories(shard)?;
        'gaps: for gap in gaps {
            for history in reader.shard_histories(shard, gap.after) {
                let StoredHistory { key, versions, .. } = history?;
                if gap.ends_before(key) {
                    break;
                }
                changes += 1 + versions.len().div_ceil(VERSIONS_PER_CHANGE);
                more = changes > max && !keys.is_empty();
                if more {
                    break 'gaps;
                }
                keys.push(key);
            }
        }
        drop(reader);
        if !keys.is_empty() {
            self.remove_histories(&keys)?;
        }
        Ok((keys.len() as u64, more))
    }

    /// The number of histories that the next transaction can remove, however long they are.
    pub(super) fn histories_max(&self) -> Result<usize, CheckpointError> {
        let changes_each = 1 + ChunkHistory::VERSIONS_MAX / VERSIONS_PER_CHANGE;
        Ok((self.changes_max()? / changes_each).max(1))
    }

    /// Removes chunks with all their versions, durably.
    pub(super) fn remove_histories(&mut self, keys: &[ChunkKey]) -> Result<(), CheckpointError> {
        let txn = self.base.database().write()?;
        self.remove_version_rows(&txn, keys)?;
        self.remove_chunk_rows(&txn, keys.iter().map(|key| (*key, Former::Missing)))?;
        self.commit_chunks(txn, keys.iter().map(|key| (*key, None)).collect())
    }

    fn remove_version_rows(
        &mut self,
        txn: &WriteTransaction,
        keys: &[ChunkKey],
    ) -> Result<(), MetadataError> {
        let mut versions = VersionTable::new(txn);
        for &key in keys {
            if self.may_have_versions(&versions, key) {
                versions.remove_all(key)?.iter().for_each(|meta| self.slots.retire(meta.slot));
            }
        }
        self.close_versions(versions);
        Ok(())
    }

    /// Whether a lookup in `versions` can find anything. A needless one would create the table.
    pub(super) fn may_have_versions(&self, versions: &VersionTable<'_>, key: ChunkKey) -> bool {
        versions.is_open() || self.base.preserved_counts().of(key.0) > 0
    }
}
