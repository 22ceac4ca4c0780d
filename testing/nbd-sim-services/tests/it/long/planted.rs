//! Proves that the checks work: the simulation must detect each defect of an earlier version.

use std::process::Command;

use nbd_planted::Fault;

/// A profile, and one of its faults.
type World = (&'static str, &'static str);

/// A planted fault, the world that exposes it, and a part of the failure that users would see.
struct Case {
    plant: String,
    world: World,
    /// A seed that is known to fail. A change of the services can make it pass, so the search
    /// continues with the following seeds.
    first_seed: u64,
    symptom: &'static str,
}

/// Defines one test for each fault, so that the shares of the long tier can divide them.
macro_rules! cases {
    ($($name:ident: $world:expr, $first_seed:literal, $symptom:literal;)*) => {
        const TESTED: &[&str] = &[$(stringify!($name)),*];

        mod every_planted_fault_is_detected {$(
            #[test]
            fn $name() {
                let plant = super::plant_of(stringify!($name));
                super::Case { plant, world: $world, first_seed: $first_seed, symptom: $symptom }
                    .check();
            }
        )*}
    };
}

cases! {
    abandoned_relay_delivers: ("outage", "cut-off-balancer"), 1, "not linearizable";
    attach_timeout_fixed: ("incident", "slow-election"), 5, "slow disks must serve";
    attaches_after_fence: ("incident", "lost-forwarder-link"), 1, "continues after a fence";
    bad_sector_is_fatal: ("damage", "bad-sector"), 29, "input/output error";
    copies_forgotten: ("life", "old-majority"), 1, "health says ok, but";
    dead_learners_kept: ("incident", "many-new-disks"), 1, "must join with its new disk";
    delete_by_map: ("incident", "unconfirmed-removal"), 1, "without a confirmed removal";
    disconnects_old_connection: ("incident", "lost-forwarder-link"), 1, "has lost its volume";
    divergence_unnoticed: ("incident", "forked-history"), 1, "must be named";
    exit_without_turn: ("incident", "two-isolated-nodes"), 1, "exited together";
    failover_waits_for_resolver: ("outage", "lost-resolver"), 8, "has a healthy majority";
    family_split: ("incident", "repeated-write"), 1, "separated from its family";
    fenced_reads_on: ("incident", "local-reads"), 1, "still reads";
    few_blocks_repaired: ("damage", "damaged-range"), 10, "input/output error";
    first_address_only: ("outage", "lost-resolver"), 6, "the work did not end";
    flush_takes_over: ("migration", "reset"), 1, "without a cause";
    follower_behind: ("incident", "local-reads"), 1, "not linearizable";
    format_early: ("upgrade", "downgrade"), 1, "locked out before";
    founders_form_again: ("incident", "removed-founders"), 1, "formed shard 0 again";
    half_reply: ("incident", "lost-forwarder-link"), 1, "broken reply";
    held_volume_deleted: ("incident", "second-instance"), 1, "was deleted";
    hold_stays: ("groups", "reset"), 1, "a hold must end";
    hung_disk_kept: ("life", "dying-disk"), 1, "must heal";
    install_ignores_stop: ("incident", "full-disk-in-resync"), 19, "after SIGTERM";
    last_copy_deleted: ("life", "lost-shard"), 6, "the last copy";
    late_address_is_fatal: ("incident", "late-network"), 1, "cannot listen";
    left_client_unnoticed: ("outage", "cut-off-balancer"), 40, "not linearizable";
    limit_starves: ("incident", "limited-volume"), 1, "must not delay another volume";
    links_unpadded: ("outage", "black-hole"), 1, "has a healthy majority";
    lost_successor_ignored: ("incident", "lost-successor"), 1, "disconnected client";
    map_on_io_path: ("incident", "lost-first-shard"), 1, "must serve without shard 0";
    missing_chunk_unrepaired: ("incident", "lost-chunk"), 1, "replicas differ";
    new_address_ignored: ("incident", "moved-node"), 1, "must pass /readyz";
    old_group_continues: ("life", "old-majority"), 1, "the old group";
    own_disk_only: ("outage", "small-disk"), 10, "has the members";
    own_log_only: ("incident", "shared-disk"), 41, "overwrites must continue";
    panic_ignored: ("incident", "panic"), 1, "must end after a panic";
    partial_block_unrepaired: ("damage", "damaged-range"), 10, "input/output error";
    pending_visible: ("groups", "reset"), 1, "attached the pending snapshot";
    raise_unprepared: ("upgrade", "downgrade"), 4, "not locked out";
    read_after_split: ("incident", "late-leader"), 1, "has read a moved volume";
    read_beside_write: ("incident", "local-reads"), 1, "not linearizable";
    readiness_needs_all_shards: ("incident", "new-balancer"), 1, "must pass /readyz";
    recovered_overlap: ("incident", "lost-split"), 1, "serves a moved volume";
    recovery_by_old_map: ("life", "old-survivor"), 1, "has rolled back";
    rejoin_loses_place: ("incident", "missed-split"), 1, "fewer than three nodes";
    remove_before_copy: ("incident", "bad-orders"), 1, "had its copy";
    removed_replica_stays_out: ("membership", "kill"), 1, "has the members";
    removed_replica_strands_clients: ("outage", "removed-node"), 1, "the work did not end";
    repair_storm: ("incident", "bad-orders"), 1, "replaces the live node";
    replaced_node_counted: ("life", "two-deaths"), 1, "must heal";
    resends_for_gone_client: ("incident", "lost-forwarder-link"), 1, "the last write was 2";
    restore_repeated: ("jobs", "kill"), 1, "has replaced later writes";
    resync_frees_last: ("incident", "reused-space"), 1, "must catch up";
    resync_past_split: ("incident", "missed-split"), 1, "may pass the split";
    resync_serves: ("incident", "reads-in-resync"), 1, "during its resync";
    sessions_survive_loss: ("incident", "discarded-log"), 1, "on older data";
    shards_share_memory: ("outage", "lost-majority"), 3, "has a healthy majority";
    shared_writer_resent: ("incident", "lost-forwarder-link"), 1, "has continued";
    short_accept_queue: ("incident", "crowd"), 1, "must be attached";
    spliced_clients_kept: ("incident", "lost-successor"), 1, "disconnected client";
    split_loses_vote: ("life", "split-in-outage"), 1, "must serve";
    stale_map_creates: ("incident", "bad-orders"), 1, "a volume of shard 0";
    stale_order: ("incident", "bad-orders"), 1, "have changed";
    surplus_segments_kept: ("incident", "smaller-log"), 1, "must shrink";
    target_overfilled: ("incident", "bad-orders"), 1, "overfills";
    two_owners: ("incident", "lost-split"), 1, "overlap on node 3";
    unknown_rejected: ("upgrade", "forced-downgrade"), 5, "has diverged";
    window_left_behind: ("incident", "repeated-write"), 1, "taken effect twice";
    writer_id_reused: ("incident", "second-instance"), 1, "both instances";
    zone_ignored: ("incident", "bad-orders"), 1, "share a zone";
}

