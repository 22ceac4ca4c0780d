//! A split gives families and names to a new shard, and each row has one shard at all times.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use bytes::Bytes;
use nbd_log::io::{CrashStyle, MemoryDisk};
use nbd_model::command::{SplitOrder, encode_finish_split};
use nbd_model::{
    Epoch, FormatLevel, Formation, LogIndex, Outcome, Rejection, SessionId, ShardId, VolumeId,
    WriterClaim, WriterId, WriterMode, encode_create_volume, encode_flatten_volume,
    encode_queue_writer, encode_take_over, encode_write,
};
use nbd_store::forced::{ConfirmedShard, recover};
use nbd_store::{
    EntryContent, FormError, NodeStore, RecoveredShard, ShardChoice, ShardReader, SourceIndexes,
    StoreOptions, Supersession,
};

use crate::common::branches::{Expected, Step, Store, resync, whole, workload};
use crate::common::{
    CHUNK, CloneDisk as _, Node, OWNER, Op, SESSION, SHARD, decode_change, open_session, options,
};
use crate::reset::formation;

/// A quarter of all names belongs to [`SHARD`]. The others act like those of clones.
const ROOTS: NonZeroU32 = NonZeroU32::new(4).unwrap();
const NEW: ShardId = ShardId(7);

/// The names of this shard.
fn names() -> impl Iterator<Item = String> {
    let all = (0..).map(|number| format!("volume-{number}"));
    all.filter(|name| nbd_model::shard_of(name.as_bytes(), ROOTS) == SHARD)
}

fn formed() -> Formation {
    Formation { level: FormatLevel::GROWTH, ..formation(3) }
}

fn empty(seed: u64) -> Store {
    empty_at(FormatLevel::GROWTH, seed)
}

fn empty_at(level: FormatLevel, seed: u64) -> Store {
    let disk = MemoryDisk::new(seed);
    let mut node = Node::open(&disk).unwrap();
    node.checkpointer.form(SHARD, &Formation { level, ..formed() }).unwrap();
    node.propose(Bytes::new()).unwrap();
    Store::on(disk, node)
}

/// Several families, whose last changes no checkpoint has stored.
fn filled(seed: u64) -> Store {
    filled_at(FormatLevel::GROWTH, seed)
}

fn filled_at(level: FormatLevel, seed: u64) -> Store {
    let mut store = empty_at(level, seed);
    names().take(4).for_each(|name| store.add_volume(&name));
    let steps = workload(seed, 60);
    store.run(&steps[..steps.len() - 1]);
    for (at, id) in Vec::from_iter(store.expected.volumes.keys().copied()).into_iter().enumerate() {
        if store.node.reader.volume(id).unwrap().flatten_next.is_some() {
            store.run(&[Step::Flatten(at)]);
        }
    }
    names().skip(4).take(2).for_each(|name| store.add_volume(&name));
    store.run(&Vec::from_iter((0..store.expected.volumes.len()).map(|at| whole(at, 1, seed + 5))));
    store
}

fn order(reader: &ShardReader, shard: ShardId) -> SplitOrder {
    SplitOrder {
        shard,
        first_hash: reader.stored().split_point().unwrap(),
        last_hash: reader.lineage().hashes(reader.shard()).last,
        roots: ROOTS,
        members: reader.membership().all().collect(),
        lost_ids: None,
    }
}

fn split(store: &mut Store) {
    store.propose(order(&store.node.reader, NEW).encode()).unwrap();
    assert!(store.node.reader.has_unstored_split());
}

fn outcome(node: &mut Node, command: Bytes) -> Outcome {
    node.propose(command).unwrap().remove(0)
}

