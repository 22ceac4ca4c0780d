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
    let peer = PeerStatus {
        replica,
        matched,
        active,
        learner: true,
        snapshot: false,
        stalled: false,
        replaying: false,
    };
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
        throttle.begin_pass(now, id(2), pass, false);
        throttle.record_sent(now, id(2), rate);
    }
    throttle
}

// Bug: after an estimate of 0, any second pass counted as stagnant.
#[test]
fn a_pass_that_was_underestimated_counts_with_what_it_has_sent() {
    let limit = |second| *throttle_after(Instant::now(), 64 * MIB, &[0, second]).limit.borrow();
    assert_eq!((limit(8 * MIB), limit(64 * MIB)), (None, Some(32 * MIB)));
}

#[test]
fn the_next_pass_has_each_written_chunk_once() {
    let now = Instant::now();
    let throttle = throttle_after(now, MIB, &[0]);
    for _ in 0..3 {
        throttle.record_write(VolumeId(1), 0, MIB);
    }
    let written_after = |upto| throttle.chunks_written_after(id(2), LogIndex(upto));
    assert_eq!((written_after(100), written_after(50)), (Some(16), None));
    let pass = Pass { since: LogIndex(100), upto: LogIndex(200), bytes: MIB };
    throttle.begin_pass(now, id(2), pass, false);
    assert_eq!(written_after(200), Some(0));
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

// Goal: flattens wait for `has_resync`. One that ended in a gap would restart the pass.
#[test]
fn a_resync_counts_without_a_gap_until_the_replica_has_caught_up() {
    let now = Instant::now();
    let throttle = throttle_after(now, 64 * MIB, &[0]);
    let counts = |after, matched, active| {
        throttle.tick(now + after, || leader(matched, active));
        throttle.has_resync()
    };
    assert!(counts(IDLE_TIMEOUT, 0, false), "the replica is busy");
    let restart = Pass { since: LogIndex::ZERO, upto: LogIndex(200), bytes: 0 };
    throttle.begin_pass(now + IDLE_TIMEOUT, id(2), restart, false);
    assert!(counts(FORGOTTEN_AFTER, 0, true), "the pass has started again");
    throttle.record_call(now + FORGOTTEN_AFTER, id(2));
    assert!(counts(FORGOTTEN_AFTER, 200, true), "the replica replays the log");
    assert!(!counts(FORGOTTEN_AFTER, 900, true));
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
    throttle.begin_pass(now, id(2), pass, false);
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

const VOLUME: VolumeId = VolumeId(1);
const CHUNK: u64 = 65_536;

/// Resyncs `data` bytes from a source with a log of 8 MiB. Clients write 4 KiB to one chunk after
/// the other, as fast as the budget allows. Returns the copied and the written bytes.
fn resync_with_scattered_writes(data: u64) -> (u64, u64) {
    let (now, throttle) = (Instant::now(), WriteThrottle::new(ShardId(0), MIB / 2));
    let (mut bytes, mut copied, mut written) = (data, 0, 0);
    for nth in 0..20 {
        let pass = Pass { since: LogIndex(nth), upto: LogIndex(nth + 1), bytes };
        throttle.begin_pass(now, id(2), pass, false);
        throttle.record_sent(now, id(2), bytes);
        copied += bytes;
        if bytes <= MIB / 2 {
            return (copied, written);
        }
        let must_wait = |nth: &u64| throttle.record_write(VOLUME, nth * CHUNK % data, 4096);
        let writes = 1 + (0..100_000).find(must_wait).expect("the budget must limit the writes");
        written += writes * 4096;
        if throttle.end_pass(id(2), pass.upto) {
            return (copied, written);
        }
        bytes = data.min(writes * CHUNK);
    }
    panic!("the resync does not end")
}

#[test]
fn scattered_writes_cause_few_repeated_copies() {
    assert_eq!(resync_with_scattered_writes(16 * MIB).0, 16 * MIB, "the log holds the writes");
    for data in [200 * MIB, 1000 * MIB, 20_000 * MIB] {
        let (copied, written) = resync_with_scattered_writes(data);
        assert!(copied <= (data + written) / 3 * 4, "{copied} for {data} + {written}");
    }
}

#[test]
fn sequential_repeated_and_large_writes_are_within_the_budget() {
    for (stride, bytes) in [(4096, 4096), (0, 4096), (7 * MIB, CHUNK)] {
        let throttle = throttle_after(Instant::now(), MIB, &[900 * MIB]);
        assert!((0..5000).all(|nth| !throttle.record_write(VOLUME, nth * stride, bytes)));
        assert!(!throttle.end_pass(id(2), LogIndex(100)), "the log cannot hold these writes");
    }
}

#[test]
fn the_log_replaces_a_pass_once_and_only_if_it_has_the_entries() {
    let now = Instant::now();
    for (compacted, suffices) in [(LogIndex(100), true), (LogIndex(101), false)] {
        let throttle = throttle_after(now, MIB, &[900 * MIB]);
        throttle.tick(now, || RaftStatus { compacted, ..leader(0, true) });
        assert!(!throttle.end_pass(id(2), LogIndex(150)), "this pass is unknown");
        assert_eq!(throttle.end_pass(id(2), LogIndex(100)), suffices);
        let pass = Pass { since: LogIndex(100), upto: LogIndex(200), bytes: 100 * MIB };
        throttle.begin_pass(now, id(2), pass, false);
        assert!(!throttle.end_pass(id(2), pass.upto));
    }
}

#[tokio::test]
async fn a_replica_that_makes_no_progress_does_not_stop_writes() {
    let now = Instant::now();
    let [silent, restarting] = [(); 2].map(|()| throttle_after(now, 0, &[900 * MIB]));
    assert!(silent.record_write(VOLUME, 0, 4096));
    tokio::time::timeout(60 * SECOND, silent.acquire(4096)).await.unwrap();
    silent.tick(now + HEARTBEAT_TIMEOUT, || leader(0, false));
    assert!(!silent.record_write(VOLUME, 0, 4096));
    let again = Pass { since: LogIndex::ZERO, upto: LogIndex(200), bytes: 900 * MIB };
    restarting.begin_pass(now, id(2), again, false);
    assert!(!restarting.record_write(VOLUME, 0, 4096));
}

#[test]
fn an_optional_resync_slows_no_write_and_is_outpaced() {
    let (now, throttle) = (Instant::now(), WriteThrottle::new(ShardId(0), MIB / 2));
    for since in [0, 100] {
        assert!(!throttle.is_outpaced(id(2)));
        let pass = Pass { since: LogIndex(since), upto: LogIndex(since + 100), bytes: 900 * MIB };
        throttle.begin_pass(now, id(2), pass, true);
        throttle.record_sent(now, id(2), MIB);
        assert!((0..2000).all(|chunk| !throttle.record_write(VolumeId(1), chunk * MIB, 4096)));
    }
    assert!(throttle.is_outpaced(id(2)));
}

#[test]
fn scattered_writes_wait_only_if_they_outgrow_the_backlog() {
    for (capacity, compacted, waits) in [(200, 100, false), (50, 100, true), (200, 101, true)] {
        let now = Instant::now();
        let throttle = throttle_after(now, 0, &[100 * MIB]);
        throttle.backlog_capacity.store(capacity * MIB, Ordering::Relaxed);
        throttle.tick(now, || RaftStatus { compacted: LogIndex(compacted), ..leader(0, true) });
        // Clients write as fast as the replica copies.
        let has_waited = (0..100 * MIB / 4096).any(|chunk| {
            throttle.record_sent(now, id(2), 4096);
            throttle.record_write(VOLUME, chunk * CHUNK, 4096)
        });
        assert_eq!(has_waited, waits, "{capacity} MiB");
        assert!(waits || throttle.end_pass(id(2), LogIndex(100)));
    }
}

#[test]
fn a_slow_replay_limits_writes_until_its_end_unless_it_is_optional() {
    for is_optional in [false, true] {
        let (now, throttle) = (Instant::now(), WriteThrottle::new(ShardId(0), MIB / 2));
        let pass = Pass { since: LogIndex::ZERO, upto: LogIndex(100), bytes: 0 };
        throttle.begin_pass(now, id(2), pass, is_optional);
        let mut status = leader(200, true);
        status.peers[0].replaying = true;
        let start = now + FORGOTTEN_AFTER;
        throttle.tick(start, || status.clone());
        throttle.watch_replays(start, &status, |_| MIB);
        throttle.record_write(VOLUME, 0, 400 * MIB);
        throttle.watch_replays(start + 10 * SECOND, &status, |_| MIB);
        assert_eq!(limit(&throttle), (!is_optional).then_some(30 * MIB));
        assert_eq!(throttle.is_outpaced(id(2)), is_optional);
        throttle.watch_replays(start + 11 * SECOND, &leader(900, true), |_| 0);
        assert_eq!(limit(&throttle), None);
    }
}

// Goal: a replay has no rate limit while clients wait for it.
#[test]
fn a_stalled_voter_makes_the_majority_wait_for_a_replay() {
    let mut status = leader(200, true);
    status.membership = Membership::new([id(1), id(2), id(3)], []).unwrap();
    let voter = PeerStatus { learner: false, ..status.peers[0] };
    for stalled in [false, true] {
        let other = PeerStatus { replica: id(3), stalled, ..voter };
        status.peers = vec![PeerStatus { replaying: true, ..voter }, other];
        assert_eq!(crate::group::fetch::commits_without_replays(&status), !stalled);
    }
}
