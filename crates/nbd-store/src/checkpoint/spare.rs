//! Keeps a few MiB of the disk in the file `spare`, so that a deletion can always free space.
//!
//! Only a transaction frees slots, and a transaction needs space for its metadata. Other programs
//! can take all free space. The node then empties the file for the work that frees slots, and fills
//! it again afterwards.

use nbd_log::io::{DiskFile, OpenMode};
use nbd_model::limits::CHUNK_BYTES;

use super::{CheckpointError, Checkpointer, data_error};
use crate::limits::{META_HEADROOM_BYTES, META_HEADROOM_BYTES_MIN, SPARE_FILE_BYTES, SPARE_SLOTS};

const SPARE_FILE: &str = "spare";

impl Checkpointer {
    /// Creates or completes the spare file if the disk has space for it. Call this regularly.
    ///
    /// # Errors
    /// [`CheckpointError::NoSpace`] leaves the store usable. Other errors are fatal.
    pub fn keep_spare_file(&mut self) -> Result<(), CheckpointError> {
        self.attempt(|this| {
            // A disk of unknown size may never report that it is full.
            if this.gauge.space.spare_bytes() >= SPARE_FILE_BYTES
                || this.disk.space_total().map_err(data_error)? == 0
            {
                return Ok(());
            }
            let file = this.disk.open(SPARE_FILE, OpenMode::CreateOrOpen).map_err(data_error)?;
            // A copy of the directory may have holes in the file, which hold no space.
            let allocated = file.allocated_bytes().map_err(data_error)?;
            this.gauge.space.set_spare_bytes(allocated.min(file.len().map_err(data_error)?));
            // Checkpoints have priority over the file.
            if this.available()? >= SPARE_FILE_BYTES + META_HEADROOM_BYTES {
                this.fill_spare(&*file)?;
            }
            Ok::<_, CheckpointError>(())
        })
    }

    /// Like [`Self::attempt`]. If the disk is completely full and `action` may free slots, the
    /// action gets the space of the spare file.
    pub(super) fn attempt_with_spare<T>(
        &mut self,
        action: impl FnOnce(&mut Self) -> Result<T, CheckpointError>,
    ) -> Result<T, CheckpointError> {
        let file = self.attempt(|this| {
            if !this.gauge.space.has_spare_file()
                || this.available()? >= META_HEADROOM_BYTES_MIN
                || !this.may_free_slots()
            {
                return Ok(None);
            }
            this.disk.open(SPARE_FILE, OpenMode::CreateOrOpen).map(Some).map_err(data_error)
        })?;
        let Some(file) = file else { return self.attempt(action) };
        let result = self.attempt(|this| {
            this.release_spare(&*file)?;
            let result = action(this)?;
            this.restore_headroom()?;
            Ok::<_, CheckpointError>(result)
        });
        self.unreported_bytes = 0;
        let filled = self.attempt(|this| this.fill_spare(&*file));
        result.and_then(|result| filled.map(|_| result))
    }

    /// Whether the next checkpoint covers a trim or a deletion, or a reclaim is unfinished.
    fn may_free_slots(&self) -> bool {
        self.has_reclaimable()
            || self.is_deleting()
            || self.shards.iter().any(|shard| {
                let state = shard.state.read();
                state.active.has_cleared()
                    || state.metadata.snapshots.has_released()
                    || state.frozen.as_ref().is_some_and(|frozen| {
                        frozen.overlay.has_cleared()
                            || !frozen.metadata.snapshots.released.is_empty()
                    })
            })
    }

    fn release_spare(&mut self, file: &dyn DiskFile) -> Result<(), CheckpointError> {
        self.empty_spare(file)?;
        if self.available()? < META_HEADROOM_BYTES_MIN {
            // The space went to another program, or to the blocks that only root may use. An
            // allocation shows whether this process can still have it.
            self.unreported_bytes = self.fill_spare(file)? / 2;
            self.empty_spare(file)?;
        }
        Ok(())
    }

    /// Returns free slots to the file system, until the spare file and later checkpoints fit.
    fn restore_headroom(&mut self) -> Result<(), CheckpointError> {
        while !self.cannot_punch {
            let lacking =
                (SPARE_FILE_BYTES + META_HEADROOM_BYTES).saturating_sub(self.available()?);
            let surplus = self.slots.free().saturating_sub(SPARE_SLOTS);
            let max = lacking.div_ceil(CHUNK_BYTES).min(surplus);
            match self.return_space(max) {
                Ok(0) | Err(CheckpointError::NoSpace) => break,
                Ok(_) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Allocates as much of the file as fits, and returns the bytes that it got.
    ///
    /// This trusts each successful allocation. A file system that compresses or cannot allocate
    /// reports less, so a measurement would make the node fill the file again for ever.
    fn fill_spare(&self, file: &dyn DiskFile) -> Result<u64, CheckpointError> {
        let mut len = 0;
        while len < SPARE_FILE_BYTES {
            match file.allocate(len, META_HEADROOM_BYTES_MIN).map_err(data_error) {
                Ok(()) => len += META_HEADROOM_BYTES_MIN,
                Err(CheckpointError::NoSpace) => break,
                Err(error) => return Err(error),
            }
        }
        self.gauge.space.set_spare_bytes(len);
        Ok(len)
    }

    fn empty_spare(&self, file: &dyn DiskFile) -> Result<(), CheckpointError> {
        self.gauge.space.set_spare_bytes(0);
        // A journaling file system reuses the space only after a commit.
        file.set_len(0).and_then(|()| file.sync()).map_err(data_error)
    }

    fn available(&self) -> Result<u64, CheckpointError> {
        self.disk.space_available().map_err(data_error)
    }
}
