//! Checks that each shard has a leader whenever a majority of its replicas is healthy.
//!
//! A thread polls the roles of all nodes. A shard with a healthy majority may be leaderless for at
//! most [`LEADERLESS_MAX`]. [`LeaderMonitor::hit`] and [`LeaderMonitor::healed`] record which nodes
//! are healthy. A restarted node counts as healthy once it reports a role in the shard.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nbd_testkit::http;

use super::kind::NodeImpact;
use super::{NODES, SHARDS};

/// Longest time that a shard with a healthy majority may be without a leader.
const LEADERLESS_MAX: Duration = Duration::from_secs(3);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// Owns the polling thread, which stops when this value is dropped.
#[derive(Debug)]
pub(super) struct LeaderMonitor {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared {
    /// HTTP addresses of the nodes.
    addresses: Vec<(&'static str, u16)>,
    stop: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    effects: [NodeImpact; NODES],
    /// Counts changes of `effects`, so that a poll that overlaps with a change can be discarded.
    changes: u64,
    shards: [Leadership; SHARDS.len()],
}

/// The current leader of a shard, and its longest time without one.
#[derive(Debug, Clone, Copy, Default)]
struct Leadership {
    leader: Option<usize>,
    /// Since when the shard has had a healthy majority but no leader.
    leaderless_since: Option<Instant>,
    longest: Duration,
}

/// Whether a node reports that it leads a shard. `None` if the node reports no role.
type Leads = Option<bool>;

impl Leadership {
    /// Records one poll: the node index, fault effect and reported role of each replica.
    fn observe(&mut self, now: Instant, replicas: &[(usize, NodeImpact, Leads)]) {
        let leads = |(index, effect, leads): &(usize, NodeImpact, Leads)| {
            (*effect != NodeImpact::Down && *leads == Some(true)).then_some(*index)
        };
        let takes_part = |(_, effect, leads): &&(usize, NodeImpact, Leads)| {
            *effect == NodeImpact::None && leads.is_some()
        };
        self.leader = replicas.iter().find_map(leads);
        let has_majority = replicas.iter().filter(takes_part).count() > replicas.len() / 2;
        if self.leader.is_some() || !has_majority {
            self.leaderless_since = None;
            return;
        }
        let since = *self.leaderless_since.get_or_insert(now);
        self.longest = self.longest.max(now - since);
    }
}

impl LeaderMonitor {
    /// Starts polling the nodes at these HTTP addresses. All nodes start as healthy.
    pub(super) fn watch(addresses: Vec<(&'static str, u16)>) -> Self {
        let shards = [Leadership::default(); SHARDS.len()];
        let state = Mutex::new(State { effects: [NodeImpact::None; NODES], changes: 0, shards });
        let shared = Arc::new(Shared { addresses, stop: AtomicBool::new(false), state });
        let watching = Arc::clone(&shared);
        let thread = Some(thread::spawn(move || watching.run()));
        Self { shared, thread }
    }

    /// A fault is about to hit these nodes.
    pub(super) fn hit(&self, indexes: &[usize], effect: NodeImpact) {
        self.shared.change(indexes, effect);
    }

    /// The fault is over for these nodes. Those that were restarted need not serve yet.
    pub(super) fn healed(&self, indexes: &[usize]) {
        self.shared.change(indexes, NodeImpact::None);
    }

    /// The node that leads a shard, as of the last poll.
    pub(super) fn leader(&self, shard: usize) -> Option<usize> {
        self.shared.state().shards[shard].leader
    }

    /// The longest time that any shard was without a leader although a majority was healthy.
    ///
    /// # Errors
    /// If that time exceeds [`LEADERLESS_MAX`].
    pub(super) fn longest_leaderless(&self) -> Result<Duration, String> {
        let shards = self.shared.state().shards;
        let times = shards.iter().map(|shard| shard.longest).enumerate();
        let (shard, longest) = times.max_by_key(|(_, longest)| *longest).unwrap_or_default();
        if longest <= LEADERLESS_MAX {
            return Ok(longest);
        }
        Err(format!("shard {shard} had no leader for {longest:.1?} with a healthy majority"))
    }
}

impl Drop for LeaderMonitor {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // The panic hook has already reported any panic.
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change(&self, indexes: &[usize], effect: NodeImpact) {
        let mut state = self.state();
        state.changes += 1;
        for index in indexes {
            state.effects[*index] = effect;
        }
        if effect != NodeImpact::None {
            // The new fault may remove another leader, so restart the timers.
            state.shards.iter_mut().for_each(|shard| shard.leaderless_since = None);
        }
    }

    fn run(&self) {
        while !self.stop.load(Ordering::Relaxed) {
            let (changes, effects) = {
                let state = self.state();
                (state.changes, state.effects)
            };
            let pages = self.addresses.iter().zip(effects).map(|(address, effect)| {
                let page = (effect != NodeImpact::Down)
                    .then(|| http::get_within(POLL_TIMEOUT, *address, "/metrics").ok());
                page.flatten().map(|page| page.body).unwrap_or_default()
            });
            let pages: Vec<String> = pages.collect();
            let mut state = self.state();
            if state.changes == changes {
                let now = Instant::now();
                for (shard, indexes) in SHARDS.iter().enumerate() {
                    let replicas =
                        indexes.map(|index| (index, effects[index], leads(&pages[index], shard)));
                    state.shards[shard].observe(now, &replicas);
                }
            }
            drop(state);
            thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Extracts the role in a shard from a node's metrics page.
fn leads(page: &str, shard: usize) -> Leads {
    let series = format!("raft_role{{shard=\"{shard}\"}} ");
    page.lines().find_map(|line| line.strip_prefix(&series)).map(|role| role.trim() == "1")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaderless_time_counts_only_with_a_healthy_majority() {
        use NodeImpact::{Degraded, Down, None as Healthy};
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let (leads, follows) = (Some(true), Some(false));
        let mut shard = Leadership::default();
        shard.observe(start, &[(0, Healthy, leads), (1, Healthy, follows), (2, Healthy, follows)]);
        assert_eq!((shard.leader, shard.longest), (Some(0), Duration::ZERO));
        // The leader is down, so its own claim to lead is ignored.
        let lost = [(0, Down, leads), (1, Healthy, follows), (2, Healthy, follows)];
        shard.observe(start, &lost);
        shard.observe(start + second, &lost);
        assert_eq!((shard.leader, shard.longest), (None, second));
        // There is no healthy majority if the third node is down, starting or degraded.
        for other in [(2, Down, follows), (2, Healthy, None), (2, Degraded, follows)] {
            shard.observe(start + 9 * second, &[lost[0], lost[1], other]);
            assert_eq!((shard.leaderless_since, shard.longest), (None, second));
        }
        shard.observe(start, &[(0, Degraded, leads), lost[1], lost[2]]);
        assert_eq!(shard.leader, Some(0));
    }

    #[test]
    fn roles_are_parsed_from_metrics() {
        let page = "raft_role{shard=\"0\"} 0\nraft_role{shard=\"1\"} 1\n";
        assert_eq!([0, 1, 2].map(|shard| leads(page, shard)), [Some(false), Some(true), None]);
    }
}
