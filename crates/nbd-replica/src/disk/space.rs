//! Tracks how much new data fits on all replicas of a shard.
//!
//! ```text
//!  mutation ─▶ SpaceReservations ─────▶ ShardSpace ◀── limit ── SpaceKeeper (leader's group task)
//!                     │ recount ─────▶      │                    ▲ reports, answers
//!                     ▼                     └─── question ──▶ SpaceKeeper of each replica
//!              this node's disk
//! ```
//!
//! Every replica sends space reports along with its Raft messages. The leader derives a limit from
//! the reports, and counts each reservation against it with one atomic addition.
//!
//! Reports are pessimistic: they assume that every changed chunk needs a new slot. At the limit,
//! the leader therefore requests a *recount*. Each replica counts exactly, and runs a checkpoint if
//! space is short. Only then does a client get ENOSPC. The protocol calls this request a question.
//!
//! - [`shard`]: the limit, as the leader's attachments use it.
//! - [`ledger`]: calculates the limit.
//! - [`keeper`]: exchanges reports and runs recounts, as part of the group task.
//! - [`returns`]: decides when the space of deleted data returns to the file system.

mod keeper;
mod ledger;
mod returns;

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use nbd_store::{ReservationKind, ReservationTally, SpaceGauge, SpaceReservation};
use parking_lot::Mutex;
use tokio::sync::watch;
use xxhash_rust::xxh3::xxh3_64;

use self::ledger::Allowance;
use crate::disk::checkpoint_thread::CheckpointHandle;

pub(crate) use self::keeper::{Looked, SpaceKeeper};
pub(crate) use self::ledger::FullLogs;
pub(crate) use self::returns::SpaceReturns;

/// Timeout of a recount. The group task gives up sooner, so this applies only if it has stopped.
const LOOK_MAX: Duration = Duration::from_secs(10);

/// The disk space of this node, from which its replicas build their reports.
#[derive(Debug, Clone)]
pub(crate) struct NodeSpace {
    pub(crate) gauge: Arc<SpaceGauge>,
    pub(crate) checkpoints: CheckpointHandle,
    /// See [`disk_id`].
    pub(crate) disk: u64,
    /// Number of shards that share the space.
    pub(crate) shards: u32,
}

/// Identifies the file system of `data_dir`, to detect replicas that share one. 0 means unknown.
pub(crate) fn disk_id(data_dir: &Path) -> u64 {
    // Device numbers are unique only within one machine.
    let machine = fs::read("/proc/sys/kernel/random/boot_id");
    let (Ok(machine), Ok(data)) = (machine, fs::metadata(data_dir)) else { return 0 };
    xxh3_64(&[&machine[..], &data.dev().to_le_bytes()].concat())
}

/// The reservation limit of a shard. The group task sets the limit, and the leader checks mutations
/// against it.
#[derive(Debug)]
pub(crate) struct ShardSpace {
    tally: Arc<ReservationTally>,
    /// Limit for `tally`, in slots.
    limit: AtomicU64,
    trims_only: AtomicBool,
    /// Known only to a leader.
    full_logs: Mutex<FullLogs>,
    /// Sequence number of the latest recount request.
    wished: AtomicU64,
    /// The latest request that a finished recount covers.
    met: watch::Sender<u64>,
}

impl Default for ShardSpace {
    fn default() -> Self {
        let (tally, met) = (Arc::default(), watch::Sender::new(0));
        let (limit, trims_only) = (AtomicU64::new(u64::MAX), AtomicBool::new(false));
        let (full_logs, wished) = (Mutex::default(), AtomicU64::new(0));
        Self { tally, limit, trims_only, full_logs, wished, met }
    }
}

impl ShardSpace {
    /// Counts a local reservation against the limit. Returns `false` if the replicas lack the
    /// space.
    pub(crate) fn admit(&self, grant: &mut SpaceReservation, kind: ReservationKind) -> bool {
        if self.trims_only.load(Ordering::Relaxed) && !kind.makes_room() {
            return false;
        }
        grant.slots() == 0 || grant.count_in(&self.tally, self.limit.load(Ordering::Relaxed))
    }

    /// Requests a recount from all replicas, and waits for the new limit.
    pub(crate) async fn look_again(&self) {
        let mut met = self.met.subscribe();
        let wish = self.wished.fetch_add(1, Ordering::Relaxed) + 1;
        // After a timeout, the current limit applies.
        let _ = tokio::time::timeout(LOOK_MAX, met.wait_for(|met| *met >= wish)).await;
    }

    /// Returns the replicas that should not lead, because their logs accept only commands that free
    /// space.
    pub(crate) fn full_logs(&self) -> FullLogs {
        self.full_logs.lock().clone()
    }

    fn allow(&self, allowance: Allowance) {
        self.limit.store(allowance.limit, Ordering::Relaxed);
        self.trims_only.store(allowance.trims_only, Ordering::Relaxed);
    }
}
