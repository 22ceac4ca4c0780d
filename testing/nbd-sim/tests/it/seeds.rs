//! Checks that all guarantees hold for fixed and new seeds, and that runs are deterministic.

use std::ops::Range;

use nbd_sim::failure::FailureKind;
use nbd_sim::profile::Profile;
use nbd_sim::run::run;
use nbd_sim::seeds;

/// As many as a few seconds allow; `cargo xtask sim --seeds N` runs more.
const SEEDS: u64 = 150;
/// Number of seeds for each named profile.
const SEEDS_OF_PROFILE: u64 = 6;

#[test]
fn the_same_seed_gives_the_same_trace() {
    for seed in [1, 7, 42] {
        let once = run(seed, Profile::draw(seed), None, false);
        let again = run(seed, Profile::draw(seed), None, false);
        assert!(once.operations > 0 && once.events > 0, "seed {seed}: nothing happened");
        assert_eq!(once.trace_hash, again.trace_hash, "seed {seed}");
        assert_eq!(once.events, again.events, "seed {seed}");
    }
}

#[test]
fn a_node_that_fails_on_a_full_disk_does_not_block_the_run() {
    let seed = 78_203_373;
    assert!(run(seed, Profile::draw(seed), None, false).failure.is_none());
}

#[test]
fn different_seeds_give_different_traces() {
    let traces = [1, 2].map(|seed| run(seed, Profile::draw(seed), None, false).trace_hash);
    assert_ne!(traces[0], traces[1]);
}

#[test]
fn the_trace_names_events_and_nodes() {
    let profile = Profile::named("calm", 1).expect("the profile exists");
    let traced = run(1, profile.clone(), None, true);
    for text in ["NodeStarted { node: 0,", "Tick { node: 1 }", "role: Leader"] {
        assert!(traced.lines.iter().any(|line| line.contains(text)), "no line has {text:?}");
    }
    assert_eq!(traced.trace_hash, run(1, profile, None, false).trace_hash);
}

// Goal: a run could pass because the user's commands never reach the log, or nobody checks them.
#[test]
fn a_run_uses_snapshots_and_clones() {
    let profile = Profile::named("snapshots", 2).expect("the profile exists");
    let counts = run(2, Profile { large_writes_ppm: 0, ..profile }, None, false).counts;
    for what in [
        "snapshots taken",
        "snapshots deleted",
        "reads of snapshots answered",
        "clones created",
        "rollbacks",
        "steps of flattens",
        "replicas checked after a restart",
        "final deletions",
    ] {
        assert!(counts.contains_key(what), "no {what} in {counts:#?}");
    }
}

#[test]
fn runs_read_from_followers() {
    let mut missing =
        vec!["under a lease", "behind a barrier", "of snapshots", "passed to the leader"];
    let has_all = (1..=40).any(|seed| {
        let profile = Profile::named("followers", seed).expect("the profile exists");
        let report = run(seed, profile, None, false);
        assert_eq!(report.failure, None, "seed {seed}");
        missing.retain(|how| !report.counts.contains_key(format!("local reads {how}").as_str()));
        missing.is_empty()
    });
    assert!(has_all, "no local reads {missing:?}");
}

#[test]
fn a_run_migrates_a_virtual_machine() {
    let report = run(1, Profile::named("hosts", 1).expect("the profile exists"), None, false);
    assert_eq!(report.failure, None);
    for what in ["take-overs", "fences of one writer", "mutations of waiting writers rejected"] {
        assert!(report.counts.contains_key(what), "no {what} in {:#?}", report.counts);
    }
}

#[test]
fn a_run_takes_groups_and_settles_abandoned_cuts() {
    let report = run(1, Profile::named("groups", 1).expect("the profile exists"), None, false);
    assert_eq!(report.failure, None);
    for what in ["groups taken", "callers killed", "overdue snapshots discarded"] {
        assert!(report.counts.contains_key(what), "no {what} in {:#?}", report.counts);
    }
}

#[test]
fn a_run_elects_leaders_beside_sick_parts() {
    let report = run(1, Profile::named("sick", 1).expect("the profile exists"), None, false);
    assert_eq!(report.failure, None);
    assert!(report.counts.contains_key("elections beside sick parts"), "{:#?}", report.counts);
}

#[test]
fn a_run_replays_backlogs() {
    let profile = Profile::named("backlogs", 1).expect("the profile exists");
    let report = run(1, profile.without_steps(), None, false);
    assert_eq!(report.failure, None);
    assert!(report.counts.contains_key("batches read from backlogs"), "{:#?}", report.counts);
}

