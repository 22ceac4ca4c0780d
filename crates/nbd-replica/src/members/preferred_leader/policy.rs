//! Decides when a preferred node gets leadership. Pure: no clock, no I/O.
//!
//! A node can look healthy as a follower and still fail as the leader. Each time that it loses
//! leadership early, it therefore waits longer for its next turn.

use std::time::Duration;

use nbd_model::{NodeName, ReplicaId, Term};
use tokio::time::Instant;

/// How long a node must be healthy without interruption, within one term.
const HEALTHY_MIN: Duration = Duration::from_secs(10);

/// The wait after the first early loss of leadership. Each further loss multiplies it by four.
const BACKOFF_MIN: Duration = Duration::from_secs(30);

const BACKOFF_MAX: Duration = Duration::from_secs(2 * 3600);

/// A loss after this time as the leader is not early, and resets the back-off.
const STABLE_AFTER: Duration = Duration::from_secs(3600);

/// Interval between questions to a node that has refused.
const ASK_INTERVAL: Duration = Duration::from_secs(2);

/// A voter that could take over.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) node: NodeName,
    pub(super) replica: ReplicaId,
}

/// What one node knows about the preferred leaders of one shard.
#[derive(Debug, Default)]
pub(super) struct Policy {
    /// Best first.
    candidates: Vec<Candidate>,
    /// The last known leader, and when it was first seen.
    leader: Option<(NodeName, Instant)>,
    term: Term,
}

#[derive(Debug)]
struct Candidate {
    node: NodeName,
    healthy_since: Option<Instant>,
    not_before: Option<Instant>,
    /// The wait after the next early loss.
    backoff: Duration,
}

impl Policy {
    /// Sets the preferred nodes. Another list starts without history. Returns whether it differs.
    pub(super) fn configure(&mut self, nodes: &[NodeName]) -> bool {
        let differs = !self.candidates.iter().map(|candidate| &candidate.node).eq(nodes);
        if differs {
            let candidate = |node: &NodeName| Candidate {
                node: node.clone(),
                healthy_since: None,
                not_before: None,
                backoff: BACKOFF_MIN,
            };
            *self = Self { candidates: nodes.iter().map(candidate).collect(), ..Self::default() };
        }
        differs
    }

    pub(super) const fn is_set(&self) -> bool {
        !self.candidates.is_empty()
    }

    pub(super) fn nodes(&self) -> Vec<&str> {
        self.candidates.iter().map(|candidate| candidate.node.as_str()).collect()
    }

    pub(super) fn prefers_others_to(&self, node: &NodeName) -> bool {
        self.rank(node) > 0
    }

    /// Records that `leader` leads in `term`, and delays a better node that has lost leadership.
    pub(super) fn observe(
        &mut self,
        leader: &NodeName,
        term: Term,
        is_cordoned: &dyn Fn(&NodeName) -> bool,
        now: Instant,
    ) {
        if std::mem::replace(&mut self.term, term) != term {
            self.candidates.iter_mut().for_each(|candidate| candidate.healthy_since = None);
        }
        if self.leader.as_ref().is_some_and(|(known, _)| known == leader) {
            return;
        }
        let Some((former, since)) = self.leader.replace((leader.clone(), now)) else { return };
        let (rank, is_step_down) = (self.rank(&former), self.rank(&former) < self.rank(leader));
        let Some(candidate) = self.candidates.get_mut(rank) else { return };
        if now - since >= STABLE_AFTER {
            candidate.backoff = BACKOFF_MIN;
        } else if is_step_down && !is_cordoned(&former) {
            candidate.not_before = Some(now + candidate.backoff);
            candidate.backoff = (candidate.backoff * 4).min(BACKOFF_MAX);
        }
    }

    /// Records which voters are `healthy` now. Returns the best one that is preferred to the leader
    /// `me`, and that has waited long enough.
    pub(super) fn choose(
        &mut self,
        me: &NodeName,
        healthy: &[Target],
        now: Instant,
    ) -> Option<Target> {
        let (better, mut best) = (self.rank(me), None);
        for candidate in &mut self.candidates[..better] {
            let Some(target) = healthy.iter().find(|target| target.node == candidate.node) else {
                candidate.healthy_since = None;
                continue;
            };
            let since = *candidate.healthy_since.get_or_insert(now);
            if now - since >= HEALTHY_MIN && candidate.not_before.is_none_or(|at| now >= at) {
                best = best.or(Some(target));
            }
        }
        best.cloned()
    }

    /// Skips a node that has refused, so that the next one in the list gets its turn.
    pub(super) fn postpone(&mut self, node: &NodeName, now: Instant) {
        let rank = self.rank(node);
        if let Some(candidate) = self.candidates.get_mut(rank) {
            candidate.not_before = Some(now + ASK_INTERVAL);
        }
    }

    /// Treats `node` as the leader from now on. A failed transfer thus counts as an early loss.
    pub(super) fn transfer_started(&mut self, node: &NodeName, now: Instant) {
        self.leader = Some((node.clone(), now));
    }

