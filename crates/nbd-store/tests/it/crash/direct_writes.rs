//! Direct writes store each byte once, and their slots survive crashes, damage and a full disk.

use bytes::Bytes;
use nbd_log::io::{CrashStyle, Disk, MemoryDisk, OpenMode};
use nbd_log::log::{LogPosition, LogReadError};
use nbd_model::{FormatLevel, VolumeId};
use nbd_store::{OpenError, ReadError, StoreOptions};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::common::{BLOCK, CHUNK, Failure, MIB, Model, Node, Op, options, random_op};

const SIZE: usize = 18 * CHUNK;
const CAPACITY: u64 = 64 * MIB;

struct Store {
    disk: MemoryDisk,
    node: Node,
    volume: VolumeId,
    model: Model,
    seq: u64,
    /// All entries of mutations, as they were appended.
    entries: Vec<(LogPosition, Bytes)>,
}

fn open(disk: &MemoryDisk) -> Result<Node, OpenError> {
    let options = StoreOptions { log_cache_bytes: 0, segment_bytes: 2 * MIB, ..options() };
    let node = Node::open_with(disk, options)?;
    node.segments.slots().set_threshold(CHUNK as u64);
    Ok(node)
}

impl Store {
    /// A store that has had one large write, so that its log has asked for slots.
    fn at(level: FormatLevel) -> Self {
        let disk = MemoryDisk::new(1);
        disk.set_capacity(CAPACITY);
        let mut node = open(&disk).unwrap();
        node.checkpointer.prepare(level).unwrap();
        let volume = node.prepare("v", SIZE as u64).unwrap();
        let mut store =
            Self { disk, node, volume, model: Model::new(SIZE), seq: 0, entries: Vec::new() };
        store.write(0, 4 * CHUNK);
        store.node.checkpoint().unwrap();
        store
    }

    fn new() -> Self {
        Self::at(FormatLevel::DIRECT_WRITES)
    }

    fn change(&mut self, op: Op) -> Result<(), Failure> {
        self.seq += 1;
        let entry = op.encode(self.seq, self.volume);
        self.node.propose(entry.clone())?;
        self.entries.push((self.node.last_position, entry));
        self.model.apply(op);
        self.node.checkpointer.lend_slots().map_err(Failure::Checkpoint)
    }

    fn write(&mut self, offset: usize, len: usize) {
        self.change(Op::Write { offset: offset as u64, len: len as u64, fill: self.seq }).unwrap();
    }

    /// Takes one step of a recall, as the threads of a node do.
    fn recall(&mut self) -> Result<(), Failure> {
        self.node.checkpointer.recall_slots();
        self.node.log.release_slots().map_err(Failure::Append)?;
        if self.node.segments.slots_need_checkpoint() { self.node.checkpoint() } else { Ok(()) }
    }

    fn restart(&mut self, style: CrashStyle, seed: u64) -> Result<(), OpenError> {
        self.disk = self.disk.after_crash_as(style, seed);
        self.node = open(&self.disk)?;
        Ok(())
    }

    fn slots_in_log(&self) -> Vec<u64> {
        self.node.segments.slots().in_use()
    }

    /// Checks the volume, and each entry that a follower could still get.
    fn check(&mut self) {
        self.model.check(&self.node, self.volume).unwrap();
        self.entries.retain(|(position, entry)| {
            let mut found = vec![0; entry.len()];
            match self.node.log_reader.read(*position, &mut found) {
                Err(LogReadError::Freed { .. }) => return false,
                read => read.unwrap(),
            }
            assert!(found == *entry, "the entry at {position} has changed");
            true
        });
    }
}

#[test]
fn a_checkpoint_copies_only_the_ends_of_a_large_write() {
    let mut store = Store::new();
    store.write(CHUNK, 16 * CHUNK);
    store.check();
    assert_eq!(store.node.checkpointer.run().unwrap().blocks, 0);
    store.write(CHUNK - BLOCK, 3 * CHUNK + BLOCK);
    store.restart(CrashStyle::Clean, 0).unwrap();
    assert_eq!(store.node.checkpointer.run().unwrap().blocks, 1);
    assert_eq!(store.node.checkpointer.used_slots(), 17);
    store.check();
}

