//! Power fails while entries that pin old segments are copied to the end of the log.

use std::ops::RangeInclusive;

use bytes::Bytes;
use nbd_log::io::{CrashStyle, MemoryDisk};
use nbd_log::log::{EntryKind, EntryRecord, HardState, Record};
use nbd_model::{LogIndex, Term, VolumeId, encode_create_volume};
use nbd_store::EntryContent;

use crate::common::{self, Node, Op, SHARD};

const TERM: Term = Term(9);
const VOLUME: VolumeId = VolumeId(((SHARD.0 as u64) << 32) | 1);

fn entries() -> Vec<Bytes> {
    let create = encode_create_volume("v", 1 << 20, "").unwrap();
    // Two of these fill a segment.
    let write = |seq| Op::Write { offset: 0, len: 500_000, fill: seq }.encode(seq, VOLUME);
    [create, common::open_session(VOLUME)].into_iter().chain((1..=6).map(write)).collect()
}

fn write(node: &mut Node, entries: &[Bytes], indexes: RangeInclusive<u64>) {
    for index in indexes {
        let (data, kind, index) =
            (&entries[index as usize - 1], EntryKind::Command, LogIndex(index));
        let entry = EntryRecord { shard: SHARD, index, term: TERM, kind, data };
        let positions = node.log.append(&[Record::Entry(entry)]).unwrap();
        node.positions.insert(index, positions[0]);
    }
}

fn tail(node: &Node) -> Vec<u64> {
    node.raft.tail.iter().map(|entry| entry.index.0).collect()
}

#[test]
fn entries_survive_a_crash_between_their_copies() {
    for restarts in [false, true] {
        let (disk, entries) = (MemoryDisk::new(1), entries());
        let mut node = Node::open_follower(&disk, common::options()).unwrap();
        write(&mut node, &entries, 1..=8);
        // Copy only the first entries, as if the copying was interrupted.
        write(&mut node, &entries, 3..=4);
        if restarts {
            drop(node);
            node = Node::open_follower(&disk, common::options()).unwrap();
            assert_eq!(tail(&node), [1, 2, 3, 4, 5, 6, 7, 8]);
        }
        for (index, data) in (1..=4).map(LogIndex).zip(&entries) {
            node.writer
                .apply(index, TERM, EntryContent::Command(data), node.positions[&index])
                .unwrap();
        }
        node.checkpoint().unwrap();
        let hard_state = HardState { term: TERM, vote: 1, commit: LogIndex(4) };
        node.log.append(&[Record::HardState(SHARD, hard_state)]).unwrap();
        drop(node);

        let disk = disk.after_crash_as(CrashStyle::Clean, 0);
        let node = Node::open_follower(&disk, common::options()).unwrap();
        assert_eq!(tail(&node), [5, 6, 7, 8], "restarts: {restarts}");
    }
}
