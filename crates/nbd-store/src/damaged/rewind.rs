//! Moves the stored chunks back to the last checkpoint, when the log is discarded.
//!
//! An unfinished checkpoint or a resync stores versions of entries after the checkpoint. New
//! entries may now reuse these indexes. A checkpoint would skip their changes, and a new snapshot
//! would read the version of a lost one. No row may therefore keep such an index.
//!
//! Another replica may also send the lost entries again. Each chunk thus returns to its oldest
//! version that is still valid after the checkpoint, over which either log can be applied.

use std::collections::{BTreeMap, BTreeSet};

use nbd_log::io::{Disk, OpenMode};
use nbd_model::limits::CHUNK_BYTES;
use nbd_model::{LogIndex, ShardId, VolumeId};
use redb::WriteTransaction;

use crate::chunk::counts::Counts;
use crate::chunk::database::snapshots::{self, HistoryReader, VersionTable};
use crate::chunk::database::{self, Database, MetadataError};
use crate::chunk::meta::{ChunkKey, ChunkMeta};
use crate::chunk::record::ShardRecord;
use crate::node::{DATA_FILE, OpenError, io_error};

/// The rows of a shard that are newer than its checkpoint.
#[derive(Default)]
struct RowsAhead {
    chunks: BTreeSet<ChunkKey>,
    /// For each branch, the oldest lost snapshot that a preserved version names.
    first_snapshots: BTreeMap<VolumeId, LogIndex>,
}

/// Rewinds all chunks of the shards in `txn`, which must have no changes yet. Idempotent.
pub(super) fn rewind_chunks(
    disk: &dyn Disk,
    database: &Database,
    txn: &WriteTransaction,
    shards: &[(ShardId, ShardRecord)],
) -> Result<(), OpenError> {
    let (mut table, mut versions) = (database::chunk_table(txn)?, VersionTable::new(txn));
    let mut dropped = Vec::new();
    for (shard, record) in shards {
        let reader = database.read_histories(*shard)?;
        let ahead = RowsAhead::find(&reader, *shard, record.applied)?;
        let last_id = VolumeId::new(*shard, record.volumes_created);
        for &key in &ahead.chunks {
            let mut later = Vec::new();
            for version in reader.versions_of(key)? {
                if version.until > record.applied {
                    versions.remove(key, version.until)?;
                    later.push(version.meta);
                }
            }
            later.extend(reader.current.chunk(key)?);
            // A lost entry has created the branch, or the chunk was still a hole at a snapshot.
            let snapshot = ahead.first_snapshots.get(&key.0);
            let existed = |oldest: &&ChunkMeta| {
                key.0 <= last_id && snapshot.is_none_or(|index| oldest.last_index < *index)
            };
            let kept = later.first().filter(existed).map(|oldest| ChunkMeta {
                last_index: oldest.last_index.min(record.applied),
                ..*oldest
            });
            database::put_chunk(&mut table, key, kept.as_ref())?;
            dropped.extend(later.iter().skip(usize::from(kept.is_some())).map(|meta| meta.slot));
        }
    }
    let (changes, preserved) = (table.close(), versions.close());
    database::put_counts(txn, Counts::new(database.counts()?).after(&changes))?;
    let rows = Counts::new(database.preserved_counts()?).after(&preserved.rows).collect();
    let holes = Counts::new(database.preserved_holes()?).after(&preserved.holes).collect();
    snapshots::put_preserved_counts(txn, rows, holes)?;
    if !dropped.is_empty() {
        let len = disk.open(DATA_FILE, OpenMode::Existing).and_then(|data| data.len());
        let len = len.map_err(io_error("open the data file"))?;
        let mut slots = database.slot_map(len / CHUNK_BYTES)?;
        dropped.into_iter().for_each(|slot| slots.retire(slot));
        database::put_regions(txn, &slots)?;
    }
    Ok(())
}

impl RowsAhead {
    fn find(
        reader: &HistoryReader,
        shard: ShardId,
        applied: LogIndex,
    ) -> Result<Self, MetadataError> {
        let mut ahead = Self::default();
        for row in reader.current.shard_chunks(shard, None) {
            let (key, meta) = row?;
            ahead.chunks.extend((meta.last_index > applied).then_some(key));
        }
        for row in reader.shard_versions(shard, snapshots::FIRST_CHUNK) {
            let (key, version) = row?;
            if version.until > applied {
                ahead.chunks.insert(key);
                let first = ahead.first_snapshots.entry(key.0).or_insert(version.until);
                *first = version.until.min(*first);
            }
        }
        Ok(ahead)
    }
}
