//! Prepares the data directory for a format level.

use nbd_model::{FormatLevel, UnsupportedLevel};

use super::{CheckpointError, Checkpointer, FormError};

impl Checkpointer {
    /// Makes programs that lack `level` refuse the data directory. Idempotent, and durable on
    /// return. The log may then receive entries of that level.
    ///
    /// # Errors
    /// [`FormError::Level`] if this program lacks the level, or [`FormError::Store`].
    pub fn prepare(&mut self, level: FormatLevel) -> Result<(), FormError> {
        self.require_level(level)
    }

    /// Like [`Self::prepare`], for callers with another error type.
    pub(super) fn require_level<E>(&mut self, level: FormatLevel) -> Result<(), E>
    where
        E: From<UnsupportedLevel> + From<CheckpointError>,
    {
        level.check(self.level_max)?;
        Ok(self.attempt(|this| {
            if !this.base.database().is_prepared(level)? {
                // Fails early on a full disk, where the transaction would wait for space.
                this.changes_max()?;
                this.base.database().prepare(level)?;
            }
            Ok::<_, CheckpointError>(())
        })?)
    }
}
