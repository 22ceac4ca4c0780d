//! The leader proposes no write that was damaged in its memory.

use bytes::Bytes;
use nbd_front::{
    AttachRequest, AttachmentEvent, LocalReplica as _, ReservedMutation, SessionClient,
    SessionError, SessionEvent,
};
use nbd_model::encode_write;
use nbd_relay::{Caller, RequestFailure};

use super::pattern;
use super::support::{Client, DEADLINE, Leader, route_to, without_replica};

/// Returns a write of the first block with one flipped bit, and its sequence number.
fn damaged_write(session: &mut SessionClient) -> (u64, Bytes) {
    let (id, epoch, seq) = (session.id(), session.epoch(), session.reserve(1));
    let mut write = encode_write(id, epoch, seq, session.volume(), 0, &pattern(1, 4096)).to_vec();
    *write.last_mut().unwrap() ^= 1;
    (seq, write.into())
}

/// Asserts that the shard still commits, and that the first block is unchanged. Stops the leader.
async fn assert_nothing_was_written(leader: Leader, mut client: Client) {
    client.write(2, 4096, &pattern(2, 4096)).await;
    assert_eq!(client.done(1).await, [2]);
    assert_eq!(leader.read(0, 8192).await, [vec![0; 4096], pattern(2, 4096)].concat());
    drop(client);
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_write_of_a_local_client_fails_and_is_never_proposed() {
    let leader = Leader::start().await;
    let mut client = Client::open(&leader.shard, leader.volume).await;
    let session = &mut client.session;
    let (seq, damaged) = damaged_write(session);
    session.submit(seq, damaged, 1, None, None).await.unwrap();
    let event = client.event().await;
    let failed_with_io =
        matches!(event, SessionEvent::Refused { token: 1, failed: RequestFailure::Io });
    assert!(failed_with_io, "{event:?}");
    assert_nothing_was_written(leader, client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_was_damaged_while_it_waited_for_space_is_never_proposed() {
    let leader = Leader::start().await;
    let mut waiting = Client::open(&leader.shard, leader.volume).await.session;
    let (seq, command) = damaged_write(&mut waiting);
    let (session, epoch, volume) = (waiting.id(), waiting.epoch(), leader.volume);
    let attaching = AttachRequest { session, epoch, volume, caller: Caller::default() };
    let (answers, mut received) = tokio::sync::mpsc::channel(1);
    let attached = leader.hosted.attach(attaching, answers);
    let reservation = Box::new(());
    let reserved = ReservedMutation {
        seq,
        command,
        share: None,
        reservation,
        turn: None,
        arrived_ns: 0,
        trace: None,
    };
    attached.propose(reserved).await.unwrap();
    let event = received.try_recv();
    let failed_with_io =
        matches!(event, Ok(AttachmentEvent::Refused { failed: RequestFailure::Io, .. }));
    assert!(failed_with_io, "{event:?}");
    drop((attached, waiting));
    let client = Client::open(&leader.shard, leader.volume).await;
    assert_nothing_was_written(leader, client).await;
}

// Bug: the leader closed each relay, and the front end sent the same bytes again for ever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_was_damaged_in_a_front_end_ends_its_session() {
    let leader = Leader::start().await;
    let (shard, route) = without_replica(&leader);
    route.send_replace(route_to(&leader.address, 1));
    let mut session = Client::open(&shard, leader.volume).await.session;
    let (seq, damaged) = damaged_write(&mut session);
    session.submit(seq, damaged, 1, None, None).await.unwrap();
    let end = async {
        loop {
            let signal = session.wait().await;
            if let Some(result) = session.handle(signal).await.transpose() {
                return result;
            }
        }
    };
    let end = tokio::time::timeout(DEADLINE, end).await;
    assert!(matches!(end, Ok(Err(SessionError::Damaged))), "{end:?}");
    session.close();
    let client = Client::open(&shard, leader.volume).await;
    assert_nothing_was_written(leader, client).await;
}
