//! One shard is reset to a new, empty replica without affecting the node's other shards.

mod damaged;
mod forced;
mod hosting;
mod snapshots;

use std::sync::Arc;

use bytes::Bytes;
use nbd_log::io::{CrashStyle, MemoryDisk};
use nbd_log::log::{EntryKind, EntryRecord, HardState, Record};
use nbd_model::{
    Epoch, FormatLevel, Formation, LogIndex, Membership, Outcome, ReplicaAddresses, ReplicaId,
    ReplicaInfo, ShardId, Term, VolumeId, encode_create_volume, encode_open_session,
};
use nbd_store::{EntryContent, FormError, NodeStore, RecoveredShard, StoreOptions};

use crate::common::{CHUNK, OWNER, Op, SESSION, options};

const SHARDS: [ShardId; 2] = [ShardId(3), ShardId(9)];
const SIZE: u64 = 8 * CHUNK as u64;

fn id(id: u64) -> ReplicaId {
    ReplicaId::new(id).unwrap()
}

/// A group of three, of which this node has replica `replica`.
pub(crate) fn formation(replica: u64) -> Formation {
    let info = |n: u64| ReplicaInfo {
        id: id(n),
        node: format!("node-{n}").parse().unwrap(),
        directory: u128::from(n),
        addresses: ReplicaAddresses::default(),
    };
    let replicas: Vec<_> = [1, 2, replica].map(info).into();
    let membership = Membership::of_voters(replicas.iter().map(|replica| replica.id));
    Formation {
        replica: id(replica),
        membership,
        replicas,
        next_replica: replica + 1,
        level: FormatLevel::FIRST,
        cluster_id: None,
        lineage: Arc::default(),
    }
}

fn open(disk: &MemoryDisk) -> NodeStore {
    let options = StoreOptions { shards: SHARDS.to_vec(), ..options() };
    let mut store = NodeStore::open(Arc::new(disk.clone()), options).unwrap();
    for shard in &mut store.shards {
        for entry in std::mem::take(&mut shard.raft.tail) {
            let applied = EntryContent::Command(&entry.data);
            shard.writer.apply(entry.index, entry.term, applied, entry.position).unwrap();
        }
    }
    store
}

fn propose(store: &mut NodeStore, at: usize, data: &Bytes) -> Vec<Outcome> {
    let shard = &mut store.shards[at];
    let (index, term) = (shard.writer.applied().next(), Term(5));
    let hard_state = HardState { term, vote: 1, commit: shard.writer.applied() };
    let entry = EntryRecord { shard: shard.shard, index, term, kind: EntryKind::Command, data };
    let records = [Record::HardState(shard.shard, hard_state), Record::Entry(entry)];
    let positions = match store.log.append(&records) {
        Ok(positions) => positions,
        Err(_) => {
            store.checkpointer.run().unwrap();
            store.log.append(&records).unwrap()
        }
    };
    shard.writer.apply(index, term, EntryContent::Command(data), positions[1]).unwrap()
}

fn prepare(store: &mut NodeStore, at: usize) -> VolumeId {
    let created = propose(store, at, &encode_create_volume("v", SIZE, "").unwrap());
    let [Outcome::VolumeCreated(info)] = &created[..] else { panic!("{created:?}") };
    propose(store, at, &encode_open_session(SESSION, Epoch(1), info.id, OWNER));
    info.id
}

/// Writes one chunk for each sequence number, cycling through the volume.
fn write(store: &mut NodeStore, at: usize, volume: VolumeId, seqs: std::ops::Range<u64>) {
    for seq in seqs {
        let offset = seq % 8 * CHUNK as u64;
        let op = Op::Write { offset, len: CHUNK as u64, fill: seq };
        assert_eq!(propose(store, at, &op.encode(seq, volume)), [Outcome::Done]);
    }
}

fn read(store: &NodeStore, at: usize, volume: VolumeId) -> Vec<u8> {
    let mut plan = store.shards[at].reader.resolve(volume, 0, SIZE).unwrap();
    let mut buf = vec![0; plan.len()];
    plan.read_blocking(&mut buf).unwrap();
    buf
}

/// Empties the first shard.
fn reset(store: &mut NodeStore, replica: u64) {
    let RecoveredShard { writer, .. } = store.shards.remove(0);
    drop(writer);
    let renewed = store.checkpointer.reset(SHARDS[0], &formation(replica)).unwrap();
    store.shards.insert(0, renewed);
}

