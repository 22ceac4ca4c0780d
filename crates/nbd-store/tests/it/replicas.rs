//! Replicated state (members, session owners, chunk versions), and repair from another replica.

mod branches;
mod histories;
mod levels;
mod snapshots;
mod sources;

use bytes::Bytes;
use nbd_log::io::{CrashStyle, MemoryDisk};
use nbd_log::log::{EntryKind, EntryRecord, Record};
use nbd_model::checksum::crc32c;
use nbd_model::{
    ChunkIndex, Epoch, FormatLevel, Formation, LogIndex, Membership, MembershipChange, Outcome,
    Owner, Rejection, ReplicaAddresses, ReplicaId, ReplicaInfo, ReplicaRegistration, SessionId,
    Term, VolumeId, encode_close_session, encode_end_sessions, encode_open_session,
    encode_register_replica, encode_write,
};
use nbd_store::{
    CheckpointError, ChunkKey, ChunkRun, DamagedChunk, EntryContent, FormError,
    PartialDamagePolicy, ReadError, StoreOptions, WantedBlock,
};
use proptest::prelude::*;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::common::{
    BLOCK, CHUNK, MIB, Model, Node, OWNER, Op, SESSION, SHARD, encode_change, options, random_op,
};

const SIZE: usize = 8 * CHUNK;

fn id(id: u64) -> ReplicaId {
    ReplicaId::new(id).unwrap()
}

fn registration(node: &str, directory: u128) -> ReplicaRegistration {
    let addresses = ReplicaAddresses { grpc: format!("{node}:7400"), ..Default::default() };
    ReplicaRegistration { node: node.parse().unwrap(), directory, addresses }
}

fn formation(replica: u64) -> Formation {
    let info = |n: u64| {
        let ReplicaRegistration { node, directory, addresses } =
            registration(&format!("node-{n}"), u128::from(n));
        ReplicaInfo { id: id(n), node, directory, addresses }
    };
    Formation {
        replica: id(replica),
        membership: Membership::of_voters([id(1), id(2), id(3)]),
        replicas: (1..=3).map(info).collect(),
        next_replica: 4,
        level: FormatLevel::FIRST,
        cluster_id: None,
        lineage: std::sync::Arc::default(),
    }
}

#[test]
fn a_shard_is_formed_once() {
    let disk = MemoryDisk::new(1);
    let mut node = Node::open(&disk).unwrap();
    assert_eq!(node.reader.formation(), None);
    let bad = Formation { next_replica: 3, ..formation(2) };
    assert!(matches!(node.checkpointer.form(SHARD, &bad), Err(FormError::Invalid)));
    node.checkpointer.form(SHARD, &formation(2)).unwrap();
    assert_eq!(node.reader.formation(), Some(formation(2)));
    drop(node);
    let mut node = Node::open(&disk.after_crash_as(CrashStyle::Clean, 1)).unwrap();
    assert_eq!(node.reader.formation(), Some(formation(2)));
    assert_eq!(node.raft.membership, formation(2).membership);
    node.checkpointer.form(SHARD, &formation(2)).unwrap();
    let other = node.checkpointer.form(SHARD, &formation(3));
    assert!(matches!(other, Err(FormError::AlreadyFormed)), "{other:?}");

    let mut old = Node::open(&MemoryDisk::new(2)).unwrap();
    old.prepare("v", SIZE as u64).unwrap();
    let late = old.checkpointer.form(SHARD, &formation(1));
    assert!(matches!(late, Err(FormError::AlreadyFormed)), "the shard already has entries");
}

/// Appends and applies a change of the membership.
fn change(node: &mut Node, change: MembershipChange) {
    let (index, term, kind) = (node.index.next(), node.term, EntryKind::ConfChangeV2);
    let data = encode_change(change);
    let entry = EntryRecord { shard: SHARD, index, term, kind, data: &data };
    let positions = node.log.append(&[Record::Entry(entry)]).unwrap();
    node.writer.apply(index, term, EntryContent::Membership(change), positions[0]).unwrap();
    node.index = index;
}

