//! Snapshots on several replicas: resync, scrub, repair, reset, and reads during checkpoints.

use std::sync::atomic::{AtomicBool, Ordering};

use nbd_log::io::{CrashStyle, MemoryDisk};
use nbd_log::log::HardState;
use nbd_model::{ChunkIndex, LogIndex};
use nbd_store::{ChunkHistory, ReadError, ReceiveError, WantedBlock};

use super::{formation, scrub};
use crate::common::snapshots::{Step, Store, open, resync_under_load, whole, workload};
use crate::common::{BLOCK, CHUNK, Op, SHARD};

const SIZE: usize = 3 * CHUNK;
const FIRST: ChunkIndex = ChunkIndex(0);

/// Two replicas that have applied the same steps.
fn pair(steps: &[Step]) -> [Store; 2] {
    [1, 2].map(|seed| {
        let mut store = Store::new(seed, SIZE);
        store.run(steps);
        store
    })
}

#[test]
fn a_scrub_finds_a_damaged_version_and_a_peer_repairs_it() {
    let trim = Step::Change(Op::Trim { offset: 0, len: CHUNK as u64 });
    let [mut store, peer] = pair(&[
        whole(0, 1),
        whole(1, 2),
        Step::Checkpoint,
        Step::Snapshot,
        whole(0, 3),
        Step::Snapshot,
        trim,
        Step::Checkpoint,
    ]);
    assert_eq!(scrub(&store.node), (3 * CHUNK as u64, vec![]));
    store.check().unwrap();
    store.disk.flip_bit("data", BLOCK as u64 + 9);
    let (id, damaged) = (store.snapshot(0), scrub(&store.node).1);
    assert_eq!(Vec::from_iter(damaged.iter().map(|it| (it.volume, it.chunk))), [(id, FIRST)]);

    let error = store.node.read(id, 0, CHUNK).unwrap_err();
    let ReadError::Corrupt { volume, block, crc: Some(crc), .. } = error else { panic!("{error}") };
    let wanted = WantedBlock { volume, block, crc, min_last_index: damaged[0].last_index };
    let (good, _) = peer.node.reader.stored().read_block(wanted).unwrap().unwrap();
    assert!(good == store.expected.snapshots[&id].bytes[BLOCK..2 * BLOCK]);

    let mut other =
        peer.node.reader.stored().read_chunk(store.snapshot(1), FIRST).unwrap().unwrap();
    other.volume = id;
    assert!(!store.node.checkpointer.replace_chunk(SHARD, &other).unwrap(), "another version");
    let image = peer.node.reader.stored().read_chunk(id, FIRST).unwrap().unwrap();
    assert!(store.node.checkpointer.restore_chunk(SHARD, peer.node.index, &image).unwrap());
    assert_eq!(scrub(&store.node).1, []);
    store.check().unwrap();

    let mut store = store.restart(|disk| disk.after_crash_as(CrashStyle::Clean, 1));
    store.check().unwrap();
    store.check_all_is_freed().unwrap();
    let restored = store.node.checkpointer.restore_chunk(SHARD, store.node.index, &image);
    assert!(!restored.unwrap(), "the snapshot is deleted");
}

#[test]
fn a_repair_of_the_volume_keeps_its_snapshots() {
    let [mut store, mut peer] = pair(&[whole(0, 1), Step::Snapshot, Step::Checkpoint]);
    let (volume, id) = (store.expected.volume, store.snapshot(0));
    store.check().unwrap();
    for through in [volume, id] {
        // Each repair moves the chunk to the other one of the first two slots.
        store.disk.flip_bit("data", if through == id { CHUNK as u64 } else { 0 });
        assert!(store.node.read(id, 0, CHUNK).is_err());
        let image = peer.node.reader.stored().read_chunk(through, FIRST).unwrap().unwrap();
        assert!(store.node.checkpointer.replace_chunk(SHARD, &image).unwrap());
        store.check().unwrap();
    }
    // A newer copy would replace the content of the snapshot.
    store.run(&[whole(0, 2)]);
    peer.run(&[whole(0, 2), Step::Checkpoint]);
    let newer = peer.node.reader.stored().read_chunk(volume, FIRST).unwrap().unwrap();
    assert!(!store.node.checkpointer.restore_chunk(SHARD, peer.node.index, &newer).unwrap());
    store.run(&[Step::Checkpoint]);
    store.check().unwrap();
}

