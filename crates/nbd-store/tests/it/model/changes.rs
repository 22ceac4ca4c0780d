//! Changed ranges must turn the bytes of any snapshot into those of any other.

use std::ops::Range;

use nbd_log::io::MemoryDisk;
use nbd_model::checksum::crc32c;
use nbd_model::limits::{CHUNK_BYTES, VOLUME_BYTES_MAX};
use nbd_model::{ChunkIndex, Epoch, VolumeId, encode_write};
use nbd_planted::{Fault, plant};
use nbd_store::limits::{CHANGED_RANGES_MAX, CHANGES_BUDGET};
use nbd_store::{ChangedRange, ReadError, ShardReader};

use crate::common::branches::{Expected, SIZE, Step, Store, block, resync, trim, whole, workload};
use crate::common::snapshots::{create, open};
use crate::common::{BLOCK, CHUNK, Node, Op, SESSION, open_session, pattern};

/// A snapshot, and the one with which it is compared.
type Pair = (VolumeId, Option<VolumeId>);

/// The ranges of all pages. `reader` supplies the replica for each page.
fn changes(
    (snapshot, since): Pair,
    budget: u64,
    mut reader: impl FnMut() -> ShardReader,
) -> Result<Vec<ChangedRange>, ReadError> {
    let (mut ranges, mut next) = (Vec::new(), Some(ChunkIndex(0)));
    while let Some(from) = next {
        let page = reader().stored().changes(snapshot, since, from, budget)?;
        assert!(page.next.is_none_or(|next| next > from));
        ranges.extend(page.ranges);
        next = page.next;
    }
    assert!(ranges.is_sorted_by(|a, b| a.bytes.end <= b.bytes.start));
    Ok(ranges)
}

/// Makes an incremental copy from the models, and compares it with its source.
fn check_copy(expected: &Expected, pair: Pair, ranges: &[ChangedRange]) -> Result<(), String> {
    let bytes_of = |id| &expected.snapshots[&id].1.bytes;
    let (source, base) = (bytes_of(pair.0), pair.1.map_or(&[][..], |id| bytes_of(id)));
    let (zeroes, mut copy) = (vec![0; source.len()], vec![0; source.len()]);
    let shared = source.len().min(base.len());
    copy[..shared].copy_from_slice(&base[..shared]);
    for ChangedRange { bytes, is_zero } in ranges {
        let (start, end) = (bytes.start as usize, bytes.end as usize);
        assert!(start % CHUNK == 0 && (end % CHUNK == 0 || end == source.len()));
        copy[start..end].copy_from_slice(&(if *is_zero { &zeroes } else { source })[start..end]);
    }
    if copy == *source { Ok(()) } else { Err(format!("{pair:?} needs more than {ranges:?}")) }
}

fn pairs(expected: &Expected) -> impl Iterator<Item = Pair> {
    let ids = || expected.snapshots.keys().copied();
    ids().flat_map(move |id| ids().map(Some).chain([None]).map(move |since| (id, since)))
}

fn check_all(expected: &Expected, reader: &ShardReader) -> Result<(), String> {
    pairs(expected).zip([1, 5, CHANGES_BUDGET].into_iter().cycle()).try_for_each(
        |(pair, budget)| {
            let ranges = changes(pair, budget, || reader.clone()).unwrap();
            assert!(Some(pair.0) != pair.1 || ranges.is_empty());
            check_copy(expected, pair, &ranges)
        },
    )
}

/// A random workload with more snapshots and resizes than usual, and no final checkpoint.
fn steps(seed: u64) -> Vec<Step> {
    let mut steps = workload(seed, 36);
    steps.pop();
    steps.insert(12, Step::Resize(0, CHUNK + 1536));
    steps.insert(18, Step::Resize(0, SIZE));
    let groups = steps.chunks(5).enumerate();
    groups.flat_map(|(n, group)| [group, &[Step::Snapshot(n)]].concat()).collect()
}

fn seeds() -> Range<u64> {
    0..std::env::var("CINDERBLOCK_BRANCH_SEEDS").map_or(6, |it| it.parse().unwrap())
}

fn run_workload(seed: u64) -> Result<(), String> {
    let mut store = Store::new(seed);
    steps(seed).chunks(6).chain([&[Step::Checkpoint][..]]).try_for_each(|steps| {
        store.run(steps);
        check_all(&store.expected, &store.node.reader)
    })?;
    let store = restarted(store);
    check_all(&store.expected, &store.node.reader)
}

