//! Resync, comparison and repair of volumes with snapshots or parents.

use nbd_model::{
    ChunkIndex, Labels, NewClone, NewSnapshot, Rollback, encode_clone_volume,
    encode_copy_inherited, encode_create_snapshot, encode_delete_snapshot,
    encode_delete_snapshot_when_unused, encode_flatten_volume, encode_rollback_volume,
    encode_set_format_level,
};
use nbd_rpc::v1::chunks_server::Chunks;
use nbd_store::ChunkKey;

use super::*;
use crate::repair::resync::source::ChunkSource;
use crate::repair::scrub::snapshots::{Verdict, vote};
use crate::repair::scrub::{Differences, holes};

/// The tests use only these chunks.
const CHUNKS: u64 = 4;

/// A source that records its log, so that other nodes can follow it.
struct Leader {
    node: Node,
    /// The volume that the methods change, and its session.
    volume: VolumeId,
    session: SessionId,
    /// The entries after the first two, which prepared the volume.
    log: Vec<Bytes>,
    /// The ids of the snapshots that exist.
    snapshots: Vec<VolumeId>,
}

impl Leader {
    fn new() -> Self {
        let mut node = Node::new(1);
        let volume = node.create_volume();
        Self { node, volume, session: SESSION, log: Vec::new(), snapshots: Vec::new() }
    }

    /// A leader whose first chunk has two preserved versions, in the first two slots.
    async fn with_versions() -> Self {
        let mut leader = Self::new();
        leader.raise_level();
        for fill in [1, 2] {
            leader.write(0, fill);
            leader.snapshot();
        }
        leader.write(0, 3);
        leader.node.checkpoints.attempt().await;
        leader
    }

    fn propose(&mut self, command: Bytes) -> Outcome {
        let outcome = self.node.apply(&command).remove(0);
        assert!(!matches!(outcome, Outcome::Rejected(_)), "{outcome:?}");
        self.log.push(command);
        outcome
    }

    fn raise_level(&mut self) {
        while self.node.reader.format_level() < FormatLevel::SNAPSHOTS {
            let next = self.node.reader.format_level().next();
            self.propose(encode_set_format_level(next, &[1, 2, 3].map(id)));
        }
    }

    /// Fills one block of a chunk. The number of the block depends on `fill`.
    fn write(&mut self, chunk: u64, fill: u8) {
        let (seq, offset) = (self.next_seq(), chunk * CHUNK + u64::from(fill % 2) * 4096);
        self.propose(encode_write(
            self.session,
            Epoch::FIRST,
            seq,
            self.volume,
            offset,
            &[fill; 4096],
        ));
    }

    /// Overwrites one sector of the block that [`damage_oldest`] damages.
    fn write_part(&mut self) {
        let (seq, offset) = (self.next_seq(), 4096 + 512);
        self.propose(encode_write(self.session, Epoch::FIRST, seq, self.volume, offset, &[9; 512]));
    }

    fn trim(&mut self, chunk: u64) {
        let seq = self.next_seq();
        self.propose(encode_trim(
            self.session,
            Epoch::FIRST,
            seq,
            self.volume,
            chunk * CHUNK,
            CHUNK,
        ));
    }

    const fn next_seq(&mut self) -> u64 {
        self.node.seq += 1;
        self.node.seq
    }

    fn snapshot(&mut self) {
        let (name, labels) = (&format!("s{}", self.log.len()), &Labels::new());
        let new = NewSnapshot { volumes: &[self.volume], name, labels, key: None, now_ms: 5 };
        let outcome = self.propose(encode_create_snapshot(&new).unwrap());
        let Outcome::SnapshotsCreated(created) = outcome else { panic!("{outcome:?}") };
        self.snapshots.push(created[0].id);
    }

    fn delete_oldest(&mut self) {
        let oldest = self.snapshots.remove(0);
        self.propose(encode_delete_snapshot(oldest, false));
    }

    /// Continues on a clone of the oldest snapshot.
    fn clone_oldest(&mut self) {
        let (source, labels) = (self.snapshots[0], &Labels::new());
        let (name, description, needs_redirect) = ("clone", "", false);
        let new = NewClone {
            source,
            source_name: "",
            name,
            description,
            labels,
            key: None,
            now_ms: 5,
            needs_redirect,
        };
        let outcome = self.propose(encode_clone_volume(&new).unwrap());
        let Outcome::VolumeCreated(clone) = outcome else { panic!("{outcome:?}") };
        self.attach(clone.id);
    }