#[test]
fn membership_changes_survive_restarts() {
    let disk = MemoryDisk::new(1);
    let mut node = Node::open(&disk).unwrap();
    node.checkpointer.form(SHARD, &formation(2)).unwrap();
    let registered = |node: &mut Node, directory: u128| {
        let next = id(node.reader.formation().unwrap().next_replica);
        let command = encode_register_replica(&registration("node-3", directory), next).unwrap();
        match &node.propose(command).unwrap()[..] {
            [Outcome::ReplicaRegistered(info)] => (**info).clone(),
            other => panic!("{other:?}"),
        }
    };
    let fourth = registered(&mut node, 33);
    assert_eq!((fourth.id, fourth.directory), (id(4), 33));
    assert_eq!(registered(&mut node, 33), fourth, "registration is idempotent");
    assert_eq!(registered(&mut node, 3).id, id(3), "known from the start");
    change(&mut node, MembershipChange::AddLearner(id(4)));
    change(&mut node, MembershipChange::Remove(id(3)));
    change(&mut node, MembershipChange::AddVoter(id(4)));
    let expected = node.reader.formation().unwrap();
    assert_eq!(expected.membership, Membership::of_voters([id(1), id(2), id(4)]));
    assert_eq!(expected.replicas.iter().map(|r| r.id.get()).collect::<Vec<_>>(), [1, 2, 4]);
    // Append one more entry to record that the earlier ones are committed.
    node.propose(Bytes::new()).unwrap();
    for checkpoint in [false, true, false] {
        if checkpoint {
            node.checkpoint().unwrap();
        }
        drop(node);
        node = Node::open(&disk).unwrap();
        assert_eq!(node.reader.formation(), Some(expected.clone()));
        assert_eq!(node.raft.membership, expected.membership);
        assert_eq!(node.reader.replicas(), expected.replicas);
    }
    assert_eq!(registered(&mut node, 3).id, id(5), "the id of a removed replica is never reused");
}

fn propose(node: &mut Node, data: Bytes) -> Outcome {
    let mut outcomes = node.propose(data).unwrap();
    assert_eq!(outcomes.len(), 1);
    outcomes.remove(0)
}

#[test]
fn a_session_is_opened_once_and_resumed_only_while_it_lives() {
    let disk = MemoryDisk::new(1);
    let mut node = Node::open(&disk).unwrap();
    let volume = node.prepare("v", SIZE as u64).unwrap();
    let other = Owner { node: 0xdef, incarnation: 7 };
    let open = |epoch, owner| encode_open_session(SESSION, Epoch(epoch), volume, owner);
    let rejected = |rejection| Outcome::Rejected(rejection);
    let owner = |node: &Node| node.reader.sessions()[0].owner;
    assert_eq!(propose(&mut node, open(1, OWNER)), Outcome::SessionOpened, "sent again");
    assert_eq!(propose(&mut node, open(1, other)), rejected(Rejection::StaleEpoch));
    assert_eq!(propose(&mut node, open(0, OWNER)), rejected(Rejection::BadCommand));
    assert_eq!(owner(&node), OWNER);
    assert_eq!(propose(&mut node, open(3, other)), Outcome::SessionOpened);
    assert_eq!(propose(&mut node, open(3, OWNER)), rejected(Rejection::StaleEpoch));
    assert_eq!(propose(&mut node, open(2, OWNER)), rejected(Rejection::StaleEpoch));
    assert_eq!(propose(&mut node, open(1, OWNER)), rejected(Rejection::StaleEpoch));
    node.checkpoint().unwrap();
    drop(node);
    let mut node = Node::open(&disk).unwrap();
    assert_eq!((owner(&node), node.reader.sessions()[0].epoch), (other, Epoch(3)));
    let close = encode_close_session(SESSION, Epoch(3));
    assert_eq!(propose(&mut node, close), Outcome::SessionClosed);
    // A closed session cannot resume, because its result window is gone.
    assert_eq!(propose(&mut node, open(4, other)), rejected(Rejection::UnknownSession));
    assert_eq!(node.reader.sessions(), []);
}