/// Opens all shards, applies their whole logs, and stores the result.
fn restart(disk: &MemoryDisk) -> NodeStore {
    let options = StoreOptions { shards: Vec::new(), ..options() };
    let mut store = NodeStore::open_with(disk.dyn_disk(), options, ShardChoice::Stored).unwrap();
    for shard in &mut store.shards {
        for entry in std::mem::take(&mut shard.raft.tail) {
            let content = EntryContent::Command(&entry.data);
            shard.writer.apply(entry.index, entry.term, content, entry.position).unwrap();
        }
    }
    store.checkpointer.run().unwrap();
    store.shards.extend(store.checkpointer.take_new_shards());
    while store.checkpointer.is_deleting() || store.checkpointer.has_reclaimable() {
        store.checkpointer.continue_deletion().unwrap();
        store.checkpointer.reclaim().unwrap();
    }
    store
}

fn read(reader: &ShardReader, id: VolumeId, len: usize) -> Option<Vec<u8>> {
    let mut bytes = vec![0xee; len];
    reader.resolve(id, 0, len as u64).ok()?.read_blocking(&mut bytes).unwrap();
    Some(bytes)
}

/// Each volume and snapshot is whole in one shard, and each row and slot belongs to one.
fn check(store: &NodeStore, expected: &Expected, seed: u64) {
    let readers = || store.shards.iter().map(|shard| &shard.reader);
    let snapshots = expected.snapshots.iter().map(|(id, (_, model))| (id, model));
    for (id, model) in expected.volumes.iter().chain(snapshots) {
        let found: Vec<_> = readers().filter_map(|it| read(it, *id, model.bytes.len())).collect();
        assert!(found == [model.bytes.clone()], "seed {seed}: {id} is in {} shards", found.len());
    }
    for reader in readers() {
        let rows = reader.stored().manifest(LogIndex::ZERO, None, usize::MAX).unwrap().present;
        let lineage = reader.lineage();
        assert!(rows.iter().all(|run| lineage.owns_id(reader.shard(), run.volume)), "seed {seed}");
        for volume in reader.volumes() {
            let is_home =
                |it: &&ShardReader| it.lineage().hashes(it.shard()).contains(&volume.name, ROOTS);
            let home = readers().find(is_home).filter(|home| home.shard() != reader.shard());
            let found = home.map(|home| home.redirect(&volume.name).map(|to| to.volume));
            assert!(found.is_none_or(|to| to == Some(volume.id)), "seed {seed}: {}", volume.name);
        }
    }
    let counted: u64 = readers().map(|reader| reader.stored().allocated_total().unwrap()).sum();
    assert_eq!(counted / CHUNK as u64, store.checkpointer.used_slots(), "seed {seed}");
}

#[test]
fn each_family_is_whole_in_one_shard() {
    for seed in 0..40 {
        let mut store = filled(seed);
        split(&mut store);
        let (index, term) = (store.node.index, store.node.term);
        store.node.propose(encode_finish_split(NEW)).unwrap();
        // A follower can apply several splits before its next checkpoint.
        let splits_again = store.node.reader.stored().split_point().is_some() && seed % 2 == 0;
        if splits_again {
            let again = order(&store.node.reader, ShardId(9)).encode();
            assert_eq!(outcome(&mut store.node, again), Outcome::ShardSplit);
        }
        store.run(&[Step::Checkpoint]);
        let new = store.node.checkpointer.take_new_shards();
        assert_eq!(new.len(), 1 + usize::from(splits_again));
        assert_eq!((new[0].raft.compacted, new[0].raft.applied), ((index, term), index));
        assert_eq!(new[0].formation.as_ref().unwrap().membership, formed().membership);
        check(&restart(&store.disk.after_crash(seed)), &store.expected, seed);
    }
}

