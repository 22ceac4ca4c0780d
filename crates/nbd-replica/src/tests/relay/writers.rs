//! What the leader does for readers and single writers, whatever their front end has checked.

use nbd_front::WriterReport;
use nbd_model::{
    FormatLevel, Outcome, Owner, Rejection, SessionId, WriteRight, WriterClaim, WriterId,
    encode_open_reader, encode_open_writer, encode_queue_writer, encode_take_over,
};

use super::support::{Follower, Leader, route_to};

// Goal: an earlier release can still read the log of a shard at level 2.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_command_of_writers_is_proposed_below_their_level() {
    let leader = Leader::start_at(FormatLevel::CLUSTER_ID).await;
    let follower = Follower::of(&leader);
    follower.route.send_replace(route_to(&leader.address, 1));
    let (session, volume, owner) = (SessionId(1), leader.volume, Owner::default());
    let replaces = SessionId::NONE;
    let claim = WriterClaim { session, volume, owner, writer: None, resumes: false, replaces };
    for shard in [&leader.shard, &follower.shard] {
        let incoming =
            encode_queue_writer(&WriterClaim { writer: WriterId::new(1), ..claim }, true);
        for command in [
            encode_open_reader(session, volume, owner),
            encode_open_writer(&claim),
            incoming,
            encode_take_over(session, volume),
        ] {
            assert_eq!(shard.run(&command).await, Ok(Outcome::Rejected(Rejection::BadCommand)));
        }
    }
    let report = WriterReport { volume, session: SessionId::NONE, has_left: false };
    assert_eq!(leader.hosted.report_writer(report).await.unwrap(), None);
    let reader = leader.hosted.group.reader().clone();
    assert_eq!(
        (reader.session_count(), reader.volume(volume).unwrap().right),
        (0, WriteRight::NONE)
    );
    drop((follower, reader));
    leader.stop().await;
}

// Goal: a replica that replays the log at a later level admits no claim that the others rejected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_counted_first_claim_stays_out_of_the_log_below_its_level() {
    let leader = Leader::start_at(FormatLevel::WRITERS).await;
    leader.raise_to(FormatLevel::WRITERS).await;
    let (session, volume, owner) = (SessionId(1), leader.volume, Owner::default());
    let replaces = SessionId(u64::MAX.into());
    let claim = WriterClaim { session, volume, owner, writer: None, resumes: false, replaces };
    let before = leader.hosted.group.reader().applied();
    let outcome = leader.shard.run(&encode_open_writer(&claim)).await;
    assert_eq!(outcome, Ok(Outcome::Rejected(Rejection::RightChanged)));
    assert_eq!(leader.hosted.group.reader().applied(), before);
    leader.stop().await;
}
