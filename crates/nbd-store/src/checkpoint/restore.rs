//! Restoring single chunks from another replica while the shard works.

use std::cell::Cell;

use nbd_model::{LogIndex, ShardId};

use super::receive::check_image;
use super::{Checkpointer, ReceiveError};
use crate::transfer::ChunkImage;

impl Checkpointer {
    /// Puts another replica's copy of a chunk in the place of a copy that is damaged, wrong or
    /// missing here. Durable on return.
    ///
    /// `upto` is an entry that the other replica's checkpoint covered before it was asked for the
    /// chunk. The copy may be newer than the checkpoint here: what was applied since lies over the
    /// chunk, and replaying the log leaves the chunk alone.
    ///
    /// Returns `false`, and stores nothing, if the copy does not fit, and a later one may:
    /// - The chunk here is newer.
    /// - The copy has changes that were not applied here yet.
    /// - The checkpoint here is beyond `upto`, and may have removed or changed the chunk.
    ///
    /// # Errors
    /// [`ReceiveError::BadChunk`], or the store has no room or failed.
    pub fn restore_chunk(
        &mut self,
        shard: ShardId,
        upto: LogIndex,
        image: &ChunkImage,
    ) -> Result<bool, ReceiveError> {
        check_image(shard, image)?;
        let target = self.find(shard).ok_or(ReceiveError::UnknownShard)?;
        // A reader must not see a change, and then an older one that is applied afterwards.
        if image.last_index > target.state.read().metadata.applied {
            return Ok(false);
        }
        let is_covered = self.records[&shard].applied <= upto;
        let was_missing = Cell::new(false);
        let restored = self.attempt(|this| {
            this.put_images(std::slice::from_ref(image), |home, image| {
                was_missing.set(home.is_none());
                let fits = home.map_or(is_covered, |home| {
                    let is_same = home.last_index == image.last_index;
                    is_same || is_covered && home.last_index < image.last_index
                });
                fits.then_some(image.last_index)
            })
        })?;
        if restored > 0 && was_missing.get() {
            // The source of a transfer under way may have removed the chunk already.
            self.note_created((image.volume, image.chunk));
        }
        Ok(restored > 0)
    }
}
