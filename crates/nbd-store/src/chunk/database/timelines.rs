//! The table `timelines`: the [`Timeline`] of each replica as of a checkpoint. It is never sent.
//!
//! The key is the shard u32. The value is `| replica u64 | timeline |`, sealed. Earlier releases
//! ignore the table. A row may thus be older than the checkpoint, or be of an earlier replica.

use nbd_model::input::Input;
use nbd_model::{ReplicaId, ShardId, Timeline};
use redb::{ReadableDatabase as _, ReadableTable as _, TableDefinition, WriteTransaction};

use super::snapshots::open_if_present;
use super::{Database, MetadataError};
use crate::chunk::record::{ShardRecord, seal, unseal};

const TIMELINES: TableDefinition<u32, &[u8]> = TableDefinition::new("timelines");

impl Database {
    /// The timeline of the shard's replica, up to the checkpoint that `record` describes.
    pub(crate) fn timeline(
        &self,
        shard: ShardId,
        record: &ShardRecord,
    ) -> Result<Timeline, MetadataError> {
        let table = open_if_present(&self.0.begin_read()?, TIMELINES)?;
        let value = table.map(|table| table.get(shard.0)).transpose()?.flatten();
        let stored = value.zip(record.replica).and_then(|(it, id)| decode(shard, id, it.value()));
        let mut timeline = stored.unwrap_or_default();
        timeline.end_at(record.applied, record.applied_term);
        Ok(timeline)
    }
}

/// Stores the part of `timeline` that `record` covers, if a term has begun since the last time.
pub(crate) fn put_timeline(
    txn: &WriteTransaction,
    shard: ShardId,
    record: &ShardRecord,
    mut timeline: Timeline,
) -> Result<(), MetadataError> {
    let Some(replica) = record.replica else { return Ok(()) };
    timeline.end_at(record.applied, record.applied_term);
    let mut table = txn.open_table(TIMELINES)?;
    let stored = table.get(shard.0)?.and_then(|value| decode(shard, replica, value.value()));
    if !stored.is_some_and(|stored| stored.has_same_terms(&timeline)) {
        let body = [replica.get().to_le_bytes().to_vec(), timeline.encode()].concat();
        table.insert(shard.0, &*seal(&shard.0.to_le_bytes(), body))?;
    }
    Ok(())
}

/// Returns `None` for a damaged row too, because a timeline may have gaps.
fn decode(shard: ShardId, replica: ReplicaId, value: &[u8]) -> Option<Timeline> {
    let mut body = Input(unseal(&shard.0.to_le_bytes(), value)?);
    (body.u64()? == replica.get()).then(|| Timeline::decode(body.0))?
}