#[test]
fn an_ended_branch_is_freed_on_either_side_of_a_split() {
    for seed in 0..20 {
        let used = [FormatLevel::HEALING, FormatLevel::ENDED_BRANCHES].map(|level| {
            let mut store = filled_at(level, seed);
            store.node.checkpointer.set_step_rows(1);
            for at in 0..4 {
                let fill = [whole(at, 0, 1), Step::Snapshot(at), whole(at, 2, 1), Step::Checkpoint];
                store.run(&fill);
            }
            let newest = store.expected.snapshots.len() - 1;
            store.run(&[0, 1, 2].map(|age| Step::Rollback(newest - age, false)));
            if seed % 2 == 1 {
                store.run(&[Step::DeleteVolume(3)]);
            }
            // The table may list the branches already when their ids change hands.
            if seed % 4 >= 2 {
                store.node.checkpointer.run().unwrap();
            }
            split(&mut store);
            store.run(&[Step::Checkpoint]);
            let restarted = restart(&store.disk.after_crash(seed));
            check(&restarted, &store.expected, seed);
            restarted.checkpointer.used_slots()
        });
        assert_eq!(used[0], used[1], "seed {seed}");
    }
}

#[test]
fn a_crash_at_any_moment_of_the_checkpoint_loses_no_row() {
    for seed in 0..4 {
        let mut store = filled(seed);
        split(&mut store);
        for syncs in 0.. {
            let (disk, mut node) = Node::open_failing_copy(&store.disk, syncs);
            let is_done = node.checkpoint().is_ok();
            let restarted = restart(&disk.after_crash(syncs));
            assert_eq!(restarted.shards.len(), 2);
            check(&restarted, &store.expected, seed);
            if is_done {
                assert!(syncs > 3, "the checkpoint has several steps");
                break;
            }
        }
    }
}

#[test]
fn a_mutation_takes_effect_once_across_a_split() {
    let mut store = filled(1);
    let order = order(&store.node.reader, NEW);
    let mut probe = Node::open(&store.disk.after_crash_as(CrashStyle::Kept, 0)).unwrap();
    probe.propose(order.encode()).unwrap();
    let mut ids = store.expected.volumes.keys().copied();
    let volume = ids.find(|id| probe.reader.volume(*id).is_none()).unwrap();

    let write = |seq, fill| Op::Write { offset: 0, len: 512, fill }.encode(seq, volume);
    for command in [open_session(volume), write(1, 1), write(2, 2), order.encode()] {
        store.node.propose(command).unwrap();
    }
    let moved = Outcome::Rejected(Rejection::Moved);
    assert_eq!(outcome(&mut store.node, write(3, 3)), moved);
    assert_eq!(outcome(&mut store.node, open_session(volume)), moved);
    assert_eq!(store.node.reader.session(SESSION), None);
    store.run(&[Step::Checkpoint]);

    let RecoveredShard { writer, reader, .. } = store.node.checkpointer.take_new_shards().remove(0);
    (store.node.index, store.node.writer, store.node.reader) = (reader.applied(), writer, reader);
    for (command, fill) in [(write(1, 1), 2), (write(3, 3), 3)] {
        assert_eq!(outcome(&mut store.node, command), Outcome::Done);
        assert_eq!(store.node.read(volume, 0, 512).unwrap(), crate::common::pattern(fill, 0, 512));
    }
}

/// Session 2 has taken `volume` from session 1, and session 3 waits.
fn queue_writers(store: &mut Store, volume: VolumeId) {
    for id in 1..=3 {
        let (session, writer) = (SessionId(id), WriterId::new(id));
        let info = store.node.reader.volume(volume).unwrap();
        let replaces = info.queue.replaced_by(info.right, writer, WriterMode::Incoming);
        let claim = WriterClaim { session, volume, owner: OWNER, writer, resumes: false, replaces };
        store.propose(encode_queue_writer(&claim, true)).unwrap();
    }
    store.propose(encode_take_over(SessionId(2), volume)).unwrap();
}

