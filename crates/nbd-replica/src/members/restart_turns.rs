//! Which isolated node may end itself now, to be started anew: decided by the leader of each of its
//! shards, for one node at a time.
//!
//! Each isolated node by itself sees a majority of others. If two of them ended at the same time, a
//! shard of both could lose its majority. A node that is still isolated after its restart waits
//! twice as long as before: another restart is unlikely to help.
//!
//! The leader keeps this in memory. A new leader does not know whom the last one has let end, and
//! lets nobody end at first.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nbd_model::{NodeName, Term};
use parking_lot::Mutex;

/// Time that a node has to end before the next one may. By then the leader knows that the node is
/// gone, and lets nobody end without whom a majority is missing.
pub(crate) const TURN: Duration = Duration::from_secs(35);

/// Time from a node's first turn to its second. Doubled after each turn.
const WAIT_MIN: Duration = TURN.saturating_mul(2);

/// Longest time between two turns of a node.
const WAIT_MAX: Duration = Duration::from_secs(3600);

/// Time after which a turn is forgotten: the node was well in between.
const FORGOTTEN_AFTER: Duration = WAIT_MAX.saturating_mul(2);

/// Nodes that are remembered: more than a shard has.
const NODES_MAX: usize = 64;

/// The turns that one shard's leader gives. Clones are the same.
#[derive(Debug, Clone)]
pub(crate) struct RestartTurns(Arc<Mutex<Turns>>);

#[derive(Debug)]
struct Turns {
    /// The term in which this node leads, or did last, and since when.
    term: Term,
    led_since: Instant,
    nodes: BTreeMap<NodeName, Turn>,
}

/// The last turn of a node.
#[derive(Debug)]
struct Turn {
    /// The life of the node's process that it was given to.
    incarnation: u64,
    at: Instant,
    /// Time until a later life of the process may have another one.
    wait: Duration,
}

impl Default for RestartTurns {
    fn default() -> Self {
        let turns = Turns { term: Term::ZERO, led_since: Instant::now(), nodes: BTreeMap::new() };
        Self(Arc::new(Mutex::new(turns)))
    }
}

impl RestartTurns {
    /// This node leads in `term`.
    pub(crate) fn leads(&self, term: Term) {
        self.0.lock().leads(Instant::now(), term);
    }

    /// Gives a node its turn. The error says when it is worth asking again.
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

impl Turns {
    fn leads(&mut self, now: Instant, term: Term) {
        if self.term != term {
            (self.term, self.led_since) = (term, now);
        }
    }

    fn ask(&mut self, now: Instant, node: &NodeName, incarnation: u64) -> Result<(), Duration> {
        self.nodes.retain(|_, turn| now < turn.at + FORGOTTEN_AFTER);
        let own = self.nodes.get(node);
        let same = own.filter(|turn| turn.incarnation == incarnation);
        if same.is_some_and(|turn| now < turn.at + TURN) {
            // Another leader has made it wait meanwhile.
            return Ok(());
        }
        let others = self.nodes.iter().filter(|(other, _)| *other != node);
        let others = others.map(|(_, turn)| turn.at + TURN);
        let again = own.filter(|_| same.is_none()).map(|turn| turn.at + turn.wait);
        let due = others.chain(again).fold(self.led_since + TURN, Instant::max);
        if now < due {
            return Err(due - now);
        }
        if own.is_none() && self.nodes.len() >= NODES_MAX {
            return Err(TURN);
        }
        let wait = match own {
            None => WAIT_MIN,
            // It has not ended in its last turn.
            Some(turn) if same.is_some() => turn.wait,
            Some(turn) => (turn.wait * 2).min(WAIT_MAX),
        };
        self.nodes.insert(node.clone(), Turn { incarnation, at: now, wait });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn turns(began: Instant) -> Turns {
        Turns { term: Term(1), led_since: began, nodes: BTreeMap::new() }
    }

    fn node(name: &str) -> NodeName {
        name.parse().unwrap()
    }

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn nodes_that_see_the_same_end_one_after_the_other_and_ever_less_often() {
        let began = Instant::now();
        let mut turns = turns(began);
        let nodes = [node("a"), node("b")];
        // Both ask once a second, for ever. One that may end does, and is back at once.
        let (mut lives, mut ends) = ([0, 0], Vec::new());
        for second in 0..3000_u32 {
            for (at, node) in nodes.iter().enumerate() {
                if turns.ask(began + SECOND * second, node, lives[at]).is_ok() {
                    lives[at] += 1;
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
    fn a_new_leader_lets_nobody_end_before_the_last_ones_turn_is_over() {
        let began = Instant::now();
        let mut turns = turns(began);
        assert_eq!(turns.ask(began + SECOND * 5, &node("a"), 1), Err(SECOND * 30));
        assert_eq!(turns.ask(began + SECOND * 40, &node("a"), 1), Ok(()));
        turns.leads(began + SECOND * 50, Term(1));
        assert_eq!(turns.ask(began + SECOND * 80, &node("b"), 1), Ok(()), "the same term");
        turns.leads(began + SECOND * 200, Term(2));
        assert_eq!(turns.ask(began + SECOND * 200, &node("c"), 1), Err(TURN));
    }

    #[test]
    fn a_turn_lasts_for_one_life_of_the_node() {
        let began = Instant::now();
        let (mut turns, a) = (turns(began), node("a"));
        let at = |second| began + SECOND * second;
        assert_eq!(turns.ask(at(40), &a, 1), Ok(()));
        assert_eq!(turns.ask(at(60), &a, 1), Ok(()), "another leader has refused meanwhile");
        assert_eq!(turns.ask(at(60), &node("b"), 1), Err(SECOND * 15));
        assert_eq!(turns.ask(at(60), &a, 2), Err(SECOND * 50), "it has ended, and it did not help");
        // Well for hours, it begins anew.
        assert_eq!(turns.ask(at(3 * 3600), &a, 2), Ok(()));
        assert_eq!(turns.ask(at(3 * 3600 + 70), &a, 3), Ok(()));
    }
}
