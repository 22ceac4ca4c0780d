//! Ranks the backends for a new client.

use std::cmp::Reverse;

/// The values that rank one backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Candidate {
    /// Whether the latest connection attempt received a greeting.
    pub(crate) up: bool,
    /// Number of client connections, including those still being established.
    pub(crate) connections: usize,
    /// Sequence number of the latest selection that ranked this backend first.
    pub(crate) chosen: u64,
}

/// Returns the indices of `candidates`, best first: healthy, then fewest connections, then least
/// recently chosen. Unhealthy backends are included, because their state may be stale.
pub(crate) fn order(candidates: &[Candidate]) -> Vec<usize> {
    let mut order: Vec<usize> = (0..candidates.len()).collect();
    order.sort_by_key(|&index| {
        let Candidate { up, connections, chosen } = candidates[index];
        (Reverse(up), connections, chosen)
    });
    order
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn candidate(up: bool, connections: usize, chosen: u64) -> Candidate {
        Candidate { up, connections, chosen }
    }

    #[test]
    fn the_fewest_clients_come_first_and_then_the_longest_wait() {
        let candidates = [candidate(true, 2, 1), candidate(true, 1, 9), candidate(true, 1, 4)];
        assert_eq!(order(&candidates), [2, 1, 0]);
    }

    // A killed backend has the fewest connections, but must not rank first.
    #[test]
    fn unhealthy_backends_rank_last() {
        let candidates = [candidate(false, 0, 0), candidate(true, 900, 7)];
        assert_eq!(order(&candidates), [1, 0]);
        assert_eq!(order(&[candidate(false, 3, 0), candidate(false, 1, 0)]), [1, 0]);
    }

    #[test]
    fn clients_that_come_and_go_reach_all_in_turn() {
        let mut candidates = [candidate(true, 0, 0); 3];
        let mut taken = Vec::new();
        for number in 1..=6 {
            let first = order(&candidates)[0];
            candidates[first].chosen = number;
            taken.push(first);
        }
        assert_eq!(taken, [0, 1, 2, 0, 1, 2]);
    }
}
