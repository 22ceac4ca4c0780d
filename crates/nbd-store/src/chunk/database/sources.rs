//! The tables `sources` and `source_terms`: how far the replicas were whose chunks a resync has
//! taken. They exist from format level 4 on, and are never sent. See `checkpoint/sources.rs`.
//!
//! Each key is the shard u32. The values are `| upto u64 | applied u64 |` and
//! `| upto u64 | term u64 |`, sealed. Earlier releases change only `sources`, so the term counts
//! only if both rows have the same index.

use nbd_model::input::Input;
use nbd_model::{EntryId, LogIndex, ShardId, Term};
use redb::{ReadableDatabase as _, TableDefinition, TableHandle as _, WriteTransaction};

use super::snapshots::open_if_present;
use super::{Database, MetadataError};
use crate::chunk::record::{seal, unseal};
use crate::transfer::SourceIndexes;

const SOURCES: TableDefinition<u32, &[u8]> = TableDefinition::new("sources");
const TERMS: TableDefinition<u32, &[u8]> = TableDefinition::new("source_terms");

impl Database {
    /// The highest indexes of all sources of the shard, or 0 if it had none.
    pub(crate) fn sources(&self, shard: ShardId) -> Result<SourceIndexes, MetadataError> {
        let txn = self.0.begin_read()?;
        let read = |definition, table| {
            let rows = open_if_present(&txn, definition)?;
            let Some(value) = rows.map(|rows| rows.get(shard.0)).transpose()?.flatten() else {
                return Ok([0; 2]);
            };
            decode(shard, value.value()).ok_or(MetadataError::Damaged { table })
        };
        Ok(from_rows(read(SOURCES, "sources")?, read(TERMS, "source_terms")?))
    }
}

fn from_rows([upto, applied]: [u64; 2], [index, term]: [u64; 2]) -> SourceIndexes {
    let term = if index == upto { Term(term) } else { Term::ZERO };
    SourceIndexes { upto: EntryId { index: LogIndex(upto), term }, applied: LogIndex(applied) }
}

fn to_rows(SourceIndexes { upto, applied }: SourceIndexes) -> [[u64; 2]; 2] {
    [[upto.index.0, applied.0], [upto.index.0, upto.term.0]]
}

pub(crate) fn put_sources(
    txn: &WriteTransaction,
    shard: ShardId,
    sources: SourceIndexes,
) -> Result<(), MetadataError> {
    for (table, row) in [SOURCES, TERMS].into_iter().zip(to_rows(sources)) {
        txn.open_table(table)?.insert(shard.0, &*encode(shard, row))?;
    }
    Ok(())
}

/// Removes the rows of a shard whose indexes may name other entries from now on.
pub(crate) fn remove_sources(txn: &WriteTransaction, shard: ShardId) -> Result<(), MetadataError> {
    for table in [SOURCES, TERMS] {
        if txn.list_tables()?.any(|present| present.name() == table.name()) {
            txn.open_table(table)?.remove(shard.0)?;
        }
    }
    Ok(())
}

fn encode(shard: ShardId, row: [u64; 2]) -> Vec<u8> {
    seal(&shard.0.to_le_bytes(), row.map(u64::to_le_bytes).concat())
}

fn decode(shard: ShardId, value: &[u8]) -> Option<[u64; 2]> {
    let mut body = Input(unseal(&shard.0.to_le_bytes(), value)?);
    let row = [body.u64()?, body.u64()?];
    body.0.is_empty().then_some(row)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;

    #[test]
    fn golden_bytes() {
        let upto = EntryId { index: LogIndex(0x0102), term: Term(7) };
        let sources = SourceIndexes { upto, applied: LogIndex(0x0304) };
        let (rows, golden) =
            (to_rows(sources), include_str!("../../../tests/golden/snapshots.txt"));
        for (name, row) in ["sources", "source_terms"].into_iter().zip(rows) {
            let value = encode(ShardId(5), row);
            assert_eq!(value, golden::bytes(golden, name));
            assert_eq!(decode(ShardId(5), &value), Some(row));
            assert_eq!(decode(ShardId(6), &value), None);
        }
        assert_eq!(from_rows(rows[0], rows[1]), sources);
    }

    #[test]
    fn the_term_is_unknown_after_a_resync_of_an_earlier_release() {
        assert_eq!(from_rows([9, 9], [8, 2]), LogIndex(9).into());
    }
}
