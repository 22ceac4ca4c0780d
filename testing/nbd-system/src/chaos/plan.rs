//! The parameters of each fault, drawn from the seed.

use std::fmt;
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;

use super::kind::FaultKind;
use super::{NODES, SHARDS};

/// Settings for rolling restarts. Every combination must be valid.
const SETTINGS: [(&str, &[&str]); 9] = [
    ("read-mode", &["lease", "exclusive", "quorum"]),
    ("log-bytes-max", &["24MiB", "32MiB", "64MiB"]),
    ("checkpoint-log-bytes", &["4MiB", "8MiB", "12MiB"]),
    ("log-cache-bytes", &["1MiB", "4MiB", "16MiB"]),
    ("direct-write-bytes", &["0B", "64KiB", "1MiB"]),
    ("log-retention-bytes", &["0B", "2MiB", "8MiB"]),
    ("backlog-bytes-max", &["0B", "8MiB", "1GiB"]),
    ("resync-bytes-per-second", &["8MiB", "16MiB", "128MiB"]),
    ("scrub-bytes-per-second", &["0B", "8MiB", "64MiB"]),
];

/// One planned fault. The victim may depend on which node leads when the fault starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct FaultPlan {
    pub(super) kind: FaultKind,
    pub(super) length: Duration,
    /// The target shard, for faults that have one.
    pub(super) shard: usize,
    /// Whether the victim is the leader of `shard`, if there is a leader.
    pub(super) at_leader: bool,
    /// Index of the victim if it is not the leader. For load balancers, taken modulo their number.
    pub(super) index: usize,
    /// Offset from the victim's index to the index of a second node.
    pub(super) distance: usize,
    /// The fault that hits the second node in the meantime.
    pub(super) second: Option<FaultKind>,
    /// Added network latency, for [`FaultKind::Delay`].
    pub(super) delay: Duration,
    /// The setting for a restart.
    pub(super) setting: String,
    /// Fault-free time after this fault.
    pub(super) rest: Duration,
}

impl FaultPlan {
    /// Draws the next fault. Every kind consumes the same amount of randomness.
    pub(super) fn draw(random: &mut StdRng, with_balancers: bool) -> Self {
        let (kind, length) = FaultKind::choose(random, with_balancers);
        let second =
            [FaultKind::Kill, FaultKind::Pause, FaultKind::Terminate][random.random_range(0..3)];
        let has_second = random.random_bool(0.2) && kind.may_have_second();
        let (name, values) = SETTINGS[random.random_range(0..SETTINGS.len())];
        let value = values[random.random_range(0..60) % values.len()];
        Self {
            kind,
            length,
            shard: random.random_range(0..SHARDS.len()),
            at_leader: random.random_bool(0.5),
            index: random.random_range(0..NODES),
            distance: random.random_range(1..NODES),
            second: has_second.then_some(second),
            delay: Duration::from_millis(random.random_range(2..30)),
            setting: format!("--{name}={value}"),
            rest: Duration::from_millis(random.random_range(100..900)),
        }
    }
}

impl fmt::Display for FaultPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, length, setting, .. } = self;
        match kind {
            FaultKind::RollingRestart => write!(f, "{kind} with {setting}"),
            _ => write!(f, "{kind} for {:.2} s", length.as_secs_f64()),
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    fn schedule(seed: u64) -> Vec<FaultPlan> {
        let mut random = StdRng::seed_from_u64(seed);
        (0..50).map(|_| FaultPlan::draw(&mut random, true)).collect()
    }

    #[test]
    fn a_seed_gives_one_schedule() {
        assert_eq!(schedule(7), schedule(7));
        assert_ne!(schedule(7), schedule(8));
    }
}
