//! Proves that the checkers work: the simulation must detect each planted fault within 1,000 seeds.

use std::sync::OnceLock;

use nbd_planted::{Fault, is_planted};
use nbd_sim::profile::{Profile, SnapshotProfile};
use nbd_sim::run::{planted_faults, run};
use nbd_sim::seeds;

/// Each planted fault, the profile that is most likely to detect it, and a seed that does.
///
/// A change of the product or the simulation can make a seed pass. The test then searches the next
/// seeds, and prints the one that fails. Enter that seed here, to keep the test quick.
const CASES: [(&str, &str, u64); 43] = [
    ("ack-before-persist", "elections", 7),
    ("batch-before-payload", "direct", 2),
    ("change-reported-early", "successors", 514),
    ("checkpoint-while-installing", "transfers", 2),
    ("copied-chunk-deleted", "trims", 263),
    ("copying-voter-counted", "removals", 6),
    ("damaged-entry-needed", "damages", 3),
    ("data-not-synced", "direct", 1),
    ("deleted-chunks-kept", "volumes", 1),
    ("direct-in-place", "direct", 1),
    ("direct-when-full", "direct", 1),
    ("earlier-leader-unanswered", "returns", 5),
    ("epoch-at-admission-only", "sessions", 4),
    ("foreign-lease-ignored", "modes", 3),
    ("front-end-decides", "writers", 1),
    ("hung-leader-stays", "hangs", 1),
    ("install-waits-for-idle-log", "busy", 1),
    ("lease-not-checked-after-read", "pauses", 10),
    ("lease-overlong", "leases", 2),
    ("log-freed-before-sync", "log", 5),
    ("log-not-kept-for-resync", "steady", 1),
    ("log-queue-unbounded", "queues", 7),
    ("log-slot-overwritten", "direct", 13),
    ("lost-block-stops-resync", "losses", 7),
    ("misread-log-cut", "misreads", 4),
    ("no-result-window", "sessions", 3),
    ("no-wait-after-restart", "corner", 26),
    ("old-writer-accepted", "writers", 1),
    ("overtaken-transfer-taken", "transfers", 8),
    ("pace-ignores-fill", "direct", 13),
    ("partial-block-in-place", "checkpoints", 2),
    ("partial-read-restarted", "sessions", 6),
    ("payload-unverified", "payloads", 1),
    ("persisted-without-payload", "elections", 1),
    ("references-forgotten", "direct", 2),
    ("replay-reordered", "sessions", 3),
    ("replay-without-resume", "sessions", 3),
    ("shrunk-bytes-kept", "volumes", 1),
    ("slot-reused-early", "checkpoints", 1),
    ("stale-reply-forwarded", "sessions", 26),
    ("vanished-chunk-kept", "holes", 14),
    ("vote-before-persist", "elections", 48),
    ("vote-inside-lease", "cut", 3),
];

/// Like [`CASES`], for the faults of snapshots and format levels. The other cases take no
/// snapshots, so that changes of this workload do not move their seeds.
const SNAPSHOT_CASES: [(&str, &str, u64); 14] = [
    ("deleted-volume-usable", "snapshots", 2),
    ("direct-unprepared", "direct", 1),
    ("earlier-source-ignored", "sources", 53),
    ("early-reclaim", "histories", 11),
    ("flatten-unnoticed", "flattens", 82),
    ("late-purge-deletes", "snapshots", 5),
    ("layer-left-open", "snapshots", 1),
    ("never-reclaimed", "snapshots", 1),
    ("overlay-changes-missed", "snapshots", 3),
    ("overwrite-first", "snapshots", 5),
    ("parent-freed", "snapshots", 5),
    ("partial-history", "histories", 3),
    ("reverse-walk", "flattens", 13),
    ("shared-freed", "snapshots", 4),
];

/// At least one of this many seeds must fail.
const SEEDS: u64 = 1000;

#[test]
fn every_planted_fault_has_a_case() {
    let mut covered: Vec<_> = CASES.iter().chain(&SNAPSHOT_CASES).map(|(name, ..)| *name).collect();
    covered.sort_unstable();
    let mut all: Vec<_> = planted_faults().map(|(name, _)| name).collect();
    all.sort_unstable();
    assert_eq!(covered, all);
}

#[test]
fn every_planted_fault_is_detected() {
    // A planted fault may trigger an assertion in the product. Do not print these panics.
    // Other tests share the hook, so it must still print theirs.
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if !planted_faults().any(|(_, fault)| is_planted(fault)) {
            print(panic);
        }
    }));
    let mut missed = Vec::new();
    for (name, profile, first) in CASES.into_iter().chain(SNAPSHOT_CASES) {
        let (_, plant) = planted_faults().find(|(of, _)| *of == name).expect("the fault exists");
        let takes_snapshots = SNAPSHOT_CASES.iter().any(|(of, ..)| *of == name);
        let draw = |seed| {
            let drawn = Profile::named(profile, seed).expect("the profile exists");
            let large_writes_ppm = if profile == "direct" { drawn.large_writes_ppm } else { 0 };
            let renames = matches!(plant, Fault::DeletedVolumeUsable | Fault::LatePurgeDeletes);
            let snapshots = drawn.snapshots.filter(|_| takes_snapshots);
            let snapshots = snapshots.map(|drawn| SnapshotProfile { renames, ..drawn });
            Profile { large_writes_ppm, snapshots, ..drawn }
        };
        let Some((seed, failure)) = first_failure(plant, first, draw) else {
            missed.push(format!("{name}: not detected in {SEEDS} seeds of {profile}"));
            continue;
        };
        let what = failure.lines().next().unwrap_or_default();
        println!("{name}: seed {seed} of {profile} fails {what}");
        // The same seed must pass without the planted fault.
        if let Some(failure) = run(seed, draw(seed), None, false).failure {
            missed.push(format!("{name}: seed {seed} of {profile} fails without it: {failure}"));
        }
    }
    _ = std::panic::take_hook();
    assert!(missed.is_empty(), "{missed:#?}");
}

/// Finds a seed that fails with the planted fault, among [`SEEDS`] seeds from `first`.
fn first_failure(
    plant: Fault,
    first: u64,
    draw: impl Fn(u64) -> Profile + Sync,
) -> Option<(u64, String)> {
    let attempt =
        |seed| Some((seed, run(seed, draw(seed), Some(plant), false).failure?.to_string()));
    attempt(first).or_else(|| {
        let found = OnceLock::new();
        seeds::for_each(first + 1..first + SEEDS, 2, |seed| {
            if found.get().is_none()
                && let Some(failure) = attempt(seed)
            {
                found.get_or_init(|| failure);
            }
        });
        found.into_inner()
    })
}