#[test]
fn a_run_has_writes_of_the_largest_size() {
    let profile = Profile::named("megabytes", 3).expect("the profile exists");
    let counts = run(3, profile, None, false).counts;
    assert!(counts.contains_key("writes of 1 MiB"), "{counts:#?}");
}

// Goal: the profile `migrations` passes because of its read mode, and not because its pauses are
// harmless.
#[test]
fn a_stopped_clock_makes_leased_reads_of_shared_writers_stale() {
    let is_stale = |seed| {
        let profile = Profile::named("migrations", seed).expect("the profile exists");
        let profile = Profile { shares_lease: true, single_writers: false, ..profile };
        let failure = run(seed, profile.without_snapshots(), None, false).failure;
        failure.is_some_and(|failure| matches!(failure.kind, FailureKind::NotLinearizable(_)))
    };
    assert!((1..=20).any(is_stale));
}

// Goal: a voter that is removed just after the start does not join again under its removed id.
#[test]
fn an_early_removal_is_final() {
    let seed = 20_261_227_103_432;
    let outcome = run(seed, Profile::draw(seed).without_snapshots(), None, false);
    assert!(outcome.failure.is_none(), "{:?}", outcome.failure);
}

// Bug: the linearizability checker gave up on one sector of this run.
#[test]
fn a_run_with_many_concurrent_requests_is_decided() {
    let seed = 3_284_023_561;
    let profile = Profile { large_writes_ppm: 0, ..Profile::draw(seed).without_steps() };
    let outcome = run(seed, profile, None, false);
    assert!(outcome.failure.is_none(), "{:?}", outcome.failure);
}

// Bug: the simulation had no write throttle, so large writes outran the resync of this run.
#[test]
fn a_stagnant_resync_ends_once_writes_are_throttled() {
    let seed = 73_019_289_225;
    let outcome = run(seed, Profile::draw(seed).without_steps(), None, false);
    assert!(outcome.failure.is_none(), "{:?}", outcome.failure);
}

// Bug: the simulated trims claimed to free hundreds of GiB in each second, without end. A follower
// with a busy disk takes less, so it never caught up.
#[test]
fn a_follower_with_a_busy_disk_catches_up_after_a_burst_of_large_trims() {
    let seed = 12_988_052_835;
    let outcome = run(seed, Profile::draw(seed), None, false);
    assert!(outcome.failure.is_none(), "{:?}", outcome.failure);
}

// Bug: the follower waited for a snapshot as new as that of the lost leader. The new leader could
// not commit that far without the follower.
#[test]
fn a_resync_outlasts_the_only_replica_that_knew_the_commit_index() {
    let seed = 2_081_027_263;
    let outcome = run(seed, Profile::draw(seed).without_steps(), None, false);
    assert!(outcome.failure.is_none(), "{:?}", outcome.failure);
}

/// Runs `seeds` on two threads. A failure prints the command that replays it.
fn all_clean(seeds: Range<u64>, draw: impl Fn(u64) -> Profile + Sync, options: &str) {
    seeds::for_each(seeds, 2, |seed| {
        let outcome = run(seed, draw(seed), None, false);
        if let Some(failure) = outcome.failure {
            panic!(
                "seed {seed} fails {failure}\n\
                             replay: cargo xtask sim --seed {seed}{options} --trace"
            );
        }
    });
}

mod long {
    use super::*;

    #[test]
    fn random_profiles_pass() {
        all_clean(1..SEEDS + 1, Profile::draw, "");
    }

    #[test]
    fn named_profiles_pass() {
        for name in Profile::NAMES {
            let draw = |seed| Profile::named(name, seed).expect("the profile exists");
            all_clean(1..SEEDS_OF_PROFILE + 1, draw, &format!(" --profile {name}"));
        }
    }

    mod every_run {
        use super::*;

        const NEW_SEEDS: u64 = 200;

        #[test]
        fn new_seeds_pass() {
            let first = nbd_testkit::first_new_seed();
            all_clean(first..first + NEW_SEEDS, Profile::draw, "");
            // No random profile has a queue of writers, takes groups, or reads in many resyncs.
            for name in ["hosts", "groups", "followers"] {
                let draw = |seed| Profile::named(name, seed).expect("the profile exists");
                all_clean(first..first + SEEDS_OF_PROFILE, draw, &format!(" --profile {name}"));
            }
        }
    }
}

// Bug: the checker took a session for ended, although a delayed claim had opened it again.
#[test]
fn a_session_that_is_open_again_may_have_a_lease() {
    let seed = 89_030_002_046;
    let outcome = run(seed, Profile::draw(seed), None, false);
    assert!(outcome.failure.is_none(), "{:?}", outcome.failure);
}
