//! Lets the leader of a shard permit one isolated node at a time to restart. A permission is called
//! a turn.
//!
//! Each isolated node sees a majority without itself, but two simultaneous exits could break that
//! majority. If a node is still isolated after its restart, its delay doubles, because another
//! restart is unlikely to help.
//!
//! Turns are kept in memory. A new leader does not know the turns of the previous one, so it grants
//! none at first.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nbd_model::{NodeName, Term};
use parking_lot::Mutex;

/// Time for a node to exit before the next node gets a turn. By then the leader has noticed the
/// exit, and refuses nodes that the majority needs.
pub(crate) const TURN_DURATION: Duration = Duration::from_secs(35);

/// Time from a node's first turn to its second. Doubled after each turn.
const WAIT_MIN: Duration = TURN_DURATION.saturating_mul(2);

/// Longest time between two turns of a node.
const WAIT_MAX: Duration = Duration::from_secs(3600);

/// A turn is forgotten after this time, because the node has evidently recovered.
const FORGOTTEN_AFTER: Duration = WAIT_MAX.saturating_mul(2);

/// Maximum number of nodes to track. More than any shard has.
const NODES_MAX: usize = 64;

/// The restart turns of one shard. Clones share state.
#[derive(Debug, Clone)]
pub(crate) struct RestartTurns(Arc<Mutex<TurnTable>>);

#[derive(Debug)]
struct TurnTable {
    /// The latest term in which this node led.
    term: Term,
    led_since: Instant,
    nodes: BTreeMap<NodeName, RestartTurn>,
}

/// The last turn of a node.
#[derive(Debug)]
struct RestartTurn {
    /// The run of the node's process that got the turn.
    incarnation: u64,
    at: Instant,
    /// Delay until a later run of the process may get another turn.
    wait: Duration,
}

impl Default for RestartTurns {
    fn default() -> Self {
        let turns =
            TurnTable { term: Term::ZERO, led_since: Instant::now(), nodes: BTreeMap::new() };
        Self(Arc::new(Mutex::new(turns)))
    }
}

impl RestartTurns {
    /// Records that this node leads in `term`.
    pub(crate) fn leads(&self, term: Term) {
        self.0.lock().leads(Instant::now(), term);
    }

    /// Grants `node` a turn. The error is the retry delay.
    pub(crate) fn ask(
        &self,
        term: Term,
        node: &NodeName,
        incarnation: u64,
    ) -> Result<(), Duration> {
        let (now, mut turns) = (Instant::now(), self.0.lock());
        turns.leads(now, term);
        turns.ask(now, node, incarnation)
    }
}

impl TurnTable {
    fn leads(&mut self, now: Instant, term: Term) {
        if self.term != term {
            (self.term, self.led_since) = (term, now);
        }
    }

    fn ask(&mut self, now: Instant, node: &NodeName, incarnation: u64) -> Result<(), Duration> {
        self.nodes.retain(|_, turn| now < turn.at + FORGOTTEN_AFTER);
        let own = self.nodes.get(node);
        let same = own.filter(|turn| turn.incarnation == incarnation);
        if same.is_some_and(|turn| now < turn.at + TURN_DURATION) {
            // The node still has its turn, and was delayed by the leader of another shard.
            return Ok(());
        }
        let others = self.nodes.iter().filter(|(other, _)| *other != node);
        let others = others.map(|(_, turn)| turn.at + TURN_DURATION);
        let again = own.filter(|_| same.is_none()).map(|turn| turn.at + turn.wait);
        let due = others.chain(again).fold(self.led_since + TURN_DURATION, Instant::max);
        if now < due {
            return Err(due - now);
        }
        if own.is_none() && self.nodes.len() >= NODES_MAX {
            return Err(TURN_DURATION);
        }
        let wait = match own {
            None => WAIT_MIN,
            // The node did not exit during its last turn.
            Some(turn) if same.is_some() => turn.wait,
            Some(turn) => (turn.wait * 2).min(WAIT_MAX),
        };
        self.nodes.insert(node.clone(), RestartTurn { incarnation, at: now, wait });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn turns(began: Instant) -> TurnTable {
        TurnTable { term: Term(1), led_since: began, nodes: BTreeMap::new() }
    }

    fn node(name: &str) -> NodeName {
        name.parse().unwrap()
    }

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn isolated_nodes_restart_one_at_a_time_with_backoff() {
        let began = Instant::now();
        let mut turns = turns(began);
        let nodes = [node("a"), node("b")];
        // Both nodes ask once a second. A node that gets a turn restarts at once.
        let (mut incarnations, mut ends) = ([0, 0], Vec::new());
        for second in 0..3000_u32 {
            for (at, node) in nodes.iter().enumerate() {
                if turns.ask(began + SECOND * second, node, incarnations[at]).is_ok() {
                    incarnations[at] += 1;
                    ends.push((second, at));
                }
            }
        }
        assert!(ends.len() > 8, "{ends:?}");
        assert!(ends.windows(2).all(|pair| pair[1].0 - pair[0].0 >= 35), "{ends:?}");
        for at in [0, 1] {
            let own: Vec<u32> = ends.iter().filter(|end| end.1 == at).map(|end| end.0).collect();
            let waits: Vec<u32> = own.windows(2).map(|pair| pair[1] - pair[0]).collect();
            let doubles = |pair: &[u32]| pair[1] + 35 >= 2 * pair[0];
            assert!(waits[0] >= 70 && waits.windows(2).all(doubles), "{waits:?}");
        }
    }

    #[test]
    fn a_new_leader_waits_one_turn_before_granting_any() {
        let began = Instant::now();
        let mut turns = turns(began);
        assert_eq!(turns.ask(began + SECOND * 5, &node("a"), 1), Err(SECOND * 30));
        assert_eq!(turns.ask(began + SECOND * 40, &node("a"), 1), Ok(()));
        turns.leads(began + SECOND * 50, Term(1));
        assert_eq!(turns.ask(began + SECOND * 80, &node("b"), 1), Ok(()), "the same term");
        turns.leads(began + SECOND * 200, Term(2));
        assert_eq!(turns.ask(began + SECOND * 200, &node("c"), 1), Err(TURN_DURATION));
    }

    #[test]
    fn a_turn_is_valid_for_one_incarnation() {
        let began = Instant::now();
        let (mut turns, a) = (turns(began), node("a"));
        let at = |second| began + SECOND * second;
        assert_eq!(turns.ask(at(40), &a, 1), Ok(()));
        assert_eq!(turns.ask(at(60), &a, 1), Ok(()), "another leader has refused meanwhile");
        assert_eq!(turns.ask(at(60), &node("b"), 1), Err(SECOND * 15));
        assert_eq!(turns.ask(at(60), &a, 2), Err(SECOND * 50), "the restart did not help");
        // After hours without isolation, the delay is reset.
        assert_eq!(turns.ask(at(3 * 3600), &a, 2), Ok(()));
        assert_eq!(turns.ask(at(3 * 3600 + 70), &a, 3), Ok(()));
    }
}
