//! Long random runs.

use nbd_consensus::{Input, ReadMode};
use nbd_model::{MembershipChange, ReplicaId};

use crate::harness::Cluster;

/// Maximum replicas created in one run.
const REPLICAS_MAX: usize = 20;

/// The parameters of a run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RunConfig {
    pub(crate) replicas: usize,
    /// Whether membership changes, and logs are compacted before all replicas have the entries.
    pub(crate) changes_members: bool,
    pub(crate) read_mode: ReadMode,
    /// Whether restarts change the read mode and the version. Legacy replicas use `read_mode`.
    pub(crate) upgraded: bool,
}

/// Event counts of a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct RunStats {
    committed: usize,
    elections: usize,
    reads: usize,
    installed: usize,
    changed: usize,
    leases: usize,
}

/// Proposes a random change, which may be invalid. A replica that never received an entry may be
/// added again. A removed replica never returns.
fn change_members(cluster: &mut Cluster, at: usize) {
    let members = cluster.group(at).status().membership;
    let any = cluster.random.below(cluster.nodes.len());
    let fresh = (0..cluster.nodes.len()).find(|at| cluster.is_fresh(*at));
    let change = match cluster.random.below(5) {
        0 | 1 => {
            let learner = members.learners().first().copied();
            MembershipChange::AddVoter(learner.unwrap_or_else(|| cluster.id(any)))
        }
        2 if members.voters().len() > 1 => MembershipChange::Remove(cluster.id(any)),
        3 | 4 if members.learners().is_empty() => {
            let newcomer = match fresh {
                Some(fresh) => cluster.id(fresh),
                None if cluster.nodes.len() < REPLICAS_MAX => cluster.newcomer(),
                None => return,
            };
            MembershipChange::AddLearner(newcomer)
        }
        _ => return,
    };
    cluster.change(at, change);
}

/// Runs one random event.
fn random_event(cluster: &mut Cluster, kind: RunConfig) {
    let at = cluster.random.below(cluster.nodes.len());
    match cluster.random.below(1000) {
        // Deliver one message per replica, so that no backlog grows.
        0..280 => (0..cluster.nodes.len()).for_each(|_| _ = cluster.deliver(true)),
        280..500 => {
            let count = cluster.random.below(20);
            (0..count).for_each(|_| _ = cluster.persist(at));
        }
        500..600 => {
            let count = cluster.random.below(40);
            (0..count).for_each(|_| _ = cluster.apply(at));
        }
        600..750 => {
            let nanoseconds = 1_000_000 * (1 + cluster.random.below(16)) as u64;
            cluster.advance(nanoseconds);
        }
        750..850 => {
            let at = cluster.leader().unwrap_or(at);
            let count = 1 + cluster.random.below(4) as u64;
            cluster.propose(at, count);
        }
        850..900 => {
            let at = cluster.leader().unwrap_or(at);
            cluster.read(at);
        }
        900..930 => _ = cluster.resync(at),
        930..950 if kind.changes_members => {
            let at = cluster.leader().unwrap_or(at);
            change_members(cluster, at);
        }
        950..978 => cluster.checkpoint(at),
        978..979 if kind.upgraded => {
            let (legacy, other) = (cluster.random.below(2) == 0, cluster.random.below(2) == 0);
            let mode = match (legacy, other) {
                (true, _) => kind.read_mode,
                (false, true) => ReadMode::Quorum,
                (false, false) => ReadMode::Lease,
            };
            cluster.restart_as(at, mode, legacy);
        }
        978..979 => cluster.crash(at),
        979..981 if kind.upgraded => {
            // The leader's connections break, and everybody notices.
            let leader = cluster.leader().unwrap_or(at);
            cluster.isolate(leader);
            let others = (0..cluster.nodes.len()).filter(|other| *other != leader);
            others.for_each(|other| cluster.step(other, Input::LeaderLost));
        }
        979..981 => cluster.isolate(at),
        981..984 => cluster.cut.clear(),
        984..986 => {
            let to = 1 + cluster.random.below(cluster.nodes.len()) as u64;
            let to = ReplicaId::new(to).expect("at least 1");
            cluster.step(at, Input::TransferLeader(to));
        }
        986..990 => {
            // The stream between two replicas breaks.
            let other = cluster.random.below(cluster.nodes.len());
            let (one, two) = (cluster.id(at), cluster.id(other));
            for (at, peer) in [(at, two), (other, one)] {
                let status = cluster.group(at).status();
                if status.leader == Some(peer) {
                    cluster.step(at, Input::LeaderLost);
                }
                cluster.step(at, Input::PeerUnreachable(peer));
            }
        }
        990..993 => cluster.step(at, Input::LeaderLost),
        _ => cluster.step(at, Input::Campaign),
    }
}