#[test]
fn a_batch_below_the_threshold_holds_its_payload() {
    for (threshold, slots) in [(0, 0), (2 * CHUNK + 1, 0), (2 * CHUNK, 2)] {
        let mut store = Store::new();
        store.node.segments.slots().set_threshold(threshold as u64);
        store.write(1, 3 * CHUNK);
        assert_eq!(store.slots_in_log().len(), slots, "threshold {threshold}");
        store.check();
    }
}

fn writes_directly_at(level: FormatLevel) -> bool {
    let mut store = Store::at(level);
    store.write(0, CHUNK);
    !store.slots_in_log().is_empty()
}

#[test]
fn direct_writes_wait_until_earlier_programs_are_locked_out() {
    assert!(!writes_directly_at(FormatLevel::SNAPSHOTS));
    assert!(writes_directly_at(FormatLevel::DIRECT_WRITES));
}

/// Whether chunks of the log can be overwritten after another program has filled the disk.
fn overwrites_on_a_full_disk() -> bool {
    let mut store = Store::new();
    store.write(0, 16 * CHUNK);
    store.node.checkpoint().unwrap();
    store.node.checkpointer.return_space(u64::MAX).unwrap();
    store.disk.set_capacity(CAPACITY - store.disk.space_available().unwrap() + 3 * MIB);
    (0..16).for_each(|chunk| store.write(chunk * CHUNK, BLOCK));
    let checkpoint = store.node.checkpoint();
    store.check();
    checkpoint.is_ok()
}

#[test]
fn overwrites_continue_on_a_full_disk() {
    assert!(overwrites_on_a_full_disk());
}

#[test]
fn the_planted_faults_of_the_reserve_are_found() {
    use nbd_planted::{Fault, plant};
    plant(Some(Fault::DirectUnprepared));
    assert!(writes_directly_at(FormatLevel::SNAPSHOTS));
    plant(Some(Fault::DirectWhenFull));
    assert!(!overwrites_on_a_full_disk());
    plant(None);
}

#[test]
fn a_recall_frees_the_slots_of_a_retained_log_after_its_readers() {
    let mut store = Store::new();
    store.node.segments.retain(store.volume.creator(), nbd_model::LogIndex::ZERO);
    store.write(0, 8 * CHUNK);
    store.change(Op::Trim { offset: 0, len: SIZE as u64 }).unwrap();
    let pin = store.node.log_reader.pin();
    (0..3).for_each(|_| store.recall().unwrap());
    assert_eq!(store.node.checkpointer.lent_slots(), 8);
    drop(pin);
    store.recall().unwrap();
    for _ in 0..2 {
        let checkpointer = &store.node.checkpointer;
        assert_eq!((checkpointer.lent_slots(), checkpointer.used_slots()), (0, 0));
        store.restart(CrashStyle::Clean, 0).unwrap();
    }
}

#[test]
fn a_damaged_slot_of_a_committed_entry_costs_only_its_block() {
    let mut store = Store::new();
    store.write(0, CHUNK);
    store.write(CHUNK, BLOCK);
    store.disk.flip_bit("data", store.slots_in_log()[0] * CHUNK as u64);
    store.restart(CrashStyle::Clean, 0).unwrap();
    for _ in 0..2 {
        let read = store.node.read(store.volume, 0, BLOCK);
        assert!(matches!(read, Err(ReadError::Corrupt { block: 0, .. })), "{read:?}");
        let rest = store.node.read(store.volume, BLOCK as u64, SIZE - BLOCK).unwrap();
        assert!(rest == store.model.bytes[BLOCK..]);
        store.node.checkpoint().unwrap();
    }
}

