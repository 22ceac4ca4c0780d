//! A surviving replica becomes the only voter of its shard.

use bytes::Bytes;
use nbd_log::io::{Disk as _, MemoryDisk};
use nbd_log::log::{EntryKind, EntryRecord, HardState, Record};
use nbd_model::{
    ChunkIndex, Epoch, FormatLevel, Formation, LogIndex, Membership, MembershipChange, Outcome,
    Rejection, ReplicaAddresses, ReplicaRegistration, SessionId, Term, VolumeId, WriteRight,
    WriterClaim, WriterId, encode_close_session, encode_cordon_node, encode_create_volume,
    encode_open_session, encode_open_writer, encode_register_replica, encode_set_format_level,
    encode_set_replacement,
};
use nbd_store::forced::{ConfirmedShard, Fitness, RecoverError, recover};
use nbd_store::{CheckpointError, NodeStore, StoreOptions};

use super::damaged::{at_every_sync, copy};
use super::{SHARDS, formation, id};
use crate::common::{
    CHUNK, CloneDisk as _, Model, Node, OWNER, Op, SESSION, SHARD, decode_change, encode_change,
    options,
};

const SIZE: usize = 8 * CHUNK;

/// A stopped replica 3 of three voters, on a node with two shards.
struct Survivor {
    disk: MemoryDisk,
    volume: VolumeId,
    /// The volume after the last entry.
    model: Model,
    /// The commit index that the replica has stored.
    committed: LogIndex,
    last: (Term, LogIndex),
}

fn two_shards() -> StoreOptions {
    StoreOptions { shards: SHARDS.to_vec(), level_max: FormatLevel::TRIAL, ..options() }
}

fn open(disk: &MemoryDisk) -> Node {
    Node::open_follower(disk, two_shards()).unwrap()
}

/// The log has checkpointed, committed and uncommitted writes, and ends with `changes`.
fn survivor(changes: &[MembershipChange]) -> Survivor {
    let disk = MemoryDisk::new(1);
    let mut node = open(&disk);
    SHARDS.iter().for_each(|shard| node.checkpointer.form(*shard, &formation(3)).unwrap());
    let (volume, mut model) = (node.prepare("v", SIZE as u64).unwrap(), Model::new(SIZE));
    let mut write = |seq: u64| {
        let write = Op::Write { offset: seq * 1536, len: 2 * CHUNK as u64, fill: seq };
        model.apply(write);
        write.encode(seq, volume)
    };
    node.propose(write(1)).unwrap();
    node.checkpoint().unwrap();
    let (name, addresses) = ("node-4".parse().unwrap(), ReplicaAddresses::default());
    let new = ReplicaRegistration { node: name, directory: 4, addresses };
    let members = [1, 2, 3].map(id);
    for command in [
        write(2),
        encode_set_format_level(FormatLevel::FIRST.next(), &members),
        encode_cordon_node(&"node-9".parse().unwrap(), true),
        encode_register_replica(&new, id(4)).unwrap(),
        encode_set_replacement(id(3), Some(id(4))),
    ] {
        assert!(!matches!(node.propose(command).unwrap()[..], [Outcome::Rejected(_)]));
    }
    let (committed, term) = (node.index, node.term);
    let hard_state = HardState { term, vote: 1, commit: committed };
    node.log.append(&[Record::HardState(SHARD, hard_state)]).unwrap();
    let writes = [3, 4].map(|seq| (EntryKind::Command, write(seq)));
    let changes = changes.iter().map(|change| (EntryKind::ConfChange, encode_change(*change)));
    let tail: Vec<(EntryKind, Bytes)> = writes.into_iter().chain(changes).collect();
    let mut index = committed;
    for (kind, data) in &tail {
        index = index.next();
        let entry = EntryRecord { shard: SHARD, index, term, kind: *kind, data };
        node.log.append(&[Record::Entry(entry)]).unwrap();
    }
    drop(node);
    Survivor { disk, volume, model, committed, last: (term, index) }
}

fn run(disk: &MemoryDisk, last: (Term, LogIndex)) -> Result<(), RecoverError> {
    let shards = [ConfirmedShard { shard: SHARD, last }];
    recover(&disk.dyn_disk(), &shards, FormatLevel::TRIAL, decode_change)
}