#[test]
fn a_shard_is_reset_without_affecting_another() {
    let disk = MemoryDisk::new(1);
    let mut store = open(&disk);
    store.checkpointer.form(SHARDS[0], &formation(3)).unwrap();
    let volumes = [prepare(&mut store, 0), prepare(&mut store, 1)];
    write(&mut store, 0, volumes[0], 1..60);
    write(&mut store, 1, volumes[1], 1..20);
    store.checkpointer.run().unwrap();
    // These writes are only in the log.
    write(&mut store, 0, volumes[0], 60..70);
    let other = read(&store, 1, volumes[1]);

    reset(&mut store, 4);
    let renewed = &store.shards[0];
    assert_eq!(renewed.reader.formation(), Some(formation(4)));
    assert_eq!((renewed.reader.applied(), renewed.raft.applied), (LogIndex::ZERO, LogIndex::ZERO));
    assert_eq!(renewed.raft.hard_state.term, Term(5), "the term never goes back");
    assert!(renewed.reader.volumes().is_empty());
    assert!(renewed.reader.resolve(volumes[0], 0, SIZE).is_err());
    assert_eq!(read(&store, 1, volumes[1]), other);

    // Repeat the reset, as a caller would after a lost reply.
    reset(&mut store, 4);
    let refused = store.checkpointer.reset(SHARDS[0], &formation(3));
    assert!(matches!(refused, Err(FormError::AlreadyFormed)), "{refused:?}");

    // Recreate a volume with the id that the old replica used.
    let volume = prepare(&mut store, 0);
    assert_eq!(volume, volumes[0]);
    assert!(
        read(&store, 0, volume).iter().all(|byte| *byte == 0),
        "data of the old replica remains"
    );
    let refused = store.checkpointer.reset(SHARDS[0], &formation(4));
    assert!(
        matches!(refused, Err(FormError::AlreadyFormed)),
        "the replica already has entries: {refused:?}"
    );
    // Exceed the log's capacity, so that segments are freed. The new replica's segments must stay
    // until they are checkpointed.
    write(&mut store, 0, volume, 1..40);
    let content = read(&store, 0, volume);
    drop(store);
    let store = open(&disk.after_crash_as(CrashStyle::Clean, 1));
    assert_eq!(store.shards[0].reader.applied(), LogIndex(41));
    assert_eq!(store.shards[0].reader.formation(), Some(formation(4)));
    assert!(read(&store, 0, volume) == content);
    assert_eq!(read(&store, 1, volumes[1]), other);
}

#[test]
fn a_checkpoint_of_the_other_shard_frees_nothing_of_the_new_replica() {
    let disk = MemoryDisk::new(1);
    let mut store = open(&disk);
    store.checkpointer.form(SHARDS[0], &formation(3)).unwrap();
    let old = prepare(&mut store, 0);
    write(&mut store, 0, old, 1..60);
    store.checkpointer.run().unwrap();
    reset(&mut store, 4);
    let volume = prepare(&mut store, 0);
    write(&mut store, 0, volume, 1..30);
    let applied = store.checkpointer.run().unwrap().applied;
    assert_eq!(applied[&SHARDS[0]], LogIndex(31));
    write(&mut store, 0, volume, 30..50);
    // Freeing must keep the entries that recovery needs, although the old replica had a higher
    // index.
    let segments = &store.segments;
    segments.free_through(&applied, &segments.hard_states());
    let content = read(&store, 0, volume);
    drop(store);
    let store = open(&disk);
    assert_eq!(store.shards[0].reader.applied(), LogIndex(51));
    assert!(read(&store, 0, volume) == content);
}

#[test]
fn power_loss_at_any_moment_leaves_the_old_replica_or_the_new_one() {
    let disk = MemoryDisk::new(1);
    let mut store = open(&disk);
    store.checkpointer.form(SHARDS[0], &formation(3)).unwrap();
    let volume = prepare(&mut store, 0);
    write(&mut store, 0, volume, 1..20);
    store.checkpointer.run().unwrap();
    write(&mut store, 0, volume, 20..25);
    let content = read(&store, 0, volume);
    drop(store);
    let mut seen = [0, 0];
    for steps in 1.. {
        let disk = disk.after_crash_as(CrashStyle::Clean, 1);
        let mut store = open(&disk);
        drop(store.shards.remove(0));
        disk.crash_at(disk.sync_points() + steps);
        let done = store.checkpointer.reset(SHARDS[0], &formation(4)).is_ok();
        drop(store);
        let store = open(&disk.after_crash(steps));
        let shard = &store.shards[0];
        let replica = shard.reader.formation().unwrap().replica;
        if replica == id(3) {
            assert!(!done && read(&store, 0, volume) == content, "after {steps} steps");
            seen[0] += 1;
        } else {
            assert_eq!((replica, shard.reader.applied()), (id(4), LogIndex::ZERO));
            assert!(shard.reader.volumes().is_empty());
            seen[1] += 1;
        }
        if done {
            break;
        }
    }
    assert!(seen[0] > 0 && seen[1] > 0, "{seen:?}");
}
