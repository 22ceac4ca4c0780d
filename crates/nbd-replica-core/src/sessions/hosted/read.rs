//! Answers reads and block status queries at the leader, under its lease or after a barrier.
//! Damaged blocks are fetched from other replicas. A follower only tries a read once, because its
//! front end then asks the leader.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nbd_consensus::Timestamp;
use nbd_front::{QueryData, ReadData, RunError};
use nbd_model::limits::BLOCK_BYTES;
use nbd_model::{EntryId, SessionId, VolumeId};
use nbd_planted::{Fault, is_planted};
use nbd_relay::{RequestFailure, Run};
use nbd_service::trace::{Context, Kind, Span};
use nbd_service::workers::run_blocking;
use nbd_session::Query;
use nbd_store::{DamagedBlock, ReadError, ReadPlan, RunKind, ShardReader};
use tokio::time::Instant;
use tracing::{error, warn};

use super::HostedShard;
use super::permit::Permit;
use crate::group::disk_reads::ReadThread;

/// How long a read waits for intact copies of damaged blocks. Enough for a restart of the only
/// replica that has them.
const REPAIR_MAX: Duration = Duration::from_secs(30);

/// Delay before asking the other replicas again.
const REPAIR_PAUSE: Duration = Duration::from_millis(100);

/// Maximum repairs that reads at followers have started. A later read reports the other damage.
pub(super) const BACKGROUND_REPAIRS_MAX: usize = 4;

/// Why no intact copy of a block is available.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BlockFetchError {
    #[error("the copies of all other replicas are damaged, too")]
    AllDamaged,
    /// A retry may succeed.
    #[error("a replica that may have them is busy, unreachable or behind")]
    Unavailable,
}

/// Resolves to intact copies of the requested blocks, in order.
pub type BlockFetch = Pin<Box<dyn Future<Output = Result<Vec<Bytes>, BlockFetchError>> + Send>>;

/// Fetches intact copies of damaged blocks, and schedules the local repair.
pub trait BlockRepair: fmt::Debug + Send + Sync {
    /// Fetches the 4096 bytes of each block from other replicas. The data includes all entries
    /// applied locally before the call, and no entry that is still unapplied on return.
    fn fetch(&self, volume: VolumeId, damaged: Vec<DamagedBlock>) -> BlockFetch;
}

/// Why a query was not answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueryError {
    /// The query has failed permanently.
    Failed(RequestFailure),
    /// This replica has lost leadership, a split has moved the volume, or the session has ended.
    /// The front end finds out which, when it resumes the session.
    Lost,
}

impl From<RunError> for QueryError {
    fn from(_: RunError) -> Self {
        Self::Lost
    }
}

/// The result of running a query on the local store.
enum LocalResult {
    Complete(QueryData),
    Damaged(PartialRead),
}

/// The data of a read, without its damaged blocks.
struct PartialRead {
    /// Offset of the first byte in the volume.
    offset: u64,
    bytes: Vec<u8>,
    runs: Vec<Run>,
    damaged: Vec<DamagedBlock>,
}

/// What a session reads.
///
/// A rollback keeps the volume's id, and ends its sessions. Their front ends learn that a moment
/// later. Each read therefore checks the branch, so that no client mixes old and new content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadTarget {
    /// Must be open. A fence can return before the front end learns of the session's end.
    pub session: SessionId,
    /// The id of a volume or snapshot.
    pub id: VolumeId,
    /// `None` if the session had already ended when it attached.
    pub branch: Option<VolumeId>,
    /// See [`ShardReader::is_exclusive`].
    pub is_exclusive: bool,
    /// At a follower: the entry that the read needs. The session must stay open during the read,
    /// which replaces the check of the branch.
    pub follows: Option<EntryId>,
}

