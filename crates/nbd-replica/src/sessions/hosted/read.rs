//! Reads and block status at the leader: under its lease or behind a barrier, and with damaged
//! blocks replaced by good copies of other replicas.

use std::fmt;
use std::future::Future;
use std::ops::Range;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use nbd_consensus::Timestamp;
use nbd_front::{QueryData, ReadBuffer, ReadData, RunError};
use nbd_relay::Failed;
use nbd_service::trace::{Context, Kind, Span};
use nbd_service::workers::run_blocking;
use nbd_session::Query;
use nbd_store::limits::BLOCK_BYTES;
use nbd_store::{DamagedBlock, ReadError, ReadPlan, Segment, ShardReader, VolumeId};
use tokio::time::Instant;
use tracing::{error, warn};

use super::HostedShard;
use crate::group::handle::ReadPermit;

/// Longest time that a read waits for good copies of damaged blocks: enough for a replica to start
/// again, which may be the only one that has them.
const REPAIR_MAX: Duration = Duration::from_secs(30);

/// Wait before other replicas are asked again.
const REPAIR_PAUSE: Duration = Duration::from_millis(100);

/// Why there are no good copies of blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NoCopy {
    /// The copies of all other replicas are damaged, too.
    #[error("the copies of all other replicas are damaged, too")]
    Lost,
    /// A replica may deliver the blocks later: it is busy, is not reached, or lags behind.
    #[error("a replica that may have them is busy, is not reached, or lags behind")]
    Later,
}

/// Good copies of the blocks asked for, in their order.
pub(crate) type Fetched = Pin<Box<dyn Future<Output = Result<Vec<Bytes>, NoCopy>> + Send>>;

/// Finds good copies of damaged blocks, and sees to it that they are put in place.
pub(crate) trait BlockRepair: fmt::Debug + Send + Sync {
    /// The 4096 bytes of each of these blocks of `volume`, from other replicas: as of the entry
    /// that is applied here at the time of the call, or a later one that is applied here on return.
    fn fetch(&self, volume: VolumeId, damaged: Vec<DamagedBlock>) -> Fetched;
}

/// Why a query was not answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QueryError {
    /// It never will be.
    Failed(Failed),
    /// This replica may not answer it: another leads.
    Lost,
}

impl From<RunError> for QueryError {
    fn from(_: RunError) -> Self {
        Self::Lost
    }
}

/// What this replica itself knows of an answer.
enum Looked {
    /// All of it.
    Whole(QueryData),
    /// A read's bytes without those of damaged blocks.
    Damaged(Partial),
}

/// A read that met damaged blocks.
struct Partial {
    /// Offset of the first byte in the volume.
    offset: u64,
    bytes: Vec<u8>,
    runs: Vec<(Range<usize>, bool)>,
    damaged: Vec<DamagedBlock>,
}

/// What a query is about, on whatever thread it is looked at.
#[derive(Debug, Clone)]
pub(crate) struct Question {
    pub(crate) shard: HostedShard,
    pub(crate) volume: VolumeId,
    pub(crate) query: Query,
    /// The leader's part of its trace, if it is traced.
    pub(crate) trace: Option<Context>,
}

impl Question {
    /// A part of its trace.
    fn span(&self, name: &'static str) -> Option<Span> {
        self.shard.hosting.tracer.child_of(self.trace?, name, Kind::Internal)
    }

    /// Answers under the lease, or behind a barrier if there is none.
    pub(crate) async fn answer(self) -> Result<QueryData, QueryError> {
        let mut damaged_since = None;
        loop {
            let permit = self.shard.group.read_permit();
            if permit.is_none() {
                let span = self.span("barrier");
                self.shard.group.barrier().await?;
                drop(span);
            }
            let answer = match self.clone().look_elsewhere().await {
                Ok(Looked::Whole(data)) => Ok(Some(data)),
                Ok(Looked::Damaged(partial)) => {
                    let since = *damaged_since.get_or_insert_with(|| {
                        // Reads are counted, not their attempts.
                        self.shard.hosting.corrupt.increment();
                        Instant::now()
                    });
                    self.complete(partial, since).await
                }
                Err(error) => Err(self.failed(&error)),
            };
            if permit.is_some_and(|permit| !permit.holds()) {
                // What was read, and what was found damaged, may be out of date.
                continue;
            }
            if let Some(data) = answer? {
                return Ok(data);
            }
            // What is damaged may have been overwritten or repaired by then.
            tokio::time::sleep(REPAIR_PAUSE).await;
        }
    }

    async fn look_elsewhere(self) -> Result<Looked, ReadError> {
        let _span = self.span("disk");
        run_blocking(move || self.look()).await
    }

    /// Answers on this thread, which may block, if all goes well under `permit`. `None`: see
    /// [`Question::answer`].
    pub(super) fn answer_blocking(&self, permit: &ReadPermit) -> Option<QueryData> {
        let span = self.span("disk");
        let looked = self.look();
        drop(span);
        match looked {
            Ok(Looked::Whole(data)) if permit.holds() => Some(data),
            _ => None,
        }
    }

