//! Clones on several replicas: resync, scrub, repair, and reads during flattens.

use std::sync::atomic::{AtomicBool, Ordering};

use nbd_log::log::HardState;
use nbd_model::{ChunkIndex, LogIndex};
use nbd_store::{ChunkHistory, ReadError, WantedBlock};

use super::scrub;
use crate::common::branches::{
    SIZE, Step, Store, block, catch_up, resync, resync_of_several_passes, resync_under_load, trim,
    whole,
};
use crate::common::{BLOCK, CHUNK, SHARD};

const FIRST: ChunkIndex = ChunkIndex(0);

#[test]
fn a_resync_transfers_branches_while_the_source_works() {
    let seeds = std::env::var("CINDERBLOCK_RESYNC_SEEDS").map_or(12, |it| it.parse().unwrap());
    for seed in 0..seeds {
        assert_eq!(resync_under_load(Store::new, seed), Ok(()), "seed {seed}");
    }
}

#[test]
fn later_passes_miss_no_change_of_a_branch() {
    let seeds = std::env::var("CINDERBLOCK_RESYNC_SEEDS").map_or(20, |it| it.parse().unwrap());
    for (seed, new) in (0..seeds).zip([Store::new, Store::stepping].into_iter().cycle()) {
        assert_eq!(resync_of_several_passes(new, seed), Ok(()), "seed {seed}");
    }
}

#[test]
fn a_flatten_cannot_overtake_a_resync() {
    for at in 0..3 {
        let mut source = Store::after(&[whole(0, 0, 1), whole(0, 1, 2), Step::Checkpoint]);
        let (mut receiver, mut requests) = (Store::new(2), 0);
        resync(&mut source, &mut receiver, |source| {
            if requests == at {
                source.run(&[Step::CloneVolume(0), block(1, 1, 3), Step::Flatten(1)]);
                source.run(&[Step::DeleteVolume(0)]);
                source.settle();
            }
            requests += 1;
        });
        assert_eq!(catch_up(source, receiver, at), Ok(()), "request {at}");
    }
}

// Goal: without the hole row, the replayed write would inherit the rest of the trimmed chunk.
#[test]
fn a_resync_transfers_hole_rows() {
    let setup = [whole(0, 0, 1), Step::CloneVolume(0), trim(1, 0, CHUNK), Step::Checkpoint];
    let (mut source, mut receiver) = (Store::after(&setup), Store::new(2));
    let mut steps = vec![block(1, 3, 2), Step::Checkpoint];
    steps.extend([trim(1, 3 * BLOCK, BLOCK), Step::Checkpoint]);
    resync(&mut source, &mut receiver, |source| source.run(&std::mem::take(&mut steps)));
    catch_up(source, receiver, 1).unwrap();
}

/// A source that has flushed a write to a hole row together with its trim, so that the row keeps
/// its old index. The receiver has applied the entries before that write.
fn source_with_an_old_hole_row() -> (Store, Store, LogIndex) {
    let setup = [whole(0, 0, 1), Step::CloneVolume(0), trim(1, 0, CHUNK), Step::Checkpoint];
    let (mut source, receiver) = (Store::after(&setup), Store::after(&setup));
    source.run(&[block(1, 3, 2)]);
    let write = source.node.index;
    source.run(&[trim(1, 0, CHUNK), Step::Checkpoint]);
    (source, receiver, write)
}

#[test]
fn a_resync_transfers_a_hole_row_that_is_older_than_its_last_trim() {
    let (mut source, mut receiver, write) = source_with_an_old_hole_row();
    receiver.follow(&source, write);
    resync(&mut source, &mut receiver, |_| ());
    catch_up(source, receiver, 1).unwrap();
}

#[test]
fn an_installation_restores_a_hole_row_that_the_old_log_has_filled() {
    let (source, mut receiver, write) = source_with_an_old_hole_row();
    let snapshot = source.node.reader.stored().snapshot().unwrap();
    let present = source.node.reader.stored().manifest(LogIndex::ZERO, None, 9).unwrap().present;
    let checkpointer = &mut receiver.node.checkpointer;
    checkpointer.remove_absent(SHARD, snapshot.applied, None, None, &present).unwrap();
    receiver.follow(&source, write);
    receiver.run(&[Step::Checkpoint]);
    receiver.node.checkpointer.install(SHARD, &snapshot, HardState::default()).unwrap();
    receiver.node.index = snapshot.applied;
    catch_up(source, receiver, 1).unwrap();
}

