//! The table `ended`: the branches that have ended, but may still have rows in `chunks`. It needs
//! format level 8.
//!
//! The key is the branch u64. The value is the index of the branch's newest snapshot at its end as
//! a u64, or 0. It is sealed.

use std::collections::BTreeMap;

use nbd_model::{LogIndex, VolumeId};
use redb::{
    ReadOnlyTable, ReadTransaction, ReadableDatabase as _, ReadableTable as _, TableDefinition,
    WriteTransaction,
};

use super::snapshots::open_if_present;
use super::{Database, MetadataError};
use crate::chunk::history::BranchEnd;
use crate::chunk::record::{seal, unseal};

const ENDED: TableDefinition<u64, &[u8]> = TableDefinition::new("ended");

/// The table in a read transaction.
pub(super) struct EndedReader(Option<ReadOnlyTable<u64, &'static [u8]>>);

impl EndedReader {
    pub(super) fn new(txn: &ReadTransaction) -> Result<Self, MetadataError> {
        open_if_present(txn, ENDED).map(Self)
    }

    pub(super) fn end_of(&self, branch: VolumeId) -> Result<Option<BranchEnd>, MetadataError> {
        let Some(table) = &self.0 else { return Ok(None) };
        table.get(branch.0)?.map(|value| decode(branch, value.value())).transpose()
    }
}

impl Database {
    pub(crate) fn ended_branches(&self) -> Result<BTreeMap<VolumeId, BranchEnd>, MetadataError> {
        let mut found = BTreeMap::new();
        let Some(table) = EndedReader::new(&self.0.begin_read()?)?.0 else { return Ok(found) };
        for row in table.iter()? {
            let (key, value) = row?;
            let branch = VolumeId(key.value());
            found.insert(branch, decode(branch, value.value())?);
        }
        Ok(found)
    }

    /// Whether the table lists `branch`.
    pub(crate) fn has_ended(&self, branch: VolumeId) -> Result<bool, MetadataError> {
        Ok(EndedReader::new(&self.0.begin_read()?)?.end_of(branch)?.is_some())
    }
}

/// Lists a branch, or removes it if `end` is `None`.
pub(crate) fn put_end(
    txn: &WriteTransaction,
    branch: VolumeId,
    end: Option<BranchEnd>,
) -> Result<(), MetadataError> {
    let mut table = txn.open_table(ENDED)?;
    match end {
        Some(end) => _ = table.insert(branch.0, &*encode(branch, end))?,
        None => _ = table.remove(branch.0)?,
    }
    Ok(())
}

fn encode(branch: VolumeId, end: BranchEnd) -> Vec<u8> {
    seal(&branch.0.to_le_bytes(), end.until.0.to_le_bytes().to_vec())
}

/// The seal covers the key, because a damaged key would free the chunks of another volume.
fn decode(branch: VolumeId, value: &[u8]) -> Result<BranchEnd, MetadataError> {
    let body = unseal(&branch.0.to_le_bytes(), value).and_then(|body| body.try_into().ok());
    let until = body.map(u64::from_le_bytes).ok_or(MetadataError::Damaged { table: "ended" })?;
    Ok(BranchEnd { until: LogIndex(until) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;

    #[test]
    fn golden_bytes() {
        let (branch, end) = (VolumeId(5), BranchEnd { until: LogIndex(0x0102) });
        let value = encode(branch, end);
        let golden = include_str!("../../../tests/golden/snapshots.txt");
        assert_eq!(value, golden::bytes(golden, "ended"));
        assert_eq!(decode(branch, &value).unwrap(), end);
        assert!(decode(VolumeId(4), &value).is_err());
    }
}
