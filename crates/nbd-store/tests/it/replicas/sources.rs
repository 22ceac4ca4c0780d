//! A resync stays unfinished, and the replica then meets one that is behind the source.

use nbd_log::io::MemoryDisk;
use nbd_model::{ChunkIndex, FormatLevel, LogIndex};
use nbd_store::ReceiveError;

use crate::common::SHARD;
use crate::common::branches::{Step, Store, catch_up, whole};

/// A clone whose parent has only a preserved version.
const CLONED: [Step; 4] = [whole(0, 0, 1), Step::CloneVolume(0), whole(0, 0, 2), Step::Checkpoint];

/// A source that has flattened the clone, and a restarted receiver that has all its chunks.
fn unfinished_resync() -> (Store, Store) {
    let (mut source, mut receiver) = (Store::after(&CLONED), Store::after(&CLONED));
    source.run(&[Step::Flatten(1), whole(0, 0, 3)]);
    source.settle();
    let read =
        |n| source.node.reader.stored().read_for_resync((source.volume(n), ChunkIndex(0))).unwrap();
    let histories = vec![read(1), read(0)];
    let upto = source.node.reader.stored().snapshot().unwrap().last_entry();
    receiver.node.checkpointer.write_fetched(SHARD, upto, histories).unwrap();
    (source, receiver.restart(MemoryDisk::clone))
}

// Bug: the second source removed the clone's copies, and the log had no parent to copy again.
#[test]
fn a_source_before_a_flatten_cannot_follow_one_after_it() {
    let (source, mut receiver) = unfinished_resync();
    let page =
        Store::after(&CLONED).node.reader.stored().manifest(LogIndex::ZERO, None, 9).unwrap();
    let checkpointer = &mut receiver.node.checkpointer;
    let removed = checkpointer.remove_absent(SHARD, page.applied, None, None, &page.present);
    assert_eq!(catch_up(source, receiver, 1), Ok(()));
    assert!(matches!(removed, Err(ReceiveError::Stale { .. })), "{removed:?}");
}

// Goal: the receiver may become the leader, and its histories already lack the parent.
#[test]
fn a_receiver_reports_the_flatten_of_its_source() {
    let (source, receiver) = unfinished_resync();
    let page = receiver.node.reader.stored().manifest(LogIndex::ZERO, None, 9).unwrap();
    assert!(page.last_flatten >= source.node.reader.last_flatten());
    assert_eq!(page.content_index, source.node.index);
}

#[test]
fn a_restarted_receiver_knows_the_last_entry_of_its_source() {
    let (source, receiver) = unfinished_resync();
    let snapshot = source.node.reader.stored().snapshot().unwrap();
    assert_eq!(receiver.node.reader.newest_source(), snapshot.last_entry());
}

// Bug: the receiver kept the newer chunk, so the comparison never passed. The second source could
// not commit the snapshot's deletion without the receiver.
#[test]
fn a_refetch_restores_what_a_snapshot_of_the_second_source_reads() {
    let common = [whole(0, 0, 1), Step::Snapshot(0), Step::Checkpoint];
    let (mut first, second) = (Store::after(&common), Store::after(&common));
    let (mut receiver, key) = (Store::new(2), (first.volume(0), ChunkIndex(0)));
    let upto = first.node.reader.stored().snapshot().unwrap().last_entry();
    receiver.node.checkpointer.prepare(FormatLevel::SNAPSHOTS).unwrap();
    first.run(&[Step::DeleteSnapshot(0), whole(0, 0, 2), Step::Checkpoint]);
    for source in [&first, &second] {
        let history = source.node.reader.stored().read_for_resync(key).unwrap();
        receiver.node.checkpointer.write_fetched(SHARD, upto, vec![history]).unwrap();
    }
    assert_eq!(receiver.digests(), second.digests());
}

// Goal: an unfinished checkpoint may have relied on the newer chunk for the receiver's own entries.
#[test]
fn a_newer_chunk_stays_once_the_log_has_passed_the_source() {
    let [mut first, second, mut receiver] =
        [(); 3].map(|()| Store::after(&[whole(0, 0, 1), Step::Checkpoint]));
    let (key, upto) = ((first.volume(0), ChunkIndex(0)), second.node.index);
    first.run(&[whole(0, 0, 2), Step::Checkpoint]);
    receiver.run(&[whole(0, 0, 2)]);
    for source in [&first, &second] {
        let history = source.node.reader.stored().read_for_resync(key).unwrap();
        receiver.node.checkpointer.write_fetched(SHARD, upto, vec![history]).unwrap();
    }
    assert!(receiver.node.reader.stored().has_chunk(key.0, key.1, first.node.index).unwrap());
}
