//! Proves that the checks work: the simulation must detect each defect of an earlier version.

use std::process::Command;
use std::sync::OnceLock;

use nbd_planted::Fault;
use nbd_sim::seeds;

/// A planted fault, the world that exposes it, and a part of the failure that users would see.
struct Case {
    plant: &'static str,
    profile: &'static str,
    fault: &'static str,
    symptom: &'static str,
}

const fn case(
    plant: &'static str,
    (profile, fault): (&'static str, &'static str),
    symptom: &'static str,
) -> Case {
    Case { plant, profile, fault, symptom }
}

const CASES: [Case; 13] = [
    case("bad-sector-is-fatal", ("damage", "bad-sector"), "input/output error"),
    case("failover-waits-for-resolver", ("outage", "lost-resolver"), "has a healthy majority"),
    case("few-blocks-repaired", ("damage", "damaged-range"), "input/output error"),
    case("first-address-only", ("outage", "lost-resolver"), "the work did not end"),
    case("format-early", ("upgrade", "downgrade"), "locked out before"),
    case("left-client-unnoticed", ("outage", "cut-off-balancer"), "not linearizable"),
    case("own-disk-only", ("outage", "small-disk"), "has the members"),
    case("partial-block-unrepaired", ("damage", "damaged-range"), "input/output error"),
    case("raise-unprepared", ("upgrade", "downgrade"), "not locked out"),
    case("removed-replica-stays-out", ("membership", "kill"), "has the members"),
    case("removed-replica-strands-clients", ("outage", "removed-node"), "the work did not end"),
    case("shards-share-memory", ("outage", "lost-majority"), "has a healthy majority"),
    case("unknown-rejected", ("upgrade", "forced-downgrade"), "has diverged"),
];

/// At least one of this many seeds must fail. Most faults need fewer than ten.
const SEEDS: u64 = 200;

impl Case {
    /// Returns the failure of a seed, if it fails.
    fn run(&self, seed: u64, is_planted: bool) -> Option<String> {
        let mut program = Command::new(env!("CARGO_BIN_EXE_nbd-sim-services"));
        program.arg(format!("--seed={seed}"));
        program.args(["--profile", self.profile, "--fault", self.fault]);
        if is_planted {
            program.args(["--plant", self.plant]);
        }
        let output = program.output().expect("the program runs");
        (!output.status.success()).then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Finds a seed that shows the symptom with the planted fault.
    fn failing_seed(&self) -> Option<u64> {
        let found = OnceLock::new();
        seeds::for_each(1..SEEDS + 1, 2, |seed| {
            let shows_symptom = |failure: String| failure.contains(self.symptom);
            if found.get().is_none() && self.run(seed, true).is_some_and(shows_symptom) {
                found.get_or_init(|| seed);
            }
        });
        found.into_inner()
    }
}

#[test]
fn every_planted_fault_has_a_case() {
    let mut all: Vec<_> = Fault::OF_SERVICES.iter().map(|(name, _)| *name).collect();
    all.sort_unstable();
    assert_eq!(CASES.map(|case| case.plant).to_vec(), all);
}

#[test]
fn every_planted_fault_is_detected() {
    for case in CASES {
        let plant = case.plant;
        let seed = case.failing_seed().unwrap_or_else(|| panic!("{plant} is not detected"));
        println!("{plant}: seed {seed} fails");
        assert_eq!(case.run(seed, false), None, "seed {seed} fails without {plant}");
    }
}
