//! Keeps attaches from creating volumes in the first minutes after a recovery.
//!
//! A recovered shard may lack the newest volumes. Their clients reconnect at once. They would read
//! zeroes from a new, empty volume, which would also keep a restore from using the name.
//!
//! Nothing records the time of a recovery. But the survivor starts afterwards, as do the replicas
//! that refill the shard, and the term counts the elections since.

use std::time::Duration;

use nbd_model::Term;
use tracing::warn;

use super::HostedShard;

/// Long enough for an operator to see which volumes are missing, and to stop their clients.
const PAUSE: Duration = Duration::from_secs(600);

/// Covers some restarts and leadership transfers. After more elections, a restart causes no pause.
const ELECTIONS_MAX: u64 = 10;

impl HostedShard {
    /// Whether an attach must not create the volume `name` now.
    pub(super) fn may_have_lost(&self, name: &str) -> bool {
        let refuses = is_fresh_recovery(self.group.status().term, self.recovered_by.elapsed())
            && self.group.reader().volume_by_name(name).is_none();
        if refuses {
            warn!(name, "refused to create a volume after a recovery: restore it, or create it");
        }
        refuses
    }
}

fn is_fresh_recovery(term: Term, uptime: Duration) -> bool {
    term.recovery() > 0 && term.since_recovery() <= ELECTIONS_MAX && uptime < PAUSE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_ends_with_time_and_with_elections() {
        let after = |elections| Term(Term(7).after_recovery(1).0 + elections);
        assert!(is_fresh_recovery(after(1), Duration::ZERO));
        assert!(!is_fresh_recovery(after(1), PAUSE));
        assert!(!is_fresh_recovery(after(ELECTIONS_MAX + 1), Duration::ZERO));
        assert!(!is_fresh_recovery(Term(1), Duration::ZERO), "a new cluster");
    }
}
