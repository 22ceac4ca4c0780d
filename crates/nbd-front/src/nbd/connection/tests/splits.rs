//! Clients of a node whose shard is split.

use nbd_access::Principal;

use super::*;
use crate::nbd::look_up::{Lookup, look_up};

fn child(shard: u32, first_hash: u64) -> ShardOrigin {
    ShardOrigin {
        shard: ShardId(shard),
        parent: SHARD,
        root: SHARD,
        first_hash,
        last_hash: u64::MAX,
    }
}

/// A node that has no replica of a new shard until the test adds one.
async fn node() -> Fixture {
    let fixture = Fixture::new(ReplyStyle::Simple).await;
    let (access, stop) = (Arc::clone(&fixture.access), CancellationToken::new());
    fixture.front.shards.follow_splits("n".parse().unwrap(), access, stop);
    fixture
}

fn add_replica(fixture: &Fixture, shard: ShardId) -> Leader {
    let (leader, access) = (Leader::default(), Arc::clone(&fixture.access));
    let (route, replica) = (fixture.route.subscribe(), Arc::new(leader.clone()));
    fixture.front.shards.insert(ShardClient::new(shard, route, Some(replica), access));
    leader
}

#[tokio::test]
async fn a_pending_write_is_resent_to_the_replica_that_appears_later() {
    let (mut fixture, new) = (node().await, child(2, 1));
    fixture.write().await;
    fixture.wait_for_mutations(1).await;
    let sent = fixture.leader.mutations.lock()[0].0;
    fixture.leader.splits.lock().push(new);
    fixture.leader.resign();
    until(|| fixture.front.shards.get(new.shard).is_some()).await;
    fixture.settle().await;

    let heir = add_replica(&fixture, new.shard);
    until(|| heir.mutations() == 1).await;
    let resent = heir.mutations.lock()[0].0;
    assert_eq!((resent.session, resent.seq), (sent.session, sent.seq));
    assert!(resent.epoch > sent.epoch);
    heir.answer_all();
    let mut reply = [0; 16];
    in_time(fixture.client.read_exact(&mut reply)).await.unwrap();
    assert_eq!(reply[4..8], [0; 4], "the write has no error");

    let _memory = fixture.hold_memory();
    fixture.write().await;
    until(|| heir.mutations() == 1).await;
}

#[tokio::test]
async fn a_session_that_has_not_noticed_the_split_is_closed_in_the_new_shard() {
    let (mut fixture, new) = (node().await, child(2, 1));
    let heir = add_replica(&fixture, new.shard);
    fixture.leader.splits.lock().push(new);
    fixture.client.shutdown().await.unwrap();
    in_time(&mut fixture.connection).await.unwrap().unwrap().close();
    until(|| *heir.commands.lock() == [LogKind::CloseSession]).await;
}

#[tokio::test]
async fn a_look_up_returns_the_shard_that_has_answered() {
    let (fixture, new) = (node().await, child(2, 1));
    add_replica(&fixture, new.shard).size.store(SIZE, Ordering::Relaxed);
    fixture.leader.splits.lock().push(new);
    let name = nbd_testkit::name_in_shard("v", 0, 2);
    for _ in 0..2 {
        let found = in_time(look_up(&fixture.front, &Principal::default(), &name)).await;
        assert!(matches!(found, Ok(Lookup::Found(shard, _)) if shard.id() == new.shard));
    }
    assert_eq!(fixture.leader.lookups.load(Ordering::Relaxed), 1, "the split is remembered");
}

#[tokio::test]
async fn a_list_finds_a_split_that_is_older_than_the_known_ones() {
    let (fixture, splits) = (node().await, [child(2, 30), child(3, 20), child(4, 10)]);
    for split in splits {
        fixture.leader.splits.lock().push(split);
        add_replica(&fixture, split.shard);
    }
    fixture.front.cluster.learn_split(splits[2]);
    let ask = |shard: ShardClient| async move { shard.volumes().await.map(|_| shard.id().0) };
    let (mut answers, mut listed) = (fixture.front.shards.ask_all(ask), Vec::new());
    while let Some(shard) = in_time(answers.next()).await {
        listed.push(shard.unwrap());
    }
    listed.sort_unstable();
    assert_eq!(listed, [0, 1, 2, 3, 4]);
}