#[test]
fn a_resync_transfers_snapshots_while_the_source_works() {
    let seeds = std::env::var("CINDERBLOCK_RESYNC_SEEDS").map_or(12, |it| it.parse().unwrap());
    for seed in 0..seeds {
        assert_eq!(resync_under_load(seed, 5 * CHUNK), Ok(()), "seed {seed}");
    }
}

#[test]
fn a_resync_of_single_versions_is_refused_while_snapshots_exist() {
    let [mut store, mut source] =
        pair(&[whole(0, 1), Step::Snapshot, whole(0, 2), Step::Checkpoint]);
    let volume = source.expected.volume;
    let refused = source.node.reader.stored().read_chunk_with_damaged(volume, FIRST);
    assert!(matches!(refused, Err(ReadError::HasSnapshots)), "{refused:?}");

    source.run(&[Step::Delete(0), whole(0, 3), Step::Checkpoint]);
    let image =
        source.node.reader.stored().read_chunk_with_damaged(volume, FIRST).unwrap().unwrap();
    let snapshot = source.node.reader.stored().snapshot().unwrap();
    store.node.checkpointer.write_chunks(SHARD, snapshot.applied, vec![image]).unwrap();
    store.node.checkpointer.install(SHARD, &snapshot, HardState::default()).unwrap();
    source.expected.check(&store.node).unwrap();
    assert_eq!((store.preserved(), store.slots_in_use()), (0, 1));
}

#[test]
fn a_history_is_validated_and_its_damage_replaces_no_good_copy() {
    let steps = [whole(0, 1), Step::Snapshot, whole(0, 2), Step::Snapshot, whole(0, 3)];
    let [mut store, source] = pair(&[&steps[..], &[Step::Checkpoint]].concat());
    source.disk.flip_bit("data", 9);
    let (volume, upto) = (source.expected.volume, source.node.index);
    let history = source.node.reader.stored().read_history(volume, FIRST).unwrap();
    assert_eq!(Vec::from_iter(history.preserved.iter().map(|it| it.image.damaged)), [1, 0]);
    let defects: [fn(&mut ChunkHistory); 4] = [
        |history| history.preserved.reverse(),
        |history| history.preserved[0].until = LogIndex(1),
        |history| history.preserved[1].image.chunk = ChunkIndex(1),
        |history| history.preserved[1].image.crcs[3] ^= 1,
    ];
    for defect in defects {
        let mut bad = history.clone();
        defect(&mut bad);
        let result = store.node.checkpointer.write_histories(SHARD, upto, &[bad]);
        assert!(matches!(result, Err(ReceiveError::BadChunk { .. })), "{result:?}");
    }
    store.node.checkpointer.write_histories(SHARD, upto, &[history]).unwrap();
    store.check().unwrap();
    store.check_all_is_freed().unwrap();
}

// Goal: a torn block is sent as of the next snapshot. The newest content would skip that snapshot.
#[test]
fn the_history_of_a_torn_chunk_is_intact_and_skips_no_snapshot() {
    let mut torn = 0;
    for n in 1..10 {
        let [mut source, mut store] = pair(&[whole(0, 1), Step::Checkpoint]);
        let (volume, upto) = (source.expected.volume, source.node.index);
        source.run(&[whole(0, 2), Step::Snapshot, whole(0, 3)]);
        source.disk.crash_at(source.disk.sync_points() + n);
        _ = source.try_run(&[Step::Checkpoint]);
        let source = source.restart(|disk| disk.after_crash_as(CrashStyle::Kept, n));
        let history = source.node.reader.stored().read_history(volume, FIRST).unwrap();
        let stored =
            source.node.reader.stored().chunk_digests(volume, FIRST..FIRST.next()).unwrap();
        torn += u32::from(history.current.as_ref().unwrap().last_index > stored[0].last_index);
        store.node.checkpointer.write_histories(SHARD, upto, &[history]).unwrap();
        let is_whole = store.node.reader.stored().read_chunk_with_damaged(volume, FIRST).is_ok();
        assert_eq!(is_whole, store.preserved() == 0, "a version of a future snapshot counts");
        store.follow(&source, source.node.index);
        store.run(&[Step::Checkpoint]);
        source.expected.check(&store.node).unwrap();
    }
    assert!(torn > 0, "no run tore the chunk");
}