#[test]
fn sessions_of_earlier_incarnations_are_ended() {
    let disk = MemoryDisk::new(1);
    let mut node = Node::open(&disk).unwrap();
    let volume = node.prepare("v", SIZE as u64).unwrap();
    let owner = |node, incarnation| Owner { node, incarnation };
    let owners = [owner(1, 1), owner(1, 2), owner(1, 2), owner(1, 3), owner(2, 1), owner(1, 4)];
    for (session, owner) in (10..).map(SessionId).zip(owners) {
        let open = encode_open_session(session, Epoch(1), volume, owner);
        assert_eq!(propose(&mut node, open), Outcome::SessionOpened);
    }
    let end = encode_end_sessions(owner(1, 3));
    assert_eq!(propose(&mut node, end.clone()), Outcome::SessionsEnded(3));
    assert_eq!(propose(&mut node, end), Outcome::SessionsEnded(0));
    let left: Vec<_> = node.reader.sessions().iter().map(|session| session.id.0).collect();
    // The session of a later incarnation stays, because the command may have been delayed.
    assert_eq!(left, [13, 14, 15, SESSION.0]);
    let write = encode_write(SessionId(11), Epoch(1), 1, volume, 0, &[1; 512]);
    assert_eq!(propose(&mut node, write), Outcome::Rejected(Rejection::UnknownSession));
}

#[test]
fn entries_are_retained_for_followers_until_the_log_is_full() {
    let disk = MemoryDisk::new(1);
    let mut node = Node::open(&disk).unwrap();
    let volume = node.prepare("v", SIZE as u64).unwrap();
    node.segments.retain(SHARD, LogIndex(20));
    let write = |seq: u64| {
        let chunk = seq % 8 * CHUNK as u64;
        Op::Write { offset: chunk, len: CHUNK as u64, fill: seq }.encode(seq, volume)
    };
    for seq in 1..=60 {
        node.propose(write(seq)).unwrap();
    }
    node.checkpoint().unwrap();
    let kept = node.segments.first_kept(SHARD).unwrap();
    assert!(kept > LogIndex(2) && kept <= LogIndex(21), "{kept}");
    assert!(node.segments.retained_bytes() >= 2 * MIB);
    assert!(node.segments.live_bytes() < 2 * MIB);
    // The next batch records the freed segments on disk.
    node.propose(Bytes::new()).unwrap();
    let index = node.index;
    drop(node);

    // The retained entries are still available after a restart.
    let mut node = Node::open(&disk).unwrap();
    assert_eq!(node.index, index);
    assert!(node.raft.compacted.0 >= kept && node.raft.compacted.0 <= LogIndex(21));
    assert_eq!(node.raft.kept.len(), node.raft.terms.len());
    let first = node.raft.kept[0];
    assert_eq!(first.index, node.raft.compacted.0.next());
    let mut data = vec![0; first.len];
    node.log_reader.read(first.position, &mut data).unwrap();
    assert!(data == write(first.index.0 - 2));
    assert_eq!(node.raft.kept.last().unwrap().index, index);

    // Retained entries are freed when new entries need the space.
    node.segments.retain(SHARD, LogIndex(20));
    for seq in 61..=200 {
        node.propose(write(seq)).unwrap();
    }
    let kept = node.segments.first_kept(SHARD).unwrap();
    assert!(kept > LogIndex(60), "{kept}");
}

#[derive(Debug, Clone, Copy)]
enum Event {
    Checkpoint,
    /// Power fails at this sync point of a checkpoint.
    InterruptedCheckpoint(u64),
    Reopen,
}

fn events() -> impl Strategy<Value = Vec<(usize, Event)>> {
    let event = prop_oneof![
        3 => Just(Event::Checkpoint),
        3 => (1..20_u64).prop_map(Event::InterruptedCheckpoint),
        1 => Just(Event::Reopen),
    ];
    prop::collection::vec((0..60_usize, event), 0..12)
}