/// After a start, comparisons with the existing snapshots have only the rows and the overlays.
fn restarted(mut store: Store) -> Store {
    store.run(&[Step::Checkpoint]);
    store.restart(MemoryDisk::clone)
}

#[test]
fn changes_that_a_resync_has_skipped_are_listed() {
    let run = || {
        let (mut source, mut receiver) = (Store::new(1), Store::new(2));
        source.run(&[whole(0, 0, 1), Step::Snapshot(0)]);
        receiver.follow(&source, source.node.index);
        source.run(&[whole(0, 1, 2), Step::Snapshot(0), Step::Checkpoint]);
        resync(&mut source, &mut receiver, |_| ());
        check_all(&source.expected, &receiver.node.reader)
    };
    assert_eq!(run(), Ok(()));
    plant(Some(Fault::StaleChangeMap));
    let planted = run();
    plant(None);
    assert!(planted.is_err());
}

#[test]
fn changed_ranges_include_every_byte_that_differs() {
    for seed in seeds() {
        assert_eq!(run_workload(seed), Ok(()), "seed {seed}");
    }
    plant(Some(Fault::OverlayChangesMissed));
    let is_found = seeds().any(|seed| run_workload(seed).is_err());
    plant(None);
    assert!(is_found, "no seed finds the fault");
}

// Goal: pages fit together across checkpoints, flattens, deletions and a change of the leader.
#[test]
fn pages_can_come_from_different_states_and_replicas() {
    for seed in seeds() {
        let (mut store, mut follower) = (Store::after(&steps(seed)), Store::new(seed));
        follower.follow(&store, store.node.index);
        let (expected, mut load) = (store.expected.clone(), workload(seed + 100, 40).into_iter());
        let mut readers = [store.node.reader.clone(), follower.node.reader.clone()];
        for pair in pairs(&expected) {
            let next_reader = || {
                store.run(load.next().as_slice());
                readers.reverse();
                readers[0].clone()
            };
            match changes(pair, 1, next_reader) {
                Ok(ranges) => {
                    assert_eq!(check_copy(&expected, pair, &ranges), Ok(()), "seed {seed}")
                }
                Err(error) => assert!(pairs(&store.expected).all(|it| it != pair), "{error}"),
            }
        }
    }
}

#[test]
fn ranges_are_complete_during_a_checkpoint() {
    for seed in seeds() {
        let mut store = Store::after(&steps(seed));
        // The checkpointer of another store stands in while the real one runs.
        let stand_in = open(&MemoryDisk::new(1)).checkpointer;
        let mut checkpointer = std::mem::replace(&mut store.node.checkpointer, stand_in);
        let mut load = steps(seed + 100).into_iter().take(18);
        let mut between = |_| {
            store.run(&Vec::from_iter(load.by_ref().take(6)));
            assert_eq!(check_all(&store.expected, &store.node.reader), Ok(()), "seed {seed}");
        };
        checkpointer.run_paced(&mut between).unwrap();
        // The next checkpoint can also begin and end in the middle of a page.
        std::thread::scope(|scope| {
            scope.spawn(|| checkpointer.run().unwrap());
            assert_eq!(check_all(&store.expected, &store.node.reader), Ok(()), "seed {seed}");
        });
    }
}

const fn chunks(range: Range<u64>, is_zero: bool) -> ChangedRange {
    ChangedRange { bytes: range.start * CHUNK_BYTES..range.end * CHUNK_BYTES, is_zero }
}