// Goal: a power loss may leave histories behind, and the new replica replays the log over them.
#[test]
fn a_reset_leaves_only_whole_histories() {
    let mut old = Store::new(1, SIZE);
    let part = Step::Change(Op::Write { offset: 5, len: 9, fill: 3 });
    old.run(&[whole(0, 1), whole(1, 1), Step::Snapshot, part, Step::Checkpoint]);
    let mut left_over = 0;
    for n in 1.. {
        let disk = old.disk.after_crash_as(CrashStyle::Kept, n);
        let mut node = open(&disk);
        disk.crash_at(disk.sync_points() + n);
        let is_finished = node.checkpointer.reset(SHARD, &formation(2)).is_ok();
        drop(node);
        let mut node = open(&disk.after_crash(n));
        // An emptied shard has only the entry that `open` adds.
        if node.reader.applied() == LogIndex(1) {
            assert_eq!(node.reader.snapshot_count(), 0);
            let bytes = node.reader.stored().allocated_total().unwrap();
            assert!(bytes == 0 || !is_finished, "{bytes} bytes remain");
            left_over += u32::from(bytes > 0);
            node.prepare("v", SIZE as u64).unwrap();
            for command in &old.log {
                node.checkpoint().unwrap();
                node.propose(command.clone()).unwrap();
            }
            node.checkpoint().unwrap();
        }
        old.expected.check(&node).unwrap();
        if is_finished {
            break;
        }
    }
    assert!(left_over > 0, "no run left a history");
}

// Goal: the hook runs after each batch, so it reads between the passes of a checkpoint. It also
// takes the snapshots that see the open layer of the frozen overlay.
#[test]
fn snapshots_are_readable_between_the_passes_of_a_checkpoint() {
    for seed in 0..6 {
        let mut store = Store::new(seed, SIZE);
        let mut steps = workload(seed, SIZE, 30);
        steps.truncate(30);
        store.run(&steps);
        // The checkpointer of another store stands in while the real one runs.
        let mut checkpointer = open(&MemoryDisk::new(1)).checkpointer;
        std::mem::swap(&mut checkpointer, &mut store.node.checkpointer);
        let mut fill = 0;
        let mut between = |_| {
            fill += 1;
            store.check().unwrap();
            store.run(&[Step::Snapshot, whole(fill % 3, fill as u64), Step::Delete(fill)]);
            store.check().unwrap();
        };
        checkpointer.run_paced(&mut between).unwrap();
        store.node.checkpointer = checkpointer;
        store.check().unwrap();
        store.run(&[Step::Checkpoint]);
        store.check().unwrap();
        store.check_all_is_freed().unwrap();
    }
}

#[test]
fn another_thread_reads_a_snapshot_while_the_volume_changes() {
    let mut store = Store::new(1, SIZE);
    store.run(&[whole(0, 1), Step::Checkpoint, whole(1, 2), Step::Snapshot]);
    let (id, reader) = (store.snapshot(0), store.node.reader.clone());
    let (expected, is_done) = (store.expected.live.bytes.clone(), AtomicBool::new(false));
    let round = |n: usize| {
        [whole(n % 3, 9), Step::Snapshot, whole(1, n as u64), Step::Checkpoint, Step::Delete(1)]
    };
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut found = vec![0; SIZE];
            while !is_done.load(Ordering::Relaxed) {
                reader.resolve(id, 0, SIZE as u64).unwrap().read_blocking(&mut found).unwrap();
                assert!(found == expected);
            }
        });
        let result = (0..20).try_for_each(|n| store.try_run(&round(n)));
        is_done.store(true, Ordering::Relaxed);
        result.unwrap();
    });
}
