use bytes::Bytes;
use nbd_model::{ChunkIndex, Membership, Term, VolumeId};
use nbd_store::{ChunkDigest, ManifestPage};

use super::passes::STAGNANT_PASSES_MAX;
use super::*;

const VOLUME: VolumeId = VolumeId(1);
const UPTO: EntryId = EntryId { index: LogIndex(100), term: Term(1) };
const SECOND: Duration = Duration::from_secs(1);
const MIB: u64 = 1 << 20;

/// The last entry that the receiver has flushed.
const FLUSHED: LogIndex = LogIndex(40);

fn snapshot(applied: u64) -> Box<ShardSnapshot> {
    Box::new(ShardSnapshot {
        applied: LogIndex(applied),
        applied_term: Term(1),
        membership: Membership::default(),
        body: Bytes::new(),
    })
}

fn got_snapshot(applied: u64, bytes: u64) -> ResyncStepResult {
    let (snapshot, flattened) = (snapshot(applied), Vec::new());
    ResyncStepResult::Snapshot { snapshot, bytes, flattened, checkpointed: FLUSHED }
}

fn key(chunk: u64) -> ChunkKey {
    (VOLUME, ChunkIndex(chunk))
}

fn stamps(chunks: &[u64]) -> Vec<ChunkVersion> {
    let stamp = |&chunk: &u64| ChunkVersion {
        volume: VOLUME,
        chunk: ChunkIndex(chunk),
        last_index: LogIndex(7),
        bytes: 65536,
    };
    chunks.iter().map(stamp).collect()
}

fn page(chunks: &[u64], next: Option<u64>) -> ResyncStepResult {
    ResyncStepResult::Page {
        chunks: stamps(chunks),
        present: Vec::new(),
        next: next.map(key),
        last_flatten: LogIndex::ZERO,
    }
}

/// All requested chunks arrived, except those in `gone`.
fn stored(gone: &[u64]) -> ResyncStepResult {
    ResyncStepResult::Stored { gone: gone.iter().copied().map(key).collect() }
}

/// With `stale`, the receiver has applied an entry since the pass began.
fn compared(differing: &[u64], stale: bool, next: Option<u64>) -> ResyncStepResult {
    let differing = differing.iter().copied().map(key).collect();
    let (gone, last_flatten, next) = (Vec::new(), LogIndex::ZERO, next.map(key));
    let applied = if stale { FLUSHED.next() } else { FLUSHED };
    ResyncStepResult::Compared { differing, gone, applied, last_flatten, next }
}

/// The last page of a comparison, from a source whose last flatten has this index.
fn compared_all(differences: ChunkDifferences, last_flatten: u64) -> ResyncStepResult {
    let (ChunkDifferences { differing, gone }, last_flatten) =
        (differences, LogIndex(last_flatten));
    ResyncStepResult::Compared { differing, gone, applied: FLUSHED, last_flatten, next: None }
}

/// A resync from index 40 that has received a snapshot at index 100.
fn after_snapshot() -> Resync {
    let mut resync = Resync::new(MIB);
    assert_eq!(resync.begin(), ResyncStep::Checkpoint);
    let next_step =
        resync.step(Duration::ZERO, ResyncStepResult::Checkpoint { applied: LogIndex(40) });
    assert_eq!(next_step, ResyncStep::Snapshot { since: LogIndex(40) });
    let next_step = resync.step(Duration::ZERO, got_snapshot(100, 0));
    assert_eq!(next_step, ResyncStep::Page { since: LogIndex(40), after: None });
    resync
}

/// A fetch step for the snapshot at index 100.
fn fetch(chunks: &[u64]) -> ResyncStep {
    ResyncStep::Fetch { chunks: stamps(chunks), upto: UPTO }
}

/// A key range in which the source has no chunks.
fn absent(after: Option<u64>, next: Option<u64>) -> SourceChunks {
    let (after, next) = (after.map(key), next.map(key));
    SourceChunks { upto: UPTO, after, next, present: Vec::new() }
}

/// Like `after_snapshot`, after processing a one-page manifest.
fn after_copy_pass() -> Resync {
    let mut resync = after_snapshot();
    let next_step = resync.step(SECOND, page(&[], None));
    assert!(matches!(next_step, ResyncStep::Remove(_)), "{next_step:?}");
    let next_step = resync.step(SECOND, ResyncStepResult::Removed);
    assert_eq!(next_step, ResyncStep::Compare { after: None, upto: LogIndex(100) });
    resync
}

