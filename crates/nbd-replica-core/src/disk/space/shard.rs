//! The reservation limit that a group task shares with the attachments of its shard.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use nbd_front::finder::send_changed;
use nbd_model::ReplicaId;
use nbd_model::limits::CHUNK_BYTES;
use nbd_rpc::v1::SpaceReport;
use nbd_store::{ReservationKind, ReservationTally, SpaceReservation};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::fence::SnapshotFence;
use super::ledger::{FullLogs, ReservationLimit};
use super::shortage::Shortage;

/// Timeout of a recount. The group task gives up sooner, so this applies only if it has stopped.
const RECOUNT_TIMEOUT: Duration = Duration::from_secs(10);

/// The reservation limit of a shard. The group task sets the limit, and the leader checks mutations
/// against it.
#[derive(Debug)]
pub struct ShardSpace {
    pub(super) tally: Arc<ReservationTally>,
    /// Limit for `tally`, in slots.
    limit: AtomicU64,
    /// The limit if the shard had all free space of its nodes.
    whole_limit: AtomicU64,
    trims_only: AtomicBool,
    /// A new leader still waits for a voter, so the limit may soon rise without a recount.
    pub(super) is_provisional: watch::Sender<bool>,
    /// Known only to a leader.
    pub(super) full_logs: Mutex<FullLogs>,
    /// Known only to a leader.
    pub(super) shortage: Mutex<Option<Shortage>>,
    /// On a leader: the majority needs a follower that has not yet flushed the last trims.
    delays_trims: watch::Sender<bool>,
    /// Sequence number of the latest recount request.
    pub(super) requested: AtomicU64,
    /// The latest request that a finished recount covers.
    pub(super) completed: watch::Sender<u64>,
    pub snapshots: SnapshotFence,
}

impl Default for ShardSpace {
    fn default() -> Self {
        let (tally, completed) = (Arc::default(), watch::Sender::new(0));
        let (limit, trims_only) = (AtomicU64::new(u64::MAX), AtomicBool::new(false));
        let (full_logs, requested) = (Mutex::default(), AtomicU64::new(0));
        let (shortage, snapshots) = (Mutex::default(), SnapshotFence::default());
        let whole_limit = AtomicU64::new(u64::MAX);
        Self {
            tally,
            limit,
            whole_limit,
            trims_only,
            is_provisional: watch::Sender::new(false),
            full_logs,
            shortage,
            delays_trims: watch::Sender::new(false),
            requested,
            completed,
            snapshots,
        }
    }
}

impl ShardSpace {
    /// Counts a local reservation against the limit. Returns `false` if the replicas lack the
    /// space.
    pub(crate) fn try_count(
        &self,
        reservation: &mut SpaceReservation,
        kind: ReservationKind,
    ) -> bool {
        if self.trims_only.load(Ordering::Relaxed) && !kind.frees_space() {
            return false;
        }
        reservation.slots() == 0
            || reservation.count_in(&self.tally, self.limit.load(Ordering::Relaxed))
    }

    /// The bytes that still fit if no other shard grows. Unlimited for a sole voter.
    pub fn available_bytes(&self) -> u64 {
        let slots = self.whole_limit.load(Ordering::Relaxed).saturating_sub(self.tally.reserved());
        slots.saturating_mul(CHUNK_BYTES)
    }

    /// Like [`Self::try_count`], but keeps trying while a new leader waits for its voters.
    pub(crate) async fn count(
        &self,
        reservation: &mut SpaceReservation,
        kind: ReservationKind,
    ) -> bool {
        let (mut updates, mut fits) = (self.is_provisional.subscribe(), false);
        let is_decided = |is_provisional: &bool| {
            fits = self.try_count(reservation, kind);
            fits || !is_provisional
        };
        let _ = tokio::time::timeout(RECOUNT_TIMEOUT, updates.wait_for(is_decided)).await;
        fits
    }

    /// Requests a recount from all replicas, and waits for the new limit.
    pub async fn recount(&self) {
        let mut completed = self.completed.subscribe();
        let request = self.requested.fetch_add(1, Ordering::Relaxed) + 1;
        // After a timeout, the current limit applies.
        let _ = tokio::time::timeout(
            RECOUNT_TIMEOUT,
            completed.wait_for(|completed| *completed >= request),
        )
        .await;
    }

    pub(crate) fn delay_trims(&self, delays: bool) {
        send_changed(&self.delays_trims, delays);
    }

    /// Whether a majority can take another trim. Always true unless this replica leads.
    pub(crate) fn are_followers_ready(&self) -> bool {
        !*self.delays_trims.borrow()
    }

    /// Waits until [`Self::are_followers_ready`].
    pub(crate) async fn followers_ready(&self) {
        // `self` holds the sender, so the wait cannot fail.
        let _ = self.delays_trims.subscribe().wait_for(|delays| !delays).await;
    }

    /// Returns the replicas that should not lead, because their logs accept only commands that free
    /// space.
    pub fn full_logs(&self) -> FullLogs {
        self.full_logs.lock().clone()
    }

    /// Returns `None` unless this replica leads, and the disk of a voter is almost full.
    pub fn shortage(&self) -> Option<Shortage> {
        *self.shortage.lock()
    }

    pub(super) fn allow(&self, allowance: ReservationLimit, whole_limit: u64) {
        self.whole_limit.store(whole_limit, Ordering::Relaxed);
        self.limit.store(allowance.limit, Ordering::Relaxed);
        self.trims_only.store(allowance.trims_only, Ordering::Relaxed);
    }
}

/// The result of a local recount.
#[derive(Debug)]
pub(crate) struct Recount {
    pub(super) from: ReplicaId,
    pub(super) report: SpaceReport,
    /// Total of the slots reserved before the recount.
    pub(super) reserved: u64,
}