#[test]
fn a_damaged_inherited_block_is_repaired_in_its_owner() {
    let steps = [whole(0, 0, 1), Step::CloneVolume(0), whole(0, 0, 2), Step::Checkpoint];
    let (mut store, peer) = (Store::after(&steps), Store::after(&steps));
    store.disk.flip_bit("data", BLOCK as u64 + 9);
    let clone = store.volume(1);
    let error = store.node.read(clone, 0, CHUNK).unwrap_err();
    let ReadError::Corrupt { block, crc: Some(crc), .. } = error else { panic!("{error}") };
    let volume = store.node.reader.stored().owner_of((clone, FIRST)).unwrap();
    assert_eq!(volume, store.node.reader.parent_of(clone).unwrap().id);
    let damaged = scrub(&store.node).1;
    assert_eq!(Vec::from_iter(damaged.iter().map(|it| (it.volume, it.chunk))), [(volume, FIRST)]);

    let wanted = WantedBlock { volume, block, crc, min_last_index: damaged[0].last_index };
    assert!(peer.node.reader.stored().read_block(wanted).unwrap().is_some());
    let image = peer.node.reader.stored().read_chunk(volume, FIRST).unwrap().unwrap();
    assert!(store.node.checkpointer.restore_chunk(SHARD, peer.node.index, &image).unwrap());
    store.check().unwrap();
    store.check_all_is_freed().unwrap();
}

#[test]
fn a_copy_of_a_damaged_block_is_reported_under_the_branch() {
    let steps = [whole(0, 0, 1), Step::Snapshot(0), Step::Checkpoint, Step::Rollback(0, false)];
    let steps = [&steps[..], &[Step::Flatten(0), Step::DeleteSnapshot(0)]].concat();
    let (mut store, mut peer) = (Store::after(&steps), Store::after(&steps));
    store.disk.flip_bit("data", 9);
    let damaged = store.node.checkpointer.run().unwrap().damaged;
    let branch = store.node.reader.volume(store.volume(0)).unwrap().branch;
    assert_eq!(Vec::from_iter(damaged.iter().map(|it| it.volume)), [branch]);
    assert_eq!(store.node.reader.stored().owner_of((store.volume(0), FIRST)).unwrap(), branch);
    peer.settle();
    let image = peer.node.reader.stored().read_chunk(branch, FIRST).unwrap().unwrap();
    assert!(store.node.checkpointer.restore_chunk(SHARD, peer.node.index, &image).unwrap());
    store.check_all_is_freed().unwrap();
}

#[test]
fn another_thread_reads_a_clone_while_its_parent_is_freed() {
    for _ in 0..5 {
        let mut store = Store::after(&[whole(0, 0, 1), block(0, 33, 2), Step::CloneVolume(0)]);
        let (id, reader) = (store.volume(1), store.node.reader.clone());
        let (bytes, is_done) = (store.expected.volumes[&id].bytes.clone(), AtomicBool::new(false));
        let extents = reader.stored().block_status(id, 0, SIZE as u64, usize::MAX).unwrap();
        let end = [Step::Flatten(1), Step::DeleteVolume(0), Step::Checkpoint, Step::Reclaim];
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut found = vec![0; SIZE];
                while !is_done.load(Ordering::Relaxed) {
                    reader.resolve(id, 0, SIZE as u64).unwrap().read_blocking(&mut found).unwrap();
                    assert!(found == bytes);
                    assert_eq!(
                        reader.stored().block_status(id, 0, SIZE as u64, 99).unwrap(),
                        extents
                    );
                }
            });
            let result = store.try_run(&[&[whole(0, 0, 3), Step::Checkpoint][..], &end].concat());
            is_done.store(true, Ordering::Relaxed);
            result.unwrap();
        });
    }
}

// Bug: no comparison noticed that a clone or its snapshot showed trimmed data again.
#[test]
fn a_missing_hole_row_is_found_and_restored() {
    let trimmed = [whole(0, 0, 1), Step::CloneVolume(0), trim(1, 0, CHUNK)];
    for later in [&[][..], &[Step::Snapshot(1), whole(1, 0, 2)]] {
        let steps = [&trimmed, later, &[Step::Checkpoint]].concat();
        let (mut store, peer) = (Store::after(&steps), Store::after(&steps));
        let (key, upto) = ((store.volume(1), FIRST), peer.node.index);
        let history = peer.node.reader.stored().read_for_resync(key).unwrap();
        let current = history.current.clone().filter(|image| !image.is_hole());
        let partial = ChunkHistory { current, ..ChunkHistory::empty(key) };
        assert!(store.node.checkpointer.restore_history(SHARD, upto, partial).unwrap());
        assert!(store.check().is_err() && store.digests() == peer.digests());

        assert!(store.node.reader.has_parents());
        assert_eq!(store.missing_holes(&peer), [key], "{later:?}");
        assert!(store.node.checkpointer.restore_history(SHARD, upto, history).unwrap());
        assert_eq!((store.missing_holes(&peer), store.check()), (vec![], Ok(())));
    }
}