/// Applies `ops`, interrupted by `events`. Returns each chunk's index, version and digest.
fn replay_with_events(
    ops: &[Vec<Op>],
    events: &[(usize, Event)],
    seed: u64,
) -> Vec<(u64, LogIndex, u64)> {
    let mut disk = MemoryDisk::new(seed);
    let mut node = Node::open(&disk).unwrap();
    let (volume, mut seq) = (node.prepare("v", SIZE as u64).unwrap(), 0);
    let mut model = Model::new(SIZE);
    for (at, entry) in ops.iter().enumerate() {
        let mut data = Vec::new();
        for op in entry {
            seq += 1;
            data.extend(op.encode(seq, volume));
            model.apply(*op);
        }
        // Every replica has the same terms.
        node.term = Term(5);
        node.propose(data.into()).unwrap();
        for (_, event) in events.iter().filter(|(when, _)| *when == at) {
            match event {
                Event::Checkpoint => node.checkpoint().unwrap(),
                Event::InterruptedCheckpoint(n) => {
                    disk.crash_at(disk.sync_points() + n);
                    _ = node.checkpoint();
                    drop(node);
                    disk = disk.after_crash_as(CrashStyle::Kept, seed);
                    node = Node::open(&disk).unwrap();
                }
                Event::Reopen => {
                    drop(node);
                    node = Node::open(&disk).unwrap();
                }
            }
        }
    }
    node.checkpoint().unwrap();
    model.check(&node, volume).unwrap();
    let all = ChunkIndex(0)..ChunkIndex(100);
    let chunks = node.reader.stored().chunk_digests(volume, all).unwrap();
    chunks.iter().map(|chunk| (chunk.chunk.0, chunk.last_index, chunk.digest)).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]
    #[test]
    fn the_same_history_gives_the_same_digests(
        seed in any::<u64>(),
        first in events(),
        second in events(),
    ) {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut op = |at| {
            // Favour whole-chunk ranges, which the store could merge with their neighbours.
            match random_op(&mut rng, SIZE, at) {
                Op::Zero { offset, len, .. } => {
                    let chunk = CHUNK as u64;
                    let end = (offset + len).next_multiple_of(chunk);
                    let offset = offset / chunk * chunk;
                    Op::Zero { offset, len: end - offset, no_hole: true }
                }
                op => op,
            }
        };
        let ops: Vec<Vec<Op>> = (0..60_u64).map(|at| vec![op(at), op(at + 1000)]).collect();
        let found = replay_with_events(&ops, &first, 1);
        // The last operations may trim the whole volume.
        prop_assume!(!found.is_empty());
        prop_assert_eq!(&found, &replay_with_events(&ops, &second, 2));
        prop_assert_eq!(&found, &replay_with_events(&ops, &[], 3));
    }
}

/// Two nodes with the same history, fully checkpointed.
fn pair(ops: &[Op]) -> ([MemoryDisk; 2], [Node; 2], VolumeId, Model) {
    let disks = [MemoryDisk::new(1), MemoryDisk::new(2)];
    let mut nodes = [Node::open(&disks[0]).unwrap(), Node::open(&disks[1]).unwrap()];
    let mut model = Model::new(SIZE);
    let mut volume = VolumeId(0);
    for node in &mut nodes {
        volume = node.prepare("v", SIZE as u64).unwrap();
        for (seq, op) in (1..).zip(ops) {
            assert_eq!(propose(node, op.encode(seq, volume)), Outcome::Done);
        }
        node.checkpoint().unwrap();
    }
    ops.iter().for_each(|op| model.apply(*op));
    (disks, nodes, volume, model)
}

fn whole(chunk: u64, fill: u64) -> Op {
    Op::Write { offset: chunk * CHUNK as u64, len: CHUNK as u64, fill }
}

/// Scrubs the whole shard, a few chunks at a time.
fn scrub(node: &Node) -> (u64, Vec<DamagedChunk>) {
    let (mut bytes, mut damaged, mut after) = (0, Vec::new(), None::<ChunkKey>);
    loop {
        let page = node.reader.stored().scrub(after, 2).unwrap();
        bytes += page.bytes;
        damaged.extend(page.damaged);
        after = page.next;
        if after.is_none() {
            return (bytes, damaged);
        }
    }
}