#[test]
fn a_queue_of_writers_survives_a_shard_snapshot_and_a_split() {
    let [mut store, mut receiver] = [1, 2].map(|seed| empty_at(FormatLevel::HEALING, seed));
    names().take(5).for_each(|name| store.add_volume(&name));
    let order = order(&store.node.reader, NEW);
    let mut probe = Node::open(&store.disk.after_crash_as(CrashStyle::Kept, 0)).unwrap();
    assert_eq!(outcome(&mut probe, order.encode()), Outcome::ShardSplit);
    let mut ids = store.expected.volumes.keys().copied();
    let volume = ids.find(|id| probe.reader.volume(*id).is_none()).unwrap();
    queue_writers(&mut store, volume);
    let queue = store.node.reader.volume(volume).unwrap().queue;
    store.run(&[Step::Checkpoint]);
    resync(&mut store, &mut receiver, |_| ());

    let take_over = || encode_take_over(SessionId(3), volume);
    store.propose(order.encode()).unwrap();
    assert_eq!(outcome(&mut store.node, take_over()), Outcome::Rejected(Rejection::Moved));
    store.run(&[Step::Checkpoint]);
    let RecoveredShard { writer, reader, .. } = store.node.checkpointer.take_new_shards().remove(0);
    (store.node.index, store.node.writer, store.node.reader) = (reader.applied(), writer, reader);

    let write = |id, seq| encode_write(SessionId(id), Epoch::FIRST, seq, volume, 0, &[1; 512]);
    for node in [&mut receiver.node, &mut store.node] {
        assert_eq!(node.reader.volume(volume).unwrap().queue, queue);
        assert_eq!(node.reader.held_rights(), [2, 3].map(|id| (volume, SessionId(id))));
        for (command, expected) in [
            (write(3, 1), Outcome::Rejected(Rejection::ReadOnly)),
            (write(2, 1), Outcome::Done),
            (take_over(), Outcome::SessionReplaced),
            (write(2, 2), Outcome::Rejected(Rejection::UnknownSession)),
            (write(3, 2), Outcome::Done),
        ] {
            assert_eq!(outcome(node, command), expected);
        }
    }
}

#[test]
fn the_log_creates_only_names_that_it_still_owns() {
    let mut store = filled(2);
    split(&mut store);
    let (lineage, mut outcomes) = (store.node.reader.lineage(), BTreeSet::new());
    for name in names().skip(6).take(40).chain(["of-another-root".to_owned()]) {
        let is_own = lineage.hashes(SHARD).contains(&name, ROOTS);
        let created = outcome(&mut store.node, encode_create_volume(&name, 4096, "").unwrap());
        assert_eq!(created != Outcome::Rejected(Rejection::Moved), is_own, "{name}");
        outcomes.insert(is_own);
    }
    assert_eq!(outcomes.len(), 2);
}

#[test]
fn the_log_rejects_a_split_that_is_stale_or_impossible() {
    let mut store = empty(3);
    store.run(&[whole(0, 0, 1), Step::CloneVolume(0)]);
    assert_eq!(store.node.reader.stored().split_point(), None);
    names().take(5).for_each(|name| store.add_volume(&name));
    let (good, clone) = (order(&store.node.reader, NEW), store.volume(1));
    let mut check = |order: SplitOrder, rejection| {
        assert_eq!(outcome(&mut store.node, order.encode()), Outcome::Rejected(rejection));
    };
    check(SplitOrder { first_hash: 1, ..good.clone() }, Rejection::OneFamily);
    check(SplitOrder { last_hash: 5, ..good.clone() }, Rejection::Busy);
    check(SplitOrder { members: good.members[1..].to_vec(), ..good.clone() }, Rejection::Busy);
    check(SplitOrder { shard: SHARD, ..good.clone() }, Rejection::BadCommand);

    store.node.propose(encode_flatten_volume(clone)).unwrap();
    assert_eq!(outcome(&mut store.node, good.encode()), Outcome::Rejected(Rejection::Unsettled));
    store.run(&[Step::Flatten(1)]);
    split(&mut store);
    let second = order(&store.node.reader, ShardId(8));
    for order in [good, second] {
        assert_eq!(outcome(&mut store.node, order.encode()), Outcome::Rejected(Rejection::Busy));
    }
}

