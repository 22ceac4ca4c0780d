//! The automatic snapshots that a leader should have taken, and why it has not.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use nbd_model::VolumeId;
use nbd_model::limits::{SNAPSHOTS_MAX, SNAPSHOTS_PER_VOLUME_MAX};
use parking_lot::Mutex;
use tokio::time::Instant;

/// A snapshot that takes longer is overdue. It waits at most for one checkpoint, which is shorter.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Why a volume got no automatic snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum ScheduleFailure {
    #[error("the volume has {SNAPSHOTS_PER_VOLUME_MAX} snapshots: delete some")]
    VolumeLimit,
    #[error("the shard has {SNAPSHOTS_MAX} snapshots: delete some, or shorten the schedules")]
    ShardLimit,
    #[error("snapshots wait for a checkpoint: check the free disk space")]
    Checkpoint,
    #[error("hidden snapshots count towards the limits too: delete snapshots, or flatten clones")]
    Rejected,
}

/// The volumes of one shard whose snapshot is due. Clones share state.
#[derive(Debug, Clone, Default)]
pub struct DueSnapshots(Arc<Mutex<BTreeMap<VolumeId, Due>>>);

#[derive(Debug)]
enum Due {
    Since(Instant),
    Failed(ScheduleFailure),
}

impl Due {
    fn failure(&self) -> Option<ScheduleFailure> {
        match self {
            Self::Since(start) => {
                (start.elapsed() > WAIT_MAX).then_some(ScheduleFailure::Checkpoint)
            }
            Self::Failed(failure) => Some(*failure),
        }
    }
}

impl DueSnapshots {
    /// Records the start of an attempt. An earlier failure stands until the attempt ends.
    pub fn begin(&self, volume: VolumeId) {
        self.0.lock().entry(volume).or_insert_with(|| Due::Since(Instant::now()));
    }

    pub fn end(&self, volume: VolumeId, failure: Option<ScheduleFailure>) {
        match failure {
            Some(failure) => self.0.lock().insert(volume, Due::Failed(failure)),
            None => self.0.lock().remove(&volume),
        };
    }

    pub fn retain(&self, keep: impl Fn(&VolumeId) -> bool) {
        self.0.lock().retain(|volume, _| keep(volume));
    }

    /// Why the snapshot of `volume` is overdue, if it is.
    pub fn failure_of(&self, volume: VolumeId) -> Option<ScheduleFailure> {
        self.0.lock().get(&volume)?.failure()
    }

    /// For each cause, the oldest volume whose snapshot is overdue, and the number of all.
    pub fn overdue(&self) -> BTreeMap<ScheduleFailure, (VolumeId, u32)> {
        let mut causes = BTreeMap::new();
        for (volume, due) in &*self.0.lock() {
            if let Some(failure) = due.failure() {
                causes.entry(failure).or_insert((*volume, 0)).1 += 1;
            }
        }
        causes
    }
}