#[test]
fn a_scrub_finds_damage_and_a_peer_repairs_it() {
    let zeroes = Op::Zero { offset: 3 * CHUNK as u64, len: CHUNK as u64, no_hole: true };
    let (disks, [mut node, peer], volume, model) =
        pair(&[whole(0, 1), whole(1, 2), whole(2, 3), zeroes]);
    assert_eq!(scrub(&node), (3 * CHUNK as u64, vec![]));
    disks[0].flip_bit_once("data", CHUNK as u64 + 9);
    assert_eq!(scrub(&node).1, [], "a transient read error is not damage");
    disks[0].flip_bit("data", CHUNK as u64 + 2 * BLOCK as u64 + 9);
    let bad = DamagedChunk { volume, chunk: ChunkIndex(1), last_index: LogIndex(4) };
    assert_eq!(scrub(&node), (3 * CHUNK as u64, vec![bad]));
    assert!(matches!(
        node.reader.stored().read_chunk(volume, bad.chunk),
        Err(ReadError::Corrupt { .. })
    ));

    // The peer can supply the block for a read that hits the damage.
    let block = 16 + 2;
    let error = node.read(volume, block * BLOCK as u64, 100).unwrap_err();
    let ReadError::Corrupt { block: found, crc: Some(crc), .. } = error else { panic!("{error}") };
    assert_eq!(found, block);
    let wanted = WantedBlock { volume, block, crc, min_last_index: bad.last_index };
    let (good, _) = peer.reader.stored().read_block(wanted).unwrap().unwrap();
    assert!(good == model.bytes[block as usize * BLOCK..][..BLOCK]);
    assert_eq!(node.reader.stored().read_block(wanted).unwrap(), None);
    assert_eq!(peer.reader.stored().read_block(WantedBlock { crc: !crc, ..wanted }).unwrap(), None);
    let newer = WantedBlock { min_last_index: bad.last_index.next(), ..wanted };
    assert_eq!(peer.reader.stored().read_block(newer).unwrap(), None);

    // The peer's copy also repairs the whole chunk.
    let image = peer.reader.stored().read_chunk(volume, bad.chunk).unwrap().unwrap();
    assert_eq!(image.last_index, bad.last_index);
    assert!(node.checkpointer.restore_chunk(SHARD, peer.index, &image).unwrap());
    assert_eq!(scrub(&node).1, []);
    model.check(&node, volume).unwrap();
    drop(node);
    let node = Node::open(&disks[0].after_crash_as(CrashStyle::Clean, 1)).unwrap();
    model.check(&node, volume).unwrap();
    assert_eq!(
        node.reader.stored().digests(None, 9).unwrap(),
        peer.reader.stored().digests(None, 9).unwrap()
    );
}

#[test]
fn an_older_copy_of_a_chunk_is_rejected() {
    let (_, [mut node, peer], volume, mut model) = pair(&[whole(0, 1), whole(1, 2)]);
    let upto = peer.index;
    let image = peer.reader.stored().read_chunk(volume, ChunkIndex(1)).unwrap().unwrap();
    let part = Op::Write { offset: CHUNK as u64 + 10, len: 20, fill: 7 };
    assert_eq!(propose(&mut node, part.encode(3, volume)), Outcome::Done);
    model.apply(part);
    // The change is only in the log, so the chunk can still be restored underneath it.
    assert!(node.checkpointer.restore_chunk(SHARD, upto, &image).unwrap());
    model.check(&node, volume).unwrap();
    node.checkpoint().unwrap();
    assert!(!node.checkpointer.restore_chunk(SHARD, upto, &image).unwrap());
    let trim = Op::Trim { offset: 0, len: SIZE as u64 };
    assert_eq!(propose(&mut node, trim.encode(4, volume)), Outcome::Done);
    node.checkpoint().unwrap();
    assert!(
        !node.checkpointer.restore_chunk(SHARD, upto, &image).unwrap(),
        "a trimmed chunk must not be restored"
    );
    model.apply(trim);
    model.check(&node, volume).unwrap();
}

#[test]
fn a_newer_copy_is_accepted_only_after_its_entries_are_applied() {
    let (disks, [mut node, mut peer], volume, mut model) = pair(&[whole(0, 1), whole(1, 2)]);
    disks[0].flip_bit("data", 5 * BLOCK as u64 + 1);
    let part = |seq: u64, block: u64| Op::Write {
        offset: block * BLOCK as u64 + 100,
        len: 500,
        fill: seq,
    };
    // The peer has two changes in its checkpoint, of which the node has applied one.
    for (seq, op) in [(3, part(3, 5)), (4, part(4, 5))] {
        assert_eq!(propose(&mut peer, op.encode(seq, volume)), Outcome::Done);
        model.apply(op);
    }
    peer.checkpoint().unwrap();
    let image = peer.reader.stored().read_chunk(volume, ChunkIndex(0)).unwrap().unwrap();
    assert_eq!(propose(&mut node, part(3, 5).encode(3, volume)), Outcome::Done);
    let restored = node.checkpointer.restore_chunk(SHARD, peer.index, &image).unwrap();
    assert!(!restored, "a reader would see the second change, and then the first");
    assert_eq!(propose(&mut node, part(4, 5).encode(4, volume)), Outcome::Done);
    assert!(node.checkpointer.restore_chunk(SHARD, peer.index, &image).unwrap());
    model.check(&node, volume).unwrap();
    let last = part(5, 6);
    assert_eq!(propose(&mut node, last.encode(5, volume)), Outcome::Done);
    model.apply(last);
    drop(node);
    let mut node = Node::open(&disks[0].after_crash_as(CrashStyle::Clean, 1)).unwrap();
    model.check(&node, volume).unwrap();
    assert_eq!(node.checkpointer.run().unwrap().corrupt_blocks, 0);
    model.check(&node, volume).unwrap();
}