/// At least one of this many seeds must fail. Most faults need fewer than ten.
const SEEDS: u64 = 200;

/// Returns the failure of a seed, if it fails.
fn run((profile, fault): World, seed: u64, plant: Option<&str>) -> Option<String> {
    let mut program = Command::new(env!("CARGO_BIN_EXE_nbd-sim-services"));
    program.arg(format!("--seed={seed}")).args(["--profile", profile, "--fault", fault]);
    // No case needs snapshots, and each change of their user would move the seeds.
    program.arg("--no-snapshots");
    program.args(plant.map(|plant| format!("--plant={plant}")));
    let output = program.output().expect("the program runs");
    (!output.status.success()).then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

impl Case {
    /// Finds a seed that shows the symptom with the planted fault, and passes without it.
    fn check(self) {
        let Self { plant, world, first_seed, symptom } = self;
        let shows_symptom =
            |seed: &u64| run(world, *seed, Some(&plant)).is_some_and(|text| text.contains(symptom));
        let seed = (first_seed..first_seed + SEEDS).find(shows_symptom);
        let seed = seed.unwrap_or_else(|| panic!("{plant} is not detected"));
        println!("{plant}: seed {seed} fails; the search began at {first_seed}");
        assert_eq!(run(world, seed, None), None, "seed {seed} fails without {plant}");
    }
}

// Goal: the checks of migrations work. `nbd-sim` finds these faults too, but with a model.
#[test]
fn clients_notice_the_faults_of_the_queue_of_writers() {
    for (plant, symptom) in [
        ("source-resumes", "continues after the write of a later host"),
        ("takes-any-writer", "permits none"),
    ] {
        Case { plant: plant.to_owned(), world: ("migration", "reset"), first_seed: 1, symptom }
            .check();
    }
}

#[test]
fn a_brake_that_counts_disks_keeps_a_cluster_from_healing() {
    let (plant, world) = ("brake-counts-disks".to_owned(), ("life", "several-disks"));
    Case { plant, world, first_seed: 1, symptom: "must heal" }.check();
}

#[test]
fn clients_notice_elections_that_ignore_late_votes() {
    let (plant, world) = ("late-votes-ignored".to_owned(), ("incident", "slow-election"));
    Case { plant, world, first_seed: 1, symptom: "slow disks must serve" }.check();
}

fn plant_of(test: &str) -> String {
    test.replace('_', "-")
}

#[test]
fn every_planted_fault_has_a_case() {
    let mut all: Vec<_> = Fault::OF_SERVICES.iter().map(|(name, _)| *name).collect();
    all.extend(
        Fault::OF_GROWTH
            .iter()
            .chain(Fault::OF_SPLITS)
            .chain(Fault::OF_HEALING)
            .chain(Fault::OF_LOCAL_READS)
            .chain(Fault::OF_JOBS)
            .chain(Fault::OF_SOCKET)
            .chain(Fault::OF_WAITING_CONNECTIONS)
            .map(|(name, _)| *name),
    );
    // `nbd-sim` finds the other faults of groups.
    all.extend(["hold-stays", "pending-visible"]);
    all.sort_unstable();
    assert_eq!(TESTED.iter().map(|test| plant_of(test)).collect::<Vec<_>>(), all);
}