// Goal: replicas agree on committed entries, durable promises hold, and reads are linearizable. At
// most one leader holds a lease, and each proposal has exactly one, correct outcome.
// Method: inject seeded network faults, crashes, slow disks, late applies, clock drift, membership
// changes and compaction. Check every effect, then heal the cluster and compare the replicas.
pub(crate) fn random_run(kind: RunConfig, seed: u64) -> RunStats {
    println!("{kind:?}, seed {seed}");
    let mut cluster = Cluster::new(kind.replicas, seed, move |config| {
        config.cache_bytes_max = 4000;
        config.read_mode = kind.read_mode;
    });
    cluster.compacts_eagerly = kind.changes_members;
    if kind.upgraded {
        cluster.legacy.extend(0..kind.replicas);
    }
    cluster.skew();
    for _ in 0..10_000 {
        random_event(&mut cluster, kind);
    }
    cluster.check_end();
    RunStats {
        committed: cluster.committed.len(),
        elections: cluster.elections,
        reads: cluster.reads_served,
        installed: cluster.installed,
        changed: cluster.changed,
        leases: cluster.leases,
    }
}

fn kind(replicas: usize, changes_members: bool, read_mode: ReadMode) -> RunConfig {
    RunConfig { replicas, changes_members, read_mode, upgraded: false }
}

fn sum(runs: &[RunStats], of: fn(&RunStats) -> usize) -> usize {
    runs.iter().map(of).sum()
}

#[test]
fn one_and_five_fixed_members() {
    for seed in 100..115 {
        random_run(kind(5, false, ReadMode::Quorum), seed);
        random_run(kind(1, false, ReadMode::Lease), seed);
    }
}

mod long {
    use super::*;

    #[test]
    fn three_fixed_members() {
        let three = kind(3, false, ReadMode::Lease);
        let runs: Vec<_> = (0..40).map(|seed| random_run(three, seed)).collect();
        // Check that the runs exercised enough behavior.
        assert!(sum(&runs, |run| run.committed) > 1000, "{runs:?}");
        assert!(sum(&runs, |run| run.elections) > 40, "{runs:?}");
        assert!(sum(&runs, |run| run.reads) > 100, "{runs:?}");
        assert!(sum(&runs, |run| run.leases) > 1000, "{runs:?}");
        assert_eq!(random_run(three, 7), runs[7], "a seed gives the same run again");
    }

    #[test]
    fn changing_members() {
        let mut runs = Vec::new();
        for (seed, replicas) in (200..260).zip((1..=4).cycle()) {
            let mode = if seed % 3 == 0 { ReadMode::Quorum } else { ReadMode::Lease };
            runs.push(random_run(kind(replicas, true, mode), seed));
        }
        assert!(sum(&runs, |run| run.changed) > 1000, "{runs:?}");
        assert!(sum(&runs, |run| run.installed) > 200, "{runs:?}");
        assert!(sum(&runs, |run| run.leases) > 1000, "{runs:?}");
        assert!(sum(&runs, |run| run.elections) > 150, "{runs:?}");
    }

    #[test]
    fn versions_and_read_modes_that_change() {
        let mut runs = Vec::new();
        for (seed, replicas) in (300..340).zip([3, 3, 5].into_iter().cycle()) {
            let mode = if seed % 2 == 0 { ReadMode::Quorum } else { ReadMode::Lease };
            let kind = RunConfig { upgraded: true, ..kind(replicas, seed % 4 < 2, mode) };
            runs.push(random_run(kind, seed));
        }
        assert!(sum(&runs, |run| run.leases) > 1000, "{runs:?}");
        assert!(sum(&runs, |run| run.elections) > 100, "{runs:?}");
    }
}