#[test]
fn a_missing_chunk_is_restored_unless_it_may_have_been_removed() {
    let (_, [mut node, peer], volume, mut model) = pair(&[whole(0, 1), whole(1, 2)]);
    let (upto, image) =
        (peer.index, peer.reader.stored().read_chunk(volume, ChunkIndex(1)).unwrap());
    let image = image.unwrap();
    // As if a defect had removed the chunk from this replica alone.
    let present = [ChunkRun { volume, start: ChunkIndex(0), end: ChunkIndex(1) }];
    assert_eq!(node.checkpointer.remove_absent(SHARD, upto, None, None, &present).unwrap(), 1);
    assert_eq!(node.reader.stored().read_chunk(volume, ChunkIndex(1)).unwrap(), None);
    assert!(node.checkpointer.restore_chunk(SHARD, upto, &image).unwrap());
    model.check(&node, volume).unwrap();
    let trim = Op::Trim { offset: CHUNK as u64, len: CHUNK as u64 };
    assert_eq!(propose(&mut node, trim.encode(3, volume)), Outcome::Done);
    model.apply(trim);
    node.checkpoint().unwrap();
    assert!(!node.checkpointer.restore_chunk(SHARD, upto, &image).unwrap());
    model.check(&node, volume).unwrap();
}

#[test]
fn a_partly_overwritten_damaged_block_keeps_the_log() {
    let (disks, [mut node, mut peer], volume, mut model) = pair(&[whole(0, 1), whole(1, 2)]);
    disks[0].flip_bit("data", 5 * BLOCK as u64 + 1);
    let op = Op::Write { offset: 5 * BLOCK as u64 + 100, len: 500, fill: 3 };
    for node in [&mut node, &mut peer] {
        // Add members, because a checkpoint waits for a repair only if another replica has a copy.
        for replica in [1, 2] {
            change(node, MembershipChange::AddVoter(id(replica)));
        }
        assert_eq!(propose(node, op.encode(3, volume)), Outcome::Done);
    }
    model.apply(op);
    let upto = peer.reader.stored().manifest(LogIndex::ZERO, None, 1).unwrap().applied;
    for _ in 0..2 {
        let refused = node
            .checkpointer
            .run_with_policy(PartialDamagePolicy::Refuse, &mut |_| ())
            .unwrap_err();
        assert!(!refused.is_fatal());
        let CheckpointError::Damaged { chunks } = refused else { panic!("{refused}") };
        assert_eq!(chunks.iter().map(|c| c.chunk).collect::<Vec<_>>(), [ChunkIndex(0)]);
    }
    // The peer's checkpoint lacks the partial write, but the local log still has it.
    let image = peer.reader.stored().read_chunk(volume, ChunkIndex(0)).unwrap().unwrap();
    assert!(node.checkpointer.restore_chunk(SHARD, upto, &image).unwrap());
    let report =
        node.checkpointer.run_with_policy(PartialDamagePolicy::Refuse, &mut |_| ()).unwrap();
    assert_eq!(report.corrupt_blocks, 0);
    model.check(&node, volume).unwrap();
}

#[test]
fn damage_found_by_a_checkpoint_is_reported_and_repairable() {
    let (disks, [mut node, mut peer], volume, mut model) = pair(&[whole(0, 1), whole(1, 2)]);
    disks[0].flip_bit("data", 5 * BLOCK as u64 + 1);
    // Both a part of the damaged block and another block change, so that the chunk moves.
    for (seq, offset) in [(3, 5 * BLOCK as u64 + 100), (4, 9 * BLOCK as u64)] {
        let op = Op::Write { offset, len: 500, fill: seq };
        for node in [&mut node, &mut peer] {
            assert_eq!(propose(node, op.encode(seq, volume)), Outcome::Done);
        }
        model.apply(op);
    }
    let report = node.checkpointer.run().unwrap();
    let expected = DamagedChunk { volume, chunk: ChunkIndex(0), last_index: LogIndex(6) };
    assert_eq!((report.corrupt_blocks, &report.damaged[..]), (1, &[expected][..]));
    assert_eq!(scrub(&node).1, [expected]);
    peer.checkpoint().unwrap();
    let upto = peer.index;
    let image = peer.reader.stored().read_chunk(volume, ChunkIndex(0)).unwrap().unwrap();
    assert!(node.checkpointer.restore_chunk(SHARD, upto, &image).unwrap());
    model.check(&node, volume).unwrap();
    assert_eq!(
        node.reader.stored().digests(None, 9).unwrap(),
        peer.reader.stored().digests(None, 9).unwrap()
    );
}

