//! Proves that the checks work: the simulation must detect each defect of an earlier version.

use std::collections::BTreeSet;
use std::process::Command;

use nbd_planted::Fault;
use nbd_sim::seeds;
use parking_lot::Mutex;

/// A profile, and one of its faults.
type World = (&'static str, &'static str);

/// A planted fault, the world that exposes it, and a part of the failure that users would see.
struct Case {
    plant: &'static str,
    world: World,
    /// A seed that is known to fail. A change of the services can make it pass, so the search
    /// continues with the following seeds.
    first_seed: u64,
    symptom: &'static str,
}

const fn case(plant: &'static str, world: World, first_seed: u64, symptom: &'static str) -> Case {
    Case { plant, world, first_seed, symptom }
}

const CASES: [Case; 49] = [
    case("abandoned-relay-delivers", ("outage", "cut-off-balancer"), 1, "not linearizable"),
    case("bad-sector-is-fatal", ("damage", "bad-sector"), 29, "input/output error"),
    case("dead-learners-kept", ("incident", "many-new-disks"), 1, "must join with its new disk"),
    case("delete-by-map", ("incident", "unconfirmed-removal"), 1, "without a confirmed removal"),
    case("divergence-unnoticed", ("incident", "forked-history"), 1, "must be named"),
    case("exit-without-turn", ("incident", "two-isolated-nodes"), 1, "exited together"),
    case("failover-waits-for-resolver", ("outage", "lost-resolver"), 8, "has a healthy majority"),
    case("family-split", ("incident", "repeated-write"), 1, "separated from its family"),
    case("few-blocks-repaired", ("damage", "damaged-range"), 10, "input/output error"),
    case("first-address-only", ("outage", "lost-resolver"), 6, "the work did not end"),
    case("format-early", ("upgrade", "downgrade"), 1, "locked out before"),
    case("founders-form-again", ("incident", "removed-founders"), 1, "formed shard 0 again"),
    case("held-volume-deleted", ("incident", "second-instance"), 1, "was deleted"),
    case("install-ignores-stop", ("incident", "full-disk-in-resync"), 19, "after SIGTERM"),
    case("late-address-is-fatal", ("incident", "late-network"), 1, "cannot listen"),
    case("left-client-unnoticed", ("outage", "cut-off-balancer"), 40, "not linearizable"),
    case("limit-starves", ("incident", "limited-volume"), 1, "must not delay another volume"),
    case("lost-successor-ignored", ("incident", "lost-successor"), 1, "disconnected client"),
    case("map-on-io-path", ("incident", "lost-first-shard"), 1, "must serve without shard 0"),
    case("missing-chunk-unrepaired", ("incident", "lost-chunk"), 1, "replicas differ"),
    case("new-address-ignored", ("incident", "moved-node"), 1, "must pass /readyz"),
    case("own-disk-only", ("outage", "small-disk"), 10, "has the members"),
    case("own-log-only", ("incident", "shared-disk"), 41, "overwrites must continue"),
    case("panic-ignored", ("incident", "panic"), 1, "must end after a panic"),
    case("partial-block-unrepaired", ("damage", "damaged-range"), 10, "input/output error"),
    case("raise-unprepared", ("upgrade", "downgrade"), 4, "not locked out"),
    case("read-after-split", ("incident", "late-leader"), 1, "has read a moved volume"),
    case("readiness-needs-all-shards", ("incident", "new-balancer"), 1, "must pass /readyz"),
    case("recovered-overlap", ("incident", "lost-split"), 1, "serves a moved volume"),
    case("rejoin-loses-place", ("incident", "missed-split"), 1, "fewer than three nodes"),
    case("remove-before-copy", ("incident", "bad-orders"), 1, "had its copy"),
    case("removed-replica-stays-out", ("membership", "kill"), 1, "has the members"),
    case("removed-replica-strands-clients", ("outage", "removed-node"), 1, "the work did not end"),
    case("repair-storm", ("incident", "bad-orders"), 1, "replaces the live node"),
    case("resync-frees-last", ("incident", "reused-space"), 1, "must catch up"),
    case("resync-past-split", ("incident", "missed-split"), 1, "has passed the split"),
    case("sessions-survive-loss", ("incident", "discarded-log"), 1, "on older data"),
    case("shards-share-memory", ("outage", "lost-majority"), 3, "has a healthy majority"),
    case("short-accept-queue", ("incident", "crowd"), 1, "must be attached"),
    case("spliced-clients-kept", ("incident", "lost-successor"), 1, "disconnected client"),
    case("stale-map-creates", ("incident", "bad-orders"), 1, "a volume of shard 0"),
    case("stale-order", ("incident", "bad-orders"), 1, "have changed"),
    case("surplus-segments-kept", ("incident", "smaller-log"), 1, "must shrink"),
    case("target-overfilled", ("incident", "bad-orders"), 1, "overfills"),
    case("two-owners", ("incident", "lost-split"), 1, "overlap on node 3"),
    case("unknown-rejected", ("upgrade", "forced-downgrade"), 5, "has diverged"),
    case("window-left-behind", ("incident", "repeated-write"), 1, "taken effect twice"),
    case("writer-id-reused", ("incident", "second-instance"), 1, "both instances"),
    case("zone-ignored", ("incident", "bad-orders"), 1, "share a zone"),
];

/// At least one of this many seeds must fail. Most faults need fewer than ten.
const SEEDS: u64 = 200;

const THREADS: u64 = 2;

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
    /// Finds a seed that shows the symptom with the planted fault.
    fn failing_seed(&self) -> Option<u64> {
        (self.first_seed..self.first_seed + SEEDS).find(|&seed| {
            run(self.world, seed, Some(self.plant)).is_some_and(|text| text.contains(self.symptom))
        })
    }
}

#[test]
fn every_planted_fault_has_a_case() {
    let mut all: Vec<_> = Fault::OF_SERVICES.iter().map(|(name, _)| *name).collect();
    all.extend(Fault::OF_GROWTH.iter().chain(Fault::OF_SPLITS).map(|(name, _)| *name));
    all.sort_unstable();
    assert_eq!(CASES.map(|case| case.plant).to_vec(), all);
}

#[test]
fn every_planted_fault_is_detected() {
    let run_without_plant = Mutex::new(BTreeSet::new());
    seeds::for_each(0..CASES.len() as u64, THREADS, |number| {
        let case = &CASES[usize::try_from(number).expect("an index fits")];
        let Case { plant, world, first_seed, .. } = *case;
        let seed = case.failing_seed().unwrap_or_else(|| panic!("{plant} is not detected"));
        println!("{plant}: seed {seed} fails; the search began at {first_seed}");
        let is_new = run_without_plant.lock().insert((world, seed));
        if is_new {
            assert_eq!(run(world, seed, None), None, "seed {seed} fails without {plant}");
        }
    });
}