    /// Puts other replicas' copies in the place of damaged blocks. `None`: they may come later.
    async fn complete(
        &self,
        partial: Partial,
        since: Instant,
    ) -> Result<Option<QueryData>, QueryError> {
        let Partial { offset, mut bytes, runs, damaged } = partial;
        let blocks: Vec<u64> = damaged.iter().map(|damaged| damaged.block).collect();
        match self.shard.hosting.repair.fetch(self.volume, damaged).await {
            Ok(good) => {
                for (block, good) in blocks.into_iter().zip(good) {
                    put_block(&mut bytes, offset, block, &good);
                }
                Ok(Some(QueryData::Bytes(ReadData { bytes: bytes.into(), runs })))
            }
            Err(NoCopy::Later) if since.elapsed() < REPAIR_MAX => Ok(None),
            Err(reason) => {
                error!(query = ?self.query, ?blocks, %reason,
                       "read failed: no replica delivers good copies");
                Err(QueryError::Failed(Failed::Io))
            }
        }
    }

    fn failed(&self, error: &ReadError) -> QueryError {
        QueryError::Failed(match error {
            // Not the disk's fault: the volume was changed since the client attached.
            ReadError::PastEnd => Failed::PastEnd,
            ReadError::UnknownVolume => Failed::Gone,
            _ => {
                error!(%error, query = ?self.query, "read failed");
                Failed::Io
            }
        })
    }

    fn look(&self) -> Result<Looked, ReadError> {
        let reader = self.shard.group.reader();
        let _waits = self.shard.group.disk_reads().begin();
        match self.query {
            Query::Read { offset, len, holes } => {
                read_blocking(reader, self.volume, offset, len, holes)
            }
            Query::BlockStatus { offset, len, extents_max } => {
                let extents = reader.block_status(self.volume, offset, len, extents_max as usize);
                Ok(Looked::Whole(QueryData::Extents(extents?)))
            }
        }
    }
}

/// Puts a block of the volume into the bytes of a read that begins at `offset`, as far as the read
/// covers the block.
fn put_block(bytes: &mut [u8], offset: u64, block: u64, content: &[u8]) {
    let start = block * BLOCK_BYTES;
    let place = |at: u64| usize::try_from(at).unwrap_or(usize::MAX);
    let (at, skipped) = (place(start.saturating_sub(offset)), place(offset.saturating_sub(start)));
    let out = bytes.get_mut(at..).unwrap_or_default();
    let content = content.get(skipped..).unwrap_or_default();
    let len = out.len().min(content.len());
    out[..len].copy_from_slice(&content[..len]);
}

/// Reads `(offset, length)` into `data` at once: if this replica may answer alone, and can without
/// waiting for the disk. Gives the times between which it did. Otherwise `None`, with anything in
/// `data`.
pub(crate) fn read_cached(
    shard: &HostedShard,
    volume: VolumeId,
    (offset, len): (u64, u64),
    holes: bool,
    data: &mut ReadBuffer,
) -> Option<(Timestamp, Timestamp)> {
    let permit = shard.group.read_permit()?;
    // What cannot be read is looked at again, by the book, on the blocking pool.
    let mut plan = shard.group.reader().resolve(volume, offset, len).ok()?;
    data.bytes.resize(plan.len(), 0);
    if !matches!(plan.try_read_cached(&mut data.bytes), Ok(true)) {
        return None;
    }
    let now = permit.still()?;
    data.runs = runs(&plan, holes);
    Some((permit.since(), now))
}

/// Reads a range, waiting for the disk.
fn read_blocking(
    reader: &ShardReader,
    volume: VolumeId,
    offset: u64,
    len: u64,
    holes: bool,
) -> Result<Looked, ReadError> {
    let mut plan = reader.resolve(volume, offset, len)?;
    let mut bytes = vec![0; plan.len()];
    let damaged = match plan.read_undamaged(&mut bytes) {
        Ok(damaged) => damaged,
        Err(first) => {
            warn!(error = %first, "a read failed: looking the blocks up again");
            drop(plan);
            plan = reader.resolve(volume, offset, len)?;
            plan.read_undamaged(&mut bytes)?
        }
    };
    let runs = runs(&plan, holes);
    if damaged.is_empty() {
        return Ok(Looked::Whole(QueryData::Bytes(ReadData { bytes: bytes.into(), runs })));
    }
    Ok(Looked::Damaged(Partial { offset, bytes, runs, damaged }))
}

/// The runs of a plan that was read; `true` for zeroes. One run of bytes if holes are not wanted.
fn runs(plan: &ReadPlan, holes: bool) -> Vec<(Range<usize>, bool)> {
    if holes {
        plan.segments().map(|(run, segment)| (run, segment == Segment::Zero)).collect()
    } else {
        vec![(0..plan.len(), false)]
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
