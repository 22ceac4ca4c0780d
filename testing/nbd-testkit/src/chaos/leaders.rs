//! Whether each shard has a leader whenever it can have one.
//!
//! A thread asks all nodes again and again whom they lead. While a majority of a shard's replicas
//! is healthy, one replica must lead the shard; [`VACANT_MAX`] is the longest time without. Who is
//! healthy is known from the faults: [`Leaders::hit`], [`Leaders::healed`]. A node that starts
//! counts once it takes part in the shard.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::kind::Effect;
use super::{NODES, SHARDS};
use crate::http;

/// Longest time that a shard with a healthy majority may be without a leader.
const VACANT_MAX: Duration = Duration::from_secs(3);

/// Time between two looks.
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// Time for a node to answer a look.
const LOOK_MAX: Duration = Duration::from_secs(1);

/// The thread that asks. It ends when this is dropped.
#[derive(Debug)]
pub(super) struct Leaders {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared {
    /// Where the nodes answer.
    addresses: Vec<(&'static str, u16)>,
    stop: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    effects: [Effect; NODES],
    /// Times that `effects` changed.
    changes: u64,
    shards: [Leadership; SHARDS.len()],
}

/// Who leads a shard, and for how long nobody has.
#[derive(Debug, Clone, Copy, Default)]
struct Leadership {
    leader: Option<usize>,
    /// Since when somebody should lead and nobody does.
    vacant_since: Option<Instant>,
    longest: Duration,
}

/// What a node says of its replica of a shard: whether it leads. `None`: it takes no part.
type Leads = Option<bool>;

impl Leadership {
    /// Takes what the replicas say, each with its place and what a fault does to it.
    fn judge(&mut self, now: Instant, replicas: &[(usize, Effect, Leads)]) {
        let leads = |(place, effect, leads): &(usize, Effect, Leads)| {
            (*effect != Effect::Out && *leads == Some(true)).then_some(*place)
        };
        let takes_part = |(_, effect, leads): &&(usize, Effect, Leads)| {
            *effect == Effect::None && leads.is_some()
        };
        self.leader = replicas.iter().find_map(leads);
        let has_majority = replicas.iter().filter(takes_part).count() > replicas.len() / 2;
        if self.leader.is_some() || !has_majority {
            self.vacant_since = None;
            return;
        }
        let since = *self.vacant_since.get_or_insert(now);
        self.longest = self.longest.max(now - since);
    }
}

impl Leaders {
    /// Watches the nodes that answer HTTP at these addresses. All are healthy.
    pub(super) fn watch(addresses: Vec<(&'static str, u16)>) -> Self {
        let shards = [Leadership::default(); SHARDS.len()];
        let state = Mutex::new(State { effects: [Effect::None; NODES], changes: 0, shards });
        let shared = Arc::new(Shared { addresses, stop: AtomicBool::new(false), state });
        let watching = Arc::clone(&shared);
        let thread = Some(thread::spawn(move || watching.run()));
        Self { shared, thread }
    }

    /// A fault is about to hit these nodes.
    pub(super) fn hit(&self, places: &[usize], effect: Effect) {
        self.shared.change(places, effect);
    }

    /// The fault is over for these nodes. Those that were restarted need not serve yet.
    pub(super) fn healed(&self, places: &[usize]) {
        self.shared.change(places, Effect::None);
    }

    /// The node that leads a shard, as of the last look.
    pub(super) fn leader(&self, shard: usize) -> Option<usize> {
        self.shared.state().shards[shard].leader
    }

    /// The longest time that any shard was without a leader although a majority was healthy.
    ///
    /// # Errors
    /// It was too long.
    pub(super) fn longest_vacancy(&self) -> Result<Duration, String> {
        let shards = self.shared.state().shards;
        let vacancies = shards.iter().map(|shard| shard.longest).enumerate();
        let (shard, longest) = vacancies.max_by_key(|(_, longest)| *longest).unwrap_or_default();
        if longest <= VACANT_MAX {
            return Ok(longest);
        }
        Err(format!("shard {shard} had no leader for {longest:.1?} with a healthy majority"))
    }
}

impl Drop for Leaders {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // If it panicked, that was said.
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change(&self, places: &[usize], effect: Effect) {
        let mut state = self.state();
        state.changes += 1;
        for place in places {
            state.effects[*place] = effect;
        }
        if effect != Effect::None {
            // Another leader may be lost now, and the shards get their time anew.
            state.shards.iter_mut().for_each(|shard| shard.vacant_since = None);
        }
    }

    fn run(&self) {
        while !self.stop.load(Ordering::Relaxed) {
            let (changes, effects) = {
                let state = self.state();
                (state.changes, state.effects)
            };
            let pages = self.addresses.iter().zip(effects).map(|(address, effect)| {
                let page = (effect != Effect::Out)
                    .then(|| http::get_within(LOOK_MAX, *address, "/metrics").ok());
                page.flatten().map(|page| page.body).unwrap_or_default()
            });
            let pages: Vec<String> = pages.collect();
            let mut state = self.state();
            if state.changes == changes {
                let now = Instant::now();
                for (shard, places) in SHARDS.iter().enumerate() {
                    let replicas =
                        places.map(|place| (place, effects[place], leads(&pages[place], shard)));
                    state.shards[shard].judge(now, &replicas);
                }
            }
            drop(state);
            thread::sleep(LOOK_AGAIN);
        }
    }
}

/// What a page of metrics says of the replica of a shard.
fn leads(page: &str, shard: usize) -> Leads {
    let series = format!("raft_role{{shard=\"{shard}\"}} ");
    page.lines().find_map(|line| line.strip_prefix(&series)).map(|role| role.trim() == "1")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_is_vacant_only_while_a_majority_is_healthy() {
        use Effect::{None as Healthy, Out, Weak};
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let (leads, follows) = (Some(true), Some(false));
        let mut shard = Leadership::default();
        shard.judge(start, &[(0, Healthy, leads), (1, Healthy, follows), (2, Healthy, follows)]);
        assert_eq!((shard.leader, shard.longest), (Some(0), Duration::ZERO));
        // The leader is lost, and what it says of itself does not count.
        let lost = [(0, Out, leads), (1, Healthy, follows), (2, Healthy, follows)];
        shard.judge(start, &lost);
        shard.judge(start + second, &lost);
        assert_eq!((shard.leader, shard.longest), (None, second));
        // One alone cannot lead, nor one with another that only starts or is weak.
        for other in [(2, Out, follows), (2, Healthy, None), (2, Weak, follows)] {
            shard.judge(start + 9 * second, &[lost[0], lost[1], other]);
            assert_eq!((shard.vacant_since, shard.longest), (None, second));
        }
        shard.judge(start, &[(0, Weak, leads), lost[1], lost[2]]);
        assert_eq!(shard.leader, Some(0));
    }

    #[test]
    fn a_page_tells_who_leads() {
        let page = "raft_role{shard=\"0\"} 0\nraft_role{shard=\"1\"} 1\n";
        assert_eq!([0, 1, 2].map(|shard| leads(page, shard)), [Some(false), Some(true), None]);
    }
}
