//! Sessions that a follower relays to the leader over a real connection.

mod cached_reads;
mod cuts;
mod damaged_writes;
mod snapshot_space;
mod snapshots;
mod support;
mod writers;

use std::time::Duration;

use nbd_front::limits::SLOW_CLIENT_TIMEOUT;
use nbd_front::{
    AttachRequest, AttachmentEvent, LocalReplica as _, NodeChannels, SessionError, SessionEvent,
    Subject,
};
use nbd_model::{
    BlockStatus, Epoch, Extent, Outcome, Rejection, SessionId, encode_close_session, encode_trim,
    encode_write,
};
use nbd_relay::{ALIVE_INTERVAL, FromLeader, Run};
use nbd_session::Query;

use self::support::{
    Client, DEADLINE, Follower, Leader, Proxy, RawRelay, route_to, without_replica,
};

/// Returns bytes that vary with their position.
fn pattern(seed: u64, len: usize) -> Vec<u8> {
    (0..len as u64)
        .map(|at| ((at ^ seed).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u8)
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_of_all_sizes_are_forwarded() {
    let leader = Leader::start().await;
    let follower = Follower::of(&leader);
    follower.route.send_replace(route_to(&leader.address, 1));
    let mut client = Client::open(&follower.shard, leader.volume).await;
    for (len, offset) in [(1, 511), (512, 4096), (5000, 7), (1 << 20, 0), (32 << 20, 1 << 20)] {
        let bytes = pattern(len as u64, len);
        let mutations = client.write(9, offset, &bytes).await;
        assert_eq!(client.done(mutations).await, vec![9; mutations]);
        let read = client.read(offset, len as u64, false).await;
        assert!(read.bytes == bytes, "{len} bytes at {offset}");
        assert_eq!(read.runs, [Run::data(0..len)], "one run when holes are not wanted");
        assert!(leader.read(offset, len as u64).await == bytes);
    }
    client.trim(5, 8 << 20, 8 << 20).await;
    assert_eq!(client.done(1).await, [5]);
    let extents = client.status(7 << 20, 10 << 20).await;
    let run = |len, status| Extent { len, status };
    let (hole, data) = (BlockStatus::HOLE, BlockStatus::DATA);
    assert_eq!(extents, [run(1 << 20, data), run(8 << 20, hole), run(1 << 20, data)]);
    let read = client.read(7 << 20, 10 << 20, true).await;
    let mib = 1 << 20;
    assert_eq!(
        read.runs,
        [Run::data(0..mib), Run::zeroes(mib..9 * mib), Run::data(9 * mib..10 * mib)]
    );
    client.session.close();
    drop(follower);
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_without_replicas_is_served_like_a_node_that_follows() {
    let leader = Leader::start().await;
    let (shard, route) = without_replica(&leader);
    route.send_replace(route_to(&leader.address, 1));
    let found = shard.describe("vol", Subject::Named).await.unwrap().1.volume().unwrap();
    let mut client = Client::open(&shard, found.id).await;
    let bytes = pattern(1, 2 << 20);
    let mutations = client.write(3, 4096, &bytes).await;
    assert_eq!(client.done(mutations).await, [3, 3]);
    assert!(client.read(4096, 2 << 20, false).await.bytes == bytes);
    client.session.close();
    drop((shard, route));
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_flight_requests_survive_a_failover_and_are_answered_once() {
    let leader = Leader::start().await;
    let follower = Follower::of(&leader);
    let proxy = Proxy::to(&leader.address).await;
    follower.route.send_replace(route_to(&proxy.address, 1));
    let mut client = Client::open(&follower.shard, leader.volume).await;
    let first = client.session.epoch();
    proxy.hold();
    let (small, large) = (pattern(1, 4096), pattern(2, 3 << 20));
    client.write(1, 0, &small).await;
    client.write(2, 1 << 20, &large).await;
    client.session.query(Query::Read { offset: 64 << 20, len: 8192, holes: false }, 3, None);
    client.idle(Duration::from_millis(300)).await;
    assert!(leader.read(0, 4096).await == small, "applied, and the answer is on its way");
    // The resent write must not overwrite a newer write to the same block.
    let mut other = Client::open(&leader.shard, leader.volume).await;
    let newer = pattern(3, 4096);
    other.write(0, 0, &newer).await;
    other.done(1).await;

    proxy.cut();
    client.idle(Duration::from_millis(100)).await;
    follower.route.send_replace(route_to(&leader.address, 2));
    let mut tokens = Vec::new();
    for _ in 0..5 {
        match client.event().await {
            SessionEvent::Mutation { token, outcome: Outcome::Done } => tokens.push(token),
            SessionEvent::Read { token, result: Ok(data), .. } => {
                assert!(data.bytes.iter().all(|byte| *byte == 0));
                tokens.push(token);
            }
            other => panic!("{other:?}"),
        }
    }
    tokens.sort_unstable();
    assert_eq!(tokens, [1, 2, 2, 2, 3]);
    client.idle(Duration::from_millis(100)).await;
    assert!(client.session.epoch() > first);
    assert!(leader.read(0, 4096).await == newer, "applied once");
    assert!(leader.read(1 << 20, 3 << 20).await == large);
    drop((client, other, follower));
    leader.stop().await;
}

/// Reads while the leader changes. Returns the data, and the number of bytes from the second
/// leader.
async fn read_across_leaders(in_pieces: bool) -> (Vec<u8>, u64) {
    const LEN: usize = 8 << 20;
    let leader = Leader::start().await;
    let follower = Follower::of(&leader);
    let (first, second) = (Proxy::to(&leader.address).await, Proxy::to(&leader.address).await);
    follower.route.send_replace(route_to(&first.address, 1));
    let mut client = Client::open(&follower.shard, leader.volume).await;
    let mut other = Client::open(&leader.shard, leader.volume).await;
    let mutations = other.write(0, 512, &pattern(1, LEN)).await;
    other.done(mutations).await;

    first.hold_after((3 << 20) + (1 << 19));
    if in_pieces {
        client.session.read_in_pieces((512, LEN as u64), true, 5, None);
    } else {
        client.session.query(Query::Read { offset: 512, len: LEN as u64, holes: false }, 5, None);
    }
    let mut events = client.events_within(Duration::from_millis(500)).await;
    assert_eq!(in_pieces, !events.is_empty(), "pieces arrive early only on request");
    let mutations = other.write(0, 512, &pattern(2, LEN)).await;
    other.done(mutations).await;
    first.cut();
    client.idle(Duration::from_millis(100)).await;
    follower.route.send_replace(route_to(&second.address, 2));
    while !matches!(events.last(), Some(SessionEvent::Read { .. })) {
        events.push(client.event().await);
    }
    let mut bytes = Vec::new();
    for event in events {
        let (SessionEvent::Piece { token: 5, at, data }
        | SessionEvent::Read { token: 5, at, result: Ok(data) }) = event
        else {
            panic!("{event:?}")
        };
        assert_eq!(at, bytes.len() as u64);
        bytes.extend(data.bytes);
    }
    let resent = second.passed();
    drop((client, other, follower));
    leader.stop().await;
    (bytes, resent)
}

// Goal: if the leader is lost during a read, the next leader sends only the rest, and the parts fit
// together.
// Method: cut off the first leader after about half of the bytes, and overwrite the whole range.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partial_read_continues_at_the_next_leader() {
    let (old, new) = (pattern(1, 8 << 20), pattern(2, 8 << 20));
    for in_pieces in [true, false] {
        let (bytes, resent) = read_across_leaders(in_pieces).await;
        assert_eq!(bytes.len(), old.len());
        let kept = bytes.iter().zip(&new).rposition(|(found, new)| found != new).unwrap() + 1;
        assert!(bytes[..kept] == old[..kept], "each byte comes from one of the leaders");
        let kept = kept.next_multiple_of(512) as u64;
        assert!((2 << 20..4 << 20).contains(&kept), "{kept} bytes were kept");
        let rest = old.len() as u64 - kept;
        assert!(resent < rest + (256 << 10), "{resent} bytes came again, of {rest}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_route_replaces_a_silent_leader_at_once() {
    let leader = Leader::start().await;
    let follower = Follower::of(&leader);
    let proxy = Proxy::to(&leader.address).await;
    follower.route.send_replace(route_to(&proxy.address, 1));
    let mut client = Client::open(&follower.shard, leader.volume).await;
    proxy.hold();
    client.write(1, 0, &pattern(1, 4096)).await;
    client.idle(Duration::from_millis(50)).await;
    let began = std::time::Instant::now();
    follower.route.send_replace(route_to(&leader.address, 2));
    assert_eq!(client.done(1).await, [1]);
    assert!(began.elapsed() < Duration::from_secs(1), "before any timeout: {:?}", began.elapsed());
    drop((client, follower));
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_wait_until_the_local_replica_leads() {
    let leader = Leader::start().await;
    let follower = Follower::of(&leader);
    follower.route.send_replace(route_to(&leader.address, 1));
    let mut client = Client::open(&follower.shard, leader.volume).await;
    let nowhere = Proxy::to("127.0.0.1:1").await;
    nowhere.cut();
    follower.route.send_replace(route_to(&nowhere.address, 2));
    client.write(1, 0, &pattern(1, 4096)).await;
    client.idle(Duration::from_millis(300)).await;
    // This node's own group leads now.
    let mut route = leader.hosted.group.route().borrow().clone();
    route.term = nbd_model::Term(3);
    follower.route.send_replace(route);
    assert_eq!(client.done(1).await, [1]);
    assert!(follower.hosted.attached.contains(client.session.id()));
    drop((client, follower));
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_reader_does_not_block_other_clients() {
    let leader = Leader::start().await;
    let follower = Follower::of(&leader);
    follower.route.send_replace(route_to(&leader.address, 1));
    let mut slow = Client::open(&follower.shard, leader.volume).await;
    let mut quick = Client::open(&follower.shard, leader.volume).await;
    let bytes = pattern(4, 32 << 20);
    let mutations = slow.write(0, 0, &bytes).await;
    slow.done(mutations).await;
    for token in 0..8 {
        slow.session.query(Query::Read { offset: 0, len: 32 << 20, holes: false }, token, None);
    }
    tokio::time::sleep(Duration::from_millis(500)).await;
    let read = quick.read(0, 4096, false).await;
    assert!(read.bytes == bytes[..4096]);
    for _ in 0..8 {
        match slow.event().await {
            SessionEvent::Read { result: Ok(data), .. } => assert!(data.bytes == bytes),
            other => panic!("{other:?}"),
        }
    }
    drop((slow, quick, follower));
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volumes_and_commands_are_reached_through_the_leader() {
    let leader = Leader::start().await;
    let follower = Follower::of(&leader);
    let shard = follower.shard.clone();
    let add = nbd_model::encode_add_counter(5);
    // A call made without a leader is answered once there is one.
    let asked =
        tokio::spawn(
            async move { shard.describe("vol", Subject::Named).await.map(|found| found.1) },
        );
    tokio::time::sleep(Duration::from_millis(50)).await;
    follower.route.send_replace(route_to(&leader.address, 1));
    let found = asked.await.unwrap().unwrap().volume().unwrap();
    assert_eq!((found.id, &*found.name, found.size), (leader.volume, "vol", 256 << 20));
    assert_eq!(
        follower.shard.describe("none", Subject::Named).await.unwrap().1,
        nbd_front::Described::Unknown
    );
    let long = "d".repeat(4000);
    for number in 0..400 {
        let name = format!("vol{number}");
        let create = nbd_model::encode_create_volume(&name, 4096, &long).unwrap();
        let created = follower.shard.run(&create).await.unwrap();
        assert!(matches!(created, Outcome::VolumeCreated(_)), "{created:?}");
    }
    let listed = follower.shard.volumes().await.unwrap();
    assert_eq!(listed.len(), 401, "more than fit in one page");
    assert_eq!(listed, leader.hosted.group.reader().volumes());
    let before = leader.hosted.group.reader().counter();
    assert_eq!(follower.shard.run(&add).await, Ok(Outcome::Counter(before + 5)));
    drop(follower);
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_cluster_or_shard_is_refused_and_damage_is_found() {
    use nbd_rpc::v1;
    use tonic::Code;
    let leader = Leader::start().await;
    let links = NodeChannels::default();
    let mut client = links.client(None, &leader.address).unwrap();
    let describe = |cluster: &str, shard| v1::DescribeRequest {
        target: Some(v1::ShardTarget { cluster: cluster.to_owned(), shard, ..Default::default() }),
        name: "vol".to_owned(),
    };
    let refused = client.describe(describe("other", 0)).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
    assert!(refused.message().contains("other") && refused.message().contains("demo"));
    let refused = client.describe(describe("demo", 7)).await.unwrap_err();
    assert_eq!(refused.code(), Code::NotFound, "{refused}");
    let trim = encode_trim(SessionId(1), Epoch(1), 1, leader.volume, 0, 4096);
    let target =
        Some(v1::ShardTarget { cluster: "demo".to_owned(), shard: 0, ..Default::default() });
    let run = v1::RunRequest { target: target.clone(), command: trim };
    assert_eq!(client.run(run).await.unwrap_err().code(), Code::InvalidArgument);

    drop(client);

    // A write that was damaged in transit.
    let mut relay = RawRelay::open(&leader, 1).await;
    let bytes = pattern(1, 4096);
    let (session, epoch) = (SessionId(77), Epoch(1));
    let write = encode_write(session, epoch, 1, leader.volume, 0, &bytes);
    let mut damaged = relay.frame_of(write);
    *damaged.last_mut().unwrap() ^= 1;
    relay.send(&damaged).await;
    let end = relay.next().await;
    assert!(matches!(&end, FromLeader::End { reason } if reason.contains("checksum")), "{end:?}");
    assert!(leader.read(0, 4096).await.iter().all(|byte| *byte == 0), "it never was proposed");
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relays_for_other_clusters_and_shards_end_with_a_reason() {
    let leader = Leader::start().await;
    for (cluster, shard, expected) in [("other", 0, "other"), ("demo", 7, "shard 7")] {
        let mut relay = RawRelay::connect(&leader).await;
        relay.hello(cluster, shard, 77, 1, leader.volume).await;
        let end = relay.next().await;
        assert!(matches!(&end, FromLeader::End { reason } if reason.contains(expected)), "{end:?}");
        assert!(relay.is_closed().await);
    }
    let mut relay = RawRelay::connect(&leader).await;
    relay.send(&[0xff; 64]).await;
    assert!(matches!(relay.next().await, FromLeader::End { .. }), "no frames");
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_sends_keep_alives_while_requests_are_in_flight() {
    let leader = Leader::start().await;
    let mut relay = RawRelay::open(&leader, 1).await;
    assert!(relay.is_silent_for(ALIVE_INTERVAL * 2).await, "nothing is owed");
    // A mutation that waits for memory.
    let held = leader.hold_budget();
    let write = encode_write(SessionId(77), Epoch(1), 1, leader.volume, 0, &pattern(1, 4096));
    let frame = relay.frame_of(write);
    relay.send(&frame).await;
    assert_eq!(relay.next().await, FromLeader::Alive);
    assert_eq!(relay.next().await, FromLeader::Alive);
    drop(held);
    assert_eq!(relay.answer().await, FromLeader::Applied { seq: 1, result: Ok(()) });
    leader.stop().await;
}

/// Waits until the leader has dropped the attachment of [`RawRelay::open`].
async fn detached(leader: &Leader) {
    while leader.hosted.attached.of(SessionId(77)).is_some() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Asserts that nothing was written to the first block.
async fn assert_unwritten(leader: &Leader) {
    // The log opens this session after all earlier proposals.
    RawRelay::attach(leader, 78, 1).await;
    assert!(leader.read(0, 4096).await == [0; 4096], "a stale write took effect");
}

// Method: with one thread, the leader runs only after both the write and the close have arrived.
#[tokio::test]
async fn unread_writes_of_an_abandoned_relay_are_dropped() {
    let leader = Leader::start().await;
    let mut relay = RawRelay::open(&leader, 1).await;
    let write = encode_write(SessionId(77), Epoch(1), 1, leader.volume, 0, &[1; 4096]);
    relay.send(&relay.frame_of(write)).await;
    drop(relay);
    tokio::time::timeout(DEADLINE, detached(&leader)).await.unwrap();
    assert_unwritten(&leader).await;
    leader.stop().await;
}

/// Waits until an idle session ends.
async fn end_of(client: &mut Client) -> SessionError {
    let end = async {
        loop {
            let signal = client.session.wait().await;
            if let Err(end) = client.session.handle(signal).await {
                return end;
            }
        }
    };
    tokio::time::timeout(DEADLINE, end).await.expect("an end in time")
}

// Goal: a session closed through the log loses its attachment at once, even if idle, and is not
// resumed. Other sessions continue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closing_a_session_ends_local_and_relayed_attachments() {
    let leader = Leader::start().await;
    let follower = Follower::of(&leader);
    follower.route.send_replace(route_to(&leader.address, 1));
    for shard in [&leader.shard, &follower.shard] {
        let mut client = Client::open(shard, leader.volume).await;
        let mut other = Client::open(shard, leader.volume).await;
        let (id, mutations) = (client.session.id(), client.write(1, 0, &[1; 512]).await);
        client.done(mutations).await;
        let close = encode_close_session(id, Epoch(u32::MAX));
        let closed = leader.hosted.group.run(close).await.unwrap();
        assert_eq!(closed, Outcome::SessionClosed);
        let ended = SessionError::Ended(Rejection::UnknownSession);
        assert_eq!(end_of(&mut client).await, ended);
        assert!(leader.hosted.group.reader().session(id).is_none());
        let mutations = other.write(1, 0, &[1; 512]).await;
        other.done(mutations).await;
        client.session.close();
        other.session.close();
    }
    // The caller gets `Ended` first. After a plain `End`, it would resume the session.
    let mut relay = RawRelay::open(&leader, 1).await;
    let close = encode_close_session(SessionId(77), Epoch(u32::MAX));
    leader.hosted.group.run(close).await.unwrap();
    assert_eq!(relay.answer().await, FromLeader::Ended);
    assert!(matches!(relay.answer().await, FromLeader::End { .. }));
    assert!(relay.is_closed().await);
    // A session that was closed between opening and attaching is detected too.
    let caller = nbd_relay::Caller::default();
    let (session, epoch, volume) = (SessionId(78), Epoch(1), leader.volume);
    let attaching = AttachRequest { session, epoch, volume, caller };
    let (answers, mut received) = tokio::sync::mpsc::channel(1);
    let _attached = leader.hosted.attach(attaching, answers);
    assert!(matches!(received.recv().await, Some(AttachmentEvent::Ended)));
    drop((follower, relay));
    leader.stop().await;
}

// Goal: the leader counts each request once, whether it is local or relayed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_counts_the_io_of_a_session() {
    let leader = Leader::start().await;
    let follower = Follower::of(&leader);
    follower.route.send_replace(route_to(&leader.address, 1));
    for shard in [&leader.shard, &follower.shard] {
        let mut client = Client::open(shard, leader.volume).await;
        let mutations = client.write(1, 0, &pattern(1, 5 << 20)).await;
        client.done(mutations).await;
        client.trim(2, 0, 4096).await;
        client.done(1).await;
        for len in [4096, 3 << 20] {
            client.read(0, len, false).await;
        }
        client.status(0, 4096).await;
        let attachment = leader.hosted.attached.of(client.session.id()).unwrap();
        let totals = attachment.totals();
        assert_eq!((totals.writes, totals.write_bytes), (6, 5 << 20), "a write a MiB, and a trim");
        assert_eq!((totals.reads, totals.read_bytes), (2, 4096 + (3 << 20)));
        assert!(totals.write_ns > 0 && totals.read_ns > 0);
        assert_eq!(attachment.caller.client, "10.0.0.9:4711");
        assert_eq!(attachment.caller.via, "follows");
        client.session.close();
    }
    drop(follower);
    leader.stop().await;
}

mod long {
    use super::*;

    // Bug: the leader kept such writes for 60 s, but their client repeats them elsewhere after 30
    // s.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn waiting_writes_of_a_dead_machine_are_dropped() {
        let leader = Leader::start().await;
        let mut relay = RawRelay::open(&leader, 1).await;
        let held = leader.hold_budget();
        let write = encode_write(SessionId(77), Epoch(1), 1, leader.volume, 0, &[1; 4096]);
        relay.send(&relay.frame_of(write)).await;
        assert_eq!(relay.next().await, FromLeader::Alive);
        relay.cut_off();
        let ended = tokio::time::timeout(Duration::from_secs(30), detached(&leader)).await;
        ended.expect("the relay ends before the client repeats its write");
        drop(held);
        assert_unwritten(&leader).await;
        leader.stop().await;
    }

    // Bug: a frozen or partitioned front end held the memory of its large reads for a minute, which
    // blocked all other reads.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn frozen_callers_are_disconnected_when_others_need_memory() {
        let leader = Leader::start().await;
        // Each frozen relay holds 2 MiB, so leave only as much as they will take.
        let mut held = leader.hold_read_budget();
        held.truncate(held.len() - 8);
        let mut frozen = Vec::new();
        for session in 0..4 {
            let mut relay = RawRelay::attach(&leader, 100 + session, 1).await;
            for id in 0..64 {
                relay.send_read(id, 0, 1 << 20).await;
            }
            frozen.push(relay);
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
        let mut quick = RawRelay::open(&leader, 1).await;
        // A write does not wait for the memory of reads.
        let began = std::time::Instant::now();
        let bytes = pattern(1, 1 << 20);
        let write = encode_write(SessionId(77), Epoch(1), 1, leader.volume, 0, &bytes);
        let frame = quick.frame_of(write);
        quick.send(&frame).await;
        assert_eq!(quick.answer().await, FromLeader::Applied { seq: 1, result: Ok(()) });
        assert!(began.elapsed() < SLOW_CLIENT_TIMEOUT, "{:?}", began.elapsed());
        // A read waits until the frozen relays are closed.
        quick.send_read(1, 0, 1 << 20).await;
        assert_eq!(quick.read_answer(bytes.len()).await, bytes);
        assert!(began.elapsed() < SLOW_CLIENT_TIMEOUT * 4, "{:?}", began.elapsed());
        drop((frozen, quick, held));
        leader.stop().await;
    }
}