/// Only the volumes and snapshots that `reader` has.
fn part_of(expected: &Expected, reader: &ShardReader) -> Expected {
    let mut part = expected.clone();
    part.volumes.retain(|id, _| reader.lineage().owns_id(reader.shard(), *id));
    part.snapshots.retain(|id, _| reader.lineage().owns_id(reader.shard(), *id));
    part
}

#[test]
fn a_resync_past_the_split_leaves_no_moved_row() {
    for seed in 0..20 {
        let (mut source, mut receiver) = (filled(seed), empty(seed + 1));
        receiver.follow(&source, LogIndex(source.node.index.0 - seed));
        split(&mut source);
        source.run(&[Step::Checkpoint]);
        resync(&mut source, &mut receiver, |_| ());
        let restarted = restart(&receiver.disk.after_crash(seed));
        assert_eq!(restarted.shards.len(), 1);
        check(&restarted, &part_of(&source.expected, &source.node.reader), seed);
    }
}

#[test]
fn a_log_that_takes_over_from_such_a_resync_creates_no_shard_with_missing_chunks() {
    let (mut source, mut receiver) = (filled(4), empty(5));
    receiver.follow(&source, source.node.index);
    receiver.run(&[Step::Checkpoint]);
    split(&mut source);
    source.run(&[Step::Checkpoint]);
    let page = source.node.reader.stored().manifest(LogIndex::ZERO, None, usize::MAX).unwrap();
    let lineage = source.node.reader.lineage();
    let rows = receiver.node.reader.stored().manifest(LogIndex::ZERO, None, usize::MAX).unwrap();
    let moved = rows.present.iter().find(|run| lineage.moved_id(run.volume).is_some()).unwrap();
    let (upto, next) = (SourceIndexes::from(source.node.index), Some((moved.volume, moved.start)));
    let store = &mut receiver.node.checkpointer;
    assert_eq!(store.remove_absent(SHARD, upto, None, next, &page.present).unwrap(), 1);

    receiver.follow(&source, source.node.index);
    receiver.run(&[Step::Checkpoint]);
    assert!(receiver.node.checkpointer.take_new_shards().is_empty());
    let origin = lineage.splits()[0].origin;
    assert!(matches!(receiver.node.checkpointer.add_split_shard(origin), Err(FormError::Occupied)));
    let mut restarted = restart(&receiver.disk.after_crash(1));
    check(&restarted, &part_of(&source.expected, &source.node.reader), 4);
    restarted.checkpointer.add_split_shard(origin).unwrap();
}

#[test]
fn a_voter_that_passes_a_split_keeps_its_id_in_an_empty_replica() {
    for seed in 0..10 {
        let level = FormatLevel::HEALING;
        let (mut source, mut receiver) = (filled_at(level, seed), empty_at(level, seed + 1));
        receiver.follow(&source, source.node.index);
        receiver.run(&[Step::Checkpoint]);
        source.run(&Vec::from_iter(
            (0..source.expected.volumes.len()).map(|at| whole(at, 1, seed + 6)),
        ));
        split(&mut source);
        source.run(&[Step::Checkpoint]);
        if seed % 2 == 0 {
            resync(&mut source, &mut receiver, |_| ());
        } else {
            // The log takes over, after the resync has removed the moved rows.
            let page =
                source.node.reader.stored().manifest(LogIndex::ZERO, None, usize::MAX).unwrap();
            let store = &mut receiver.node.checkpointer;
            store.remove_absent(SHARD, source.node.index, None, None, &page.present).unwrap();
            receiver.follow(&source, source.node.index);
            receiver.run(&[Step::Checkpoint]);
        }
        let whole = source.node.checkpointer.take_new_shards().remove(0).formation;
        assert_eq!(receiver.node.checkpointer.take_new_shards().remove(0).formation, whole);
        let mut restarted = restart(&receiver.disk.after_crash(seed));
        let new = restarted.shards.iter().find(|it| it.shard == NEW).unwrap();
        assert!(new.formation == whole && new.reader.awaits_first_resync(), "seed {seed}");
        // The log has brought rows back. Their removal must be due again after a crash.
        let removed = restarted.checkpointer.remove_absent(NEW, LogIndex::ZERO, None, None, &[]);
        assert_eq!(removed.unwrap() > 0, seed % 2 == 1, "seed {seed}");
        assert!(new.reader.volumes().is_empty() && new.reader.may_have_partial_rows());

        let shards = [ConfirmedShard { shard: NEW, last: Default::default() }];
        let refusal =
            recover(&receiver.disk.after_crash(seed).dyn_disk(), &shards, level, decode_change);
        assert!(refusal.unwrap_err().to_string().contains("Unformed"));
    }
}

