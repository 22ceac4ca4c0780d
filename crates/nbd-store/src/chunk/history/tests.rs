//! The rules of histories against one array for each snapshot, without any disk.

use std::collections::BTreeMap;

use nbd_model::limits::BLOCKS_PER_CHUNK;
use proptest::prelude::*;

use super::*;
use crate::chunk::meta::Slot;

const BRANCH: VolumeId = VolumeId(1);

/// For each block, the entry that wrote it, or 0 for a hole. The checksums stand in for the data.
type Content = [u32; BLOCKS_PER_CHUNK];

#[derive(Debug, Clone, Copy)]
enum Step {
    Write(u16),
    Trim(u16),
    Snapshot,
    Delete(usize),
    /// Flushes this many changes and crashes, or completes if there are fewer.
    Checkpoint(usize),
    Reclaim,
}

#[derive(Debug, Clone, Copy)]
struct Change {
    index: LogIndex,
    blocks: u16,
    is_write: bool,
}

impl Change {
    fn apply(self, meta: &mut ChunkMeta) {
        meta.last_index = self.index;
        for block in (0..BLOCKS_PER_CHUNK).filter(|block| self.blocks & (1 << block) != 0) {
            if self.is_write {
                meta.set_data(block, u32::try_from(self.index.0).unwrap());
            } else {
                meta.clear(block);
            }
        }
    }
}

/// One chunk as the store keeps it.
#[derive(Debug, Default)]
struct Store {
    current: Option<ChunkMeta>,
    preserved: BTreeMap<LogIndex, Version>,
    /// The changes after the last complete checkpoint.
    log: Vec<Change>,
    references: References,
    /// The references of the last complete checkpoint, which a restart loads.
    known: KnownReferences,
}

impl Store {
    fn next(&self, index: LogIndex) -> Option<Version> {
        self.preserved.range(index..).next().map(|(_, version)| *version)
    }

    fn read(&self, index: LogIndex) -> Content {
        let mut meta = state_at(index, self.next(index), self.current).unwrap_or(HOLE);
        let unflushed = self.log.iter().filter(|change| change.index < index);
        unflushed.for_each(|change| change.apply(&mut meta));
        meta.crcs
    }

    fn checkpoint(&mut self, changes: usize, applied: LogIndex) {
        for change in self.log.clone().into_iter().take(changes) {
            if contains_change(change.index, self.next(change.index), self.current.as_ref()) {
                continue;
            }
            let mut meta = self.current.unwrap_or(HOLE);
            let preserved =
                self.current.and_then(|old| self.references.preserve(BRANCH, &old, change.index));
            if let Some(version) = preserved {
                assert_eq!(self.preserved.insert(version.until, version), None);
            }
            change.apply(&mut meta);
            self.current = (!meta.is_hole()).then_some(meta);
        }
        if changes > self.log.len() {
            self.log.clear();
            self.known = KnownReferences { references: self.references.clone(), as_of: applied };
        }
    }

    fn reclaim(&mut self) {
        self.preserved.retain(|_, version| self.known.needs(BRANCH, version));
    }
}

const HOLE: ChunkMeta = ChunkMeta::new(Slot(0));

fn steps() -> impl Strategy<Value = Step> {
    let blocks = || prop_oneof![1..16_u16, any::<u16>(), Just(u16::MAX)];
    prop_oneof![
        4 => blocks().prop_map(Step::Write),
        2 => blocks().prop_map(Step::Trim),
        4 => Just(Step::Snapshot),
        2 => any::<usize>().prop_map(Step::Delete),
        3 => (0..8_usize).prop_map(Step::Checkpoint),
        2 => Just(Step::Reclaim),
    ]
}

fn run(steps: &[Step]) -> Result<(), TestCaseError> {
    let (mut store, mut live) = (Store::default(), HOLE);
    let mut snapshots: BTreeMap<LogIndex, ChunkMeta> = BTreeMap::new();
    let mut index = LogIndex::ZERO;
    for step in steps {
        index = index.next();
        match *step {
            Step::Write(blocks) | Step::Trim(blocks) => {
                let change = Change { index, blocks, is_write: matches!(step, Step::Write(_)) };
                change.apply(&mut live);
                store.log.push(change);
            }
            Step::Snapshot => {
                snapshots.insert(index, live);
                store.references.insert(BRANCH, index);
            }
            Step::Delete(n) => {
                if let Some(&victim) = snapshots.keys().nth(n % snapshots.len().max(1)) {
                    snapshots.remove(&victim);
                    store.references.remove(BRANCH, victim);
                }
            }
            Step::Checkpoint(changes) => store.checkpoint(changes, index),
            Step::Reclaim => store.reclaim(),
        }
        prop_assert_eq!(store.read(index.next()), live.crcs, "the volume after {:?}", step);
        for (at, expected) in &snapshots {
            prop_assert_eq!(store.read(*at), expected.crcs, "snapshot {} after {:?}", at, step);
        }
    }
    // Exactly those versions remain that a snapshot has and the volume does not.
    store.checkpoint(usize::MAX, index);
    store.reclaim();
    let is_old = |meta: &&ChunkMeta| !meta.is_hole() && meta.last_index != live.last_index;
    let needed: BTreeSet<_> = snapshots.values().filter(is_old).map(|it| it.last_index).collect();
    let kept: Vec<_> = store.preserved.values().map(|version| version.meta.last_index).collect();
    prop_assert_eq!(kept, Vec::from_iter(needed));
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, ..ProptestConfig::default() })]
    #[test]
    fn each_snapshot_keeps_its_content(steps in prop::collection::vec(steps(), 1..40)) {
        run(&steps)?;
    }
}

#[test]
fn references_of_other_branches_do_not_count() {
    let mut references = References::default();
    references.insert(VolumeId(0), LogIndex(5));
    references.insert(VolumeId(2), LogIndex(5));
    assert_eq!(references.newest(BRANCH), None);
    assert_eq!(references.preserve(BRANCH, &HOLE, LogIndex(9)), None);
    let known = KnownReferences { references, as_of: LogIndex(9) };
    let version = Version { until: LogIndex(5), meta: HOLE };
    assert!(!known.needs(BRANCH, &version) && known.needs(VolumeId(2), &version));
}

#[test]
fn reclaim_after_an_interrupted_checkpoint_must_keep_later_versions() {
    let steps =
        [Step::Write(1), Step::Snapshot, Step::Write(2), Step::Checkpoint(2), Step::Reclaim];
    assert!(run(&steps).is_ok());
    nbd_planted::plant(Some(Fault::EarlyReclaim));
    let planted = run(&steps);
    nbd_planted::plant(None);
    assert!(planted.is_err());
}
