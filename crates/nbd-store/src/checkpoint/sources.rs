//! Records how far the sources of a shard's resyncs were.
//!
//! A source omits what its entries have freed, and the rows that arrive do not show this. Each
//! transaction of a resync therefore also stores the highest [`SourceIndexes`] so far:
//!
//! - `upto` covers each flatten whose parent the chunks may lack. An older source would remove the
//!   child's copies, and the log could not make them again. The store rejects such a source. This
//!   replica is no source itself until it has applied that entry.
//! - `applied` covers each deletion whose content the chunks may lack. A replica whose log ends
//!   earlier cannot be recovered, because the deleted snapshots and volumes would return.

use nbd_model::{FormatLevel, ShardId};
use redb::WriteTransaction;

use super::{CheckpointError, Checkpointer};
use crate::chunk::database::MetadataError;
use crate::chunk::database::sources::put_sources;
use crate::transfer::SourceIndexes;

impl Checkpointer {
    /// Like [`Self::attempt`], for an action that stores or removes chunks as `source` has them.
    pub(super) fn attempt_from<T>(
        &mut self,
        shard: ShardId,
        source: SourceIndexes,
        action: impl FnOnce(&mut Self) -> Result<T, CheckpointError>,
    ) -> Result<T, CheckpointError> {
        self.source = Some((shard, source));
        let result = self.attempt(action);
        self.source = None;
        result
    }

    /// Adds the source of the running [`Self::attempt_from`] to `txn`, if there is one.
    pub(super) fn put_source(&self, txn: &WriteTransaction) -> Result<(), MetadataError> {
        let Some((shard, source)) = self.source else { return Ok(()) };
        let Some(target) = self.find(shard) else { return Ok(()) };
        // Lower levels have neither snapshots nor this table.
        if !self.base.database().is_prepared(FormatLevel::SNAPSHOTS)? {
            return Ok(());
        }
        // Readers must know the indexes before they see the chunks.
        let sources = target.state.read().sources.highest(source);
        target.state.write().sources = sources;
        put_sources(txn, shard, sources)
    }
}
