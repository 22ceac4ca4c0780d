//! Checkpoints that commit their work in several transactions.

use nbd_log::io::{CrashStyle, Disk, MemoryDisk};
use nbd_model::{ChunkIndex, LogIndex};
use nbd_store::ShardReader;
use nbd_store::limits::META_HEADROOM_BYTES;

use crate::common::{BLOCK, CHUNK, MIB, Node, Op};

/// More chunks than one transaction removes on a full disk.
const CHUNKS: u64 = 400;
const SIZE: u64 = CHUNKS * CHUNK as u64;
const CAPACITY: u64 = 256 * MIB;

// Bug: the digests reported the old checkpoint, so a peer's scrub took trimmed chunks for lost.
#[test]
fn stored_chunks_are_never_newer_than_their_reported_index() {
    let disk = MemoryDisk::new(1);
    disk.set_capacity(CAPACITY);
    let mut node = Node::open(&disk).unwrap();
    let volume = node.prepare("v", SIZE).unwrap();
    for chunk in 0..CHUNKS {
        let write = Op::Write { offset: chunk * CHUNK as u64, len: BLOCK as u64, fill: 1 };
        node.propose(write.encode(chunk + 1, volume)).unwrap();
    }
    node.checkpoint().unwrap();
    let written = node.index;
    node.propose(Op::Trim { offset: 0, len: SIZE }.encode(CHUNKS + 1, volume)).unwrap();
    let trimmed = node.index;
    disk.set_capacity(CAPACITY - disk.space_available().unwrap() + META_HEADROOM_BYTES);

    let observe = |reader: &ShardReader| -> (bool, LogIndex) {
        assert_eq!(reader.stored().checkpointed().unwrap(), written);
        let stored =
            reader.stored().chunk_digests(volume, ChunkIndex(0)..ChunkIndex(CHUNKS)).unwrap();
        (stored.len() as u64 == CHUNKS, reader.stored().newest_stored().unwrap())
    };
    let (mut seen, mut crashed) = (Vec::new(), None);
    let mut step = |_| {
        seen.push(observe(&node.reader));
        crashed = Some(disk.after_crash_as(CrashStyle::Clean, 1));
    };
    node.checkpointer.run_paced(&mut step).unwrap();
    seen.dedup();
    assert_eq!(seen, [(true, written), (false, trimmed)]);
    assert_eq!(observe(&Node::open(&crashed.unwrap()).unwrap().reader), (false, trimmed));
}
