//! Restores single chunks from another replica while the shard is running.

use std::cell::Cell;

use nbd_model::{LogIndex, ShardId};

use super::{Checkpointer, ReceiveError};
use crate::chunk::history::Version;
use crate::chunk::meta::Slot;
use crate::transfer::{ChunkHistory, ChunkImage, PreservedImage};

impl Checkpointer {
    /// Replaces a damaged, diverged or missing chunk with another replica's copy. Durable on
    /// return.
    ///
    /// The source's checkpoint must have covered entry `upto` before the chunk was requested. The
    /// copy may be newer than the local checkpoint. This is safe because the overlays take
    /// precedence, and checkpoints skip changes that the chunk already contains.
    ///
    /// Returns `false` and stores nothing in these cases, in which a later copy may succeed:
    /// - The local chunk is newer.
    /// - The copy has changes that this replica has not applied yet.
    /// - The local checkpoint is beyond `upto`, and may have removed or changed the chunk.
    /// - A snapshot lies between the local chunk and the copy, and would lose its content. A copy
    ///   from that snapshot repairs the local chunk.
    ///
    /// A copy from a snapshot replaces only the same version; see [`Self::replace_chunk`].
    ///
    /// # Errors
    /// [`ReceiveError::BadChunk`] or [`ReceiveError::Store`].
    pub fn restore_chunk(
        &mut self,
        shard: ShardId,
        upto: LogIndex,
        image: &ChunkImage,
    ) -> Result<bool, ReceiveError> {
        self.check_image(shard, image)?;
        let target = self.find(shard).ok_or(ReceiveError::UnknownShard)?;
        // Reject a copy that is ahead of this replica. A reader could see the copy's new data, and
        // then older data when the missing entries are applied.
        if image.last_index > target.state.read().metadata.applied {
            return Ok(false);
        }
        let (found, is_live, snapshot) = {
            let (state, id) = (target.state.read(), image.volume);
            let is_live = state.metadata.volumes.has_branch(id);
            (state.stored_target(id), is_live, state.newest_reference(id, image.last_index))
        };
        if found.index.is_some() {
            return self.replace_chunk(shard, image);
        }
        // A restart can bring back a snapshot whose deletion no checkpoint covers.
        let known = &self.references[&shard].references;
        let snapshot = snapshot.max(known.newest_before(image.volume, image.last_index));
        let checkpointed = self.records[&shard].applied;
        let is_covered = checkpointed <= upto;
        // Nothing would ever remove a chunk that is stored under a deleted snapshot or branch.
        let may_create = is_covered && is_live && snapshot <= Some(checkpointed);
        let was_missing = Cell::new(false);
        let restored = self.attempt(|this| {
            this.put_images(std::slice::from_ref(image), |stored, image| {
                was_missing.set(stored.is_none());
                let fits = stored.map_or(may_create, |stored| {
                    let is_same = stored.last_index == image.last_index;
                    let is_shared = Some(stored.last_index) < snapshot;
                    is_same || is_covered && stored.last_index < image.last_index && !is_shared
                });
                fits.then_some(image.last_index)
            })
        })?;
        if restored > 0 && was_missing.get() {
            // A running resync must remove this chunk again if its source no longer has the chunk.
            self.track_created((image.volume, image.chunk));
        }
        Ok(restored > 0)
    }

    /// Replaces all versions of a chunk with those of another replica. Durable on return. This
    /// repairs what single copies cannot: a missing version, or one that the source has replaced.
    ///
    /// `upto` is as for [`Self::restore_chunk`]. The history omits the snapshots that its source
    /// has deleted, so this replica must first apply all entries that the source had applied.
    ///
    /// Returns `false` and stores nothing if the history is ahead of this replica, or if the local
    /// checkpoint is beyond `upto`. The same holds until a checkpoint releases a deleted parent.
    ///
    /// # Errors
    /// [`ReceiveError::BadChunk`], [`ReceiveError::Level`] or [`ReceiveError::Store`].
    pub fn restore_history(
        &mut self,
        shard: ShardId,
        upto: LogIndex,
        mut history: ChunkHistory,
    ) -> Result<bool, ReceiveError> {
        let target = self.find(shard).ok_or(ReceiveError::UnknownShard)?;
        self.admit_histories(shard, std::slice::from_ref(&history))?;
        let lacks_needed = {
            let state = target.state.read();
            history.newest_index() > state.metadata.applied
                || state.keeps_deleted_parent(history.volume)
        };
        if lacks_needed || self.records[&shard].applied > upto {
            return Ok(false);
        }
        // No reclaim would come back for a version that it has freed already.
        let (key, known) = (history.key(), &self.references[&shard]);
        history.preserved.retain(|PreservedImage { until, image }| {
            known.needs(
                key.0,
                &Version { until: *until, meta: image.meta(Slot(0), image.last_index) },
            )
        });
        let was_missing = self.attempt(|this| this.base.database().read()?.chunk(key))?.is_none();
        let is_created = was_missing && history.current.is_some();
        self.attempt(|this| this.put_histories(&[history]))?;
        if is_created {
            self.track_created(key);
        }
        Ok(true)
    }
}
