//! Disk space on all replicas of a shard, for new data.
//!
//! ```text
//!  mutation ─▶ hosted::Room ── admit ─▶ ShardSpace ◀── limit ── SpaceKeeper (leader's group task)
//!                     │ look_again ──▶      │                    ▲ reports, answers
//!                     ▼                     └─── question ──▶ SpaceKeeper of each replica
//!              this node's disk
//! ```
//!
//! - Every replica reports its space beside its Raft messages. The leader turns the reports into a
//!   limit ([`ledger`]), and each grant is counted against it: one atomic addition for a write.
//! - Reports are careful: each chunk that changed counts as one without a slot. When the limit is
//!   reached, the leader therefore asks all replicas to look closely, and to write a checkpoint if
//!   space is short. Only then does a client get ENOSPC.
//! - This file: what the leader's sessions see. [`keeper`]: the group task's part.
//! - [`returns`]: when space of deleted data goes back to the file system.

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

/// Longest wait for the replicas to look closely. The group task gives up earlier, so this is for
/// a task that has ended.
const LOOK_MAX: Duration = Duration::from_secs(10);

/// The space of this node, as its replicas report it.
#[derive(Debug, Clone)]
pub(crate) struct NodeSpace {
    pub(crate) gauge: Arc<SpaceGauge>,
    pub(crate) checkpoints: CheckpointHandle,
    /// See [`disk_id`].
    pub(crate) disk: u64,
    /// Shards that share the space.
    pub(crate) shards: u32,
}

/// A number that replicas on the same file system have in common. 0 if it cannot be told.
pub(crate) fn disk_id(data_dir: &Path) -> u64 {
    // Device numbers repeat from machine to machine.
    let machine = fs::read("/proc/sys/kernel/random/boot_id");
    let (Ok(machine), Ok(data)) = (machine, fs::metadata(data_dir)) else { return 0 };
    xxh3_64(&[&machine[..], &data.dev().to_le_bytes()].concat())
}

/// What the replicas of a shard have space for. Written by the group task, read by all who admit
/// mutations while this replica leads.
#[derive(Debug)]
pub(crate) struct ShardSpace {
    tally: Arc<ReservationTally>,
    /// Slots that the tally may reach.
    limit: AtomicU64,
    trims_only: AtomicBool,
    /// Known only to a leader.
    full_logs: Mutex<FullLogs>,
    /// Number of the newest wish for a closer look.
    wished: AtomicU64,
    /// Number of the newest wish that was met.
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
    /// Whether the replicas have space for what was granted here. Counts the grant if so.
    pub(crate) fn admit(&self, grant: &mut SpaceReservation, kind: ReservationKind) -> bool {
        if self.trims_only.load(Ordering::Relaxed) && !kind.makes_room() {
            return false;
        }
        grant.slots() == 0 || grant.count_in(&self.tally, self.limit.load(Ordering::Relaxed))
    }

    /// Has all replicas look closely, and waits for the new limit.
    pub(crate) async fn look_again(&self) {
        let mut met = self.met.subscribe();
        let wish = self.wished.fetch_add(1, Ordering::Relaxed) + 1;
        // Late or not, the limit is what is known by then.
        let _ = tokio::time::timeout(LOOK_MAX, met.wait_for(|met| *met >= wish)).await;
    }

    /// Which replicas should not lead, because their logs take only what frees space.
    pub(crate) fn full_logs(&self) -> FullLogs {
        self.full_logs.lock().clone()
    }

    fn allow(&self, allowance: Allowance) {
        self.limit.store(allowance.limit, Ordering::Relaxed);
        self.trims_only.store(allowance.trims_only, Ordering::Relaxed);
    }
}
