//! How a leader holds the writes of a volume for a group of snapshots.

use std::time::Duration;

use nbd_model::cut::{
    Call, Cut, CutId, CutOrder, CutSnapshot, CutState, CutStep, HOLD_MAX, Reply, TakeCut,
};
use nbd_model::{FormatLevel, Labels, Rejection};
use nbd_planted::{Fault, plant};
use nbd_replica_core::sessions::hosted::CutError;
use nbd_store::limits::LAYERS_MAX;
use tokio::time::Instant;

use super::snapshot_space::{start_small, write};
use super::support::{Client, Follower, Leader, route_to};

const MOMENT: Duration = Duration::from_millis(50);

async fn start() -> (Leader, Client) {
    let leader = Leader::start().await;
    leader.raise_to(FormatLevel::HEALING).await;
    let client = Client::open(&leader.shard, leader.volume).await;
    (leader, client)
}

fn command(leader: &Leader, number: u64) -> TakeCut {
    let (first, first_shard) = (leader.volume, leader.hosted.group.shard());
    let cut = Cut { id: CutId::new(number).unwrap(), size: 1, first, first_shard };
    let (name, labels) = (format!("s{number}"), Labels::new());
    TakeCut { cut, volumes: vec![first], name, labels, key: 0, fingerprint: 0, now_ms: 1 }
}

async fn snapshot_after(leader: &Leader, call: Call) -> CutSnapshot {
    match leader.hosted.answer_cut(&call).await {
        Ok(Reply::Snapshots(snapshots)) => snapshots[0],
        other => panic!("{other:?}"),
    }
}

async fn take(leader: &Leader, number: u64, hold: Duration) -> CutSnapshot {
    snapshot_after(leader, Call::Take(command(leader, number), hold)).await
}

async fn check(leader: &Leader, taken: CutSnapshot) -> CutState {
    let snapshots = vec![(taken.volume, taken.id)];
    let order = CutOrder { step: CutStep::Check, cut: taken.cut.id, snapshots };
    snapshot_after(leader, Call::Step(order)).await.state
}

// The planted fault removes the timer, so only a message can end a hold.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_wait_from_the_take_to_the_check_and_reads_do_not() {
    let (leader, mut client) = start().await;
    plant(Some(Fault::HoldStays));
    client.write(1, 0, &[1; 512]).await;
    let taken = take(&leader, 1, MOMENT).await;
    client.done(1).await;
    client.trim(2, 0, 4096).await;
    client.write(3, 0, &[3; 512]).await;
    client.idle(4 * MOMENT).await;
    assert_eq!(client.read(0, 512, false).await.bytes[..], [1; 512]);
    let rival = leader.hosted.answer_cut(&Call::Take(command(&leader, 2), MOMENT)).await;
    assert_eq!(rival, Ok(Reply::Refused(leader.volume, Rejection::Busy)));
    assert_eq!(
        tokio::join!(check(&leader, taken), client.done(2)),
        (CutState::Checked, vec![2, 3])
    );
    assert_eq!(leader.read(0, 512).await, [3; 512]);

    assert_eq!(take(&leader, 1, MOMENT).await.id, taken.id);
    assert!(write(&mut client, 0).await, "a take that is repeated after its check holds nothing");
    let same_name = TakeCut { name: "s1".to_owned(), ..command(&leader, 3) };
    let refused = leader.hosted.answer_cut(&Call::Take(same_name, MOMENT)).await;
    assert_eq!(refused, Ok(Reply::NameTaken(leader.volume)));
    assert!(write(&mut client, 0).await, "a refused take holds nothing");
    plant(None);
    drop(client);
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_longest_hold_ends_without_a_message_and_costs_no_client_its_attachment() {
    let (leader, local) = start().await;
    let follower = Follower::of(&leader);
    follower.route.send_replace(route_to(&leader.address, 1));
    let mut clients = [local, Client::open(&follower.shard, leader.volume).await];
    let epochs = clients.each_ref().map(|client| client.session.epoch());
    let began = Instant::now();
    let taken = take(&leader, 1, Duration::from_secs(3600)).await;
    let [local, relayed] = &mut clients;
    assert_eq!(tokio::join!(write(local, 0), write(relayed, 1)), (true, true));
    assert!(began.elapsed() >= HOLD_MAX);
    assert_eq!(clients.map(|client| client.session.epoch()), epochs);
    assert_eq!(check(&leader, taken).await, CutState::Changed);
    drop(follower);
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_round_waits_for_checkpoints_so_that_no_hold_does() {
    let (leader, mut client) = start().await;
    for number in 1..=LAYERS_MAX as u64 + 2 {
        assert!(write(&mut client, 0).await);
        leader.hosted.answer_cut(&Call::Ask(command(&leader, number))).await.unwrap();
        assert!(!leader.hosted.group.reader().has_too_many_layers(leader.volume));
        assert_eq!(check(&leader, take(&leader, number, HOLD_MAX).await).await, CutState::Checked);
    }
    drop(client);
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_round_fails_at_a_low_format_level_and_on_a_full_disk() {
    let leader = start_small(16).await;
    let ask = Call::Ask(command(&leader, 1));
    let too_low = Reply::Refused(leader.volume, Rejection::LevelTooLow);
    assert_eq!(leader.hosted.answer_cut(&ask).await, Ok(too_low));
    leader.raise_to(FormatLevel::HEALING).await;
    assert_eq!(leader.hosted.answer_cut(&ask).await, Ok(Reply::Snapshots(Vec::new())));
    let (mut client, mut chunk) = (Client::open(&leader.shard, leader.volume).await, 0);
    while write(&mut client, chunk).await {
        chunk += 1;
    }
    assert_eq!(leader.hosted.answer_cut(&ask).await, Err(CutError::NoSpace));
    assert!(write(&mut client, 0).await, "an overwrite still needs no space");
    drop(client);
    leader.stop().await;
}
