//! The table `claims`: the ids that each shard owns here, although another one has created them.
//! Only format level 6 has it.
//!
//! The key is the shard u32. The value is a sealed [`IdRanges`].

use std::collections::BTreeMap;
use std::sync::Arc;

use nbd_model::input::Input;
use nbd_model::{IdRanges, ShardId};
use redb::{ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction};

use super::snapshots::open_if_present;
use super::{Database, MetadataError};
use crate::chunk::owners::Owners;
use crate::chunk::record::{seal, unseal};

const CLAIMS: TableDefinition<u32, &[u8]> = TableDefinition::new("claims");

impl Database {
    pub(super) fn load_claims(&self) -> Result<(), MetadataError> {
        let Some(table) = open_if_present(&self.0.begin_read()?, CLAIMS)? else { return Ok(()) };
        let mut claims = BTreeMap::new();
        for row in table.iter()? {
            let (key, value) = row?;
            let ids = unseal(&key.value().to_le_bytes(), value.value())
                .and_then(|body| IdRanges::decode(&mut Input(body)))
                .ok_or(MetadataError::Damaged { table: "claims" })?;
            claims.insert(ShardId(key.value()), ids);
        }
        *self.2.write() = Arc::new(Owners::new(claims));
        Ok(())
    }

    /// The owners of all rows. Call this after a read transaction has begun. They are then at least
    /// as new as its rows, so that no shard sees a row that another one has changed.
    pub(crate) fn owners(&self) -> Arc<Owners> {
        Arc::clone(&self.2.read())
    }

    /// Stores `owners`, which take effect at once. The node must stop if `txn` is not committed.
    pub(crate) fn put_owners(
        &self,
        txn: &WriteTransaction,
        owners: Owners,
    ) -> Result<(), MetadataError> {
        if owners.claims() == self.owners().claims() {
            return Ok(());
        }
        let mut table = txn.open_table(CLAIMS)?;
        table.retain(|_, _| false)?;
        for (shard, ids) in owners.claims() {
            let mut body = Vec::new();
            ids.encode(&mut body);
            table.insert(shard.0, &*seal(&shard.0.to_le_bytes(), body))?;
        }
        *self.2.write() = Arc::new(owners);
        Ok(())
    }
}
