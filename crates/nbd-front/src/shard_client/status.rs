//! Tracks a session's leader, and the failovers and stalls that its client experiences.
//!
//! A *stall* begins when an attachment ends with requests pending, or when a request arrives before
//! the session is reattached. The stall ends with the first reply over a new attachment. An idle
//! client sees no stall.

use std::time::Duration;

use nbd_model::ReplicaId;
use tokio::time::Instant;

use crate::route::LeaderAddress;

/// A session's leader and current stall. The caller reports events and records the returned
/// metrics.
#[derive(Debug, Default)]
pub(crate) struct AttachmentStatus {
    leader: Option<LeaderAddress>,
    /// The most recent leader, kept after the attachment ends.
    last: Option<ReplicaId>,
    /// When the current stall began.
    stalled: Option<Instant>,
    /// How often `leader` has changed.
    changes: u64,
}

impl AttachmentStatus {
    /// The attached leader, or `None` while the session waits for one.
    pub(crate) const fn leader(&self) -> Option<&LeaderAddress> {
        self.leader.as_ref()
    }

    /// A counter that increases on every attach and detach.
    pub(crate) const fn changes(&self) -> u64 {
        self.changes
    }

    /// Records the end of the attachment, if any. `waiting` is true if requests are pending.
    pub(super) fn detached(&mut self, now: Instant, waiting: bool) {
        if self.leader.take().is_some() {
            self.changes += 1;
            if waiting {
                self.stalled.get_or_insert(now);
            }
        }
    }

    /// Records a request that arrived while the session has no attachment.
    pub(super) fn request_queued(&mut self, now: Instant) {
        if self.last.is_some() {
            self.stalled.get_or_insert(now);
        }
    }

    /// Records a new attachment. Returns `true` for a failover, that is, a different leader.
    pub(super) fn attached(&mut self, leader: &LeaderAddress) -> bool {
        let before = self.last.replace(leader.replica);
        self.leader = Some(leader.clone());
        self.changes += 1;
        before.is_some_and(|before| before != leader.replica)
    }

    /// Records a reply. Returns the duration of the stall that the reply ends, if any.
    pub(super) fn answered(&mut self, now: Instant) -> Option<Duration> {
        let since = self.stalled.take()?;
        Some(now.saturating_duration_since(since))
    }

    /// The duration of the current stall, or zero.
    pub(super) fn stalled_for(&self, now: Instant) -> Duration {
        self.stalled.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }

    /// Whether an answer would end a stall.
    pub(super) const fn is_stalled(&self) -> bool {
        self.stalled.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leader(replica: u64) -> LeaderAddress {
        LeaderAddress {
            replica: ReplicaId::new(replica).unwrap(),
            node: format!("n{replica}").parse().unwrap(),
            grpc: format!("n{replica}:7400"),
            local: false,
            forwarded: false,
        }
    }

    fn after(start: Instant, ms: u64) -> Instant {
        start + Duration::from_millis(ms)
    }

    #[test]
    fn a_stall_lasts_from_the_loss_to_the_first_answer() {
        let (mut status, start) = (AttachmentStatus::default(), Instant::now());
        assert!(!status.attached(&leader(1)), "the first attachment is not a failover");
        assert_eq!(status.answered(start), None);
        status.detached(after(start, 10), true);
        assert_eq!(status.leader(), None);
        // An attachment that is lost before any reply does not restart the stall.
        assert!(status.attached(&leader(2)));
        status.detached(after(start, 50), true);
        status.request_queued(after(start, 60));
        assert!(!status.attached(&leader(2)), "the same leader again");
        assert_eq!(status.answered(after(start, 110)), Some(Duration::from_millis(100)));
        assert_eq!(status.answered(after(start, 120)), None);
        assert_eq!(status.leader(), Some(&leader(2)));
        assert_eq!(status.changes(), 5);
    }

    #[test]
    fn an_idle_client_sees_no_stall() {
        let (mut status, start) = (AttachmentStatus::default(), Instant::now());
        status.request_queued(start);
        assert!(!status.is_stalled(), "it was never attached");
        status.attached(&leader(1));
        status.detached(start, false);
        status.attached(&leader(2));
        assert!(!status.is_stalled());
        // A request without a leader starts a stall.
        status.detached(after(start, 1000), false);
        status.request_queued(after(start, 1200));
        status.attached(&leader(1));
        assert_eq!(status.answered(after(start, 1300)), Some(Duration::from_millis(100)));
    }
}