impl Survivor {
    fn assert_in_old_group(&self, node: &Node) {
        assert_eq!(node.raft.membership, formation(3).membership);
        assert_eq!((node.raft.hard_state.term, node.index), self.last);
        assert_eq!((node.raft.applied, node.reader.session_count()), (self.committed, 1));
    }

    fn assert_recovered(&self, node: &Node) {
        let Formation { membership, replicas, next_replica, level, .. } =
            node.reader.formation().unwrap();
        assert_eq!((&membership, replicas.len()), (&Membership::of_voters([id(3)]), 1));
        assert!(next_replica > 1000 && node.reader.replacements().is_empty());
        assert_eq!((level, node.reader.cordoned().len()), (FormatLevel::FIRST.next(), 1));
        assert_eq!(node.reader.session_count(), 0);
        assert_eq!(self.model.check(node, self.volume), Ok(()));
        // No entry is left from which a new replica could learn the old members.
        let term = node.raft.hard_state.term;
        assert_eq!((node.raft.compacted, term.recovery()), ((self.last.1.next(), term), 3));
        assert!(node.raft.kept.is_empty() && node.raft.membership == membership);
    }
}

// Goal: after any crash, the replica is either unchanged in its old group, or wholly recovered.
#[test]
fn a_recovery_survives_a_crash_at_any_point() {
    let survivor = survivor(&[MembershipChange::AddLearner(id(4))]);
    let work = |disk: &MemoryDisk| run(disk, survivor.last).is_ok();
    at_every_sync(&survivor.disk, work, |disk| {
        let node = open(&copy(&disk));
        if node.raft.hard_state.term.recovery() == 0 {
            survivor.assert_in_old_group(&node);
        } else {
            survivor.assert_recovered(&node);
        }
        run(&disk, survivor.last).unwrap();
        survivor.assert_recovered(&open(&disk));
    });
}

#[test]
fn a_recovered_shard_continues_with_new_sessions_and_ids() {
    // The last entry leaves replica 3 alone, but cannot commit without replica 2.
    let survivor = survivor(&[1, 2].map(|lost| MembershipChange::Remove(id(lost))));
    let Survivor { disk, volume, .. } = &survivor;
    run(disk, survivor.last).unwrap();
    let mut node = open(disk);
    assert_eq!(node.raft.hard_state.term.recovery(), 1);
    let resumed = node.propose(encode_open_session(SESSION, Epoch(2), *volume, OWNER)).unwrap();
    assert_eq!(resumed, [Outcome::Rejected(Rejection::UnknownSession)]);
    node.propose(encode_create_volume("new", 4096, "").unwrap()).unwrap();
    drop(node);

    let node = Node::open_with(&copy(disk), two_shards()).unwrap();
    assert!(node.reader.volume_by_name("new").unwrap().id > VolumeId::new(SHARD, 1 << 20));
    assert_eq!(survivor.model.check(&node, *volume), Ok(()));
    let other = NodeStore::open(disk.dyn_disk(), two_shards()).unwrap().shards.remove(1);
    assert_eq!((other.formation, other.raft.hard_state.term), (Some(formation(3)), Term::ZERO));
}

// Goal: a device does not continue on data that may lack its acknowledged writes.
#[test]
fn a_recovery_ends_the_right_of_a_single_writer() {
    let disk = MemoryDisk::new(1);
    let mut node = open(&disk);
    SHARDS.iter().for_each(|shard| node.checkpointer.form(*shard, &formation(3)).unwrap());
    let volume = node.prepare("v", SIZE as u64).unwrap();
    node.propose(encode_close_session(SESSION, Epoch(1))).unwrap();
    let (session, writer, replaces) = (SessionId(9), WriterId::new(1), SessionId::NONE);
    let claim = WriterClaim { session, volume, owner: OWNER, writer, resumes: false, replaces };
    assert_eq!(node.propose(encode_open_writer(&claim)).unwrap(), [Outcome::SessionOpened]);
    let last = (node.term, node.index);
    drop(node);
    run(&disk, last).unwrap();
    assert_eq!(open(&disk).reader.volume(volume).unwrap().right, WriteRight::NONE);
}

