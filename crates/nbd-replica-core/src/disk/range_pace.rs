//! Admits trims, write-zeroes and shrinks only as fast as checkpoints flush them.
//!
//! Such a command takes 64 bytes of log, but its checkpoint changes a row for each chunk. Without a
//! limit, one client could give a checkpoint minutes of work. The log would fill meanwhile, and
//! stop all shards of the node.

use std::convert::Infallible;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nbd_model::limits::{CHUNK_BYTES, to_usize};
use nbd_model::{CommandHeader, CommandKind, Epoch, SessionId, VolumeId, encode_close_session};
use nbd_service::workers::run_blocking;
use nbd_store::ShardReader;
use nbd_store::limits::RANGE_CHUNKS_CHECKPOINT;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{sleep, timeout};

use super::checkpoint_thread::CheckpointHandle;
use crate::group::handle::GroupHandle;

/// The longest range that counts with its length (64 MiB). A longer one counts with its stored
/// rows, so that the trim of a huge and almost empty volume stays quick.
const SHORT_CHUNKS_MAX: u64 = 1024;

/// The admitted rows at which a range with more than [`SHORT_CHUNKS_MAX`] rows waits.
const LONG_ROWS_MAX: u64 = RANGE_CHUNKS_CHECKPOINT;

/// The same for the other ranges. It is higher, so that one client does not delay them.
const SHORT_ROWS_MAX: u64 = 4 * LONG_ROWS_MAX;

/// The longest wait for the previous range. Its shard may lack a majority, or disk space.
const APPLY_WAIT_MAX: Duration = Duration::from_secs(1);

/// The longest wait for a step of a shrink. It must end well before the control call does.
const SHRINK_WAIT_MAX: Duration = Duration::from_secs(2);

/// Interval between the entries that [`keep_log_busy`] proposes.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Counts the work that the leaders on a node have admitted for its next checkpoint.
#[derive(Debug, Default)]
pub(crate) struct RangePace {
    rows: AtomicU64,
    /// Ranges with many rows take turns, in the order of their arrival.
    turn: Mutex<()>,
    /// Held by the last of them until it is applied, because no earlier checkpoint flushes it.
    last: Arc<Mutex<()>>,
}

/// Hold this until the range is applied or abandoned.
#[derive(Debug, Default)]
pub(crate) struct AdmittedRange {
    _last: Option<OwnedMutexGuard<()>>,
}

/// A part of a shrink that the next checkpoint can take. Hold it until it is applied or abandoned.
#[derive(Debug)]
pub struct ShrinkStep {
    /// The size of the volume after this step.
    pub size: u64,
    _range: AdmittedRange,
}

impl CheckpointHandle {
    /// Admits the next step of a shrink that cuts off `bytes`. After `None`, ask again.
    pub async fn admit_shrink(
        &self,
        reader: &ShardReader,
        volume: VolumeId,
        bytes: Range<u64>,
    ) -> Option<ShrinkStep> {
        let (reader, whole) = (reader.clone(), (bytes.start, 0));
        let plan = move || reader.stored().shrink_step(volume, bytes, to_usize(LONG_ROWS_MAX));
        // A range that cannot be counted fails later, with its own error.
        let (size, rows) = run_blocking(plan).await.unwrap_or(whole);
        let admitted = timeout(SHRINK_WAIT_MAX, self.range_pace().admit_rows(self, rows as u64));
        Some(ShrinkStep { size, _range: admitted.await.ok()? })
    }
}

impl RangePace {
    pub(crate) fn checkpoint_begins(&self) {
        self.rows.store(0, Ordering::Relaxed);
    }

    /// Admits a mutation that need not wait. After `false`, call [`Self::admit`].
    pub(crate) fn try_admit(&self, header: &CommandHeader) -> bool {
        match range_chunks(header) {
            0 => true,
            chunks @ ..=SHORT_CHUNKS_MAX => {
                let add = |rows| (rows < SHORT_ROWS_MAX).then_some(rows + chunks);
                self.rows.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok()
            }
            _ => false,
        }
    }

