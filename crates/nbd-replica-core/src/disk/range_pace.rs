//! Admits trims, write-zeroes and shrinks only as fast as checkpoints flush them.
//!
//! Such a command takes 64 bytes of log, but its checkpoint changes a row for each chunk. Without a
//! limit, one client could give a checkpoint minutes of work. The log would fill meanwhile, and
//! stop all shards of the node.
//!
//! Followers need the same protection. So each range waits for the checkpoints of a majority, and
//! tells the other followers its rows. They can then delay it themselves.

use std::convert::Infallible;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use nbd_model::command::with_estimated_rows;
use nbd_model::limits::{CHUNK_BYTES, to_usize};
use nbd_model::{
    CommandHeader, CommandKind, Epoch, FormatLevel, SessionId, VolumeId, encode_close_session,
};
use nbd_service::workers::run_blocking;
use nbd_store::ShardReader;
use nbd_store::limits::RANGE_CHUNKS_CHECKPOINT;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{sleep, timeout};

use super::checkpoint_thread::CheckpointHandle;
use super::space::shard::ShardSpace;
use crate::group::handle::GroupHandle;

/// The longest range that counts with its length (64 MiB). A longer one counts with its stored
/// rows, so that the trim of a huge and almost empty volume stays quick.
const SHORT_CHUNKS_MAX: u64 = 1024;

/// The admitted rows at which a range with more than [`SHORT_CHUNKS_MAX`] rows waits.
const LONG_ROWS_MAX: u64 = RANGE_CHUNKS_CHECKPOINT;

/// The same for the other ranges. It is higher, so that one client does not delay them.
const SHORT_ROWS_MAX: u64 = 4 * LONG_ROWS_MAX;

/// Short ranges pass without a look at the metadata until the node has admitted these rows (1 GiB).
const UNCOUNTED_ROWS_MAX: u64 = LONG_ROWS_MAX / 4;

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

/// Limits a client to one short and one long range in the node's queue.
#[derive(Debug, Default)]
pub(crate) struct ClientTurns {
    short: Mutex<()>,
    long: Mutex<()>,
}

/// Hold this until the range is applied or abandoned.
#[derive(Debug, Default)]
pub struct AdmittedRange {
    /// The stored rows that the range changes.
    rows: u64,
    _last: Option<OwnedMutexGuard<()>>,
}

impl AdmittedRange {
    /// Adds the number of rows to the range's command, if all replicas understand it.
    pub fn mark(&self, reader: &ShardReader, command: Bytes) -> Bytes {
        let is_marked = self.rows > 0 && reader.format_level() >= FormatLevel::ENDED_BRANCHES;
        if is_marked { with_estimated_rows(&command, self.rows) } else { command }
    }
}

/// A part of a shrink that the next checkpoint can take. Hold it until it is applied or abandoned.
#[derive(Debug)]
pub struct ShrinkStep {
    /// The size of the volume after this step.
    pub size: u64,
    pub range: AdmittedRange,
}

impl CheckpointHandle {
    /// Admits the next step of a shrink that cuts off `bytes`. After `None`, ask again.
    pub async fn admit_shrink(
        &self,
        group: &GroupHandle,
        volume: VolumeId,
        bytes: Range<u64>,
    ) -> Option<ShrinkStep> {
        let (reader, whole) = (group.reader().clone(), (bytes.start, 0));
        let plan = move || reader.stored().shrink_step(volume, bytes, to_usize(LONG_ROWS_MAX));
        // A range that cannot be counted fails later, with its own error.
        let (size, rows) = run_blocking(plan).await.unwrap_or(whole);
        let rows = rows as u64;
        let admitted = self.range_pace().admit_rows(self, group.space(), rows, rows);
        Some(ShrinkStep { size, range: timeout(SHRINK_WAIT_MAX, admitted).await.ok()? })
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
                let add = |rows| (rows < UNCOUNTED_ROWS_MAX).then_some(rows + chunks);
                self.rows.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok()
            }
            _ => false,
        }
    }

    /// Admits a range, after a checkpoint if the next one has enough work already.
    pub(crate) async fn admit(
        &self,
        checkpoints: &CheckpointHandle,
        group: &GroupHandle,
        turns: &ClientTurns,
        header: &CommandHeader,
    ) -> AdmittedRange {
        let chunks = range_chunks(header);
        let is_short = chunks <= SHORT_CHUNKS_MAX;
        let _own_turn = if is_short { &turns.short } else { &turns.long }.lock().await;
        let rows = if header.no_hole { chunks } else { stored_rows(group.reader(), header).await };
        let charged = if is_short { chunks } else { rows };
        tokio::select! {
            biased;
            admitted = self.admit_rows(checkpoints, group.space(), rows, charged) => admitted,
            never = keep_log_busy(group) => match never {},
        }
    }

    /// Waits until the shard's followers can take `rows`, and this node can take `charged`.
    async fn admit_rows(
        &self,
        checkpoints: &CheckpointHandle,
        shard: &ShardSpace,
        rows: u64,
        charged: u64,
    ) -> AdmittedRange {
        if charged <= SHORT_CHUNKS_MAX {
            if rows > 0 {
                shard.followers_ready().await;
            }
            self.add(checkpoints, charged, SHORT_ROWS_MAX).await;
            return AdmittedRange { rows, _last: None };
        }
        // Other shards must not wait for these followers, and earlier turns can change their state.
        let _turn = loop {
            shard.followers_ready().await;
            let turn = self.turn.lock().await;
            if shard.are_followers_ready() {
                break turn;
            }
        };
        let last = timeout(APPLY_WAIT_MAX, Arc::clone(&self.last).lock_owned()).await;
        self.add(checkpoints, charged.min(LONG_ROWS_MAX), LONG_ROWS_MAX).await;
        AdmittedRange { rows, _last: last.ok() }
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
        let shard = ShardSpace::default();
        let admit = |rows| pace.admit_rows(&checkpoints, &shard, rows, rows);
        let first = admit(LONG_ROWS_MAX).await;
        let mut second = pin!(admit(LONG_ROWS_MAX));
        assert!(waits(&mut second).await && checkpoints.is_idle());
        drop(first);
        assert!(waits(&mut second).await && !checkpoints.is_idle());
        assert!(!waits(admit(SHORT_CHUNKS_MAX)).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_queued_range_waits_for_its_followers_and_lets_other_shards_pass() {
        let (pace, checkpoints) = (RangePace::default(), CheckpointHandle::new());
        let (slow, other, rows) = (ShardSpace::default(), ShardSpace::default(), LONG_ROWS_MAX / 4);
        let turn = pace.turn.lock().await;
        let mut queued = pin!(pace.admit_rows(&checkpoints, &slow, rows, rows));
        assert!(waits(&mut queued).await);
        slow.delay_trims(true);
        drop(turn);
        assert!(waits(&mut queued).await);
        assert!(!waits(pace.admit_rows(&checkpoints, &other, rows, rows)).await);
        assert!(!waits(pace.admit_rows(&checkpoints, &slow, 0, 1)).await, "it changes no row");
        slow.delay_trims(false);
        assert!(!waits(&mut queued).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_range_that_is_never_applied_stops_no_other() {
        let (pace, checkpoints) = (RangePace::default(), CheckpointHandle::new());
        let (shard, rows) = (ShardSpace::default(), 2 * SHORT_CHUNKS_MAX);
        let admit = || pace.admit_rows(&checkpoints, &shard, rows, rows);
        let _stuck = admit().await;
        assert!(timeout(2 * APPLY_WAIT_MAX, admit()).await.is_ok());
    }
}