#[test]
fn page_by_page_chunks_are_fetched_and_what_is_absent_is_removed() {
    let mut resync = after_snapshot();
    let next_step = resync.step(SECOND, page(&[1, 5], Some(9)));
    assert_eq!(next_step, fetch(&[1, 5]));
    let next_step = resync.step(SECOND, stored(&[]));
    assert_eq!(next_step, ResyncStep::Remove(absent(None, Some(9))));
    let next_step = resync.step(SECOND, ResyncStepResult::Removed);
    assert_eq!(next_step, ResyncStep::Page { since: LogIndex(40), after: Some(key(9)) });
    let next_step = resync.step(SECOND, page(&[], None));
    assert_eq!(next_step, ResyncStep::Remove(absent(Some(9), None)));
    let next_step = resync.step(SECOND, ResyncStepResult::Removed);
    assert_eq!(next_step, ResyncStep::Compare { after: None, upto: LogIndex(100) });
    let next_step = resync.step(SECOND, compared(&[], false, Some(2048)));
    assert_eq!(next_step, ResyncStep::Compare { after: Some(key(2048)), upto: LogIndex(100) });
    let next_step = resync.step(SECOND, compared(&[], false, None));
    assert_eq!(next_step, ResyncStep::Ready(snapshot(100)));
    assert!(!resync.is_notified());
    resync.step(SECOND, ResyncStepResult::Notified);
    assert!(resync.is_notified());
}

#[test]
fn a_large_page_is_fetched_in_parts() {
    let mut resync = after_snapshot();
    let all: Vec<u64> = (0..FETCH_CHUNKS_MAX as u64 + 10).collect();
    let ResyncStep::Fetch { chunks, .. } = resync.step(SECOND, page(&all, None)) else { panic!() };
    assert_eq!(chunks.len(), FETCH_CHUNKS_MAX);
    let next_step = resync.step(SECOND, stored(&[]));
    assert_eq!(next_step, fetch(&all[FETCH_CHUNKS_MAX..]));
}

#[test]
fn a_chunk_that_is_asked_for_and_does_not_arrive_is_removed() {
    let mut resync = after_snapshot();
    resync.step(SECOND, page(&[1, 5, 7], None));
    let discard = ResyncStep::Discard { chunks: vec![key(1), key(7)], upto: UPTO };
    assert_eq!(resync.step(SECOND, stored(&[1, 7])), discard);
    assert!(matches!(resync.step(SECOND, ResyncStepResult::Failed), ResyncStep::Pause(_)));
    assert_eq!(
        resync.step(SECOND, ResyncStepResult::Paused),
        discard,
        "the discard is retried first"
    );
    assert_eq!(
        resync.step(SECOND, ResyncStepResult::Removed),
        ResyncStep::Remove(absent(None, None))
    );
    let compare = ResyncStep::Compare { after: None, upto: LogIndex(100) };
    assert_eq!(resync.step(SECOND, ResyncStepResult::Removed), compare);

    // Missing chunks are also discarded during a refetch.
    resync.step(SECOND, compared(&[3], false, None));
    let discard = ResyncStep::Discard { chunks: vec![key(3)], upto: UPTO };
    assert_eq!(resync.step(SECOND, stored(&[3])), discard);
    assert_eq!(resync.step(SECOND, ResyncStepResult::Removed), compare);
    // A restart cancels the discard, because another source may have the chunks.
    resync.step(SECOND, compared(&[3], false, None));
    resync.step(SECOND, stored(&[3]));
    resync.start_over();
    assert_eq!(resync.begin(), ResyncStep::Checkpoint);
}

#[test]
fn a_failed_step_is_retried_with_backoff() {
    let mut resync = after_snapshot();
    let fetch = resync.step(SECOND, page(&[1, 5], Some(9)));
    let pauses = [PAUSE_MIN, 2 * PAUSE_MIN, 4 * PAUSE_MIN];
    for pause in pauses {
        assert_eq!(resync.step(SECOND, ResyncStepResult::Failed), ResyncStep::Pause(pause));
        assert_eq!(
            resync.step(SECOND, ResyncStepResult::Paused),
            fetch,
            "nothing fetched is asked for again"
        );
    }
    // The source may be another one by now, with another checkpoint.
    assert!(matches!(resync.step(SECOND, ResyncStepResult::Failed), ResyncStep::Pause(_)));
    assert_eq!(resync.step(SECOND, ResyncStepResult::Paused), ResyncStep::Checkpoint);
    // A success resets the backoff.
    resync.step(SECOND, ResyncStepResult::Checkpoint { applied: LogIndex(40) });
    assert_eq!(resync.step(SECOND, ResyncStepResult::Failed), ResyncStep::Pause(PAUSE_MIN));
}

