//! Tests of each place where a write can wait while its client leaves.

use nbd_net::Pauses;
use nbd_relay::{AttachReply, FromLeader};

use super::*;

thread_local! {
    /// Each test runs on its own thread, and sees only the pauses that it simulates.
    static PAUSES: &'static Pauses = Box::leak(Box::new(Pauses::new(u64::MAX)));
}

async fn fixture() -> Fixture {
    Pauses::simulate(|| PAUSES.with(|pauses| *pauses));
    Fixture::new(ReplyStyle::Simple).await
}

/// Records a pause of the process.
fn pause() {
    PAUSES.with(|pauses| {
        pauses.tick(0);
        pauses.tick(u64::MAX);
    });
}

async fn use_all_probes(fixture: &mut Fixture) {
    for mutations in 1..=5 {
        fixture.write().await;
        in_time(fixture.wait_for_mutations(mutations)).await;
        if mutations < 5 {
            pause();
        }
    }
    // With unread bytes, the client's close would be a reset instead of EOF.
    in_time(fixture.client.read_exact(&mut [0; 4])).await.unwrap();
}

/// Asserts that the connection ends before the leader has more than `mutations` mutations.
async fn assert_ends(
    connection: JoinHandle<Option<SessionClient>>,
    leader: &Leader,
    mutations: usize,
) {
    until(|| connection.is_finished() || leader.mutations() > mutations).await;
    assert_eq!(leader.mutations(), mutations, "the leader got a stale write");
    connection.await.unwrap();
}

#[tokio::test]
async fn eof_after_the_last_probe_ends_the_connection() {
    let mut fixture = fixture().await;
    use_all_probes(&mut fixture).await;
    fixture.lose_leader().await;
    drop(fixture.client);
    fixture.route.send_replace(route(2));
    assert_ends(fixture.connection, &fixture.leader, 0).await;
}

#[tokio::test]
async fn a_client_that_stays_is_served_after_the_last_probe() {
    let mut fixture = fixture().await;
    use_all_probes(&mut fixture).await;
    fixture.lose_leader().await;
    pause();
    fixture.route.send_replace(route(2));
    in_time(fixture.wait_for_mutations(5)).await;
    fixture.leader.answer_all();
    in_time(fixture.client.read_exact(&mut [0; 5 * 16 - 4])).await.unwrap();
}

#[tokio::test]
async fn a_client_that_accepts_a_probe_and_then_leaves_is_noticed() {
    let mut fixture = fixture().await;
    fixture.write().await;
    in_time(fixture.wait_for_mutations(1)).await;
    pause();
    fixture.write().await;
    in_time(fixture.client.read_u8()).await.unwrap();
    // On a slow machine, the probe may time out before the client leaves. The connection then
    // proposes the second write, so read the count instead of assuming 1.
    let proposed = fixture.leader.mutations();
    drop(fixture.client);
    assert_ends(fixture.connection, &fixture.leader, proposed).await;
}

#[tokio::test]
async fn a_write_that_waited_for_space_is_not_proposed_after_a_pause() {
    let mut fixture = fixture().await;
    fixture.write().await;
    in_time(fixture.wait_for_mutations(1)).await;
    let (header, answers) = fixture.leader.mutations.lock().remove(0);
    let CommandHeader { session, epoch, seq, .. } = header;
    let reserved = ReservedMutation {
        seq,
        command: nbd_model::encode_write(session, epoch, seq, VOLUME, 0, &[1; 4096]),
        share: None,
        reservation: Box::new(()),
        turn: None,
        arrived_ns: 0,
        trace: None,
    };
    drop(fixture.client);
    pause();
    answers.try_send(AttachmentEvent::Reserved(reserved)).unwrap();
    assert_ends(fixture.connection, &fixture.leader, 0).await;
}

#[tokio::test]
async fn requests_behind_a_full_mailbox_end_with_their_client() {
    let mut fixture = fixture().await;
    let full = Arc::clone(&fixture.leader.mailbox).lock_owned().await;
    let (mut both, trim) = (BytesMut::new(), Command::Trim { offset: 0, len: 4096 });
    for cookie in [1, 2] {
        encode_request(&mut both, ReplyStyle::Simple, cookie, &trim, false).unwrap();
    }
    fixture.client.write_all(&both).await.unwrap();
    in_time(fixture.wait_for_mutations(1)).await;
    fixture.client = connect().await.0;
    fixture.settle().await;
    drop(full);
    assert_ends(fixture.connection, &fixture.leader, 1).await;
}

/// Moves the session to a leader in another process. Returns the unread requests of the relay.
async fn relay(fixture: &Fixture) -> tokio::net::tcp::OwnedReadHalf {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    SockRef::from(&listener).set_recv_buffer_size(128 << 10).unwrap();
    let grpc = listener.local_addr().unwrap().to_string();
    let leader = LeaderAddress { grpc, local: false, ..route(2).leader.unwrap() };
    fixture.route.send_replace(Route { leader: Some(leader), ..route(2) });
    let (requests, mut replies) = in_time(listener.accept()).await.unwrap().0.into_split();
    tokio::spawn(async move {
        let mut out = BytesMut::new();
        assert_eq!(FromLeader::AttachReply(AttachReply::Attached).put(&mut out), None);
        while replies.write_all_buf(&mut out).await.is_ok() {
            tokio::time::sleep(nbd_relay::ALIVE_INTERVAL / 2).await;
            assert_eq!(FromLeader::Alive.put(&mut out), None);
        }
    });
    requests
}

// The client half-closes first, so its later close causes no socket event. Such an event could end
// the connection before the check that follows the pause.
#[tokio::test]
async fn after_a_pause_the_relay_queue_is_sent_only_for_a_client_that_stayed() {
    /// More than the relay's sockets hold.
    const LEN: u64 = 32 << 20;
    for stays in [true, false] {
        let mut fixture = fixture().await;
        let mut requests = relay(&fixture).await.take(LEN);
        fixture.send(Command::Write { offset: 0, len: LEN }).await;
        in_time(requests.read_exact(&mut [0; 4096])).await.unwrap();
        fixture.client.shutdown().await.unwrap();
        in_time(fixture.client.read_exact(&mut [0; 2])).await.unwrap();
        let _client = stays.then_some(fixture.client);
        pause();
        // Dropping the returned session resets the relay.
        drop(fixture.connection);
        let copied = in_time(tokio::io::copy(&mut requests, &mut tokio::io::sink())).await;
        assert_eq!(requests.limit() == 0, stays, "{copied:?}");
    }
}