#[test]
fn blocks_are_found_in_every_layer() {
    let disk = MemoryDisk::new(1);
    let no_cache = StoreOptions { log_cache_bytes: 0, ..options() };
    let mut node = Node::open_with(&disk, no_cache).unwrap();
    let volume = node.prepare("v", SIZE as u64).unwrap();
    propose(&mut node, whole(0, 1).encode(1, volume));
    node.checkpoint().unwrap();
    let flushed = node.read(volume, 0, BLOCK).unwrap();
    propose(&mut node, Op::Write { offset: 5, len: 10, fill: 2 }.encode(2, volume));
    let merged = node.read(volume, 0, BLOCK).unwrap();
    propose(
        &mut node,
        Op::Write { offset: BLOCK as u64, len: BLOCK as u64, fill: 3 }.encode(3, volume),
    );
    let in_log = node.read(volume, BLOCK as u64, BLOCK).unwrap();
    let wanted = |block, bytes: &[u8]| WantedBlock {
        volume,
        block,
        crc: crc32c(bytes),
        min_last_index: LogIndex::ZERO,
    };
    let find = |block, bytes: &[u8]| node.reader.stored().read_block(wanted(block, bytes)).unwrap();
    for (block, bytes) in [(0, &flushed), (0, &merged), (1, &in_log)] {
        assert_eq!(find(block, bytes).unwrap().0, bytes[..]);
    }
    assert_eq!(find(2, &flushed), None);
    let foreign = VolumeId(volume.0 + (1 << 32));
    assert_eq!(
        node.reader
            .stored()
            .read_block(WantedBlock { volume: foreign, ..wanted(0, &flushed) })
            .unwrap(),
        None
    );
}

#[test]
fn chunks_are_listed_page_by_page() {
    let disk = MemoryDisk::new(1);
    let mut node = Node::open(&disk).unwrap();
    let volume = node.prepare("v", 64 * MIB * 3).unwrap();
    for (seq, chunk) in (1..).zip([0, 1, 2, 5, 1023, 1024, 2999]) {
        let op = Op::Write { offset: chunk * CHUNK as u64, len: BLOCK as u64, fill: chunk };
        propose(&mut node, op.encode(seq, volume));
    }
    node.checkpoint().unwrap();
    let (mut after, mut stamps, mut runs) = (None, Vec::new(), Vec::new());
    loop {
        let page = node.reader.stored().manifest(LogIndex(3), after, 2).unwrap();
        assert_eq!(page.applied, LogIndex(9));
        assert!(page.chunks.len() <= 2);
        stamps.extend(page.chunks.iter().map(|stamp| (stamp.chunk.0, stamp.last_index.0)));
        runs.extend(page.present.iter().flat_map(|run| run.start.0..run.end.0));
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    assert_eq!(stamps, [(1, 4), (2, 5), (5, 6), (1023, 7), (1024, 8), (2999, 9)]);
    assert_eq!(runs, [0, 1, 2, 5, 1023, 1024, 2999]);
    let (mut after, mut ranges) = (None, Vec::new());
    while let Some(range) = node.reader.stored().digests(after, 1).unwrap().first() {
        ranges.push((range.first.0, range.newest.0));
        after = Some((range.volume, range.first));
    }
    assert_eq!(ranges, [(0, 7), (1024, 8), (2048, 9)]);
    let digests =
        node.reader.stored().chunk_digests(volume, ChunkIndex(2)..ChunkIndex(1024)).unwrap();
    assert_eq!(digests.iter().map(|d| d.chunk.0).collect::<Vec<_>>(), [2, 5, 1023]);
}