#[test]
fn another_leader_is_asked_from_the_start() {
    let mut resync = after_snapshot();
    resync.step(SECOND, page(&[1, 5], Some(9)));
    resync.start_over();
    assert_eq!(resync.begin(), ResyncStep::Checkpoint);
    // A late result from the old source is ignored.
    assert_eq!(resync.step(SECOND, stored(&[])), ResyncStep::Checkpoint);
    let next_step = resync.step(SECOND, ResyncStepResult::Checkpoint { applied: LogIndex(40) });
    assert_eq!(next_step, ResyncStep::Snapshot { since: LogIndex(40) });
}

#[test]
fn mismatched_chunks_are_refetched_and_compared_again() {
    let mut resync = after_copy_pass();
    resync.step(SECOND, compared(&[3], false, Some(1024)));
    let next_step = resync.step(SECOND, compared(&[2000], false, None));
    assert_eq!(next_step, ResyncStep::Refetch { chunks: vec![key(3), key(2000)], upto: UPTO });
    let next_step = resync.step(SECOND, stored(&[]));
    assert_eq!(next_step, ResyncStep::Compare { after: None, upto: LogIndex(100) });
    assert_eq!(resync.step(SECOND, compared(&[], false, None)), ResyncStep::Ready(snapshot(100)));
}

#[test]
fn a_persistent_mismatch_restarts_the_resync() {
    let mut resync = after_copy_pass();
    for _ in 0..ROUNDS_MAX {
        let next_step = resync.step(SECOND, compared(&[3], false, None));
        assert_eq!(next_step, ResyncStep::Refetch { chunks: vec![key(3)], upto: UPTO });
        resync.step(SECOND, stored(&[]));
    }
    let next_step = resync.step(SECOND, compared(&[3], false, None));
    assert_eq!(next_step, ResyncStep::Snapshot { since: LogIndex::ZERO });
}

#[test]
fn entries_flushed_during_a_comparison_cause_another_pass() {
    let mut resync = after_copy_pass();
    assert_eq!(resync.step(SECOND, compared(&[3], true, None)), ResyncStep::Checkpoint);
    let next_step = resync.step(SECOND, ResyncStepResult::Checkpoint { applied: FLUSHED.next() });
    assert_eq!(next_step, ResyncStep::Snapshot { since: LogIndex(100) });
    let (snapshot, flattened, checkpointed) = (snapshot(120), Vec::new(), FLUSHED.next());
    let got = ResyncStepResult::Snapshot { snapshot, bytes: 0, flattened, checkpointed };
    let whole = ResyncStep::Page { since: LogIndex(100), after: None };
    assert_eq!(resync.step(SECOND, got), whole, "the flush may have recreated any chunk");
}

#[test]
fn a_long_pass_is_followed_by_one_over_what_changed_meanwhile() {
    let mut resync = after_snapshot();
    resync.step(60 * SECOND, page(&[], None));
    let next_step = resync.step(60 * SECOND, ResyncStepResult::Removed);
    assert_eq!(next_step, ResyncStep::Snapshot { since: LogIndex(100) });
    let next_step = resync.step(60 * SECOND, got_snapshot(900, 0));
    assert_eq!(next_step, ResyncStep::Changes { since: LogIndex(100), after: None });
    resync.step(61 * SECOND, page(&[], None));
    let next_step = resync.step(61 * SECOND, ResyncStepResult::Removed);
    assert_eq!(next_step, ResyncStep::Compare { after: None, upto: LogIndex(900) });
}

/// Runs passes of these sizes, each lasting `took`. Returns the number of passes before the
/// comparison starts.
fn passes(took: Duration, bytes: impl IntoIterator<Item = u64>) -> usize {
    let mut resync = Resync::new(MIB);
    resync.step(Duration::ZERO, ResyncStepResult::Checkpoint { applied: LogIndex::ZERO });
    let mut now = Duration::ZERO;
    for (pass, bytes) in bytes.into_iter().enumerate() {
        resync.step(now, got_snapshot(100 + pass as u64, bytes));
        now += took;
        resync.step(now, page(&[], None));
        match resync.step(now, ResyncStepResult::Removed) {
            ResyncStep::Compare { .. } => return pass + 1,
            next_step => {
                assert_eq!(next_step, ResyncStep::Snapshot { since: LogIndex(100 + pass as u64) })
            }
        }
    }
    panic!("the resync needs more passes than were given")
}