impl ReadTarget {
    /// Plans a read. The plan knows its branch, so the check needs no further lock.
    fn resolve(self, reader: &ShardReader, offset: u64, len: u64) -> Result<ReadPlan, ReadError> {
        let plan = reader.resolve(self.id, offset, len)?;
        let is_attached = Some(plan.branch()) == self.branch || self.follows.is_some();
        if is_attached { Ok(plan) } else { Err(ReadError::UnknownVolume) }
    }

    /// Whether all that was read up to now belongs to the session. A volume never returns to an
    /// earlier branch.
    fn is_current(self, reader: &ShardReader) -> bool {
        self.branch.is_some_and(|branch| reader.is_on_branch(self.id, branch))
    }
}

/// A query with everything needed to run it on any thread.
#[derive(Debug, Clone)]
pub struct LocalQuery {
    pub shard: HostedShard,
    pub target: ReadTarget,
    pub query: Query,
    /// Context of the leader's span, if the query is traced.
    pub trace: Option<Context>,
}

impl LocalQuery {
    /// Starts a child span, if the query is traced.
    fn span(&self, name: &'static str) -> Option<Span> {
        self.shard.hosting.tracer.child_of(self.trace?, name, Kind::Internal)
    }

    /// Answers the query under the lease, or after a barrier if there is no lease.
    pub async fn answer(self) -> Result<QueryData, QueryError> {
        if self.target.follows.is_some() {
            return self.answer_as_follower().await.ok_or(QueryError::Failed(RequestFailure::Io));
        }
        let mut damaged_since = None;
        loop {
            let permit = self.shard.read_permit(self.target.is_exclusive);
            if permit.is_none() {
                let span = self.span("barrier");
                self.shard.group.barrier().await?;
                drop(span);
            }
            let answer = match self.clone().read_on_blocking_pool().await {
                Ok(LocalResult::Complete(data)) => Ok(Some(data)),
                Ok(LocalResult::Damaged(partial)) => {
                    let since = *damaged_since.get_or_insert_with(|| {
                        // Count each read once, however many attempts it takes.
                        self.shard.hosting.corrupt.increment();
                        Instant::now()
                    });
                    self.complete(partial, since).await
                }
                Err(error) => Err(self.failed(&error)),
            };
            if answer.is_err() && self.shard.has_given_away(self.target.id) {
                return Err(QueryError::Lost);
            }
            if permit.is_some_and(|permit| !permit.is_valid()) {
                // The lease has expired, so both the data and any error may be stale.
                continue;
            }
            if let Some(data) = answer? {
                let is_open = self.shard.group.reader().is_open(self.target.session);
                return is_open.then_some(data).ok_or(QueryError::Lost);
            }
            // The damaged blocks may be overwritten or repaired during the pause.
            tokio::time::sleep(REPAIR_PAUSE).await;
        }
    }

    async fn answer_as_follower(&self) -> Option<QueryData> {
        let permit = self.shard.permit(self.target)?;
        match self.clone().read_on_blocking_pool().await.ok().filter(|_| permit.is_valid())? {
            LocalResult::Complete(data) => Some(data),
            LocalResult::Damaged(partial) => {
                let hosting = &self.shard.hosting;
                hosting.corrupt.increment();
                let turn = Arc::clone(&hosting.repair_permits).try_acquire_owned().ok()?;
                let repair = hosting.repair.fetch(self.target.id, partial.damaged);
                let stopping = hosting.shutdown.token();
                hosting.shutdown.spawn(async move {
                    let _turn = turn;
                    // The fetch logs its failure.
                    let _ = stopping.run_until_cancelled(repair).await;
                });
                None
            }
        }
    }

    async fn read_on_blocking_pool(self) -> Result<LocalResult, ReadError> {
        let _span = self.span("disk");
        let (threads, reads) = (&self.shard.hosting.read_threads, self.shard.group.disk_reads());
        let thread = threads.take(reads, self.target.follows.is_some()).await;
        run_blocking(move || self.read_store(thread)).await
    }

