//! How long a leader has missed each of its members.

use std::collections::BTreeMap;
use std::time::Duration;

use nbd_consensus::RaftStatus;
use nbd_model::{ReplicaId, Term};
use parking_lot::Mutex;
use tokio::time::Instant;

/// When each silence began. A silence counts only within one term, because a follower cannot tell
/// whether other followers answer.
#[derive(Debug, Default)]
pub struct Silences(Mutex<BTreeMap<(Term, ReplicaId), Instant>>);

impl Silences {
    /// Notes who answers now, and returns how long the others have been silent.
    pub fn observe(&self, status: &RaftStatus) -> BTreeMap<ReplicaId, Duration> {
        let (mut since, now) = (self.0.lock(), Instant::now());
        let silent = status.peers.iter().filter(|peer| !peer.active);
        let keys = silent.map(|peer| (status.term, peer.replica));
        *since = keys.map(|key| (key, since.get(&key).copied().unwrap_or(now))).collect();
        since.iter().map(|((_, replica), began)| (*replica, now - *began)).collect()
    }
}
