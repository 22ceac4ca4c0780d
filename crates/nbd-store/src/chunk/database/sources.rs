//! The table `sources`: how far the replicas were whose chunks a resync has taken. Only format
//! level 4 has it, and it is never sent. See `checkpoint/sources.rs` for its use.
//!
//! The key is the shard u32. The value is `| upto u64 | applied u64 |`, sealed.

use nbd_model::input::Input;
use nbd_model::{LogIndex, ShardId};
use redb::{ReadableDatabase as _, TableDefinition, TableHandle as _, WriteTransaction};

use super::snapshots::open_if_present;
use super::{Database, MetadataError};
use crate::chunk::record::{seal, unseal};
use crate::transfer::SourceIndexes;

const SOURCES: TableDefinition<u32, &[u8]> = TableDefinition::new("sources");

impl Database {
    /// The highest indexes of all sources of the shard, or 0 if it had none.
    pub(crate) fn sources(&self, shard: ShardId) -> Result<SourceIndexes, MetadataError> {
        let table = open_if_present(&self.0.begin_read()?, SOURCES)?;
        let Some(value) = table.map(|table| table.get(shard.0)).transpose()?.flatten() else {
            return Ok(SourceIndexes::default());
        };
        decode(shard, value.value()).ok_or(MetadataError::Damaged { table: "sources" })
    }
}

pub(crate) fn put_sources(
    txn: &WriteTransaction,
    shard: ShardId,
    sources: SourceIndexes,
) -> Result<(), MetadataError> {
    txn.open_table(SOURCES)?.insert(shard.0, &*encode(shard, sources))?;
    Ok(())
}

/// Removes the row of a shard whose indexes may name other entries from now on.
pub(crate) fn remove_sources(txn: &WriteTransaction, shard: ShardId) -> Result<(), MetadataError> {
    if txn.list_tables()?.any(|table| table.name() == SOURCES.name()) {
        txn.open_table(SOURCES)?.remove(shard.0)?;
    }
    Ok(())
}

fn encode(shard: ShardId, SourceIndexes { upto, applied }: SourceIndexes) -> Vec<u8> {
    seal(&shard.0.to_le_bytes(), [upto.0.to_le_bytes(), applied.0.to_le_bytes()].concat())
}

fn decode(shard: ShardId, value: &[u8]) -> Option<SourceIndexes> {
    let mut body = Input(unseal(&shard.0.to_le_bytes(), value)?);
    let (upto, applied) = (LogIndex(body.u64()?), LogIndex(body.u64()?));
    body.0.is_empty().then_some(SourceIndexes { upto, applied })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;

    #[test]
    fn golden_bytes() {
        let sources = SourceIndexes { upto: LogIndex(0x0102), applied: LogIndex(0x0304) };
        let value = encode(ShardId(5), sources);
        let golden = include_str!("../../../tests/golden/snapshots.txt");
        assert_eq!(value, golden::bytes(golden, "sources"));
        assert_eq!(decode(ShardId(5), &value), Some(sources));
        assert_eq!(decode(ShardId(6), &value), None);
    }
}
