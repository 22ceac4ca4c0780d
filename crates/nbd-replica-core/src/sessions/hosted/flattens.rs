//! The pace and the progress of the flattens that a node leads.

use std::collections::{BTreeMap, BTreeSet};

use nbd_model::limits::CHUNK_BYTES;
use nbd_model::{VolumeId, VolumeInfo};
use nbd_rpc::v1::{self, FlattenWait};
use nbd_store::ShardReader;
use parking_lot::Mutex;

use crate::group::throttle::Throttle;

/// Steps in a second at the full rate. Small steps keep the progress even.
const STEPS_PER_SECOND: u64 = 8;

/// Maximum number of slots that one step reserves (16 MiB).
const STEP_SLOTS_MAX: u64 = 256;

/// The flattens of all shards that this node leads.
#[derive(Debug)]
pub struct Flattens {
    bytes_per_second: u64,
    throttle: Throttle,
    /// By branch, because a flatten after a rollback is a new one.
    progress: Mutex<BTreeMap<VolumeId, Progress>>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Progress {
    done: u64,
    total: Option<u64>,
    wait: FlattenWait,
}

impl Flattens {
    pub(crate) fn new(bytes_per_second: u64) -> Self {
        let throttle = Throttle::new(bytes_per_second);
        Self { bytes_per_second, throttle, progress: Mutex::default() }
    }

    /// Describes the flatten of `volume`, if one is running.
    pub fn view(&self, volume: &VolumeInfo) -> Option<v1::Flatten> {
        volume.flatten_next?;
        let progress = self.progress.lock().get(&volume.branch).copied().unwrap_or_default();
        Some(v1::Flatten {
            volume: volume.name.to_string(),
            bytes_done: progress.done,
            // The total of a large volume is an estimate.
            bytes_total: progress.total.map(|total| total.max(progress.done)),
            wait: progress.wait.into(),
        })
    }

    /// The maximum number of slots of a step.
    pub fn step_slots(&self) -> u64 {
        (self.bytes_per_second / STEPS_PER_SECOND / CHUNK_BYTES).clamp(1, STEP_SLOTS_MAX)
    }

    /// Waits until a step that copies `bytes` may begin.
    pub async fn pace(&self, bytes: u64) {
        self.throttle.take(bytes).await;
    }

    pub fn is_counted(&self, volume: &VolumeInfo) -> bool {
        self.change(volume, |progress| progress.total.is_some())
    }

    pub fn set_total(&self, volume: &VolumeInfo, bytes: u64) {
        self.change(volume, |progress| progress.total = Some(bytes));
    }

    pub fn advance(&self, volume: &VolumeInfo, bytes: u64) {
        self.change(volume, |progress| {
            progress.done += bytes;
            progress.wait = FlattenWait::Unspecified;
        });
    }

    /// Records why a flatten does not advance. Returns whether the reason is new.
    pub fn set_wait(&self, volume: &VolumeInfo, wait: FlattenWait) -> bool {
        self.change(volume, |progress| std::mem::replace(&mut progress.wait, wait) != wait)
    }

    /// Forgets the flattens of the shard that are not in `running`.
    pub fn retain(&self, shard: &ShardReader, running: &[VolumeInfo]) {
        let running: BTreeSet<_> = running.iter().map(|volume| volume.branch).collect();
        self.progress
            .lock()
            .retain(|branch, _| !shard.owns_rows_of(*branch) || running.contains(branch));
    }

    fn change<T>(&self, volume: &VolumeInfo, change: impl FnOnce(&mut Progress) -> T) -> T {
        change(self.progress.lock().entry(volume.branch).or_default())
    }
}
