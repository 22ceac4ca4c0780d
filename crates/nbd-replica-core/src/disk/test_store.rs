//! A store in memory, for tests that need a growing log.

use std::sync::Arc;

use bytes::Bytes;
use nbd_log::io::MemoryDisk;
use nbd_log::log::{EntryKind, EntryRecord, Record};
use nbd_model::{FormatLevel, ShardId, Term};
use nbd_store::{EntryContent, NodeStore, StoreOptions};

const SHARD: ShardId = ShardId(0);
const SEGMENT_BYTES: u64 = 8 << 20;
const ENTRY_BYTES: usize = 512 << 10;

/// The headers leave no room for a sixteenth entry.
pub(super) const ENTRIES_PER_SEGMENT: usize = 15;

/// Opens a store whose log has this many entries, and no spare segment.
pub(super) fn store_with(entries: usize) -> NodeStore {
    let options = StoreOptions {
        cluster: "test".parse().unwrap(),
        node: "n1".parse().unwrap(),
        shards: vec![SHARD],
        segment_bytes: SEGMENT_BYTES,
        log_bytes_max: 16 * SEGMENT_BYTES,
        log_cache_bytes: 0,
        checkpoint_log_bytes: SEGMENT_BYTES,
        meta_cache_bytes: 1 << 20,
        space_reserve_bytes: 0,
        level_max: FormatLevel::LATEST,
        decode_change: nbd_consensus::decode_change,
        rng_seed: [1; 32],
    };
    let mut store = NodeStore::open(Arc::new(MemoryDisk::new(1)), options).unwrap();
    append(&mut store, entries);
    store
}

/// Appends and applies entries that change no volume.
pub(super) fn append(store: &mut NodeStore, entries: usize) {
    let data = Bytes::from(vec![1; ENTRY_BYTES]);
    let writer = &mut store.shards[0].writer;
    for _ in 0..entries {
        let (index, term, kind) = (writer.applied().next(), Term(1), EntryKind::Command);
        let entry = EntryRecord { shard: SHARD, index, term, kind, data: &data };
        let positions = store.log.append(&[Record::Entry(entry)]).unwrap();
        writer.apply(index, term, EntryContent::Empty, positions[0]).unwrap();
    }
}