    /// A thread for [`Self::answer_blocking`], if one is free.
    pub(super) fn try_take_thread(&self) -> Option<ReadThread> {
        let (threads, reads) = (&self.shard.hosting.read_threads, self.shard.group.disk_reads());
        threads.try_take(reads, self.target.follows.is_some())
    }

    /// The fast path: answers under `permit` on the calling thread, which may block. On `None`,
    /// fall back to [`LocalQuery::answer`].
    pub(super) fn answer_blocking(&self, permit: &Permit, thread: ReadThread) -> Option<QueryData> {
        let span = self.span("disk");
        let result = self.read_store(thread);
        drop(span);
        match result {
            Ok(LocalResult::Complete(data)) if permit.is_valid() => Some(data),
            _ => None,
        }
    }

    /// Fills in damaged blocks from other replicas. Returns `None` if the caller should retry.
    async fn complete(
        &self,
        partial: PartialRead,
        since: Instant,
    ) -> Result<Option<QueryData>, QueryError> {
        let PartialRead { offset, mut bytes, runs, damaged } = partial;
        if is_planted(Fault::FewBlocksRepaired) && damaged.len() > 16 {
            return Err(QueryError::Failed(RequestFailure::Io));
        }
        let blocks: Vec<u64> = damaged.iter().map(|damaged| damaged.block).collect();
        match self.shard.hosting.repair.fetch(self.target.id, damaged).await {
            // The other replicas may have answered after a rollback or a deletion.
            _ if !self.target.is_current(self.shard.group.reader()) => {
                Err(QueryError::Failed(RequestFailure::Gone))
            }
            Ok(good) => {
                for (block, good) in blocks.into_iter().zip(good) {
                    put_block(&mut bytes, offset, block, &good);
                }
                Ok(Some(QueryData::Bytes(ReadData { bytes: bytes.into(), runs })))
            }
            Err(BlockFetchError::Unavailable) if since.elapsed() < REPAIR_MAX => Ok(None),
            Err(reason) => {
                error!(query = ?self.query, ?blocks, %reason,
                       "read failed: no replica delivers good copies");
                Err(QueryError::Failed(RequestFailure::Io))
            }
        }
    }

    fn failed(&self, error: &ReadError) -> QueryError {
        QueryError::Failed(match error {
            // Not disk errors: the volume was shrunk, deleted or rolled back after the attach.
            ReadError::PastEnd => RequestFailure::PastEnd,
            ReadError::UnknownVolume => RequestFailure::Gone,
            _ => {
                error!(%error, query = ?self.query, "read failed");
                RequestFailure::Io
            }
        })
    }

    fn read_store(&self, _thread: ReadThread) -> Result<LocalResult, ReadError> {
        let result = self.read_unchecked();
        // The new shard may have changed the blocks during a slow read, so they only seem damaged.
        if self.shard.has_given_away(self.target.id) {
            Err(ReadError::UnknownVolume)
        } else {
            result
        }
    }

    fn read_unchecked(&self) -> Result<LocalResult, ReadError> {
        let reader = self.shard.group.reader();
        match self.query {
            Query::Read { offset, len, holes } => {
                read_blocking(reader, self.target, offset, len, holes)
            }
            Query::BlockStatus { offset, len, extents_max } => {
                let extents =
                    reader.stored().block_status(self.target.id, offset, len, extents_max as usize);
                if !self.target.is_current(reader) {
                    return Err(ReadError::UnknownVolume);
                }
                Ok(LocalResult::Complete(QueryData::Extents(extents?)))
            }
        }
    }
}

/// Copies the part of `block` that overlaps a read into `bytes`. The read begins at `offset`.
fn put_block(bytes: &mut [u8], offset: u64, block: u64, content: &[u8]) {
    let start = block * BLOCK_BYTES;
    let to_index = |at: u64| usize::try_from(at).unwrap_or(usize::MAX);
    let (at, skipped) =
        (to_index(start.saturating_sub(offset)), to_index(offset.saturating_sub(start)));
    let out = bytes.get_mut(at..).unwrap_or_default();
    let content = content.get(skipped..).unwrap_or_default();
    let len = out.len().min(content.len());
    out[..len].copy_from_slice(&content[..len]);
}