    /// The position in the list. Unlisted nodes share the last position.
    fn rank(&self, node: &NodeName) -> usize {
        let position = self.candidates.iter().position(|candidate| candidate.node == *node);
        position.unwrap_or(self.candidates.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn node(name: &str) -> NodeName {
        name.parse().unwrap()
    }

    /// The policy of node `c`, which prefers `a` to `b`, with a clock.
    struct Scene {
        policy: Policy,
        now: Instant,
        term: u64,
    }

    impl Scene {
        /// Node `c` leads.
        fn new() -> Self {
            let mut scene = Self { policy: Policy::default(), now: Instant::now(), term: 0 };
            assert!(scene.policy.configure(&[node("a"), node("b")]));
            scene.elect("c", false);
            scene
        }

        fn elect(&mut self, leader: &str, all_cordoned: bool) {
            self.term += 1;
            self.policy.observe(&node(leader), Term(self.term), &|_| all_cordoned, self.now);
        }

        fn choose(&mut self, me: &str, healthy: &[&str]) -> Option<String> {
            let replica = ReplicaId::new(1).unwrap();
            let target = |name: &&str| Target { node: node(name), replica };
            let healthy: Vec<_> = healthy.iter().map(target).collect();
            Some(self.policy.choose(&node(me), &healthy, self.now)?.node.to_string())
        }

        /// The seconds until `c` chooses a target, and the target.
        fn wait(&mut self, healthy: &[&str]) -> (u64, String) {
            for seconds in 0..=BACKOFF_MAX.as_secs() {
                if let Some(target) = self.choose("c", healthy) {
                    return (seconds, target);
                }
                self.now += SECOND;
            }
            panic!("no target");
        }

        /// Lets `a` lead for a time, and returns how long it then waits for its next turn.
        fn wait_after_leading(&mut self, time: Duration, is_cordoned: bool) -> u64 {
            self.elect("a", false);
            self.now += time;
            self.elect("c", is_cordoned);
            self.wait(&["a"]).0
        }
    }

    #[test]
    fn without_a_list_every_leader_stays() {
        let policy = Policy::default();
        assert!(!policy.is_set() && !policy.prefers_others_to(&node("a")));
    }

    #[test]
    fn leadership_moves_only_up_the_list() {
        let mut scene = Scene::new();
        assert_eq!(scene.wait(&["b", "d"]), (10, "b".to_owned()));
        scene.choose("c", &["b", "a"]);
        scene.now += HEALTHY_MIN;
        assert_eq!(scene.choose("c", &["b", "a"]).unwrap(), "a");
        assert_eq!(scene.choose("b", &["a", "c"]).unwrap(), "a");
        assert_eq!(scene.choose("b", &["c"]), None);
        assert_eq!(scene.choose("a", &["b", "c"]), None);
    }

    #[test]
    fn an_unhealthy_moment_or_a_new_term_restarts_the_wait() {
        let mut scene = Scene::new();
        scene.wait(&["a"]);
        assert_eq!(scene.choose("c", &[]), None);
        assert_eq!(scene.wait(&["a"]).0, 10);
        scene.elect("c", false);
        assert_eq!(scene.wait(&["a"]).0, 10);
    }

    #[test]
    fn each_early_loss_lengthens_the_wait_until_the_node_has_led_for_an_hour() {
        let mut scene = Scene::new();
        for seconds in [30, 120, 480, 1920, 7200, 7200] {
            assert_eq!(scene.wait_after_leading(STABLE_AFTER - SECOND, false), seconds);
        }
        assert_eq!(scene.wait_after_leading(STABLE_AFTER, false), 10);
        assert_eq!(scene.wait_after_leading(SECOND, false), 30);
    }

    #[test]
    fn a_failed_transfer_counts_as_an_early_loss() {
        let mut scene = Scene::new();
        for seconds in [10, 30, 120] {
            assert_eq!(scene.wait(&["a"]).0, seconds);
            scene.policy.transfer_started(&node("a"), scene.now);
            scene.policy.observe(&node("c"), Term(scene.term), &|_| false, scene.now);
        }
    }

    #[test]
    fn a_cordon_or_a_better_successor_is_no_early_loss() {
        let mut scene = Scene::new();
        assert_eq!(scene.wait_after_leading(SECOND, true), 10);
        ["b", "a", "c"].into_iter().for_each(|leader| scene.elect(leader, false));
        assert_eq!(scene.wait(&["a", "b"]), (10, "b".to_owned()));
    }

    #[test]
    fn a_node_that_refuses_lets_the_next_one_lead() {
        let mut scene = Scene::new();
        assert_eq!(scene.wait(&["a", "b"]).1, "a");
        scene.policy.postpone(&node("a"), scene.now);
        assert_eq!(scene.wait(&["a", "b"]), (0, "b".to_owned()));
        assert_eq!(scene.wait(&["a"]).0, 2);
    }

    #[test]
    fn only_another_list_ends_a_back_off() {
        let mut scene = Scene::new();
        ["a", "c"].into_iter().for_each(|leader| scene.elect(leader, false));
        assert!(!scene.policy.configure(&[node("a"), node("b")]));
        assert_eq!(scene.wait(&["a"]).0, 30);
        ["a", "c"].into_iter().for_each(|leader| scene.elect(leader, false));
        assert!(scene.policy.configure(&[node("a")]));
        assert_eq!(scene.wait(&["a"]).0, 10);
    }
}