// Goal: the changes after the last pass fit in the source's log, at any copy speed.
#[test]
fn passes_continue_while_they_shrink() {
    let halves = (0..40).map(|pass| (1 << 30) >> pass);
    assert_eq!(passes(SECOND, halves), 11, "the eleventh covers 1 MiB");
}

#[test]
fn passes_that_do_not_shrink_are_limited() {
    let stagnant_passes = STAGNANT_PASSES_MAX as usize;
    assert_eq!(passes(SECOND, [1 << 30; 40]), 1 + stagnant_passes);
    // A smaller pass resets the count.
    let shrinks_once = [&[1 << 30; 4][..], &[1 << 29; 40]].concat();
    assert_eq!(passes(SECOND, shrinks_once), 5 + stagnant_passes);
    // Scanning all chunks may take longer than copying the changed ones.
    assert_eq!(passes(60 * SECOND, [0; 40]), 2);
}

#[test]
fn no_pass_follows_if_the_log_of_the_source_suffices() {
    let step_after = |result| {
        let mut resync = after_snapshot();
        resync.step(SECOND, page(&[], None));
        resync.step(60 * SECOND, result)
    };
    let upto = LogIndex(100);
    assert_eq!(step_after(ResyncStepResult::Removed), ResyncStep::Snapshot { since: upto });
    assert_eq!(
        step_after(ResyncStepResult::LogSuffices),
        ResyncStep::Compare { after: None, upto }
    );
}

// Bug: each chunk that the source trimmed between a pass and the comparison caused another pass.
// With steady trims, the resync never finished.
#[test]
fn a_resync_finishes_while_clients_trim() {
    let digest =
        |chunk| ChunkDigest { chunk: ChunkIndex(chunk), last_index: LogIndex(7), digest: 1 };
    let mut theirs: Vec<_> = (0..1000).map(digest).collect();
    let mut mine = theirs.clone();
    let mut resync = Resync::new(MIB);
    let mut next_step = resync.begin();
    for applied in 100..1000 {
        let result = match next_step {
            ResyncStep::Checkpoint => ResyncStepResult::Checkpoint { applied: LogIndex(40) },
            ResyncStep::Snapshot { .. } => got_snapshot(applied, 0),
            ResyncStep::Page { .. } | ResyncStep::Changes { .. } => page(&[], None),
            ResyncStep::Remove(_) => {
                mine.clone_from(&theirs);
                ResyncStepResult::Removed
            }
            ResyncStep::Refetch { chunks, .. } => ResyncStepResult::Stored { gone: chunks },
            ResyncStep::Discard { chunks, .. } => {
                mine.retain(|my| !chunks.contains(&(VOLUME, my.chunk)));
                ResyncStepResult::Removed
            }
            ResyncStep::Compare { upto, .. } => {
                // A checkpoint at the source has removed a trimmed chunk since the pass.
                theirs.pop();
                compared_all(compare_chunks(VOLUME, &theirs, &mine, upto), 0)
            }
            ResyncStep::Ready(_) => return assert_eq!(mine, theirs),
            other => panic!("unexpected step {other:?}"),
        };
        next_step = resync.step(SECOND, result);
    }
    panic!("the resync does not finish");
}

// Goal: the source has trimmed two chunks, and a snapshot still needs one of them. Discarding that
// one would lose the content over which the log takes the snapshot.
#[test]
fn a_trimmed_chunk_is_discarded_only_if_the_source_has_no_version() {
    let (mut resync, upto, gone) = (after_copy_pass(), UPTO, vec![key(1), key(2)]);
    let found = compared_all(ChunkDifferences { differing: vec![], gone: gone.clone() }, 0);
    assert_eq!(resync.step(SECOND, found), ResyncStep::Refetch { chunks: gone, upto });
    assert_eq!(
        resync.step(SECOND, stored(&[2])),
        ResyncStep::Discard { chunks: vec![key(2)], upto }
    );
    assert_eq!(resync.step(SECOND, ResyncStepResult::Removed), ResyncStep::Ready(snapshot(100)));
}

