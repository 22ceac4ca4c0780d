//! Replicas compare the versions that snapshots need, and restore them from each other.

use nbd_model::{ChunkIndex, LogIndex};
use nbd_store::{ChunkHistory, ChunkKey, WantedBlock};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::common::snapshots::{Step, Store, whole, workload};
use crate::common::{BLOCK, CHUNK, Op, SHARD};

const SIZE: usize = 3 * CHUNK;
const TRIM_FIRST: Step = Step::Change(Op::Trim { offset: 0, len: CHUNK as u64 });

/// Two replicas whose first chunk has two preserved versions and a current one, and its key.
fn pair() -> ([Store; 2], ChunkKey) {
    let stores = [1, 2].map(|seed| {
        let mut store = Store::new(seed, SIZE);
        store.run(&[whole(0, 1), whole(1, 1), Step::Snapshot, whole(0, 2), Step::Snapshot]);
        store.run(&[whole(0, 3), Step::Checkpoint]);
        store
    });
    let key = (stores[0].expected.volume, ChunkIndex(0));
    (stores, key)
}

/// Whether the snapshots read the same on both replicas, or `None` if they cannot be compared.
fn snapshots_agree(mine: &Store, theirs: &Store) -> Option<bool> {
    let (volume, all) = (mine.expected.volume, ChunkIndex(0)..ChunkIndex(3));
    let upto = mine.node.reader.stored().checkpointed().unwrap();
    let theirs = theirs.node.reader.stored().snapshot_digests(volume, all.clone(), upto).unwrap();
    let mine = mine.node.reader.stored().snapshot_digests_at(volume, all, &theirs.indexes).unwrap();
    mine.map(|mine| mine == theirs)
}

fn ranges_agree(one: &Store, other: &Store) -> bool {
    one.node.reader.stored().digests(None, 9).unwrap()
        == other.node.reader.stored().digests(None, 9).unwrap()
}

#[test]
fn replicas_agree_whenever_they_checkpoint_and_reclaim() {
    let mut compared = 0;
    for seed in 0..6 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (mut leader, mut follower) = (Store::new(seed, SIZE), Store::new(seed + 1, SIZE));
        for step in workload(seed, SIZE, 50) {
            leader.run(&[step]);
            let behind = leader.node.index.0.saturating_sub(rng.random_range(0..6));
            follower.follow(&leader, LogIndex(behind));
            if rng.random_bool(0.2) {
                follower.run(&[Step::Checkpoint]);
            }
            for agrees in [snapshots_agree(&leader, &follower), snapshots_agree(&follower, &leader)]
            {
                assert_ne!(agrees, Some(false), "seed {seed}");
                compared += u32::from(agrees.is_some());
            }
        }
        follower.follow(&leader, leader.node.index);
        follower.run(&[Step::Checkpoint]);
        assert!(ranges_agree(&leader, &follower), "seed {seed}");
    }
    assert!(compared > 300, "only {compared} comparisons");
}

#[test]
fn a_wrong_or_missing_version_is_noticed_and_restored() {
    let defects: [fn(&mut ChunkHistory); 4] = [
        |history| _ = history.preserved.remove(0),
        |history| history.preserved[1].until.0 -= 1,
        |history| {
            let last_index = history.preserved[0].image.last_index;
            history.preserved[0].image = history.preserved[1].image.clone();
            history.preserved[0].image.last_index = last_index;
        },
        |history| *history = ChunkHistory::empty(history.key()),
    ];
    let ([mut store, mut peer], key) = pair();
    // A third snapshot shares the newest preserved version with a fourth.
    for store in [&mut store, &mut peer] {
        store.run(&[Step::Delete(1), Step::Snapshot, Step::Snapshot, TRIM_FIRST, Step::Checkpoint]);
    }
    let (good, upto) = (peer.node.reader.stored().read_for_resync(key).unwrap(), peer.node.index);
    for (case, defect) in defects.into_iter().enumerate() {
        let mut bad = good.clone();
        defect(&mut bad);
        store.node.checkpointer.write_fetched(SHARD, upto, vec![bad]).unwrap();
        assert!(!ranges_agree(&store, &peer), "case {case}");
        assert_eq!(snapshots_agree(&store, &peer), Some(false), "case {case}");
        assert_eq!(snapshots_agree(&peer, &store), Some(false), "case {case}");
        assert!(store.node.checkpointer.restore_history(SHARD, upto, good.clone()).unwrap());
        assert!(ranges_agree(&store, &peer) && snapshots_agree(&store, &peer) == Some(true));
        store.check().unwrap();
    }
    store.check_all_is_freed().unwrap();
}

#[test]
fn a_history_is_restored_only_between_the_checkpoint_and_the_applied_entry() {
    let ([mut store, mut peer], key) = pair();
    let (old, old_upto) =
        (peer.node.reader.stored().read_for_resync(key).unwrap(), peer.node.index);
    peer.run(&[Step::Snapshot, TRIM_FIRST, Step::Checkpoint]);
    let ahead = peer.node.reader.stored().read_for_resync(key).unwrap();
    assert!(!store.node.checkpointer.restore_history(SHARD, old_upto, ahead).unwrap());
    store.run(&[Step::Snapshot, TRIM_FIRST, Step::Checkpoint]);
    assert!(!store.node.checkpointer.restore_history(SHARD, old_upto, old).unwrap());
    store.check().unwrap();
}

#[test]
fn a_received_history_needs_slots_only_for_new_and_damaged_versions() {
    let ([mut store, peer], key) = pair();
    store.disk.flip_bit("data", 9);
    let history = peer.node.reader.stored().read_for_resync(key).unwrap();
    store.node.checkpointer.write_fetched(SHARD, peer.node.index, vec![history]).unwrap();
    // Slot 4 is the first free one. Moving the two intact versions would also use 5 and 6.
    (5..7).for_each(|slot| store.disk.flip_bit("data", slot * CHUNK as u64));
    store.check().unwrap();
    store.check_all_is_freed().unwrap();
}

#[test]
fn a_peer_finds_a_block_by_the_branch_and_the_version() {
    let ([store, peer], key) = pair();
    store.disk.flip_bit("data", BLOCK as u64);
    let mut history = store.node.reader.stored().read_for_resync(key).unwrap();
    let image = &mut history.preserved[0].image;
    let wanted = image.wanted_blocks().next().unwrap();
    let (block, version) = peer.node.reader.stored().read_block(wanted).unwrap().unwrap();
    image.repair_block(wanted.block, &block);
    assert!(version == image.last_index && image.is_intact());
    let other = WantedBlock { min_last_index: history.preserved[1].image.last_index, ..wanted };
    assert_eq!(peer.node.reader.stored().read_block(other).unwrap(), None);
    let readers = store.node.reader.stored().snapshots_reading(key).unwrap();
    assert_eq!(readers, [store.snapshot(0), store.snapshot(1)]);
}

// Goal: the passes of a resync shrink, although each one lists all trimmed chunks.
#[test]
fn an_old_trim_adds_no_bytes_to_a_pass() {
    let ([mut store, _], _) = pair();
    store.run(&[TRIM_FIRST, Step::Checkpoint]);
    let bytes = |since| {
        let page = store.node.reader.stored().manifest(since, None, 9).unwrap();
        Vec::from_iter(page.chunks.iter().map(|it| it.bytes / CHUNK as u64))
    };
    assert_eq!((bytes(LogIndex::ZERO), bytes(store.node.index)), (vec![2, 1], vec![0]));
}
