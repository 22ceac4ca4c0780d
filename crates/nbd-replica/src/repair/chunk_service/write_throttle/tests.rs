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

/// Simulates a resync at `rate` bytes per second, with passes of the given sizes. Each pass takes
/// one second and covers 100 entries. The last pass begins at `now`.
fn throttle_after(now: Instant, rate: u64, passes: &[u64]) -> WriteThrottle {
    let throttle = WriteThrottle::new(ShardId(0), MIB / 2);
    for (nth, &bytes) in passes.iter().enumerate() {
        let now = now - SECOND * u32::try_from(passes.len() - 1 - nth).unwrap();
        let since = LogIndex(100 * nth as u64);
        let pass = Pass { since, upto: LogIndex(since.0 + 100), bytes };
        throttle.begin_pass(now, id(2), pass);
        throttle.record_sent(now, id(2), rate);
    }
    throttle
}

fn limit(throttle: &WriteThrottle) -> Option<u64> {
    *throttle.limit.borrow()
}

#[test]
fn writes_are_throttled_if_passes_do_not_shrink() {
    let now = Instant::now();
    let limit_after = |passes: &[u64]| limit(&throttle_after(now, 64 * MIB, passes));
    assert_eq!(limit_after(&[900 * MIB]), None);
    assert_eq!(limit_after(&[900 * MIB, 600 * MIB, 300 * MIB, MIB, 0, 0]), None);
    assert_eq!(limit_after(&[900 * MIB, 900 * MIB]), Some(32 * MIB));
    // The limit stays until the resync ends. Each pass that does not shrink halves it.
    assert_eq!(limit_after(&[900 * MIB, 900 * MIB, 450 * MIB]), Some(32 * MIB));
    assert_eq!(limit_after(&[900 * MIB, 900 * MIB, 800 * MIB]), Some(16 * MIB));
    // The copy rate is unknown if the replica already had all chunks.
    assert_eq!(limit(&throttle_after(now, 0, &[MIB; 2])), None);
    assert_eq!(limit_after(&[MIB; 40]), Some(LIMIT_MIN));
    // The log can hold the writes during such small passes.
    assert_eq!(limit_after(&[MIB / 2; 8]), None);
}

#[test]
fn the_limit_is_lifted_when_the_replica_has_caught_up() {
    let now = Instant::now();
    let throttle = throttle_after(now, 64 * MIB, &[900 * MIB; 2]);
    throttle.tick(now, || leader(0, true));
    assert!(throttle.limits_writes(), "the resync is running");
    throttle.tick(now, || leader(200, true));
    assert!(throttle.limits_writes(), "the replica lacks the entries after the snapshot");
    throttle.tick(now, || RaftStatus { last: LogIndex(950), ..leader(900, true) });
    assert!(!throttle.limits_writes(), "the replica has reached the earlier end of the log");
    assert!(throttle.resyncs.lock().is_empty());
}

#[test]
fn an_unresponsive_replica_does_not_throttle_writes() {
    let now = Instant::now();
    let throttle = throttle_after(now, 64 * MIB, &[900 * MIB; 2]);
    throttle.tick(now + HEARTBEAT_TIMEOUT / 2, || leader(0, false));
    assert!(throttle.limits_writes(), "the replica may be busy");
    throttle.tick(now + HEARTBEAT_TIMEOUT, || leader(0, false));
    assert!(!throttle.limits_writes(), "the replica misses heartbeats");
    // The replica was only busy, and resumes its resync.
    let pass = Pass { since: LogIndex(200), upto: LogIndex(300), bytes: 900 * MIB };
    throttle.begin_pass(now, id(2), pass);
    assert!(throttle.limits_writes());
    throttle.tick(now + IDLE_TIMEOUT, || leader(0, true));
    assert!(!throttle.limits_writes(), "the replica requests no chunks");
    let throttle = throttle_after(now, 64 * MIB, &[900 * MIB; 2]);
    throttle.tick(now, || RaftStatus { peers: Vec::new(), ..leader(0, true) });
    assert!(!throttle.limits_writes(), "this replica does not lead");
}

#[tokio::test]
async fn waiting_writes_resume_when_the_limit_is_lifted() {
    let throttle = throttle_after(Instant::now(), 2 * MIB, &[900 * MIB; 2]);
    assert_eq!(limit(&throttle), Some(MIB));
    throttle.acquire(3600 * MIB).await;
    let next = throttle.acquire(1);
    tokio::pin!(next);
    let early = tokio::time::timeout(Duration::from_millis(50), &mut next).await;
    assert!(early.is_err(), "the previous write used up an hour of the rate");
    throttle.clear();
    next.await;
}