/// A page with one chunk of each branch, from a source whose last flatten has this index.
fn page_of(branches: &[u64], last_flatten: u64) -> ResyncStepResult {
    let stamp = |branch: &u64| ChunkVersion { volume: VolumeId(*branch), ..stamps(&[0])[0] };
    let (chunks, last_flatten) = (branches.iter().map(stamp).collect(), LogIndex(last_flatten));
    ResyncStepResult::Page { chunks, present: Vec::new(), next: None, last_flatten }
}

/// The branches of each fetch in a pass from index 40. The branches 3 and 7 are flattened.
fn fetched_branches(last_flatten: u64) -> Vec<Vec<u64>> {
    let (mut resync, mut fetched) = (Resync::new(MIB), Vec::new());
    resync.step(SECOND, ResyncStepResult::Checkpoint { applied: LogIndex(40) });
    let flattened = vec![VolumeId(7), VolumeId(3), VolumeId(7)];
    let mut got = ResyncStepResult::Snapshot {
        snapshot: snapshot(100),
        bytes: 0,
        flattened,
        checkpointed: FLUSHED,
    };
    loop {
        got = match resync.step(SECOND, got) {
            ResyncStep::Page { after, .. } | ResyncStep::Changes { after, .. } => {
                let mut branches = vec![1, 3, 7, 8];
                branches.retain(|branch| Some((VolumeId(*branch), ChunkIndex(0))) > after);
                page_of(&branches, last_flatten)
            }
            ResyncStep::Fetch { chunks, .. } => {
                fetched.push(chunks.iter().map(|chunk| chunk.volume.0).collect());
                stored(&[])
            }
            ResyncStep::Remove(_) => ResyncStepResult::Removed,
            _ => return fetched,
        };
    }
}

// Goal: the log may take over at any moment, and must then find each child before its parent.
#[test]
fn flattened_branches_are_copied_first_unless_the_receiver_has_all_flattens() {
    assert_eq!(fetched_branches(41), [vec![7], vec![3], vec![1, 3, 7, 8]]);
    assert_eq!(fetched_branches(40), [vec![1, 3, 7, 8]]);
}

#[test]
fn a_flatten_after_the_snapshot_needs_a_newer_one() {
    let again = |since| ResyncStep::Snapshot { since: LogIndex(since) };
    assert_eq!(after_snapshot().step(SECOND, page_of(&[1], 101)), again(40));

    let mut resync = after_snapshot();
    assert_eq!(resync.step(SECOND, page_of(&[1], 100)), fetch(&[0]));
    assert_eq!(resync.step(SECOND, ResyncStepResult::Outdated), again(40));

    let mut resync = after_copy_pass();
    resync.step(SECOND, compared(&[1], false, None));
    assert_eq!(resync.step(SECOND, ResyncStepResult::Outdated), again(100));

    let equal = |last_flatten| compared_all(ChunkDifferences::default(), last_flatten);
    assert_eq!(after_copy_pass().step(SECOND, equal(100)), ResyncStep::Ready(snapshot(100)));
    assert_eq!(after_copy_pass().step(SECOND, equal(101)), again(100));
}

/// Runs a pass whose first fetch finds no space. `flattened` is as in the source's snapshot.
fn fill_disk(resync: &mut Resync, flattened: &[VolumeId]) -> ResyncStep {
    let (snapshot, flattened) = (snapshot(100), flattened.to_vec());
    let got = ResyncStepResult::Snapshot { snapshot, bytes: 0, flattened, checkpointed: FLUSHED };
    resync.step(SECOND, got);
    let (chunks, present, last_flatten) = (stamps(&[1]), Vec::new(), LogIndex(50));
    let page = ResyncStepResult::Page { chunks, present, next: None, last_flatten };
    assert_eq!(resync.step(SECOND, page), fetch(&[1]));
    resync.step(SECOND, ResyncStepResult::NoSpace)
}

fn awaiting_snapshot() -> Resync {
    let mut resync = Resync::new(MIB);
    resync.step(SECOND, ResyncStepResult::Checkpoint { applied: FLUSHED });
    resync
}