    fn roll_back_to_oldest(&mut self) {
        let (volume, snapshot) = (self.volume, self.snapshots[0]);
        let rollback =
            Rollback { volume, snapshot, keep_as: None, force: true, key: None, now_ms: 5 };
        self.propose(encode_rollback_volume(&rollback).unwrap());
        self.attach(volume);
    }

    fn attach(&mut self, volume: VolumeId) {
        (self.volume, self.session, self.node.seq) = (volume, SessionId(self.session.0 + 1), 0);
        let owner = Owner { node: 1, incarnation: 1 };
        self.propose(encode_open_session(self.session, Epoch::FIRST, volume, owner));
    }

    fn flatten(&mut self) {
        self.propose(encode_flatten_volume(self.volume));
        while let Some(step) = self.node.reader.stored().next_flatten_step(self.volume, 64).unwrap()
        {
            self.propose(encode_copy_inherited(&step));
        }
    }

    const fn key(&self, chunk: u64) -> ChunkKey {
        (self.volume, ChunkIndex(chunk))
    }

    async fn offer(&self) -> Offer {
        self.node.offer(1, self.node.serve().await.0).await
    }

    /// Replica `n`, which has applied and flushed the whole log.
    async fn follower(&self, n: u64) -> Node {
        let mut node = Node::new(n);
        node.create_volume();
        self.catch_up(&mut node).await;
        node
    }

    async fn catch_up(&self, node: &mut Node) {
        let applied = usize::try_from(node.reader.applied().0).unwrap();
        self.log[applied - 2..].iter().for_each(|command| _ = node.apply(command));
        node.checkpoints.attempt().await;
    }

    /// Asserts that the node has the same content for all volumes and snapshots.
    #[track_caller]
    fn assert_equal(&self, node: &Node) {
        let volumes = self.node.reader.volumes().into_iter().map(|volume| volume.id);
        for id in volumes.chain(self.snapshots.iter().copied()) {
            assert!(read(node, id).unwrap() == read(&self.node, id).unwrap(), "{id}");
        }
    }
}

fn read(node: &Node, id: VolumeId) -> Result<Vec<u8>, nbd_store::ReadError> {
    let mut plan = node.reader.resolve(id, 0, CHUNKS * CHUNK)?;
    let mut bytes = vec![0; plan.len()];
    plan.read_blocking(&mut bytes).map(|()| bytes)
}

/// The damaged blocks in the first chunk.
fn damaged(node: &Node, id: VolumeId) -> Vec<nbd_store::DamagedBlock> {
    let mut plan = node.reader.resolve(id, 0, CHUNK).unwrap();
    plan.read_undamaged(&mut vec![0; plan.len()]).unwrap()
}

/// Damages the oldest version of [`Leader::with_versions`].
fn damage_oldest(node: &Node) {
    node.disk.flip_bit("data", 4096 + 5);
}

/// A client with which replica 2 reads from replica `n`.
async fn client(node: &Node, n: u64) -> ChunkSource {
    let (name, address) = (format!("n{n}").parse().unwrap(), node.serve().await.0.to_string());
    peers().source(SHARD, id(2), id(n), &name, &address).unwrap()
}

/// Runs a resync, and lets the leader work before its step number `at`. The receiver then applies
/// the rest of the log. Returns `false` if the resync had fewer steps.
async fn resync_around(
    leader: &mut Leader,
    receiver: &mut Node,
    at: usize,
    work: impl Fn(&mut Leader),
) -> bool {
    let (offer, (driver, _)) = (leader.offer().await, receiver.driver(0));
    let mut plan = Resync::new(u64::MAX);
    let (mut step, mut steps) = (plan.begin(), 0);
    let snapshot = loop {
        if steps == at {
            work(leader);
            leader.node.checkpoints.attempt().await;
        }
        let result = driver.execute(&offer, step.clone(), false).await.unwrap();
        steps += 1;
        if let (ResyncStep::Ready(snapshot), ResyncStepResult::Notified) = (step, &result) {
            break *snapshot;
        }
        step = plan.step(Duration::ZERO, result);
        assert!(steps < 50, "the resync does not finish");
    };
    let hard_state = HardState { term: TERM, vote: 0, commit: snapshot.applied };
    assert_eq!(driver.install(InstallPlan { snapshot, hard_state }).await, ResyncResult::Installed);
    leader.catch_up(receiver).await;
    at < steps
}

