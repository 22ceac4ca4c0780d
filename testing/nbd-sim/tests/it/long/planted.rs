//! Proves that the checkers work: the simulation must detect each planted fault within 1,000 seeds.

use std::sync::OnceLock;

use nbd_planted::Fault;
use nbd_sim::profile::{Profile, SnapshotProfile};
use nbd_sim::run::{planted_faults, run};
use nbd_sim::seeds;

/// Defines one test for each fault, so that the shares of the long tier can divide them.
macro_rules! cases {
    ($(snapshots: $snapshots:literal { $($name:ident: $profile:literal, $seed:literal;)* })*) => {
        const TESTED: &[&str] = &[$($(stringify!($name),)*)*];

        mod every_planted_fault_is_detected {$($(
            #[test]
            fn $name() {
                super::check(&super::plant_of(stringify!($name)), $profile, $seed, $snapshots);
            }
        )*)*}
    };
}

// Each planted fault, the profile that is most likely to detect it, and a seed that does.
//
// A change of the product or the simulation can make a seed pass. The test then searches the next
// seeds, and prints the one that fails. Enter that seed here, to keep the test quick.
cases! {
    // Without snapshots, changes of that workload do not move these seeds.
    snapshots: false {
        ack_before_persist: "elections", 7;
        batch_before_payload: "direct", 2;
        change_reported_early: "successors", 514;
        checkpoint_while_installing: "transfers", 2;
        copied_chunk_deleted: "trims", 263;
        copying_voter_counted: "removals", 6;
        damaged_entry_needed: "damages", 3;
        data_not_synced: "direct", 1;
        deleted_chunks_kept: "volumes", 1;
        direct_in_place: "direct", 1;
        direct_when_full: "direct", 1;
        earlier_leader_unanswered: "returns", 5;
        epoch_at_admission_only: "sessions", 4;
        fence_spares_queue: "hosts", 1;
        fenced_reads_on: "followers", 2;
        follower_behind: "followers", 1;
        foreign_lease_ignored: "modes", 3;
        front_end_decides: "writers", 1;
        hung_leader_stays: "hangs", 1;
        incoming_ends_source: "hosts", 1;
        install_waits_for_idle_log: "busy", 1;
        late_take_over: "hosts", 1;
        late_votes_ignored: "sick", 1;
        lease_not_checked_after_read: "pauses", 10;
        lease_overlong: "leases", 2;
        log_freed_before_sync: "log", 5;
        log_not_kept_for_resync: "steady", 1;
        log_queue_unbounded: "queues", 303;
        log_slot_overwritten: "direct", 13;
        lost_block_stops_resync: "losses", 7;
        misread_log_cut: "misreads", 4;
        no_result_window: "sessions", 3;
        no_wait_after_restart: "corner", 26;
        old_writer_accepted: "writers", 1;
        overtaken_transfer_taken: "transfers", 8;
        pace_ignores_fill: "direct", 13;
        partial_block_in_place: "checkpoints", 2;
        partial_read_restarted: "sessions", 6;
        payload_unverified: "payloads", 1;
        persisted_without_payload: "elections", 1;
        read_beside_write: "followers", 10;
        references_forgotten: "direct", 2;
        replay_reordered: "sessions", 3;
        replay_without_resume: "sessions", 3;
        resync_serves: "followers", 27;
        shrunk_bytes_kept: "volumes", 1;
        slot_reused_early: "checkpoints", 1;
        source_resumes: "hosts", 1;
        stale_reply_forwarded: "sessions", 26;
        takes_any_writer: "hosts", 1;
        vanished_chunk_kept: "holes", 14;
        vote_before_persist: "elections", 48;
        vote_inside_lease: "cut", 3;
        waiting_has_lease: "hosts", 1;
        waiting_writes: "hosts", 1;
    }
    // The faults of snapshots and format levels.
    snapshots: true {
        deleted_volume_usable: "snapshots", 2;
        direct_unprepared: "direct", 1;
        earlier_source_ignored: "sources", 53;
        early_check: "groups", 11;
        early_reclaim: "histories", 11;
        end_in_checkpoint: "snapshots", 1;
        end_not_stored: "snapshots", 3;
        ended_chunks_kept: "snapshots", 1;
        ended_chunks_sent: "histories", 99;
        flatten_unnoticed: "flattens", 82;
        hold_trusted: "groups", 1;
        late_purge_deletes: "snapshots", 5;
        late_take_counts: "groups", 4;
        layer_left_open: "snapshots", 1;
        never_reclaimed: "snapshots", 1;
        overlay_changes_missed: "snapshots", 3;
        overwrite_first: "snapshots", 5;
        parent_freed: "snapshots", 5;
        partial_history: "histories", 3;
        pending_visible: "groups", 1;
        reverse_walk: "flattens", 13;
        shared_freed: "snapshots", 4;
        stale_change_map: "histories", 3;
        timeout_discards: "groups", 1;
    }
}

/// At least one of this many seeds must fail.
const SEEDS: u64 = 1000;

#[test]
fn every_planted_fault_has_a_case() {
    let mut covered: Vec<_> = TESTED.iter().map(|test| plant_of(test)).collect();
    covered.sort_unstable();
    let mut all: Vec<_> = planted_faults().map(|(name, _)| name).collect();
    all.sort_unstable();
    assert_eq!(covered, all);
}

fn plant_of(test: &str) -> String {
    test.replace('_', "-")
}

/// Checks that a seed from `first` on fails with the fault `name`, and passes without it.
fn check(name: &str, profile: &str, first: u64, takes_snapshots: bool) {
    let (_, plant) = planted_faults().find(|(of, _)| *of == name).expect("the fault exists");
    let draw = |seed| {
        let drawn = Profile::named(profile, seed).expect("the profile exists");
        let large_writes_ppm = if profile == "direct" { drawn.large_writes_ppm } else { 0 };
        let renames = matches!(plant, Fault::DeletedVolumeUsable | Fault::LatePurgeDeletes);
        let step_rows = name.starts_with("end").then_some(1);
        let snapshots = drawn.snapshots.filter(|_| takes_snapshots);
        let snapshots = snapshots.map(|drawn| SnapshotProfile { renames, step_rows, ..drawn });
        Profile { large_writes_ppm, snapshots, ..drawn }
    };
    let Some((seed, failure)) = first_failure(plant, first, draw) else {
        panic!("{name}: not detected in {SEEDS} seeds of {profile}");
    };
    let what = failure.lines().next().unwrap_or_default();
    println!("{name}: seed {seed} of {profile} fails {what}");
    if let Some(failure) = run(seed, draw(seed), None, false).failure {
        panic!("{name}: seed {seed} of {profile} fails without it: {failure}");
    }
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
