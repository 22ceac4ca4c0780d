//! Tests of when a waiting writer takes its volume.

use nbd_planted::plant;

use super::*;

async fn waiting_writer() -> Fixture {
    let mut fixture = Fixture::new(ReplyStyle::Simple).await;
    let (client, stream) = connect().await;
    let shard = fixture.front.shards.get(SHARD).unwrap();
    let mut session = SessionClient::new(shard, VOLUME, ClientInfo::now(&"target"));
    // The fake leader opens a session for any command.
    let open = nbd_model::encode_open_reader(session.id(), VOLUME, Owner::default());
    session.open_with(&open, true).await.unwrap();
    session.may_wait = true;
    fixture.connection = serve_session(&fixture.front, session, ReplyStyle::Simple, stream);
    fixture.client = client;
    fixture
}

fn take_overs(leader: &Leader) -> usize {
    leader.commands.lock().iter().filter(|kind| **kind == LogKind::TakeOver).count()
}

async fn flush_and_read(fixture: &mut Fixture) {
    fixture.send(Command::Flush).await;
    fixture.send(Command::Read { offset: 0, len: 512, dont_fragment: false }).await;
    until(|| fixture.leader.queries.load(Ordering::Relaxed) == 1).await;
}

#[tokio::test]
async fn only_the_first_mutation_takes_the_volume() {
    let (offset, len) = (0, 4096);
    let zeroes = Command::WriteZeroes { offset, len, no_hole: false };
    for first in [Command::Write { offset, len }, Command::Trim { offset, len }, zeroes] {
        let mut fixture = waiting_writer().await;
        flush_and_read(&mut fixture).await;
        assert_eq!(take_overs(&fixture.leader), 0);
        for (count, command) in [(1, first), (2, Command::Write { offset, len })] {
            fixture.send(command).await;
            in_time(fixture.wait_for_mutations(count)).await;
            assert_eq!(take_overs(&fixture.leader), 1);
        }
    }
}

#[tokio::test]
async fn the_planted_fault_flush_takes_over_is_found() {
    plant(Some(Fault::FlushTakesOver));
    let mut fixture = waiting_writer().await;
    flush_and_read(&mut fixture).await;
    plant(None);
    assert_eq!(take_overs(&fixture.leader), 1);
}

#[tokio::test]
async fn a_client_that_leaves_during_an_election_takes_nothing() {
    let mut fixture = waiting_writer().await;
    fixture.lose_leader().await;
    fixture.write().await;
    fixture.settle().await;
    drop(fixture.client);
    fixture.route.send_replace(route(2));
    let (connection, leader) = (&fixture.connection, &fixture.leader);
    until(|| connection.is_finished() || take_overs(leader) > 0).await;
    assert_eq!((take_overs(leader), leader.mutations()), (0, 0));
}

#[tokio::test]
async fn a_writer_does_not_fall_silent_during_a_slow_take_over() {
    let mut fixture = waiting_writer().await;
    let _full = Arc::clone(&fixture.leader.mailbox).lock_owned().await;
    fixture.write().await;
    until(|| take_overs(&fixture.leader) > 0).await;
    fixture.leader.reports.store(0, Ordering::Relaxed);
    until(|| fixture.leader.reports.load(Ordering::Relaxed) > 1).await;
    assert_eq!(fixture.leader.mutations(), 0);
}