#[test]
fn an_unfit_replica_stays_in_its_group() {
    use MembershipChange::{AddLearner, Remove};
    let refuses = |survivor: &Survivor, expected: Fitness| {
        let refused = run(&survivor.disk, survivor.last);
        assert!(matches!(refused, Err(RecoverError::Unfit(SHARD, found)) if found == expected));
        survivor.assert_in_old_group(&open(&survivor.disk));
    };
    refuses(&survivor(&[Remove(id(3))]), Fitness::Removed);
    refuses(&survivor(&[Remove(id(3)), AddLearner(id(3))]), Fitness::Learner);

    let superseded = survivor(&[]);
    let store = NodeStore::open(superseded.disk.dyn_disk(), two_shards()).unwrap();
    store
        .rejoin_markers
        .superseded()
        .record(SHARD, id(3), nbd_store::Supersession::Recovered)
        .unwrap();
    drop(store);
    refuses(&superseded, Fitness::Superseded);

    let resyncing = survivor(&[]);
    let mut node = open(&resyncing.disk);
    let mut image =
        node.reader.stored().read_chunk(resyncing.volume, ChunkIndex(0)).unwrap().unwrap();
    image.last_index = LogIndex(99);
    node.checkpointer.write_chunks(SHARD, LogIndex(99), vec![image]).unwrap();
    drop(node);
    refuses(&resyncing, Fitness::Resyncing);
}

#[test]
fn a_log_that_has_changed_since_the_report_is_not_recovered() {
    let survivor = survivor(&[]);
    let refused = run(&survivor.disk, (survivor.last.0, survivor.committed));
    assert!(matches!(refused, Err(RecoverError::Changed(SHARD))));
    survivor.assert_in_old_group(&open(&survivor.disk));
}

// Goal: the data file must grow, on a disk that is first full and then has a little space.
#[test]
fn a_recovery_needs_space_only_for_its_checkpoint() {
    let disk = MemoryDisk::new(1);
    let mut node = open(&disk);
    node.checkpointer.form(SHARD, &formation(3)).unwrap();
    let volume = node.prepare("v", SIZE as u64).unwrap();
    let (write, mut model) = (Op::Write { offset: 0, len: 8192, fill: 1 }, Model::new(SIZE));
    model.apply(write);
    node.propose(write.encode(1, volume)).unwrap();
    let last = (node.term, node.index);
    drop(node);
    let used = {
        disk.set_capacity(1 << 30);
        (1 << 30) - disk.space_available().unwrap()
    };
    disk.set_capacity(used + (512 << 10));
    assert!(matches!(run(&disk, last), Err(RecoverError::Checkpoint(CheckpointError::NoSpace))));
    assert_eq!(open(&disk).raft.hard_state.term, last.0);
    disk.set_capacity(used + (16 << 20));
    run(&disk, last).unwrap();
    assert_eq!(model.check(&open(&disk), volume), Ok(()));
}

#[test]
fn a_recovery_keeps_the_snapshots_of_volumes() {
    let disk = MemoryDisk::new(1);
    let mut node = open(&disk);
    let formation = Formation { level: FormatLevel::SNAPSHOTS, ..formation(3) };
    SHARDS.iter().for_each(|shard| node.checkpointer.form(*shard, &formation).unwrap());
    let (volume, mut model) = (node.prepare("v", SIZE as u64).unwrap(), Model::new(SIZE));
    let write = |fill| Op::Write { offset: 100, len: CHUNK as u64, fill };
    model.apply(write(1));
    let snapshot = crate::common::snapshots::create(&[volume], "monday", None);
    for command in [write(1).encode(1, volume), snapshot, write(2).encode(2, volume)] {
        node.propose(command).unwrap();
    }
    let last = (node.term, node.index);
    drop(node);
    run(&disk, last).unwrap();
    let node = open(&disk);
    let snapshot = node.reader.snapshot_by_name(volume, "monday").unwrap();
    assert_eq!(model.check(&node, snapshot.id), Ok(()));
}