#[test]
fn a_full_disk_frees_the_whole_manifest_before_the_pass_starts_again() {
    let mut resync = awaiting_snapshot();
    let prune = ResyncStep::Prune { snapshot: snapshot(100), first: None };
    assert_eq!(fill_disk(&mut resync, &[]), prune);
    let trimmed = |after| ResyncStep::Page { since: ManifestPage::ONLY_TRIMMED, after };
    for (result, next_step) in [
        (ResyncStepResult::Removed, trimmed(None)),
        (page(&[3], Some(9)), ResyncStep::Remove(absent(None, Some(9)))),
        (ResyncStepResult::Removed, fetch(&[3])),
        (ResyncStepResult::NoSpace, trimmed(Some(key(9)))),
        (page(&[], None), ResyncStep::Remove(absent(Some(9), None))),
        (ResyncStepResult::Removed, ResyncStep::Snapshot { since: FLUSHED }),
    ] {
        assert_eq!((resync.step(SECOND, result), resync.obstacle()), (next_step, None));
    }
    assert_eq!(fill_disk(&mut resync, &[]), ResyncStep::Pause(PAUSE_MAX));
    assert_eq!(resync.step(SECOND, ResyncStepResult::Paused), prune);
    resync.step(SECOND, ResyncStepResult::NoSpace);
    resync.step(SECOND, got_snapshot(100, 0));
    resync.step(SECOND, page(&[1], None));
    assert_eq!(resync.obstacle(), Some(SpaceObstacle::DiskFull));
    resync.step(SECOND, stored(&[]));
    assert_eq!(resync.obstacle(), None);
}

#[test]
fn a_full_disk_spares_the_possible_parents_of_a_flattened_branch() {
    let mut resync = awaiting_snapshot();
    let mut obstacles = Vec::new();
    for _ in 0..3 {
        let mut next_step = fill_disk(&mut resync, &[VOLUME]);
        if let ResyncStep::Pause(_) = next_step {
            next_step = resync.step(SECOND, ResyncStepResult::Paused);
        }
        assert_eq!(next_step, ResyncStep::Prune { snapshot: snapshot(100), first: Some(VOLUME) });
        let (since, after) = (ManifestPage::ONLY_TRIMMED, Some(flattens::start_of(VOLUME)));
        let next_step = resync.step(SECOND, ResyncStepResult::Removed);
        assert_eq!(next_step, ResyncStep::Page { since, after });
        // A later flatten may have other parents, so its page removes nothing.
        let (chunks, present, last_flatten) = (Vec::new(), Vec::new(), LogIndex(101));
        let page = ResyncStepResult::Page { chunks, present, next: None, last_flatten };
        assert_eq!(resync.step(SECOND, page), ResyncStep::Snapshot { since: FLUSHED });
        obstacles.push(resync.obstacle());
    }
    let expected = [None, Some(SpaceObstacle::DiskFull), Some(SpaceObstacle::FormerParents)];
    assert_eq!(obstacles, expected);
}

#[test]
fn parents_are_not_the_obstacle_if_no_removal_has_space() {
    let mut resync = awaiting_snapshot();
    for _ in 0..5 {
        if let ResyncStep::Pause(_) = fill_disk(&mut resync, &[VOLUME]) {
            resync.step(SECOND, ResyncStepResult::Paused);
        }
        resync.step(SECOND, ResyncStepResult::NoSpace);
        assert_ne!(resync.obstacle(), Some(SpaceObstacle::FormerParents));
    }
    assert_eq!(resync.obstacle(), Some(SpaceObstacle::DiskFull));
    // The chunk that did not fit is gone.
    resync.step(SECOND, got_snapshot(100, 0));
    resync.step(SECOND, page(&[2], None));
    resync.step(SECOND, stored(&[]));
    assert_eq!(resync.obstacle(), None);
}

// Bug: an outage of one second made a resync of days list and compare all chunks again.
#[test]
fn a_long_resync_keeps_its_place_through_a_short_outage() {
    let (mut resync, day) = (after_snapshot(), 86_400 * SECOND);
    let fetch = resync.step(day, page(&[1, 5], Some(9)));
    let mut after_failure = |now| {
        resync.step(now, ResyncStepResult::Failed);
        resync.step(now, ResyncStepResult::Paused)
    };
    for seconds in 0..60 {
        assert_eq!(after_failure(day + seconds * SECOND), fetch);
    }
    let late = Vec::from_iter((0..FAILURES_MAX).map(|_| after_failure(day + PATIENCE_MAX)));
    assert_eq!(late.last(), Some(&ResyncStep::Checkpoint), "the snapshot may be outdated");
}
