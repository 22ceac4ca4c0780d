//! The table `deleted`: the shards that this node no longer hosts. Only format level 6 has it.
//!
//! The key is the shard u32. The value is empty, and sealed. Such a shard keeps its rows in
//! `shards` and `members`, because its log floor must hide the old records in the log.

use std::collections::BTreeSet;

use nbd_model::ShardId;
use redb::{ReadableDatabase as _, ReadableTable as _, TableDefinition, WriteTransaction};

use super::snapshots::open_if_present;
use super::{Database, MetadataError};
use crate::chunk::record::{seal, unseal};

const DELETED: TableDefinition<u32, &[u8]> = TableDefinition::new("deleted");

impl Database {
    pub(crate) fn deleted_shards(&self) -> Result<BTreeSet<ShardId>, MetadataError> {
        let mut shards = BTreeSet::new();
        let Some(table) = open_if_present(&self.0.begin_read()?, DELETED)? else {
            return Ok(shards);
        };
        for row in table.iter()? {
            let (key, value) = row?;
            // A damaged key would delete another shard.
            unseal(&key.value().to_le_bytes(), value.value())
                .ok_or(MetadataError::Damaged { table: "deleted" })?;
            shards.insert(ShardId(key.value()));
        }
        Ok(shards)
    }
}

pub(crate) fn mark(txn: &WriteTransaction, shard: ShardId) -> Result<(), MetadataError> {
    txn.open_table(DELETED)?.insert(shard.0, &*seal(&shard.0.to_le_bytes(), Vec::new()))?;
    Ok(())
}

pub(crate) fn unmark(txn: &WriteTransaction, shard: ShardId) -> Result<(), MetadataError> {
    txn.open_table(DELETED)?.remove(shard.0)?;
    Ok(())
}