#[test]
fn a_node_hosts_the_new_shard_only_beside_a_parent_that_has_stored_the_split() {
    let (mut source, mut node) = (filled(6), empty(7));
    split(&mut source);
    source.run(&[Step::Checkpoint]);
    let new = source.node.checkpointer.take_new_shards().remove(0);
    let joining = new.formation.unwrap();
    let origin = joining.lineage.origin().unwrap();

    node.follow(&source, source.node.index);
    let store = &mut node.node.checkpointer;
    assert!(matches!(store.add_split_shard(origin), Err(FormError::Overlaps(SHARD))));
    store.add_shard(NEW).unwrap();
    assert!(matches!(store.form(NEW, &joining), Err(FormError::Overlaps(SHARD))));
}

#[test]
fn a_joining_replica_owns_its_ids_until_its_last_row_is_deleted() {
    let mut source = filled(8);
    split(&mut source);
    let source_store = restart(&source.disk.after_crash_as(CrashStyle::Kept, 0));
    let from = &source_store.shards[1].reader;
    let snapshot = from.stored().snapshot().unwrap();

    let disk = MemoryDisk::new(9);
    let mut store = restart(&disk).checkpointer;
    store.add_split_shard(from.lineage().origin().unwrap()).unwrap();
    store.form(NEW, &from.formation().unwrap()).unwrap();
    for chunk in from.stored().manifest(LogIndex::ZERO, None, usize::MAX).unwrap().chunks {
        let history = from.stored().read_for_resync((chunk.volume, chunk.chunk)).unwrap();
        store.write_fetched(NEW, snapshot.applied, vec![history]).unwrap();
    }
    store.install(NEW, &snapshot, Default::default()).unwrap();
    let disk = disk.after_crash(1);
    let mut store = restart(&disk);
    check(&store, &part_of(&source.expected, from), 8);

    store.checkpointer.delete_shard(NEW).unwrap();
    store.checkpointer.add_shard(SHARD).unwrap();
    let before_split = store.checkpointer.form(SHARD, &formed());
    assert!(matches!(before_split, Err(FormError::Overlaps(NEW))), "{before_split:?}");
    let mut store = restart(&disk.after_crash(2));
    assert_eq!(store.checkpointer.used_slots(), 0);
    store.checkpointer.form(SHARD, &formed()).unwrap();
}

/// Two families. The second one is a clone of a clone, whose flatten no checkpoint has stored.
#[test]
fn a_clone_that_was_just_flattened_still_reads_from_its_moved_ancestors() {
    let mut store = empty(11);
    store.run(&[whole(0, 0, 1), Step::CloneVolume(0), whole(1, 1, 2), Step::CloneVolume(1)]);
    store.run(&[Step::Checkpoint, Step::Flatten(2)]);
    let (source, clone) = (store.volume(0), store.volume(2));
    store.propose(lost(&store, [source]).encode()).unwrap();
    assert!(store.node.reader.volume(source).is_none());
    let expected = &store.expected.volumes[&clone].bytes;
    assert!(read(&store.node.reader, clone, expected.len()).as_ref() == Some(expected));
}

