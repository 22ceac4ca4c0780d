//! Proves that the checkers work: the simulation must detect each planted fault within 1,000 seeds.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use nbd_sim::plant::Plant;
use nbd_sim::profile::Profile;
use nbd_sim::run::run;

/// Each planted fault, with the profile that is most likely to detect it.
const CASES: [(&str, &str); 25] = [
    ("ack-before-persist", "elections"),
    ("change-reported-early", "successors"),
    ("checkpoint-while-installing", "transfers"),
    ("damaged-entry-needed", "damages"),
    ("deleted-chunks-kept", "volumes"),
    ("epoch-at-admission-only", "sessions"),
    ("foreign-lease-ignored", "modes"),
    ("hung-leader-stays", "hangs"),
    ("lease-not-checked-after-read", "pauses"),
    ("lease-overlong", "leases"),
    ("log-freed-before-sync", "log"),
    ("misread-log-cut", "misreads"),
    ("no-result-window", "sessions"),
    ("no-wait-after-restart", "corner"),
    ("overtaken-transfer-taken", "transfers"),
    ("partial-block-in-place", "checkpoints"),
    ("partial-read-restarted", "sessions"),
    ("persisted-without-payload", "elections"),
    ("replay-reordered", "sessions"),
    ("replay-without-resume", "sessions"),
    ("shrunk-bytes-kept", "volumes"),
    ("slot-reused-early", "checkpoints"),
    ("stale-reply-forwarded", "sessions"),
    ("vote-before-persist", "elections"),
    ("vote-inside-lease", "cut"),
];
/// At least one of this many seeds must fail.
const SEEDS: u64 = 1000;

#[test]
fn every_planted_fault_has_a_case() {
    let mut covered: Vec<_> = CASES.iter().map(|(name, _)| *name).collect();
    covered.sort_unstable();
    let mut all: Vec<_> = Plant::all().map(|(name, _)| name).collect();
    all.sort_unstable();
    assert_eq!(covered, all);
}

#[test]
fn every_planted_fault_is_detected() {
    // A planted fault may trigger an assertion in the product. Do not print these panics.
    std::panic::set_hook(Box::new(|_| ()));
    let mut missed = Vec::new();
    for (name, profile) in CASES {
        let (_, plant) = Plant::all().find(|(of, _)| *of == name).expect("the fault exists");
        let draw = |seed| Profile::named(profile, seed).expect("the profile exists");
        let Some((seed, failure)) = first_failure(plant, draw) else {
            missed.push(format!("{name}: not detected in {SEEDS} seeds of {profile}"));
            continue;
        };
        let what = failure.lines().next().unwrap_or_default();
        println!("{name}: seed {seed} of {profile} fails {what}");
        // The same seed must pass without the planted fault.
        if let Some(failure) = run(seed, draw(seed), Plant::Nothing, false).failure {
            missed.push(format!("{name}: seed {seed} of {profile} fails without it: {failure}"));
        }
    }
    _ = std::panic::take_hook();
    assert!(missed.is_empty(), "{missed:#?}");
}

/// Finds one of the first [`SEEDS`] seeds that fails with the planted fault.
fn first_failure(plant: Plant, draw: impl Fn(u64) -> Profile + Sync) -> Option<(u64, String)> {
    let (next, found) = (AtomicU64::new(1), std::sync::Mutex::new(None));
    thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    let done = found.lock().map_or(true, |found| found.is_some());
                    if seed > SEEDS || done {
                        return;
                    }
                    let outcome = run(seed, draw(seed), plant, false);
                    if let Some(failure) = outcome.failure
                        && let Ok(mut found) = found.lock()
                    {
                        found.get_or_insert((seed, failure.to_string()));
                    }
                }
            });
        }
    });
    found.into_inner().unwrap_or_default()
}