/// A read under the lease that takes only bytes in memory. It reports no errors: the slow path on
/// the blocking pool tries again and reports them.
pub(crate) struct CachedRead {
    permit: Permit,
    plan: ReadPlan,
}

impl CachedRead {
    /// Returns `None` without a lease, or if the range is invalid.
    pub(crate) fn plan(
        shard: &HostedShard,
        target: ReadTarget,
        offset: u64,
        len: u64,
    ) -> Option<Self> {
        let permit = shard.permit(target)?;
        let plan = target.resolve(shard.group.reader(), offset, len).ok()?;
        Some(Self { permit, plan })
    }

    pub(crate) const fn len(&self) -> usize {
        self.plan.len()
    }

    /// Overwrites all of `buf`, which has [`Self::len`] bytes. On `None`, its content is
    /// unspecified.
    pub(crate) fn fill(mut self, buf: &mut [u8]) -> Option<FinishedRead> {
        if !matches!(self.plan.try_read_cached(buf), Ok(true)) {
            return None;
        }
        let finished = self.permit.now_if_valid()?;
        Some(FinishedRead { plan: self.plan, began: self.permit.since(), finished })
    }
}

/// A [`CachedRead`] whose bytes are verified and current.
pub(crate) struct FinishedRead {
    plan: ReadPlan,
    pub(super) began: Timestamp,
    pub(super) finished: Timestamp,
}

impl FinishedRead {
    pub(crate) fn runs(&self, holes: bool) -> Vec<Run> {
        runs(&self.plan, holes)
    }

    /// CRC32C of the [runs](Self::runs) of data in the filled buffer.
    pub(crate) fn checksum(&self, buf: &[u8], holes: bool) -> u32 {
        self.plan.checksum(buf, !holes)
    }
}

/// Reads a range, waiting for the disk.
fn read_blocking(
    reader: &ShardReader,
    target: ReadTarget,
    offset: u64,
    len: u64,
    holes: bool,
) -> Result<LocalResult, ReadError> {
    let mut plan = target.resolve(reader, offset, len)?;
    let mut bytes = vec![0; plan.len()];
    let damaged = match plan.read_undamaged(&mut bytes) {
        Ok(damaged) => damaged,
        Err(first) => {
            warn!(error = %first, "retrying a failed read");
            drop(plan);
            plan = target.resolve(reader, offset, len)?;
            plan.read_undamaged(&mut bytes)?
        }
    };
    let runs = runs(&plan, holes);
    if damaged.is_empty() {
        return Ok(LocalResult::Complete(QueryData::Bytes(ReadData { bytes: bytes.into(), runs })));
    }
    Ok(LocalResult::Damaged(PartialRead { offset, bytes, runs, damaged }))
}

/// Splits a finished read into runs of data and of zeroes. Without `holes`, there is one run.
fn runs(plan: &ReadPlan, holes: bool) -> Vec<Run> {
    if holes {
        plan.runs().map(|(range, kind)| Run { range, is_zero: kind == RunKind::Zero }).collect()
    } else {
        vec![Run::data(0..plan.len())]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_is_put_where_the_read_covers_it() {
        let block = [7; 4096];
        let put = |offset, len, at| {
            let mut bytes = vec![0; len];
            put_block(&mut bytes, offset, at, &block);
            let first = bytes.iter().position(|byte| *byte == 7);
            (first, bytes.iter().filter(|byte| **byte == 7).count())
        };
        assert_eq!(put(0, 3 * 4096, 1), (Some(4096), 4096));
        assert_eq!(put(4096 + 100, 4096, 1), (Some(0), 3996));
        assert_eq!(put(4096 + 100, 4096, 2), (Some(3996), 100));
        assert_eq!(put(4096 + 100, 50, 1), (Some(0), 50));
    }
}