#[test]
fn untouched_chunks_are_not_listed() {
    use Step::{CloneSnapshot, DeleteSnapshot, Resize, Rollback, Snapshot};
    let first = [whole(0, 0, 1), whole(0, 1, 1), whole(0, 2, 1), Snapshot(0)];
    let cases: [(&[Step], &[ChangedRange]); 6] = [
        (&[Snapshot(0)], &[]),
        (
            &[block(0, 1, 2), trim(0, CHUNK, CHUNK), Snapshot(0)],
            &[chunks(0..1, false), chunks(1..2, true)],
        ),
        (&[Resize(0, CHUNK), Resize(0, 4 * CHUNK), Snapshot(0)], &[chunks(1..3, true)]),
        (&[block(0, 17, 2), Snapshot(0), Snapshot(0), DeleteSnapshot(1)], &[chunks(1..2, false)]),
        (
            &[block(0, 1, 2), Rollback(0, false), block(0, 33, 3), Snapshot(0)],
            &[chunks(2..3, false)],
        ),
        (&[CloneSnapshot(0), trim(1, 0, CHUNK), Snapshot(1)], &[chunks(0..1, true)]),
    ];
    for (steps, expected) in cases {
        let mut store = Store::after(&[&first, steps].concat());
        let pair = (store.snapshot(1), Some(store.snapshot(0)));
        for state in ["unflushed", "flushed"] {
            let mut found = changes(pair, CHANGES_BUDGET, || store.node.reader.clone()).unwrap();
            // Until a checkpoint, the partly cleared last chunk counts as written.
            found.retain(|range| range.bytes.start < 3 * CHUNK_BYTES);
            assert_eq!(found, expected, "{state}: {steps:?}");
            store.settle();
        }
    }
}

/// The changes between the two newest snapshots, in both directions.
fn newest_changes(store: &Store) -> Vec<ChangedRange> {
    let count = store.expected.snapshots.len();
    let [old, new] = [count - 2, count - 1].map(|n| store.snapshot(n));
    let list = |pair| changes(pair, CHANGES_BUDGET, || store.node.reader.clone()).unwrap();
    let found = list((new, Some(old)));
    assert_eq!(found, list((old, Some(new))));
    found
}

// Goal: this holds for a running and a finished flatten, before, during and after its checkpoint.
#[test]
fn a_flatten_is_no_change() {
    use Step::{CloneVolume, Flatten, FlattenOne, Snapshot};
    for (seed, is_flushed) in seeds().flat_map(|seed| [(seed, false), (seed, true)]) {
        let mut store = Store::after(&steps(seed));
        let clone = store.expected.volumes.len();
        store.run(&[block(0, 1, 77), CloneVolume(0)]);
        if is_flushed {
            store.settle();
        }
        let part = [FlattenOne(clone); 2];
        for flatten in [&part[..], &[Flatten(clone)]] {
            store.run(&[Snapshot(clone)]);
            if is_flushed {
                store = restarted(store);
            }
            store.run(&[flatten, &[Snapshot(clone)]].concat());
            let check = |store: &Store| assert_eq!(newest_changes(store), [], "seed {seed}");
            check(&store);
            let stand_in = open(&MemoryDisk::new(1)).checkpointer;
            let mut checkpointer = std::mem::replace(&mut store.node.checkpointer, stand_in);
            std::thread::scope(|scope| {
                let running = scope.spawn(|| checkpointer.run().unwrap());
                while !running.is_finished() {
                    check(&store);
                }
            });
            store.node.checkpointer = checkpointer;
            store.settle();
            check(&store);
        }
        assert_eq!(check_all(&store.expected, &store.node.reader), Ok(()), "seed {seed}");
    }
}

/// A volume with three chunks, which inherits them from its only snapshot.
fn rolled_back() -> Store {
    let written = [whole(0, 0, 1), whole(0, 1, 1), whole(0, 2, 1)];
    Store::after(&[&written[..], &[Step::Snapshot(0), Step::Rollback(0, false)]].concat())
}

#[test]
fn a_flatten_is_no_change_between_the_transactions_of_its_checkpoint() {
    let mut store = rolled_back();
    store.run(&[Step::Flatten(0), Step::Snapshot(0)]);
    let stand_in = open(&MemoryDisk::new(1)).checkpointer;
    let mut checkpointer = std::mem::replace(&mut store.node.checkpointer, stand_in);
    checkpointer.run_paced(&mut |_| assert_eq!(newest_changes(&store), [])).unwrap();
    assert_eq!(newest_changes(&store), []);
}

#[test]
fn a_write_with_the_old_checksum_is_a_change() {
    let (mut store, old) = (rolled_back(), pattern(1, CHUNK_BYTES, BLOCK as u64));
    // Adding the polynomial of CRC32C keeps the checksum.
    let mut new = old.clone();
    new.iter_mut().zip([0xf1, 0x76, 0xec, 0x05, 0x01]).for_each(|(byte, bits)| *byte ^= bits);
    assert_eq!(crc32c(&new), crc32c(&old));
    let volume = store.volume(0);
    let write = encode_write(SESSION, Epoch(1), 1, volume, CHUNK_BYTES, &new);
    store.propose([open_session(volume), write].concat().into()).unwrap();
    store.run(&[Step::Flatten(0), Step::Snapshot(0), Step::Checkpoint]);
    assert_eq!(newest_changes(&store), [chunks(1..2, false)]);
}

