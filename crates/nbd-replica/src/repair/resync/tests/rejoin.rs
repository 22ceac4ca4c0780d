//! One side of a resync empties its shard, because its node joins again with a new id.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

use nbd_model::ChunkIndex;
use nbd_rpc::v1::chunks_server::Chunks;

use super::*;

/// Empties the node's shard, which becomes replica 3.
async fn rejoin(node: &mut Node) {
    let formation = Formation { replica: id(3), ..node.reader.formation().unwrap() };
    node.writer = node.checkpoints.reset(SHARD, formation).await.unwrap().writer;
}

/// Runs a driver until the condition holds. The driver stands still between two calls.
async fn drive_until(mut driver: Pin<&mut impl Future>, condition: impl Fn() -> bool) {
    let driving = poll_fn(|context| {
        assert!(driver.as_mut().poll(context).is_pending(), "the driver has stopped");
        if condition() { Poll::Ready(()) } else { Poll::Pending }
    });
    tokio::time::timeout(Duration::from_secs(60), driving).await.unwrap();
}

// Goal: the new replica copies the chunks of the old one again. The final comparison cannot find
// their loss, because it ignores chunks that changed after the snapshot.
#[tokio::test]
async fn a_replica_that_rejoins_during_a_resync_gets_all_blocks() {
    let (mut source, mut receiver, volume, offer) = offered().await;
    let (driver, handle) = receiver.driver(0);
    let mut driver = Box::pin(Arc::into_inner(driver).unwrap().run());
    handle.offered(offer.snapshot, offer.source.clone());
    let first_chunk = || receiver.reader.stored().read_chunk(volume, ChunkIndex(0)).unwrap();
    drive_until(driver.as_mut(), || first_chunk().is_some()).await;
    tokio::select! {
        () = handle.abandon() => {}
        () = &mut driver => panic!("the driver has stopped"),
    }
    rejoin(&mut receiver).await;

    let write = encode_write(SESSION, Epoch::FIRST, source.seq + 1, volume, 0, &[9; 4096]);
    source.apply(&write);
    source.checkpoints.attempt().await;
    handle.offered(offer.snapshot, offer.source);
    drive_until(driver.as_mut(), || receiver.reader.applied() >= offer.snapshot.index).await;
    if receiver.reader.applied() < source.reader.applied() {
        receiver.apply(&write);
    }
    let (found, expected) = (receiver.content(volume), source.content(volume));
    let blocks = found.chunks(4096).zip(expected.chunks(4096));
    assert_eq!(blocks.filter(|(found, expected)| found != expected).count(), 0, "lost blocks");
}

#[tokio::test]
async fn a_stopped_driver_does_not_delay_a_rejoin() {
    let (handle, _) = inbox();
    tokio::time::timeout(Duration::from_secs(60), handle.abandon()).await.unwrap();
}

// Goal: the receiver does not take the chunks of an emptied source for trimmed.
#[tokio::test]
async fn a_fetch_fails_if_its_source_rejoins() {
    let (mut source, _, volume, _) = offered().await;
    let to = Some(v1::ChunksAddress { cluster: "test".to_owned(), shard: 0, from: 2, to: 1 });
    // These chunks take five messages. The source reads at most three before one is received.
    let chunks = (0..80).map(|chunk| v1::ChunkKey { volume: volume.0, chunk }).collect();
    let request = v1::FetchRequest { to, chunks, with_damaged: true, with_histories: true };
    let request = tonic::Request::new(request);
    let stream = source.chunk_service().fetch(request).await.unwrap().into_inner();
    rejoin(&mut source).await;
    let counts = stream.map(|message| message.map(|message| message.chunks.len()));
    let counts: Result<Vec<_>, _> = counts.collect().await;
    assert_eq!(counts.unwrap_err().code(), Code::Unavailable);
}