    /// Admits a range, after a checkpoint if the next one has enough work already. `own_turn`
    /// belongs to the client, which thus has only one range in the node's queue.
    pub(crate) async fn admit(
        &self,
        checkpoints: &CheckpointHandle,
        group: &GroupHandle,
        own_turn: &Mutex<()>,
        header: &CommandHeader,
    ) -> AdmittedRange {
        let _own_turn = own_turn.lock().await;
        let chunks = range_chunks(header);
        let is_known = chunks <= SHORT_CHUNKS_MAX || header.no_hole;
        let rows = if is_known { chunks } else { stored_rows(group.reader(), header).await };
        tokio::select! {
            biased;
            admitted = self.admit_rows(checkpoints, rows) => admitted,
            never = keep_log_busy(group) => match never {},
        }
    }

    async fn admit_rows(&self, checkpoints: &CheckpointHandle, rows: u64) -> AdmittedRange {
        if rows <= SHORT_CHUNKS_MAX {
            self.add(checkpoints, rows, SHORT_ROWS_MAX).await;
            return AdmittedRange::default();
        }
        let _turn = self.turn.lock().await;
        let last = timeout(APPLY_WAIT_MAX, Arc::clone(&self.last).lock_owned()).await;
        self.add(checkpoints, rows.min(LONG_ROWS_MAX), LONG_ROWS_MAX).await;
        AdmittedRange { _last: last.ok() }
    }

    async fn add(&self, checkpoints: &CheckpointHandle, rows: u64, rows_max: u64) {
        if rows > 0 && self.rows.load(Ordering::Relaxed) >= rows_max {
            checkpoints.complete().await;
        }
        self.rows.fetch_add(rows, Ordering::Relaxed);
    }
}

const fn range_chunks(header: &CommandHeader) -> u64 {
    match header.kind {
        CommandKind::Trim | CommandKind::WriteZeroes => header.length / CHUNK_BYTES,
        _ => 0,
    }
}

async fn stored_rows(reader: &ShardReader, header: &CommandHeader) -> u64 {
    let (reader, volume, range) = (reader.clone(), header.volume, (header.offset, header.length));
    let count = move || reader.stored().rows_to_trim(volume, range, to_usize(LONG_ROWS_MAX));
    // A range that cannot be counted fails later, with its own error.
    run_blocking(count).await.map_or(0, |rows| rows as u64)
}

/// Proposes entries without effect. A leader notices that its disk hangs only by its log writes.
async fn keep_log_busy(group: &GroupHandle) -> Infallible {
    loop {
        sleep(PROBE_INTERVAL).await;
        let _ = group.run(encode_close_session(SessionId(u128::MAX), Epoch::FIRST)).await;
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    async fn waits(future: impl Future) -> bool {
        timeout(APPLY_WAIT_MAX / 4, future).await.is_err()
    }

    // Bug: a checkpoint without work let the next range pass, while the last one was not applied.
    #[tokio::test(start_paused = true)]
    async fn a_range_waits_for_the_last_one_and_then_for_its_checkpoint() {
        let (pace, checkpoints) = (RangePace::default(), CheckpointHandle::new());
        let first = pace.admit_rows(&checkpoints, LONG_ROWS_MAX).await;
        let mut second = pin!(pace.admit_rows(&checkpoints, LONG_ROWS_MAX));
        assert!(waits(&mut second).await && checkpoints.is_idle());
        drop(first);
        assert!(waits(&mut second).await && !checkpoints.is_idle());
        assert!(!waits(pace.admit_rows(&checkpoints, SHORT_CHUNKS_MAX)).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_range_that_is_never_applied_stops_no_other() {
        let (pace, checkpoints) = (RangePace::default(), CheckpointHandle::new());
        let admit = || pace.admit_rows(&checkpoints, 2 * SHORT_CHUNKS_MAX);
        let _stuck = admit().await;
        assert!(timeout(2 * APPLY_WAIT_MAX, admit()).await.is_ok());
    }
}
