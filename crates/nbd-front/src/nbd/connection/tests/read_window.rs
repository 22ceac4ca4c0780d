//! Tests of how many reads a connection keeps in flight.

use socket2::SockRef;

use super::*;

const MIB: u64 = 1 << 20;

/// Sends many reads of `len` bytes, while other clients hold `held_mib` of the shard's 34 MiB for
/// large requests. Asserts that exactly `expected` reads reach the leader.
async fn assert_in_flight(len: u64, held_mib: usize, expected: usize) {
    let mut fixture = Fixture::new(ReplyStyle::Simple).await;
    let budget = &fixture.front.shards.budget(SHARD);
    let _held: Vec<_> = (0..held_mib).map(|_| budget.try_acquire(MIB).unwrap()).collect();
    assert_reads_reach_leader(&mut fixture, len, expected).await;
}

async fn assert_reads_reach_leader(fixture: &mut Fixture, len: u64, expected: usize) {
    for _ in 0..32 {
        fixture.send(Command::Read { offset: 0, len, dont_fragment: false }).await;
    }
    let queries = || fixture.leader.queries.load(Ordering::Relaxed);
    until(|| queries() >= expected).await;
    fixture.settle().await;
    assert_eq!(queries(), expected);
}

#[tokio::test]
async fn only_large_reads_get_the_wide_window() {
    assert_in_flight(MIB, 0, 8).await;
    assert_in_flight(MIB / 8, 0, 16).await;
}

#[tokio::test]
async fn the_wide_window_leaves_most_of_the_memory_to_other_clients() {
    assert_in_flight(MIB, 4, 5).await;
    assert_in_flight(MIB, 9, 2).await;
}

#[tokio::test]
async fn a_client_with_unread_replies_keeps_the_narrow_window() {
    let mut fixture = Fixture::new(ReplyStyle::Simple).await;
    let (client, stream) = connect().await;
    SockRef::from(&client).set_recv_buffer_size(4096).unwrap();
    SockRef::from(&stream).set_send_buffer_size(4096).unwrap();
    fixture.connection = serve(&fixture.front, SHARD, ReplyStyle::Simple, stream).await;
    fixture.client = client;
    // This reply exceeds both socket buffers, so its first byte shows that the output is blocked.
    fixture.send(Command::Read { offset: CACHED_OFFSET, len: MIB / 8, dont_fragment: false }).await;
    in_time(fixture.client.peek(&mut [0])).await.unwrap();
    assert_reads_reach_leader(&mut fixture, MIB, 2).await;
}

// Bug: overwrites that waited for a full disk held all memory, so nobody could copy the data away.
#[tokio::test]
async fn reads_continue_while_writes_hold_all_their_memory() {
    for (len, expected) in [(MIB / 8, 16), (MIB, 2), (8 * MIB, 1)] {
        let mut fixture = Fixture::new(ReplyStyle::Simple).await;
        let budget = fixture.front.shards.budget(SHARD);
        let take_all = |bytes| Vec::from_iter(std::iter::from_fn(|| budget.try_acquire(bytes)));
        let _held = [take_all(MIB), take_all(MIB / 8)];
        let [large, small] = [MIB, MIB / 8].map(|bytes| budget.acquire(bytes));
        tokio::select! {
            biased;
            _ = large => panic!("a large write got memory"),
            _ = small => panic!("a small write got memory"),
            () = assert_reads_reach_leader(&mut fixture, len, expected) => {}
        }
    }
}
