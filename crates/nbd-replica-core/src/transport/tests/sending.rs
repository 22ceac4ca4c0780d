use std::time::Instant;

use super::proxy::{Mode, Proxy};
use super::*;
use crate::transport::limits::{BULK_BYTES_MAX, CONTROL_MESSAGES_MAX, RECONNECT_WAIT_MAX};

/// Node 1 reaches node 2 through a proxy; both lanes are up. Node 2 does not connect to node 1.
async fn pair_with_proxy() -> (Node, Node, Proxy) {
    // An announced address would lead around the proxy.
    let silent = |transport: Transport| transport.with_addresses(NodeAddresses::default());
    let (one, mut two) = (Node::start_with(1, silent).await, Node::start(2).await);
    let proxy = Proxy::to(two.address).await;
    one.set_peers([(2, proxy.address)]);
    // Use a closed port, because these tests cover only one direction.
    two.set_peers([(1, "127.0.0.1:1".parse().unwrap())]);
    wait_for_lanes(&one, &mut two).await;
    (one, two, proxy)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_of_a_lane_arrive_in_order_and_whole() {
    let (one, mut two) = pair().await;
    let message = |lane: Lane, number: usize| {
        // Cover each size class: short, copied, sliced from its frame, larger than a batch.
        let large = if lane == Lane::Bulk { 1_200_000 } else { 5000 };
        let len = [0, 1, 4080, 4090, 5000, large][number % 6];
        let mut bytes = lane.name().as_bytes()[..1].repeat(len);
        bytes.extend_from_slice(lane.name().as_bytes());
        bytes.extend_from_slice(&number.to_be_bytes());
        Bytes::from(bytes)
    };
    for number in 0..200 {
        let both = Lane::ALL.map(|lane| OutMessage {
            to: replica(2),
            bulk: lane == Lane::Bulk,
            bytes: message(lane, number).into(),
        });
        one.handle.send(SHARD, replica(1), both.into());
        if number % 20 == 19 {
            // Avoid overflowing the queue of the bulk lane.
            while one.peer(2).outbox(Lane::Bulk).queued().0 > 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
    }
    let mut next = [0, 0];
    for _ in 0..400 {
        let bytes = two.message().await;
        let lane = Lane::ALL.into_iter().find(|lane| bytes == message(*lane, next[lane.index()]));
        next[lane.expect("a message arrived out of order").index()] += 1;
    }
    assert_eq!(next, [200, 200]);
}

// Goal: several seconds of entry backlog on a slow network do not delay heartbeats.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bulk_backlog_does_not_delay_control_messages() {
    let (one, mut two, proxy) = pair_with_proxy().await;
    proxy.set(Mode::Slow(8 << 20));
    for _ in 0..248 {
        one.send(2, Lane::Bulk, vec![0; 256 << 10]);
    }
    let started = Instant::now();
    let mut latencies = Vec::new();
    for _ in 0..100 {
        let sent = Instant::now();
        one.send(2, Lane::Control, "heartbeat");
        while two.message().await != "heartbeat" {}
        latencies.push(sent.elapsed());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let (messages, bytes) = one.peer(2).outbox(Lane::Bulk).queued();
    assert!(messages > 0, "the backlog drained too early: {:?}", started.elapsed());
    assert!(bytes <= BULK_BYTES_MAX);
    latencies.sort_unstable();
    println!("median {:?}, worst {:?}, {bytes} bytes waiting", latencies[50], latencies[99]);
    // Waiting behind the backlog would take seconds. These bounds allow for a busy machine.
    assert!(latencies[50] < Duration::from_millis(100), "{:?}", latencies[50]);
    assert!(latencies[99] < Duration::from_millis(500), "{:?}", latencies[99]);
}

// Goal: a frozen peer uses bounded memory and is reported as unreachable once. It counts as lost
// only after a few seconds, because it may just be slow. Messages flow again when it resumes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_peer_fills_the_queue_and_times_out() {
    let (mut one, mut two, proxy) = pair_with_proxy().await;
    proxy.set(Mode::Frozen);
    let frozen = Instant::now();
    for _ in 0..400 {
        one.send(2, Lane::Bulk, vec![0; 256 << 10]);
    }
    let (_, bytes) = one.peer(2).outbox(Lane::Bulk).queued();
    assert!(bytes <= BULK_BYTES_MAX, "{bytes}");
    assert!(bytes > BULK_BYTES_MAX / 2, "{bytes}");
    assert_eq!(one.event().await, Event::Unreachable(replica(2)));
    assert_eq!(one.event().await, Event::Lost(node_name(2)));
    assert!(frozen.elapsed() > Duration::from_millis(1500), "{:?}", frozen.elapsed());
    // The queues stay bounded while the peer is unreachable.
    for _ in 0..10_000 {
        one.send(2, Lane::Control, "heartbeat");
        one.send(2, Lane::Bulk, vec![0; 256 << 10]);
    }
    let (messages, _) = one.peer(2).outbox(Lane::Control).queued();
    assert!(messages <= CONTROL_MESSAGES_MAX, "{messages}");
    let (_, bytes) = one.peer(2).outbox(Lane::Bulk).queued();
    assert!(bytes <= BULK_BYTES_MAX, "{bytes}");

    proxy.set(Mode::Pass);
    let deadline = Instant::now() + TIMEOUT;
    loop {
        assert!(Instant::now() < deadline, "messages did not resume");
        one.send(2, Lane::Bulk, "again");
        let arrived = async { while two.message().await != "again" {} };
        if timeout(Duration::from_millis(100), arrived).await.is_ok() {
            return;
        }
    }
}

// Bug: heartbeats passed a link that dropped all data, so its leader stayed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_that_drops_large_packets_passes_no_message_and_is_told_from_a_frozen_peer() {
    let (mut one, mut two, proxy) = pair_with_proxy().await;
    async fn await_diagnosis(node: &Node, drops_large_packets: bool) {
        let deadline = Instant::now() + 2 * TIMEOUT;
        while node
            .handle
            .broken_links()
            .iter()
            .all(|it| it.drops_large_packets != drops_large_packets)
        {
            assert!(Instant::now() < deadline, "{:?}", node.handle.broken_links());
            node.send(2, Lane::Control, "heartbeat");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    proxy.set(Mode::SmallPackets);
    assert_eq!(one.event().await, Event::Lost(node_name(2)), "an idle lane notices it too");
    await_diagnosis(&one, true).await;
    while let Ok(event) = two.events.try_recv() {
        assert_eq!(event, Event::Lost(node_name(1)));
    }
    proxy.set(Mode::Frozen);
    await_diagnosis(&one, false).await;
}

// Goal: both sides detect a broken connection immediately, even when idle. Later messages are
// dropped, and each lane reports this only once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_peer_is_detected_immediately_and_reconnected() {
    let (mut one, mut two, proxy) = pair_with_proxy().await;
    tokio::time::sleep(Duration::from_millis(200)).await;
    let killed = Instant::now();
    proxy.set(Mode::Dead);
    assert_eq!(one.event().await, Event::Lost(node_name(2)));
    let noticed = killed.elapsed();
    two.lost(1).await;
    println!("noticed in {noticed:?} and {:?}", killed.elapsed());
    // The keepalive timeout alone would take at least 1.5 s.
    assert!(killed.elapsed() < Duration::from_secs(1), "{:?}", killed.elapsed());

    tokio::time::sleep(Duration::from_millis(1500)).await;
    for _ in 0..100 {
        one.send(2, Lane::Control, "into the void");
        one.send(2, Lane::Bulk, "into the void");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let mut reported = 0;
    while let Ok(event) = one.events.try_recv() {
        reported += usize::from(event == Event::Unreachable(replica(2)));
    }
    assert_eq!(reported, 2, "once for each lane");
    assert_eq!(one.peer(2).outbox(Lane::Bulk).queued(), (0, 0));

    proxy.revive().await;
    let revived = Instant::now();
    while one.peer(2).outbox(Lane::Control).queued().0 == 0 {
        one.send(2, Lane::Control, "back");
        if timeout(Duration::from_millis(20), two.message()).await.is_ok_and(|m| m == "back") {
            break;
        }
        assert!(revived.elapsed() < TIMEOUT);
    }
    println!("back after {:?}", revived.elapsed());
}

// Goal: an incoming connection from a recovered peer interrupts the reconnect backoff.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_incoming_stream_skips_the_reconnect_backoff() {
    let one = Node::start(1).await;
    let mut two = Node::start(2).await;
    let proxy = Proxy::to(two.address).await;
    proxy.set(Mode::Dead);
    tokio::time::sleep(Duration::from_millis(50)).await;
    one.set_peers([(2, proxy.address)]);
    // Let the backoff grow to its maximum.
    tokio::time::sleep(Duration::from_millis(2500)).await;
    let mut worst = Duration::ZERO;
    proxy.revive().await;
    let called = Instant::now();
    two.set_peers([(1, one.address)]);
    loop {
        one.send(2, Lane::Control, "hello");
        if timeout(Duration::from_millis(10), two.message()).await.is_ok() {
            break;
        }
        worst = worst.max(called.elapsed());
        // A full backoff takes between half and all of `RECONNECT_WAIT_MAX`.
        assert!(worst < RECONNECT_WAIT_MAX / 2, "{worst:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_come_and_go_with_the_membership() {
    let (one, mut two) = pair().await;
    let mut three = Node::start(3).await;
    one.send(3, Lane::Control, "unknown yet");
    three.set_peers([(1, one.address)]);
    one.set_peers([(2, two.address), (3, three.address)]);
    wait_for_lanes(&one, &mut three).await;
    let peer = one.peer(2);
    // Another node of the same name took over, at another address.
    let mut other = Node::start(2).await;
    other.set_peers([(1, one.address)]);
    one.set_peers([(2, other.address), (3, three.address)]);
    wait_for_lanes(&one, &mut other).await;
    assert!(!Arc::ptr_eq(&peer, &one.peer(2)));
    one.set_peers([(3, three.address)]);
    one.send(2, Lane::Control, "nobody is there");
    wait_for_lanes(&one, &mut three).await;
    assert!(other.events.try_recv().is_err());
    assert!(two.events.try_recv().is_err());
}

// Goal: messages sent just before shutdown, such as a leadership transfer, still arrive.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_flushes_queued_messages() {
    let (one, mut two) = pair().await;
    for _ in 0..100 {
        one.send(2, Lane::Control, "last words");
    }
    one.stop.cancel();
    timeout(TIMEOUT, one.handle.closed()).await.unwrap();
    for _ in 0..100 {
        assert_eq!(two.message().await, "last words");
    }
}

// Goal: a moved node is reached at its announced address before the configuration is updated. An
// announcement with the wrong identity is ignored.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_moved_peer_is_reached_at_its_announced_address() {
    let (mut one, mut two) = (Node::start(1).await, Node::start(2).await);
    let nowhere = "127.0.0.1:1".parse().unwrap();
    one.set_peers([(2, nowhere)]);
    two.set_peers([(1, one.address)]);
    while one.event().await != Event::Moved(node_name(2)) {}
    let answered = async {
        loop {
            one.send(2, Lane::Control, "answer");
            if timeout(Duration::from_millis(50), two.message()).await.is_ok() {
                return;
            }
        }
    };
    timeout(TIMEOUT, answered).await.unwrap();

    let impostor = Node::start_with(3, |identity| Transport { directory: 4, ..identity }).await;
    one.set_peers([(3, nowhere)]);
    impostor.set_peers([(1, one.address)]);
    let moved = async { while one.event().await != Event::Moved(node_name(3)) {} };
    assert!(timeout(2 * RECONNECT_WAIT_MAX, moved).await.is_err());
}

// Goal: an announced address is used even if the node is added as a peer only later.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_address_announced_before_the_peer_is_added_is_kept() {
    let (mut one, two) = (Node::start(1).await, Node::start(2).await);
    one.set_peers([]);
    two.set_peers([(1, one.address)]);
    // Once both lanes are connected, no further announcement follows.
    wait_for_lanes(&two, &mut one).await;
    one.set_peers([(2, "127.0.0.1:1".parse().unwrap())]);
    while one.event().await != Event::Moved(node_name(2)) {}
}