#[test]
fn a_damaged_slot_of_the_last_batch_is_reported_and_not_cut_off() {
    let mut store = Store::new();
    store.write(0, CHUNK);
    let offset = store.slots_in_log()[0] * CHUNK as u64;
    store.disk.flip_bit("data", offset + 77);
    let error = store.restart(CrashStyle::Clean, 0).unwrap_err();
    assert_eq!(error.damage(), Some(nbd_store::Damage::Log));
    let expected = format!("data is damaged: checksum mismatch in 65536 bytes at offset {offset}");
    assert!(error.to_string().ends_with(&expected), "{error}");
}

#[test]
fn a_data_file_that_lacks_only_slots_of_the_log_keeps_its_checkpoint() {
    let mut store = Store::new();
    let checkpointed = store.node.checkpointer.used_slots();
    (0..4).for_each(|_| store.write(0, 16 * CHUNK));
    let last = store.slots_in_log().into_iter().max().unwrap();
    assert!(last > checkpointed);
    store.disk.open("data", OpenMode::Existing).unwrap().set_len(last * CHUNK as u64).unwrap();
    let error = store.restart(CrashStyle::Kept, 0).unwrap_err();
    assert_eq!(error.damage(), Some(nbd_store::Damage::Log));
}

#[test]
fn only_used_space_causes_a_recall() {
    let store = Store::new();
    let (space, checkpointer) = (&store.node.space, &store.node.checkpointer);
    let claim = space.try_reserve(0, space.available_bytes(), nbd_store::ReservationKind::Write);
    assert!(claim.is_some() && !checkpointer.is_short_of_space());
    store.disk.set_capacity(CAPACITY - store.disk.space_available().unwrap() + 8 * MIB);
    space.refresh().unwrap();
    assert!(checkpointer.is_short_of_space());
}

#[test]
fn power_losses_lose_no_write_and_leak_no_slot() {
    let seeds = std::env::var("CINDERBLOCK_DIRECT_SEEDS").map_or(8, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        println!("seed {seed}");
        let (mut rng, mut store) = (StdRng::seed_from_u64(seed), Store::new());
        for _ in 0..12 {
            store.disk.crash_at(store.disk.sync_points() + rng.random_range(1..60));
            let in_flight = run_until_crash(&mut store, &mut rng);
            assert!(store.disk.crashed());
            let styles = [CrashStyle::Clean, CrashStyle::Kept, CrashStyle::Sectors];
            store.restart(styles[rng.random_range(0..3)], rng.random()).unwrap();
            if let Some(op) = in_flight
                && store.model.check(&store.node, store.volume).is_err()
            {
                store.model.apply(op);
            }
            store.check();
            // The session's window must not keep a gap for the lost mutation.
            if let Some(op) = in_flight {
                store.seq -= 1;
                store.change(op).unwrap();
            }
        }
        store.change(Op::Trim { offset: 0, len: SIZE as u64 }).unwrap();
        store.node.checkpoint().unwrap();
        (0..3).for_each(|_| store.recall().unwrap());
        let checkpointer = &store.node.checkpointer;
        assert_eq!((checkpointer.lent_slots(), checkpointer.used_slots()), (0, 0));
    }
}

/// Returns the mutation that the power loss has interrupted, if any.
fn run_until_crash(store: &mut Store, rng: &mut StdRng) -> Option<Op> {
    loop {
        let mut op = None;
        let has_failed = match rng.random_range(0..20) {
            0 | 1 => store.node.checkpoint().is_err(),
            2 => store.recall().is_err(),
            3 => store.node.checkpointer.return_space(u64::MAX).is_err(),
            4..9 => {
                let unit = [1, BLOCK, CHUNK][rng.random_range(0..3)];
                let len = rng.random_range(CHUNK / unit..=16 * CHUNK / unit) * unit;
                let offset = rng.random_range(0..=(SIZE - len) / unit) * unit;
                let write = Op::Write { offset: offset as u64, len: len as u64, fill: store.seq };
                store.change(*op.insert(write)).is_err()
            }
            _ => store.change(*op.insert(random_op(rng, SIZE, store.seq))).is_err(),
        };
        if has_failed {
            return op;
        }
    }
}
