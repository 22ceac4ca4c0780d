use nbd_consensus::{PeerStatus, Timestamp};
use nbd_model::{Membership, Term};

use super::*;

const MIB: u64 = 1 << 20;
const SECOND: Duration = Duration::from_secs(1);

fn id(id: u64) -> ReplicaId {
    ReplicaId::new(id).unwrap()
}

/// A leader with a log from 100 to 900, and a follower that has its log up to `matched`.
fn leader(matched: u64, active: bool) -> RaftStatus {
    let (replica, matched) = (id(2), LogIndex(matched));
    let peer = PeerStatus { replica, matched, active, learner: true, snapshot: false };
    RaftStatus {
        role: Role::Leader,
        term: Term(2),
        leader: ReplicaId::new(1),
        serving: true,
        compacted: LogIndex(100),
        applied: LogIndex(900),
        handed_out: LogIndex(900),
        committed: LogIndex(900),
        persisted: LogIndex(900),
        last: LogIndex(900),
        appends_outstanding: 0,
        proposals_pending: 0,
        reads_waiting: 0,
        uncommitted_bytes: 0,
        membership: Membership::new([id(1)], [id(2)]).unwrap(),
        membership_settled: true,
        transferring: None,
        lease_until: Some(Timestamp::MAX),
        peers: vec![peer],
    }
}

/// A replica that copies `rate` bytes a second makes these passes, by their bytes, a second each.
/// The last one begins now. Each ends 100 entries further.
fn copying(now: Instant, rate: u64, passes: &[u64]) -> Copies {
    let copies = Copies::new(ShardId(0), MIB / 2);
    for (nth, &bytes) in passes.iter().enumerate() {
        let now = now - SECOND * u32::try_from(passes.len() - 1 - nth).unwrap();
        let since = LogIndex(100 * nth as u64);
        let pass = Pass { since, upto: LogIndex(since.0 + 100), bytes };
        copies.begin_pass(now, id(2), pass);
        copies.sent(now, id(2), rate);
    }
    copies
}

fn limit(copies: &Copies) -> Option<u64> {
    *copies.limit.borrow()
}

#[test]
fn clients_are_slowed_down_if_passes_get_no_shorter() {
    let now = Instant::now();
    let limit_after = |passes: &[u64]| limit(&copying(now, 64 * MIB, passes));
    assert_eq!(limit_after(&[900 * MIB]), None);
    assert_eq!(limit_after(&[900 * MIB, 600 * MIB, 300 * MIB, MIB, 0, 0]), None);
    assert_eq!(limit_after(&[900 * MIB, 900 * MIB]), Some(32 * MIB));
    // It stays to the end of the copy, and is halved by each pass that is no shorter all the same.
    assert_eq!(limit_after(&[900 * MIB, 900 * MIB, 450 * MIB]), Some(32 * MIB));
    assert_eq!(limit_after(&[900 * MIB, 900 * MIB, 800 * MIB]), Some(16 * MIB));
    // While all is in place already, nobody knows how fast the replica copies.
    assert_eq!(limit(&copying(now, 0, &[MIB; 2])), None);
    assert_eq!(limit_after(&[MIB; 40]), Some(LIMIT_MIN));
    // The log can hold what little changes meanwhile.
    assert_eq!(limit_after(&[MIB / 2; 8]), None);
}

#[test]
fn the_limit_ends_with_the_copy() {
    let now = Instant::now();
    let copies = copying(now, 64 * MIB, &[900 * MIB; 2]);
    copies.review(now, || leader(0, true));
    assert!(copies.limits_writes(), "it copies");
    copies.review(now, || leader(200, true));
    assert!(copies.limits_writes(), "it lacks the log behind the snapshot");
    copies.review(now, || RaftStatus { last: LogIndex(950), ..leader(900, true) });
    assert!(!copies.limits_writes(), "it has all that there was when the copy ended");
    assert!(copies.copies.lock().is_empty());
}

#[test]
fn a_silent_replica_slows_nobody_down() {
    let now = Instant::now();
    let copies = copying(now, 64 * MIB, &[900 * MIB; 2]);
    copies.review(now + ABSENT_MAX / 2, || leader(0, false));
    assert!(copies.limits_writes(), "it may be busy");
    copies.review(now + ABSENT_MAX, || leader(0, false));
    assert!(!copies.limits_writes(), "it misses heartbeats");
    // It was only busy, and goes on.
    let pass = Pass { since: LogIndex(200), upto: LogIndex(300), bytes: 900 * MIB };
    copies.begin_pass(now, id(2), pass);
    assert!(copies.limits_writes());
    copies.review(now + SILENT_MAX, || leader(0, true));
    assert!(!copies.limits_writes(), "it asks for nothing");
    let copies = copying(now, 64 * MIB, &[900 * MIB; 2]);
    copies.review(now, || RaftStatus { peers: Vec::new(), ..leader(0, true) });
    assert!(!copies.limits_writes(), "this replica does not lead");
}

#[tokio::test]
async fn writes_that_wait_go_on_at_once_when_the_limit_ends() {
    let copies = copying(Instant::now(), 2 * MIB, &[900 * MIB; 2]);
    assert_eq!(limit(&copies), Some(MIB));
    copies.turn(3600 * MIB).await;
    let next = copies.turn(1);
    tokio::pin!(next);
    let early = tokio::time::timeout(Duration::from_millis(50), &mut next).await;
    assert!(early.is_err(), "the write before takes an hour");
    copies.end();
    next.await;
}