/// Runs `work` before each step of a resync in turn, and compares the replicas afterwards.
async fn at_each_step(prepare: impl Fn(&mut Leader), work: impl Fn(&mut Leader)) {
    // The first two steps precede the shard snapshot.
    for at in 2.. {
        let (mut leader, mut receiver) = (Leader::new(), Node::new(2));
        prepare(&mut leader);
        if !resync_around(&mut leader, &mut receiver, at, &work).await {
            return;
        }
        leader.assert_equal(&receiver);
        let digests = |node: &Node| node.reader.stored().digests(None, 9).unwrap();
        assert_eq!(digests(&receiver), digests(&leader.node), "step {at}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_level_rises_and_the_first_snapshot_is_taken_during_a_resync() {
    let prepare = |leader: &mut Leader| (0..3).for_each(|chunk| leader.write(chunk, 1));
    at_each_step(prepare, |leader| {
        leader.raise_level();
        leader.write(2, 2);
        leader.snapshot();
        leader.write(0, 3);
        leader.trim(1);
        leader.write(3, 3);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_is_deleted_and_reclaimed_during_a_resync() {
    let prepare = |leader: &mut Leader| {
        leader.raise_level();
        (0..3).for_each(|chunk| leader.write(chunk, 1));
        leader.snapshot();
        leader.trim(0);
        leader.write(1, 2);
        leader.snapshot();
        leader.write(2, 2);
    };
    at_each_step(prepare, Leader::delete_oldest).await;
}

/// A volume whose snapshot has only preserved versions.
fn overwritten_snapshot(leader: &mut Leader) {
    leader.raise_level();
    (0..3).for_each(|chunk| leader.write(chunk, 1));
    leader.snapshot();
    (0..3).for_each(|chunk| leader.write(chunk, 3));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_is_rolled_back_before_and_during_a_resync() {
    let prepare = |leader: &mut Leader| {
        overwritten_snapshot(leader);
        leader.roll_back_to_oldest();
        leader.trim(0);
        leader.write(1, 4);
        leader.snapshot();
        leader.write(0, 5);
    };
    at_each_step(prepare, |leader| {
        leader.roll_back_to_oldest();
        leader.trim(1);
        leader.write(2, 6);
    })
    .await;
}

// Goal: the pass has listed the parent's versions but not the copies, and then gets neither.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clone_is_flattened_and_loses_its_parent_during_a_resync() {
    let prepare = |leader: &mut Leader| {
        overwritten_snapshot(leader);
        leader.clone_oldest();
        leader.trim(0);
        let parent = leader.snapshots.remove(0);
        leader.propose(encode_delete_snapshot_when_unused(parent, false));
    };
    at_each_step(prepare, |leader| {
        leader.write(1, 4);
        leader.flatten();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_inherited_block_is_repaired_in_its_ancestor() {
    let mut leader = Leader::with_versions().await;
    leader.roll_back_to_oldest();
    let mut node = leader.follower(2).await;
    let repairer = node.repairer(addresses("n1", leader.node.serve().await.0));
    damage_oldest(&node);
    assert_eq!(
        repairer.fetch(leader.volume, &damaged(&node, leader.volume)).await.unwrap(),
        [vec![1; 4096]]
    );
    let queued = node.damaged.1.take().unwrap().try_recv().unwrap();
    assert!(queued.0 == leader.snapshots[0] && repairer.repair(queued).await);
    leader.assert_equal(&node);
}

// Goal: a replica that has flushed the flatten sends the parent's chunk without its version.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_history_keeps_the_parent_of_an_unflushed_flatten() {
    let mut leader = Leader::new();
    overwritten_snapshot(&mut leader);
    let key = leader.key(0);
    leader.clone_oldest();
    let (mut node, flushed) = (leader.follower(2).await, leader.log.len());
    leader.flatten();
    leader.delete_oldest();
    leader.node.checkpoints.attempt().await;
    leader.log[flushed..].iter().for_each(|command| _ = node.apply(command));
    let (source, repairer) = (client(&leader.node, 1).await, node.repairer(node.addresses.clone()));
    let upto = node.reader.applied();
    assert!(!repairer.restore_history(&node.reader, &source, key, upto).await.unwrap());
    node.checkpoints.attempt().await;
    assert!(repairer.restore_history(&node.reader, &source, key, upto).await.unwrap());
    leader.assert_equal(&node);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_history_arrives_and_a_later_resync_fetches_only_changed_chunks() {
    let (mut leader, receiver) = (Leader::new(), Node::new(2));
    leader.raise_level();
    leader.write(2, 1);
    leader.write(3, 1);
    for fill in 1..=40 {
        leader.write(1, fill);
        leader.snapshot();
    }
    let (driver, _) = receiver.driver(0);
    assert_eq!(resync(&driver, leader.offer().await).await, (2 + 1 + 39 * 2) * 4096);
    leader.assert_equal(&receiver);

    leader.trim(2);
    leader.write(3, 2);
    assert_eq!(resync(&driver, leader.offer().await).await, (1 + 3) * 4096);
    leader.assert_equal(&receiver);
}

// Goal: the first source has deleted a snapshot, and sent histories without it. The second source
// has not applied the deletion. Only the digests show that the stored histories lack a version.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resync_from_another_source_completes_the_histories() {
    let (mut leader, receiver) = (Leader::with_versions().await, Node::new(2));
    let (behind, oldest) = (leader.follower(3).await, leader.snapshots[0]);
    let (offer, (driver, _)) = (leader.offer().await, receiver.driver(0));
    leader.delete_oldest();
    let fetch = ResyncStep::Refetch { chunks: vec![leader.key(0)], upto: last_entry(&offer) };
    driver.execute(&offer, fetch, false).await.unwrap();
    assert_eq!(receiver.reader.content_index(), leader.node.reader.applied());

    resync(&receiver.driver(0).0, behind.offer(3, behind.serve().await.0).await).await;
    assert!(read(&receiver, oldest).unwrap() == read(&behind, oldest).unwrap());
    leader.assert_equal(&receiver);
}

/// A leader that has freed a parent after a flatten, a follower before that flatten, and the chunks
/// of the parent.
async fn around_a_flatten() -> (Leader, Node, Vec<ChunkKey>) {
    let mut leader = Leader::new();
    overwritten_snapshot(&mut leader);
    let chunks = (0..3).map(|chunk| leader.key(chunk)).collect();
    leader.clone_oldest();
    let parent = leader.snapshots.remove(0);
    leader.propose(encode_delete_snapshot_when_unused(parent, false));
    let behind = leader.follower(3).await;
    leader.flatten();
    leader.node.checkpoints.attempt().await;
    (leader, behind, chunks)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resync_waits_until_a_second_source_has_reached_the_first() {
    let ((leader, mut behind, chunks), mut receiver) = (around_a_flatten().await, Node::new(2));
    receiver.checkpoints.prepare(FormatLevel::SNAPSHOTS).await.unwrap();
    let (first, (driver, _)) = (leader.offer().await, receiver.driver(0));
    let fetch = ResyncStep::Refetch { chunks, upto: last_entry(&first) };
    driver.execute(&first, fetch, false).await.unwrap();

    let second = behind.offer(3, behind.serve().await.0).await;
    let begin_pass = ResyncStep::Snapshot { since: LogIndex::ZERO };
    assert!(driver.execute(&second, begin_pass.clone(), false).await.is_err());
    // Whichever of the two leads, its group learns how far the log is committed.
    assert_eq!(behind.mailbox.next_applied_elsewhere(), Some(last_entry(&first)));
    let reverse = receiver.offer(2, receiver.serve().await.0).await;
    assert!(behind.driver(0).0.execute(&reverse, begin_pass, false).await.is_err());
    assert_eq!(receiver.mailbox.next_applied_elsewhere(), Some(last_entry(&first)));
    leader.catch_up(&mut behind).await;
    resync(&driver, second).await;
    leader.assert_equal(&receiver);
}

// Goal: a removed chunk leaves no row that could show how far the source was.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_records_what_the_source_has_applied() {
    let mut leader = Leader::with_versions().await;
    let (receiver, offer) = (leader.follower(2).await, leader.offer().await);
    leader.trim(0);
    (0..2).for_each(|_| leader.delete_oldest());
    leader.node.checkpoints.attempt().await;
    let ((driver, _), upto) = (receiver.driver(0), last_entry(&offer));
    let page =
        driver.execute(&offer, ResyncStep::Page { since: upto.index, after: None }, false).await;
    let Ok(ResyncStepResult::Page { present, next, .. }) = page else { panic!("{page:?}") };
    let absent = nbd_shard::resync::SourceChunks { upto, after: None, next, present };
    driver.execute(&offer, ResyncStep::Remove(absent), false).await.unwrap();
    assert_eq!(receiver.reader.content_index(), leader.node.reader.applied());
}

// Goal: the receiver has no record of the source that freed the parent, as after a crash in a
// reset. The second source ends the flatten only after the pass, so neither its manifest nor its
// digests show that the stored histories lack the parent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_source_ends_a_flatten_before_the_comparison() {
    let ((leader, mut behind, chunks), mut receiver) = (around_a_flatten().await, Node::new(2));
    let read = |key| leader.node.reader.stored().read_for_resync(key).unwrap();
    let (histories, (driver, _)) = (chunks.into_iter().map(read).collect(), receiver.driver(0));
    receiver.checkpoints.write_chunks(SHARD, LogIndex::ZERO.into(), histories).await.unwrap();

    let second = behind.offer(3, behind.serve().await.0).await;
    let mut plan = Resync::new(u64::MAX);
    let mut step = plan.begin();
    let snapshot = loop {
        match &step {
            ResyncStep::Compare { .. } => leader.catch_up(&mut behind).await,
            ResyncStep::Ready(snapshot) => break (**snapshot).clone(),
            _ => {}
        }
        step = plan.step(Duration::ZERO, driver.execute(&second, step, false).await.unwrap());
    };
    let hard_state = HardState { term: TERM, vote: 0, commit: snapshot.applied };
    assert_eq!(driver.install(InstallPlan { snapshot, hard_state }).await, ResyncResult::Installed);
    leader.catch_up(&mut receiver).await;
    leader.assert_equal(&receiver);
}

// Goal: a caller that cannot store histories must not get a chunk without its versions.
#[tokio::test]
async fn a_resync_without_histories_is_refused_while_snapshots_exist() {
    let leader = Leader::with_versions().await;
    let to = Some(v1::ChunksAddress { cluster: "test".to_owned(), shard: 0, from: 2, to: 1 });
    let chunks = vec![v1::ChunkKey { volume: leader.volume.0, chunk: 0 }];
    let request = v1::FetchRequest { to, chunks, with_damaged: true, with_histories: false };
    let stream = leader.node.chunk_service().fetch(tonic::Request::new(request)).await.unwrap();
    let messages: Result<Vec<_>, _> = stream.into_inner().collect().await;
    assert_eq!(messages.unwrap_err().code(), Code::FailedPrecondition);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_version_of_the_source_comes_from_a_third_replica() {
    let mut leader = Leader::with_versions().await;
    let (third, oldest) = (leader.follower(3).await, leader.snapshots[0]);
    let (good, peer) = (read(&third, oldest).unwrap(), addresses("n3", third.serve().await.0));
    damage_oldest(&leader.node);

    // While the third replica is down, the damage arrives, and is queued for repair.
    let mut receiver = Node::new(2);
    resync(&receiver.driver(0).0, leader.offer().await).await;
    assert!(read(&receiver, oldest).is_err());
    assert_eq!(receiver.damaged.1.take().unwrap().try_recv(), Ok(leader.key(0)));
    assert!(receiver.repairer(peer.clone()).repair(leader.key(0)).await);
    assert!(read(&receiver, oldest).unwrap() == good);

    leader.node.addresses = peer;
    let receiver = Node::new(2);
    resync(&receiver.driver(0).0, leader.offer().await).await;
    assert!(read(&receiver, oldest).unwrap() == good);
    assert_eq!(leader.node.damaged.1.take().unwrap().try_recv(), Ok(leader.key(0)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_of_a_damaged_version_gets_the_block_from_a_peer() {
    let leader = Leader::with_versions().await;
    let (mut node, oldest) = (leader.follower(2).await, leader.snapshots[0]);
    let repairer = node.repairer(addresses("n1", leader.node.serve().await.0));
    damage_oldest(&node);
    assert_eq!(repairer.fetch(oldest, &damaged(&node, oldest)).await.unwrap(), [vec![1; 4096]]);
    assert!(repairer.repair(node.damaged.1.take().unwrap().try_recv().unwrap()).await);
    leader.assert_equal(&node);
}

// Goal: the peer's current version is newer than a snapshot that shares the damaged one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_chunk_with_unflushed_snapshots_is_restored_with_its_history() {
    let mut leader = Leader::new();
    leader.raise_level();
    leader.write(0, 1);
    let mut node = leader.follower(2).await;
    damage_oldest(&node);
    let flushed = leader.log.len();
    leader.write(0, 2);
    leader.snapshot();
    leader.write(0, 4);
    leader.node.checkpoints.attempt().await;
    leader.log[flushed..].iter().for_each(|command| _ = node.apply(command));
    let repairer = node.repairer(addresses("n1", leader.node.serve().await.0));
    assert!(repairer.repair(leader.key(0)).await);
    leader.assert_equal(&node);
    node.checkpoints.attempt().await;
    leader.assert_equal(&node);
}

// Bug: the last change hid the damage from the repair, so the checkpoint stayed blocked.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_chunk_that_blocks_a_checkpoint_is_restored_whichever_snapshot_needs_it() {
    let cases = [
        "part snapshot whole",
        "part snapshot whole snapshot",
        "snapshot part snapshot whole snapshot",
        "part snapshot trim",
        "part snapshot clone whole",
        "snapshot part snapshot rollback",
        "snapshot clone part",
        "snapshot clone part snapshot whole snapshot",
    ];
    for (steps, has_peer_flushed) in cases.into_iter().flat_map(|it| [(it, true), (it, false)]) {
        let mut leader = Leader::new();
        leader.raise_level();
        leader.write(0, 1);
        leader.node.checkpoints.attempt().await;
        let (mut node, flushed) = (leader.follower(2).await, leader.log.len());
        damage_oldest(&node);
        for step in steps.split(' ') {
            match step {
                "part" => leader.write_part(),
                "whole" => leader.write(0, 3),
                "trim" => leader.trim(0),
                "snapshot" => leader.snapshot(),
                "clone" => leader.clone_oldest(),
                _ => leader.roll_back_to_oldest(),
            }
        }
        if has_peer_flushed {
            leader.node.checkpoints.attempt().await;
        }
        leader.log[flushed..].iter().for_each(|command| _ = node.apply(command));
        node.checkpoints.attempt().await;
        let is_flushed =
            |node: &Node| node.reader.stored().checkpointed().unwrap() == node.reader.applied();
        assert!(!is_flushed(&node), "{steps}: nothing blocks the checkpoint");

        let repairer = node.repairer(addresses("n1", leader.node.serve().await.0));
        let blocking = node.damaged.1.as_mut().unwrap().recv();
        let blocking = tokio::time::timeout(Duration::from_secs(20), blocking).await;
        let blocking = blocking.unwrap().unwrap();
        assert!(repairer.repair(blocking).await, "{steps}, {has_peer_flushed}");
        node.checkpoints.attempt().await;
        assert!(is_flushed(&node), "{steps}, {has_peer_flushed}: still blocked");
        // A clone's checkpoint does not need the repair of its parent.
        assert!(repairer.repair((leader.snapshots[0], ChunkIndex(0))).await, "{steps}");
        leader.assert_equal(&node);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_comparison_finds_a_missing_version_and_a_third_replica_decides() {
    let leader = Leader::with_versions().await;
    let (node, third, key) = (leader.follower(2).await, leader.follower(3).await, leader.key(0));
    let (source, others) = (client(&leader.node, 1).await, [client(&third, 3).await]);
    let comparer = Comparer { peers: peers(), checkpoints: node.checkpoints.clone() };
    let differences = async || comparer.differing(&node.reader, &source).await.unwrap();
    let (upto, mut partial) =
        (node.reader.applied(), node.reader.stored().read_for_resync(key).unwrap());
    partial.preserved.remove(0);
    let lose_version = async |node: &Node| {
        node.checkpoints.write_chunks(SHARD, upto.into(), vec![partial.clone()]).await.unwrap();
    };
    assert_eq!(differences().await, Differences::default());
    assert_eq!(vote(&node.reader, key, &source, &others).await.unwrap(), Verdict::Fine);

    lose_version(&node).await;
    assert_eq!(differences().await, Differences { snapshots: vec![key], ..Differences::default() });
    assert_eq!(vote(&node.reader, key, &source, &[]).await.unwrap(), Verdict::Undecided);
    assert_eq!(
        vote(&node.reader, key, &source, &others).await.unwrap(),
        Verdict::MineIsWrong(upto)
    );
    let repairer = node.repairer(node.addresses.clone());
    assert!(repairer.restore_history(&node.reader, &source, key, upto).await.unwrap());
    leader.assert_equal(&node);

    // A learner takes the leader's history without a vote.
    lose_version(&node).await;
    let (name, address) = ("n1".parse().unwrap(), leader.node.serve().await.0.to_string());
    assert_eq!(comparer.verify_and_repair(&node.reader, id(1), &name, &address).await.unwrap(), 1);
    leader.assert_equal(&node);

    lose_version(&leader.node).await;
    assert_eq!(vote(&node.reader, key, &source, &others).await.unwrap(), Verdict::TheirsIsWrong);
}

// Goal: a resync can leave the learner's chunks ahead of both checkpoints. A lost chunk then looks
// like a trimmed one, until the leader's checkpoint has caught up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_ahead_of_the_leaders_checkpoint_finds_its_lost_chunk() {
    let mut leader = Leader::with_versions().await;
    leader.write(1, 4);
    let (mut learner, offer) = (leader.follower(2).await, leader.offer().await);
    let upto = last_entry(&offer);
    learner.checkpoints.discard_chunks(SHARD, upto.into(), vec![leader.key(1)]).await.unwrap();
    leader.write(2, 5);
    let fetch = ResyncStep::Refetch { chunks: vec![leader.key(0)], upto };
    learner.driver(0).0.execute(&offer, fetch, false).await.unwrap();
    assert!(
        learner.reader.stored().newest_stored().unwrap()
            > leader.node.reader.stored().checkpointed().unwrap()
    );

    let comparer = Comparer { peers: peers(), checkpoints: learner.checkpoints.clone() };
    let (name, address) = ("n1".parse().unwrap(), leader.node.serve().await.0.to_string());
    let differing = comparer.verify_and_repair(&learner.reader, id(1), &name, &address).await;
    assert_eq!(differing.unwrap(), 1);
    leader.catch_up(&mut learner).await;
    comparer.verify_and_repair(&learner.reader, id(1), &name, &address).await.unwrap();
    leader.assert_equal(&learner);
}

// Bug: the digests were equal, so the clone kept showing data that a client had trimmed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_comparison_finds_a_missing_hole_row() {
    let mut leader = Leader::with_versions().await;
    leader.clone_oldest();
    leader.trim(0);
    leader.node.checkpoints.attempt().await;
    let (node, third, key) = (leader.follower(2).await, leader.follower(3).await, leader.key(0));
    let (source, others) = (client(&leader.node, 1).await, [client(&third, 3).await]);
    let comparer = Comparer { peers: peers(), checkpoints: node.checkpoints.clone() };
    assert_eq!(comparer.differing(&node.reader, &source).await.unwrap(), Differences::default());

    let upto = node.reader.applied();
    node.checkpoints.discard_chunks(SHARD, upto.into(), vec![key]).await.unwrap();
    assert_eq!(comparer.differing(&node.reader, &source).await.unwrap().holes, [key]);
    assert_eq!(holes::vote(&node.reader, key, &source, &[]).await.unwrap(), Verdict::Undecided);
    let verdict = holes::vote(&node.reader, key, &source, &others).await.unwrap();
    assert_eq!(verdict, Verdict::MineIsWrong(upto));
    let repairer = node.repairer(node.addresses.clone());
    assert!(repairer.restore_history(&node.reader, &source, key, upto).await.unwrap());
    leader.assert_equal(&node);
}
