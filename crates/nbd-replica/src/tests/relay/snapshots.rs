//! What the leader does about snapshots and rollbacks, whatever a front end has noticed.

use nbd_front::{AttachRequest, LocalAttachment as _, ReadBuffer};
use nbd_model::command::{self, Rollback, encode_rollback_volume};
use nbd_model::{
    FormatLevel, Labels, NewSnapshot, Outcome, Rejection, SessionInfo, encode_create_snapshot,
};
use nbd_relay::{Caller, RequestFailure};
use nbd_replica_core::sessions::hosted::HostedAttachment;
use nbd_replica_core::sessions::hosted::read::{LocalQuery, QueryError};
use nbd_session::Query;
use nbd_testkit::NbdClient;
use tokio::sync::mpsc;

use super::support::{Client, DEADLINE, Leader};
use crate::config::{ReadModeArg, Tuning};

async fn leader_at(level: FormatLevel) -> Leader {
    let leader = Leader::start_at(level).await;
    leader.raise_to(level).await;
    leader
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volumes_with_an_at_sign_are_created_below_the_level_of_snapshots_and_come_first() {
    let leader = leader_at(FormatLevel::WRITERS).await;
    leader.shard.run(&command::encode_create_volume("vol@ro", 8192, "").unwrap()).await.unwrap();
    let address = leader.nbd_address();
    let attach = move || {
        assert_eq!(NbdClient::connect(address, "vol@ro").unwrap().size(), 8192);
        NbdClient::connect(address, "vol@monday").unwrap().write(0, &[1; 512]).unwrap();
    };
    nbd_service::workers::run_blocking(attach).await;
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_excludes_names_with_an_at_sign_once_the_last_one_is_deleted() {
    let leader = Leader::start().await;
    let reader = leader.hosted.group.reader().clone();
    assert!(!reader.excludes_at_names(), "the format level still allows such names");
    leader.shard.run(&command::encode_create_volume("vol@ro", 8192, "").unwrap()).await.unwrap();
    leader.raise_to(FormatLevel::SNAPSHOTS).await;
    assert!(!reader.excludes_at_names());
    let volume = leader
        .shard
        .describe("vol@ro", nbd_front::Subject::Named)
        .await
        .unwrap()
        .1
        .volume()
        .unwrap()
        .id;
    leader.hosted.group.run(command::encode_delete_volume(volume, false)).await.unwrap();
    assert!(reader.excludes_at_names());
    drop(reader);
    leader.stop().await;
}

// Goal: a load balancer of an earlier release cannot hide a snapshot behind a new volume.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_front_end_creates_a_volume_with_the_name_of_a_snapshot() {
    let leader = leader_at(FormatLevel::SNAPSHOTS).await;
    let create = command::encode_create_volume("vol@monday", 4096, "").unwrap();
    assert_eq!(leader.shard.run(&create).await, Ok(Outcome::Rejected(Rejection::BadCommand)));
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_attachment_that_outlives_a_rollback_reads_nothing() {
    let leader = leader_at(FormatLevel::SNAPSHOTS).await;
    let (shard, volume) = (leader.hosted.clone(), leader.volume);
    let (volumes, labels) = (&[volume], &Labels::new());
    let new = NewSnapshot { volumes, name: "monday", labels, key: None, now_ms: 0 };
    shard.group.run(encode_create_snapshot(&new).unwrap()).await.unwrap();
    let snapshot = shard.describe_snapshot(volume, "monday").await.unwrap().unwrap().id;
    let client = Client::open(&leader.shard, volume).await;
    let (session, epoch) = (client.session.id(), client.session.epoch());
    let attach = || {
        let request = AttachRequest { session, epoch, volume, caller: Caller::default() };
        HostedAttachment::new(shard.clone(), request, mpsc::channel(2).0)
    };
    let early = attach();
    let read = Query::Read { offset: 0, len: 4096, holes: false };
    let ask = |attachment: &HostedAttachment, query| {
        LocalQuery { shard: shard.clone(), target: attachment.target, query, trace: None }.answer()
    };
    ask(&early, read).await.unwrap();

    let rollback = Rollback { volume, snapshot, keep_as: None, force: true, key: None, now_ms: 0 };
    shard.group.run(encode_rollback_volume(&rollback).unwrap()).await.unwrap();
    // The second attachment belongs to a front end that has resumed just before the rollback.
    for attachment in [early, attach()] {
        for query in [read, Query::BlockStatus { offset: 0, len: 4096, extents_max: 1 }] {
            let answer = ask(&attachment, query).await;
            assert_eq!(answer.err(), Some(QueryError::Failed(RequestFailure::Gone)), "{query:?}");
        }
        assert!(!attachment.try_read(0, 4096, false, &mut ReadBuffer::default()));
    }
    drop((client, shard));
    leader.stop().await;
}

// Bug: after a fence had returned, the leader answered reads until it had told the front end.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_attachment_that_outlives_its_session_reads_nothing() {
    let leader = leader_at(FormatLevel::SNAPSHOTS).await;
    let (shard, volume) = (leader.hosted.clone(), leader.volume);
    let client = Client::open(&leader.shard, volume).await;
    let (session, epoch) = (client.session.id(), client.session.epoch());
    let request = AttachRequest { session, epoch, volume, caller: Caller::default() };
    let attachment = HostedAttachment::new(shard.clone(), request, mpsc::channel(2).0);
    let reads_at_once = || attachment.try_read(0, 4096, false, &mut ReadBuffer::default());
    let ask = |query| {
        LocalQuery { shard: shard.clone(), target: attachment.target, query, trace: None }.answer()
    };
    let read = Query::Read { offset: 0, len: 4096, holes: false };
    // The first read fills the cache.
    assert!(ask(read).await.is_ok() && reads_at_once());

    shard.group.run(command::encode_close_session(session, epoch)).await.unwrap();
    assert!(!reads_at_once());
    for query in [read, Query::BlockStatus { offset: 0, len: 4096, extents_max: 1 }] {
        // An error would reach the file system of a device, which only needs a new session.
        assert_eq!(ask(query).await.err(), Some(QueryError::Lost), "{query:?}");
    }
    drop((attachment, client, shard));
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_read_mode_exclusive_leases_only_to_single_writers_and_readers_of_snapshots() {
    let tuning = Tuning { read_mode: ReadModeArg::Exclusive, ..Tuning::defaults() };
    let leader = Leader::start_with(FormatLevel::SNAPSHOTS, None, tuning).await;
    leader.raise_to(FormatLevel::SNAPSHOTS).await;
    let (shard, address) = (leader.hosted.clone(), leader.nbd_address());
    let (volumes, labels) = (&[leader.volume], &Labels::new());
    let new = NewSnapshot { volumes, name: "monday", labels, key: None, now_ms: 0 };
    shard.group.run(encode_create_snapshot(&new).unwrap()).await.unwrap();
    shard.group.run(command::encode_create_volume("other", 4096, "").unwrap()).await.unwrap();
    // The cache knows the holes of a snapshot only after its checkpoint.
    shard.hosting.reservations.checkpoints.complete().await;
    let mut clients = Vec::new();
    let exports = [("vol@single", true), ("vol@monday", true), ("vol@ro", false), ("other", false)];
    for (export, is_leased) in exports {
        let earlier = shard.group.reader().sessions();
        let attach = move || {
            let mut client = NbdClient::connect(address, export).unwrap();
            assert_eq!(client.read(0, 4096).unwrap(), [0; 4096]);
            client
        };
        clients.push(nbd_service::workers::run_blocking(attach).await);
        let is_new = |open: &SessionInfo| earlier.iter().all(|it| it.id != open.id);
        let open = shard.group.reader().sessions().into_iter().find(is_new).unwrap();
        let (session, epoch, volume) = (open.id, open.epoch, open.volume);
        let request = AttachRequest { session, epoch, volume, caller: Caller::default() };
        let attachment = HostedAttachment::new(shard.clone(), request, mpsc::channel(2).0);
        let has_read_under_lease = async {
            loop {
                let permit = shard.group.read_permit();
                let has_read = attachment.try_read(0, 4096, false, &mut ReadBuffer::default());
                if permit.is_some_and(|permit| permit.is_valid()) {
                    return has_read;
                }
                tokio::task::yield_now().await;
            }
        };
        assert_eq!(tokio::time::timeout(DEADLINE, has_read_under_lease).await, Ok(is_leased));
    }
    drop((clients, shard));
    leader.stop().await;
}
