//! The schedule: what a seed says of each fault.

use std::fmt;
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;

use super::kind::Kind;
use super::{NODES, SHARDS};

/// Settings that nodes are restarted with. Whatever is combined must be allowed.
const SETTINGS: [(&str, &[&str]); 7] = [
    ("read-mode", &["lease", "quorum"]),
    ("log-bytes-max", &["24MiB", "32MiB", "64MiB"]),
    ("checkpoint-log-bytes", &["4MiB", "8MiB", "12MiB"]),
    ("log-cache-bytes", &["1MiB", "4MiB", "16MiB"]),
    ("log-retention-bytes", &["0B", "2MiB", "8MiB"]),
    ("resync-bytes-per-second", &["8MiB", "16MiB", "128MiB"]),
    ("scrub-bytes-per-second", &["0B", "8MiB", "64MiB"]),
];

/// One fault. Whom it hits may depend on who leads when it comes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) kind: Kind,
    pub(super) length: Duration,
    /// The shard that it is about, if it is about one.
    pub(super) shard: usize,
    /// Whether it hits the node that leads this shard, if one does.
    pub(super) at_leader: bool,
    /// The node that it hits otherwise; of load balancers, the rest of a division tells which.
    pub(super) place: usize,
    /// From the node hit to another one.
    pub(super) distance: usize,
    /// What happens to the other one meanwhile.
    pub(super) second: Option<Kind>,
    /// How much later messages arrive.
    pub(super) delay: Duration,
    /// The setting for a restart.
    pub(super) setting: String,
    /// Time without a fault that follows.
    pub(super) rest: Duration,
}

impl Plan {
    /// Draws the next fault. It takes the same numbers from `random` whatever it comes to.
    pub(super) fn draw(random: &mut StdRng, with_balancers: bool) -> Self {
        let (kind, length) = Kind::choose(random, with_balancers);
        let second = [Kind::Kill, Kind::Pause, Kind::Terminate][random.random_range(0..3)];
        let has_second = random.random_bool(0.2) && kind.may_have_second();
        let (name, values) = SETTINGS[random.random_range(0..SETTINGS.len())];
        let value = values[random.random_range(0..60) % values.len()];
        Self {
            kind,
            length,
            shard: random.random_range(0..SHARDS.len()),
            at_leader: random.random_bool(0.5),
            place: random.random_range(0..NODES),
            distance: random.random_range(1..NODES),
            second: has_second.then_some(second),
            delay: Duration::from_millis(random.random_range(2..30)),
            setting: format!("--{name}={value}"),
            rest: Duration::from_millis(random.random_range(100..900)),
        }
    }
}

/// The fault by its name, and for how long.
impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, length, setting, .. } = self;
        match kind {
            Kind::InTurn => write!(f, "{kind} with {setting}"),
            _ => write!(f, "{kind} for {:.2} s", length.as_secs_f64()),
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    fn schedule(seed: u64) -> Vec<Plan> {
        let mut random = StdRng::seed_from_u64(seed);
        (0..50).map(|_| Plan::draw(&mut random, true)).collect()
    }

    #[test]
    fn a_seed_gives_one_schedule() {
        assert_eq!(schedule(7), schedule(7));
        assert_ne!(schedule(7), schedule(8));
    }
}