#[test]
fn copies_are_read_within_the_budget_and_listed_if_unreadable() {
    let mut store = rolled_back();
    store.run(&[block(0, 0, 2), block(0, 32, 2), Step::Flatten(0), Step::Snapshot(0)]);
    store.settle();
    let store = restarted(store);
    assert_eq!(newest_changes(&store), [chunks(0..1, false), chunks(2..3, false)]);
    let (new, old) = (store.snapshot(1), Some(store.snapshot(0)));
    let page = store.node.reader.stored().changes(new, old, ChunkIndex(0), 100).unwrap();
    assert_eq!(page.next, Some(ChunkIndex(2)));
    store.disk.fail_reads("data", 0..u64::MAX);
    assert_eq!(newest_changes(&store), [chunks(0..3, false)]);
}

#[test]
fn only_visible_snapshots_are_compared() {
    let store = Store::after(&[Step::Snapshot(0), Step::CloneVolume(0)]);
    let (reader, good) = (&store.node.reader, store.snapshot(0));
    for bad in [store.volume(0), reader.parent_of(store.volume(1)).unwrap().id, VolumeId(0)] {
        for pair in [(good, Some(bad)), (bad, Some(good))] {
            assert!(matches!(changes(pair, 1, || reader.clone()), Err(ReadError::UnknownVolume)));
        }
    }
    let past_end = reader.stored().changes(good, None, ChunkIndex(u64::MAX), 1).unwrap();
    assert_eq!((past_end.ranges, past_end.next), (vec![], None));
}

fn take(node: &mut Node, volume: VolumeId, name: &str) -> VolumeId {
    node.propose(create(&[volume], name, None)).unwrap();
    node.reader.snapshot_by_name(volume, name).unwrap().id
}

#[test]
fn the_largest_volume_costs_only_as_much_as_its_data() {
    let mut node = open(&MemoryDisk::new(1));
    let volume = node.prepare("v", VOLUME_BYTES_MAX).unwrap();
    let written = [0, 1 << 29, VOLUME_BYTES_MAX / CHUNK_BYTES - 1];
    for (seq, chunk) in (1..).zip(written) {
        let write = Op::Write { offset: chunk * CHUNK_BYTES, len: 512, fill: 1 };
        node.propose(write.encode(seq, volume)).unwrap();
    }
    let full = take(&mut node, volume, "full");
    node.propose(Op::Trim { offset: 0, len: VOLUME_BYTES_MAX }.encode(4, volume)).unwrap();
    let empty = take(&mut node, volume, "empty");
    for _ in 0..2 {
        let page = |id, since, budget| {
            node.reader.stored().changes(id, since, ChunkIndex(0), budget).unwrap()
        };
        assert_eq!(page(full, None, 20).ranges, written.map(|it| chunks(it..it + 1, false)));
        assert_eq!(page(empty, Some(full), 20).ranges, written.map(|it| chunks(it..it + 1, true)));
        assert!(page(full, Some(full), 2).next.is_some(), "equal chunks use the budget too");
        node.checkpoint().unwrap();
    }
}

#[test]
fn a_page_has_a_limited_number_of_ranges() {
    let mut node = open(&MemoryDisk::new(1));
    let volume = node.prepare("v", VOLUME_BYTES_MAX).unwrap();
    let written = Vec::from_iter((0..=CHANGED_RANGES_MAX as u64).map(|n| 2 * n));
    for batch in written.chunks(128) {
        let write = |chunk: &u64| {
            Op::Write { offset: chunk * CHUNK_BYTES, len: 1, fill: 1 }.encode(chunk / 2 + 1, volume)
        };
        node.propose(Vec::from_iter(batch.iter().map(write)).concat().into()).unwrap();
    }
    let snapshot = take(&mut node, volume, "s");
    let page = node.reader.stored().changes(snapshot, None, ChunkIndex(0), u64::MAX).unwrap();
    assert_eq!(page.ranges.len(), CHANGED_RANGES_MAX);
    let all = changes((snapshot, None), u64::MAX, || node.reader.clone()).unwrap();
    assert!(all.into_iter().eq(written.into_iter().map(|it| chunks(it..it + 1, false))));
}
