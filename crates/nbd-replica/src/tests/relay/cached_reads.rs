//! Reads that the leader answers from memory, in reused buffers.

use std::time::Duration;

use nbd_front::SessionEvent;
use nbd_relay::{FromLeader, RequestFailure};
use nbd_session::{Query, QueryId};

use super::pattern;
use super::support::{Client, Follower, Leader, RawRelay, route_to};

const MIB: usize = 1 << 20;

// Goal: holes, partial blocks and failed reads never show what the buffer held before.
// Method: before each read, fill the buffers of its length by reading a range without zeroes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reused_buffer_shows_nothing_of_an_earlier_read() {
    const SPARSE: usize = 4 * MIB;
    let leader = Leader::start().await;
    let follower = Follower::of(&leader);
    follower.route.send_replace(route_to(&leader.address, 1));
    let mut client = Client::open(&follower.shard, leader.volume).await;
    let mut image = vec![0; 2 * SPARSE];
    let writes =
        [(0, 3 * MIB), (SPARSE + 8192, 4096), (SPARSE + 20_000, 100), (SPARSE + 99_999, 70_000)];
    for (offset, len) in writes {
        let bytes = &mut image[offset..offset + len];
        bytes.iter_mut().zip(pattern(1, len)).for_each(|(byte, value)| *byte = value | 1);
        let mutations = client.write(0, offset as u64, bytes).await;
        client.done(mutations).await;
    }
    // The cache learns that the other chunks are holes.
    leader.read(0, image.len() as u64).await;
    for len in [4096, 12_345, 64 << 10, 200_001, MIB, 2 * MIB] {
        for (offset, holes) in [(0, false), (0, true), (777, false), (777, true), (MIB, false)] {
            assert!(client.read(0, len as u64, holes).await.bytes == image[..len]);
            let past_end = Query::Read { offset: (256 << 20) - 1, len: len as u64, holes };
            client.session.query(past_end, 0, None);
            let failed = loop {
                if let SessionEvent::Read { result, .. } = client.event().await {
                    break result.err();
                }
            };
            assert_eq!(failed, Some(RequestFailure::PastEnd));
            let offset = SPARSE + offset;
            let read = client.read(offset as u64, len as u64, holes).await;
            assert!(read.bytes == image[offset..offset + len], "{len} at {offset}, {holes}");
        }
    }
    assert_eq!(client.session.epoch().0, 1, "no frame failed its checksum");
    drop((client, follower));
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_cached_read_waits_for_memory_and_small_reads_pass_it() {
    let leader = Leader::start().await;
    let mut writer = Client::open(&leader.shard, leader.volume).await;
    let bytes = pattern(1, MIB);
    writer.write(0, 0, &bytes).await;
    writer.done(1).await;
    let mut relay = RawRelay::open(&leader, 1).await;
    let held = leader.hold_read_budget();
    relay.send_read(1, 0, MIB as u64).await;
    relay.send_read(2, 0, 128 << 10).await;
    let small = relay.answer().await;
    assert!(matches!(small, FromLeader::Bytes { id: QueryId(2), .. }), "the large read was first");
    let early = tokio::time::timeout(Duration::from_millis(100), relay.answer()).await;
    assert!(early.is_err(), "the large read took memory beyond the budget");
    drop(held);
    assert!(relay.read_answer(MIB).await == bytes);
    drop((relay, writer));
    leader.stop().await;
}