/// A lost split that has given `ids` away.
fn lost(store: &Store, ids: impl IntoIterator<Item = VolumeId>) -> SplitOrder {
    let lost_ids = Some(ids.into_iter().collect());
    SplitOrder { lost_ids, members: Vec::new(), ..order(&store.node.reader, NEW) }
}

#[test]
fn a_repeated_split_gives_away_the_ids_of_the_real_one() {
    let mut store = empty(12);
    names().take(4).for_each(|name| store.add_volume(&name));
    let ids = Vec::from_iter(store.expected.volumes.keys().copied());
    let created_later = VolumeId(ids[4].0 + 1);
    store.propose(lost(&store, [ids[2], created_later]).encode()).unwrap();
    let lineage = store.node.reader.lineage();
    for id in ids.iter().copied().chain([created_later]) {
        assert_eq!(lineage.moved_id(id).is_some(), [ids[2], created_later].contains(&id), "{id}");
    }
}

#[test]
fn an_old_name_with_an_at_sign_is_still_looked_up_after_its_volume_has_moved() {
    let disk = MemoryDisk::new(14);
    let mut node = Node::open(&disk).unwrap();
    node.checkpointer.form(SHARD, &formation(3)).unwrap();
    node.propose(Bytes::new()).unwrap();
    let mut store = Store::on(disk, node);
    let mut old = (0..).map(|number| format!("old@{number}"));
    let name = old.find(|name| nbd_model::shard_of(name.as_bytes(), ROOTS) == SHARD).unwrap();
    store.add_volume(&name);
    let members = Vec::from_iter(store.node.reader.membership().all());
    while store.node.reader.format_level() < FormatLevel::GROWTH {
        let next = store.node.reader.format_level().next();
        store.node.checkpointer.prepare(next).unwrap();
        store.propose(nbd_model::encode_set_format_level(next, &members)).unwrap();
    }
    let order = SplitOrder { first_hash: u64::MAX, ..lost(&store, [store.volume(1)]) };
    store.propose(order.encode()).unwrap();
    assert!(store.node.reader.redirect(&name).is_some());
    assert!(!store.node.reader.excludes_at_names());
}

/// Recovers both shards of a split that is the last entry of `node`.
fn recover_both(disk: &MemoryDisk, node: &Node) {
    let shards = [SHARD, NEW].map(|shard| ConfirmedShard { shard, last: (node.term, node.index) });
    recover(&disk.dyn_disk(), &shards, options().level_max, decode_change).unwrap();
}

#[test]
fn a_recovery_includes_the_shard_of_an_unstored_split() {
    let mut store = filled(13);
    split(&mut store);
    let disk = store.disk.after_crash_as(CrashStyle::Kept, 0);
    recover_both(&disk, &store.node);
    let restarted = restart(&disk);
    check(&restarted, &store.expected, 13);
    let voters = restarted.shards.iter().map(|shard| shard.reader.membership().voters().len());
    assert_eq!(Vec::from_iter(voters), [1, 1]);
}

#[test]
fn the_replica_of_a_lost_split_serves_only_after_its_own_recovery() {
    let mut store = filled(10);
    let order = lost(&store, []);
    assert_eq!(outcome(&mut store.node, order.encode()), Outcome::ShardSplit);
    assert_eq!(store.node.reader.lineage().running_split(), None);
    let disk = store.disk.after_crash_as(CrashStyle::Kept, 0);
    let marker = || {
        let restarted = restart(&disk);
        check(&restarted, &store.expected, 10);
        restarted.rejoin_markers.superseded().get(NEW, formed().replica).unwrap()
    };
    assert_eq!(marker(), Some(Supersession::LostSplit));
    recover_both(&disk, &store.node);
    assert_eq!(marker(), None);
}
