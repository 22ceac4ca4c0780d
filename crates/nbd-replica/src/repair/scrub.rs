//! Finds damage before a client needs the data.
//!
//! A pass verifies the checksums of every chunk in the data file. It then compares digests with
//! another replica: a follower with its leader, and a leader with one follower. Equal versions of a
//! chunk must have equal content. Damaged chunks are restored from other replicas. If two intact
//! copies differ, or a chunk is missing, a third replica decides.
//!
//! Both parts include the versions that snapshots need; see [`snapshots`]. The trimmed chunks of
//! clones have their own comparison; see [`holes`].

pub(crate) mod holes;
pub(crate) mod pace;
mod retry;
pub(crate) mod snapshots;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use metrics::{Counter, counter};
use nbd_model::{ChunkIndex, FormatLevel, LogIndex, NodeName, ReplicaId, ShardId, VolumeId};
use nbd_planted::{Fault, is_planted};
use nbd_replica_core::disk::checkpoint_thread::{CheckpointHandle, JobError};
use nbd_replica_core::group::handle::GroupHandle;
use nbd_rpc::v1;
use nbd_service::workers::run_blocking;
use nbd_shard::resync::{digest_range_from, unequal_ranges};
use nbd_store::{ChunkImage, ChunkKey, ReadError, ReceiveError, ScrubFile, ShardReader};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Code;
use tracing::{debug, error, info, warn};

use self::pace::{Pace, ScrubRate};
use self::retry::repeat;
use self::snapshots::Verdict;
use crate::registry::Replicas;
use crate::repair::blocks::{Repairer, wait_until_applied};
use crate::repair::chunk_service::{DIGEST_RANGES_MAX, DigestsAt};
use crate::repair::resync::ChunkPeers;
use crate::repair::resync::compare::{mismatches, snapshot_mismatches};
use crate::repair::resync::source::{ChunkSource, SourceError};

/// Chunks to read in one batch: up to 4 MiB.
const PAGE_CHUNKS: usize = 64;

/// Random delay of the first pass in seconds, so that nodes started together do not scrub together.
const FIRST_PASS: std::ops::Range<u64> = 30..120;

/// A comparison stops after this many differing chunks. The next comparison finds the rest.
const DIFFERING_MAX: usize = 4096;

/// Why two replicas could not be compared.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CompareError {
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error("cannot read this node's own store")]
    Read(#[from] ReadError),
    /// The local store rejected a chunk.
    #[error(transparent)]
    Store(#[from] JobError<ReceiveError>),
    #[error("the shard is not formed")]
    NotFormed,
}

/// The chunks that should be equal on two replicas, but differ.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Differences {
    /// The current version differs.
    pub(crate) current: Vec<ChunkKey>,
    /// A snapshot reads other content.
    pub(crate) snapshots: Vec<ChunkKey>,
    /// This replica lacks a hole row.
    pub(crate) holes: Vec<ChunkKey>,
}

/// Compares this node's replicas with others.
#[derive(Debug, Clone)]
pub(crate) struct Comparer {
    pub(crate) peers: Arc<ChunkPeers>,
    pub(crate) checkpoints: CheckpointHandle,
}

impl Comparer {
    fn source(
        &self,
        reader: &ShardReader,
        with: ReplicaId,
        node: &NodeName,
        grpc: &str,
    ) -> Result<ChunkSource, CompareError> {
        let me = reader.formation().ok_or(CompareError::NotFormed)?.replica;
        Ok(self.peers.source(reader.shard(), me, with, node, grpc)?)
    }

    /// Returns the chunks that should equal the source's but differ. Compares everything that the
    /// checkpoints of both replicas cover.
    pub(crate) async fn differing(
        &self,
        reader: &ShardReader,
        source: &ChunkSource,
    ) -> Result<Differences, CompareError> {
        let (mut differing, mut after) = (Differences::default(), None);
        let (local, began) = (reader.clone(), Instant::now());
        let upto = run_blocking(move || local.stored().checkpointed()).await?;
        loop {
            let theirs = repeat(began, || source.digests(after)).await?;
            let local = reader.clone();
            let mine =
                run_blocking(move || local.stored().digests(after, DIGEST_RANGES_MAX)).await?;
            let (ranges, next) = unequal_ranges(&theirs, &mine);
            for (volume, first) in ranges {
                let range = digest_range_from(first);
                let ask = || source.chunk_digests(volume, range.clone(), upto);
                let (theirs, snapshots) = repeat(began, ask).await?;
                let wrong = snapshot_mismatches(reader, volume, range.clone(), &snapshots).await?;
                differing.snapshots.extend(wrong.unwrap_or_default());
                let local = reader.clone();
                let mine = run_blocking(move || DigestsAt::read(&local, volume, range)).await?;
                differing
                    .current
                    .extend(mismatches(&theirs, &mine).into_iter().map(|c| (volume, c)));
            }
            if next.is_none()
                || differing.current.len() + differing.snapshots.len() >= DIFFERING_MAX
            {
                differing.holes = holes::missing(reader, source, began).await?;
                return Ok(differing);
            }
            after = next;
        }
    }

    /// Compares a learner's data with the leader's, and replaces differing chunks with the
    /// leader's. Both first checkpoint the entries that the learner has applied. Returns the number
    /// of differing chunks, without those that are damaged at the leader.
    pub(crate) async fn verify_and_repair(
        &self,
        reader: &ShardReader,
        leader: ReplicaId,
        node: &NodeName,
        grpc: &str,
    ) -> Result<usize, CompareError> {
        let source = self.source(reader, leader, node, grpc)?;
        self.checkpoints.attempt().await;
        // A missing chunk counts as lost only if the source covers all that is stored here.
        let local = reader.clone();
        source.cover(run_blocking(move || local.stored().newest_stored()).await?).await?;
        let Differences { current, snapshots, holes } = self.differing(reader, &source).await?;
        let differing: BTreeSet<ChunkKey> =
            current.into_iter().chain(snapshots).chain(holes).collect();
        let mut count = differing.len();
        for &key in &differing {
            // Repeat for each chunk, because the store rejects copies older than its checkpoint.
            let upto = covered_by_both(reader, &source).await?;
            let (history, applied) = source.fetch_history(key).await?;
            if history.is_empty() {
                continue;
            }
            let (shard, is_damaged) = (reader.shard(), history.is_damaged());
            let is_stored =
                if reader.format_level() < FormatLevel::SNAPSHOTS && history.preserved.is_empty() {
                    self.checkpoints.write_chunks(shard, upto.into(), vec![history]).await?;
                    true
                } else {
                    wait_until_applied(reader, applied).await
                        && self.checkpoints.restore_history(shard, upto, history).await?
                };
            // The learner may keep a better copy, which would differ in every comparison.
            count -= usize::from(is_stored && is_damaged);
        }
        Ok(count)
    }
}

/// Waits until the source's checkpoint covers the local one. Returns the local checkpoint's index.
async fn covered_by_both(
    reader: &ShardReader,
    source: &ChunkSource,
) -> Result<LogIndex, CompareError> {
    let local = reader.clone();
    let applied = run_blocking(move || local.stored().checkpointed()).await?;
    source.cover(applied).await?;
    Ok(applied)
}

/// | name | meaning |
/// | --- | --- |
/// | `scrub_bytes_total` | bytes read and checked |
/// | `scrub_passes_total` | completed passes over all chunks |
/// | `scrub_mismatches_total` | copies found damaged, or different from another replica's |
#[derive(Clone)]
struct ScrubMetrics {
    bytes: Counter,
    passes: Counter,
    mismatches: Counter,
}

impl std::fmt::Debug for ScrubMetrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ScrubMetrics").finish_non_exhaustive()
    }
}

/// The scrub's counters, for status calls.
#[derive(Debug, Clone, Default)]
pub(crate) struct ScrubState {
    counts: Arc<ScrubCounters>,
}

#[derive(Debug, Default)]
struct ScrubCounters {
    passes: AtomicU64,
    running: AtomicBool,
    mismatches: AtomicU64,
    repaired: AtomicU64,
}

impl ScrubState {
    pub(crate) fn to_wire(&self) -> v1::ScrubStatus {
        let counts = &self.counts;
        v1::ScrubStatus {
            passes: counts.passes.load(Ordering::Relaxed),
            running: counts.running.load(Ordering::Relaxed),
            mismatches: counts.mismatches.load(Ordering::Relaxed),
            repaired: counts.repaired.load(Ordering::Relaxed),
        }
    }
}

#[derive(Debug)]
pub(crate) struct ScrubParts {
    pub(crate) replicas: Replicas,
    pub(crate) comparer: Comparer,
    pub(crate) repairer: Repairer,
    pub(crate) state: ScrubState,
    pub(crate) rate: ScrubRate,
    pub(crate) file: ScrubFile,
    /// Whether the first pass begins without the delay [`FIRST_PASS`].
    pub(crate) starts_at_once: bool,
    /// Pause between two passes.
    pub(crate) interval: Duration,
    /// Cancelled when the node stops.
    pub(crate) stop: CancellationToken,
}

/// Scrubs a node's shards, one after the other.
#[derive(Debug)]
pub(crate) struct Scrubber {
    parts: ScrubParts,
    metrics: ScrubMetrics,
}

/// The result of comparing the copies of a chunk.
#[derive(Debug, PartialEq, Eq)]
enum ScrubResult {
    /// No damage is proven: the copies are equal, have different versions or are unavailable.
    Fine,
    /// The local copy is wrong or missing, and this image must replace it.
    Adopt(Box<ChunkImage>),
    /// The other replica's copy is wrong or missing.
    TheirsIsWrong,
    /// The copies differ, but none has a majority.
    Undecided,
}

/// A replica's copy of a chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ChunkCopy {
    Intact(Box<ChunkImage>),
    Damaged,
    /// The replica has no such chunk.
    Missing,
    /// The replica did not answer, or cannot read its store.
    Unknown,
}

impl ChunkCopy {
    /// Whether this is a copy of another version than `image`: the chunk has changed meanwhile.
    fn has_other_version(&self, image: &ChunkImage) -> bool {
        matches!(self, Self::Intact(copy) if copy.last_index != image.last_index)
    }
}

/// Whether different entries up to `upto` have given two copies different content. Both checkpoints
/// must cover `upto`.
fn have_other_histories(mine: &ChunkCopy, theirs: &ChunkCopy, upto: LogIndex) -> bool {
    let (ChunkCopy::Intact(mine), ChunkCopy::Intact(theirs)) = (mine, theirs) else { return false };
    mine.last_index != theirs.last_index
        && mine.last_index.max(theirs.last_index) <= upto
        && mine.data != theirs.data
}

/// Compares the local copy with `theirs`, and uses `others` to break a tie. All checkpoints cover
/// the same entries, so lag cannot explain a missing chunk.
fn compare_copies(mine: &ChunkCopy, theirs: &ChunkCopy, others: &[ChunkCopy]) -> ScrubResult {
    let votes = |image: &ChunkImage| {
        others.iter().filter(|o| matches!(o, ChunkCopy::Intact(o) if **o == *image)).count()
    };
    match (mine, theirs) {
        (ChunkCopy::Intact(mine), ChunkCopy::Intact(theirs)) => {
            if mine == theirs || mine.last_index != theirs.last_index {
                return ScrubResult::Fine;
            }
            match votes(theirs).cmp(&votes(mine)) {
                std::cmp::Ordering::Greater => ScrubResult::Adopt(theirs.clone()),
                std::cmp::Ordering::Less => ScrubResult::TheirsIsWrong,
                std::cmp::Ordering::Equal => ScrubResult::Undecided,
            }
        }
        (ChunkCopy::Damaged, ChunkCopy::Intact(theirs)) => ScrubResult::Adopt(theirs.clone()),
        (ChunkCopy::Intact(_), ChunkCopy::Damaged) => ScrubResult::TheirsIsWrong,
        (ChunkCopy::Missing, _) if is_planted(Fault::MissingChunkUnrepaired) => {
            ScrubResult::Undecided
        }
        (ChunkCopy::Missing, ChunkCopy::Intact(theirs)) if votes(theirs) > 0 => {
            ScrubResult::Adopt(theirs.clone())
        }
        (ChunkCopy::Intact(mine), ChunkCopy::Missing) if votes(mine) > 0 => {
            ScrubResult::TheirsIsWrong
        }
        (ChunkCopy::Missing, ChunkCopy::Intact(image))
        | (ChunkCopy::Intact(image), ChunkCopy::Missing)
            if others.iter().any(|other| other.has_other_version(image)) =>
        {
            ScrubResult::Fine
        }
        (ChunkCopy::Missing, ChunkCopy::Missing) => ScrubResult::Fine,
        // Leave the chunk to the next pass.
        (ChunkCopy::Unknown, _) | (_, ChunkCopy::Unknown) => ScrubResult::Fine,
        _ => ScrubResult::Undecided,
    }
}

impl Scrubber {
    pub(crate) fn new(parts: ScrubParts) -> Self {
        let metrics = ScrubMetrics {
            bytes: counter!("scrub_bytes_total"),
            passes: counter!("scrub_passes_total"),
            mismatches: counter!("scrub_mismatches_total"),
        };
        Self { parts, metrics }
    }

    /// Runs until the node stops.
    pub(crate) async fn run(self) {
        if self.parts.rate.bytes_per_second(0) == 0 {
            return;
        }
        let stop = self.parts.stop.clone();
        tokio::select! {
            () = stop.cancelled() => {}
            () = self.scrub() => {}
        }
    }

    async fn scrub(&self) {
        if !self.parts.starts_at_once {
            tokio::time::sleep(Duration::from_secs(rand::random_range(FIRST_PASS))).await;
        }
        let file = self.parts.file.clone();
        let mut stored = run_blocking(move || file.read()).await;
        loop {
            let counts = &self.parts.state.counts;
            counts.running.store(true, Ordering::Relaxed);
            self.pass(stored.take()).await;
            counts.running.store(false, Ordering::Relaxed);
            counts.passes.fetch_add(1, Ordering::Relaxed);
            self.metrics.passes.increment(1);
            debug!("scrub pass finished");
            tokio::time::sleep(self.parts.interval).await;
        }
    }

    /// Scrubs all that comes after `start`, in the order of the shards.
    async fn pass(&self, start: Option<(ShardId, ChunkKey)>) {
        let mut pace = Pace::new(self.parts.rate, self.parts.file.clone());
        let (first, key) = start.unzip();
        let shards = Vec::from_iter(self.parts.replicas.groups().iter().map(GroupHandle::shard));
        for shard in shards.into_iter().filter(|shard| Some(*shard) >= first) {
            // A pass takes days, in which a shard can leave and return as another replica.
            let group = self.parts.replicas.get(shard).map(|replica| replica.group.clone());
            let Some(group) = group else { continue };
            let after = key.filter(|_| Some(shard) == first);
            if let Err(error) = self.scrub_shard(&group, after, &mut pace).await {
                let error = nbd_rpc::reason(&error);
                info!(shard = %group.shard(), %error, "scrub skipped a shard");
            }
        }
        pace.finish().await;
    }

    async fn scrub_shard(
        &self,
        group: &GroupHandle,
        mut after: Option<ChunkKey>,
        pace: &mut Pace,
    ) -> Result<(), CompareError> {
        let reader = group.reader();
        loop {
            // A repair would replace the only copy of lost writes.
            if self.is_resyncing(group.shard()) || group.supersession().is_some() {
                return Ok(());
            }
            let local = reader.clone();
            let page = run_blocking(move || local.stored().scrub(after, PAGE_CHUNKS)).await?;
            self.metrics.bytes.increment(page.bytes);
            for damaged in page.damaged {
                self.count_mismatch();
                let chunk = (damaged.volume, damaged.chunk);
                let repaired = self.parts.repairer.repair(chunk).await;
                self.parts.state.counts.repaired.fetch_add(repaired.into(), Ordering::Relaxed);
            }
            let position = page.next.map(|key| (group.shard(), key));
            pace.advance(page.bytes, position, &self.parts.replicas).await;
            match page.next {
                Some(next) => after = Some(next),
                None => break,
            }
        }
        self.compare(group).await
    }

    /// Also true once the replica has ended.
    fn is_resyncing(&self, shard: ShardId) -> bool {
        self.parts.replicas.get(shard).is_none_or(|replica| replica.resync.borrow().is_some())
    }

    fn count_mismatch(&self) {
        self.metrics.mismatches.increment(1);
        self.parts.state.counts.mismatches.fetch_add(1, Ordering::Relaxed);
    }

    /// Compares the shard with another replica, and resolves the differences.
    async fn compare(&self, group: &GroupHandle) -> Result<(), CompareError> {
        let shard = group.shard();
        let leader = group.route().borrow().leader.clone();
        let mut sources = self.parts.repairer.sources(shard);
        sources.retain(|(info, _)| group.shares_history_with(info.id));
        if let Some(leader) = leader.filter(|leader| !leader.local) {
            sources.sort_by_key(|(info, _)| info.id != leader.replica);
        }
        let Some((with, source)) = sources.first().cloned() else { return Ok(()) };
        let others: Vec<ChunkSource> = sources.into_iter().skip(1).map(|(_, s)| s).collect();
        let differing = self.parts.comparer.differing(group.reader(), &source).await?;
        // Whole histories come first, because they also repair the current versions.
        for key in differing.snapshots {
            if self.is_resyncing(shard) {
                return Ok(());
            }
            self.resolve_history(group.reader(), key, with.node.as_str(), &source, &others).await?;
        }
        for key in differing.holes {
            if self.is_resyncing(shard) {
                return Ok(());
            }
            self.resolve_hole(group.reader(), key, with.node.as_str(), &source, &others).await?;
        }
        for (volume, chunk) in differing.current {
            if self.is_resyncing(shard) {
                return Ok(());
            }
            let node = with.node.as_str();
            self.resolve_mismatch(group.reader(), volume, chunk, node, &source, &others).await;
        }
        Ok(())
    }

    /// Compares what snapshots read of a chunk, and repairs the local history if it is wrong.
    async fn resolve_history(
        &self,
        reader: &ShardReader,
        key: ChunkKey,
        with: &str,
        source: &ChunkSource,
        others: &[ChunkSource],
    ) -> Result<(), CompareError> {
        let (shard, (volume, chunk)) = (reader.shard(), key);
        match snapshots::vote(reader, key, source, others).await? {
            Verdict::Fine => return Ok(()),
            Verdict::MineIsWrong(upto) => {
                error!(%shard, %volume, %chunk, %with, "a snapshot's chunk is wrong here");
                self.restore_history(reader, source, key, upto).await;
            }
            Verdict::TheirsIsWrong => {
                error!(%shard, %volume, %chunk, %with, "a snapshot's chunk is wrong on a peer");
            }
            Verdict::Undecided => {
                error!(%shard, %volume, %chunk, %with, "copies of a snapshot's chunk all differ");
            }
        }
        self.count_mismatch();
        Ok(())
    }

    /// Restores a hole row that two other replicas have.
    async fn resolve_hole(
        &self,
        reader: &ShardReader,
        key: ChunkKey,
        with: &str,
        source: &ChunkSource,
        others: &[ChunkSource],
    ) -> Result<(), CompareError> {
        let verdict = holes::vote(reader, key, source, others).await?;
        if verdict != Verdict::Fine {
            let (shard, (volume, chunk)) = (reader.shard(), key);
            error!(%shard, %volume, %chunk, %with, "a chunk is trimmed on a peer, but not here");
            self.count_mismatch();
        }
        if let Verdict::MineIsWrong(upto) = verdict {
            self.restore_history(reader, source, key, upto).await;
        }
        Ok(())
    }

    /// Takes all versions of a chunk from `source`. After a failure, the next pass tries again.
    async fn restore_history(
        &self,
        reader: &ShardReader,
        source: &ChunkSource,
        key: ChunkKey,
        upto: LogIndex,
    ) {
        if let Ok(true) = self.parts.repairer.restore_history(reader, source, key, upto).await {
            self.parts.state.counts.repaired.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Compares all copies of a chunk, and repairs the local copy if it is wrong.
    async fn resolve_mismatch(
        &self,
        reader: &ShardReader,
        volume: VolumeId,
        chunk: ChunkIndex,
        with: &str,
        source: &ChunkSource,
        others: &[ChunkSource],
    ) {
        let shard = reader.shard();
        let upto = match covered_by_both(reader, source).await {
            Ok(upto) => upto,
            Err(error) => {
                let error = nbd_rpc::reason(&error);
                return debug!(%shard, %volume, %chunk, %with, %error, "cannot compare a chunk");
            }
        };
        let theirs = peer_copy(source, upto, volume, chunk).await;
        let mut third = Vec::with_capacity(others.len());
        for other in others {
            third.push(peer_copy(other, upto, volume, chunk).await);
        }
        // Read the local copy last, so that it is the newest.
        let mine = own_copy(reader, volume, chunk).await;
        if have_other_histories(&mine, &theirs, upto) {
            self.count_mismatch();
            return error!(
                %shard, %volume, %chunk, %with,
                "two replicas have applied different writes to a chunk: see docs/RECOVERY.md"
            );
        }
        match compare_copies(&mine, &theirs, &third) {
            ScrubResult::Fine => {}
            ScrubResult::Adopt(image) => {
                self.count_mismatch();
                error!(%shard, %volume, %chunk, %with, "this copy of a chunk is wrong or missing");
                if self.parts.repairer.restore(upto, *image).await {
                    self.parts.state.counts.repaired.fetch_add(1, Ordering::Relaxed);
                } else if reader.has_snapshot_after(volume, LogIndex::ZERO) {
                    // The copy alone would replace the content of a snapshot.
                    self.restore_history(reader, source, (volume, chunk), upto).await;
                }
            }
            ScrubResult::TheirsIsWrong => {
                self.count_mismatch();
                error!(%shard, %volume, %chunk, %with, "another copy of a chunk is bad or missing");
            }
            ScrubResult::Undecided => {
                self.count_mismatch();
                error!(%shard, %volume, %chunk, %with, "copies of a chunk all differ");
            }
        }
    }
}

async fn own_copy(reader: &ShardReader, volume: VolumeId, chunk: ChunkIndex) -> ChunkCopy {
    let local = reader.clone();
    match run_blocking(move || local.stored().read_chunk(volume, chunk)).await {
        Ok(Some(image)) => ChunkCopy::Intact(Box::new(image)),
        Err(ReadError::Corrupt { .. }) => ChunkCopy::Damaged,
        Ok(None) => ChunkCopy::Missing,
        Err(error) => {
            warn!(error = nbd_rpc::reason(&error), "cannot read a chunk");
            ChunkCopy::Unknown
        }
    }
}

/// Fetches a peer's copy of a chunk, once the peer's checkpoint covers the entry `upto`.
async fn peer_copy(
    source: &ChunkSource,
    upto: LogIndex,
    volume: VolumeId,
    chunk: ChunkIndex,
) -> ChunkCopy {
    if source.cover(upto).await.is_err() {
        return ChunkCopy::Unknown;
    }
    match source.fetch_one((volume, chunk)).await {
        Ok(Some(image)) => ChunkCopy::Intact(Box::new(image)),
        Ok(None) => ChunkCopy::Missing,
        Err(SourceError::Call(status)) if status.code() == Code::DataLoss => ChunkCopy::Damaged,
        Err(_) => ChunkCopy::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use nbd_model::LogIndex;

    use super::*;

    fn intact(last_index: u64, byte: u8) -> ChunkCopy {
        let mut crcs = [0; nbd_model::limits::BLOCKS_PER_CHUNK];
        crcs[0] = u32::from(byte);
        ChunkCopy::Intact(Box::new(ChunkImage {
            damaged: 0,
            volume: VolumeId(1),
            chunk: ChunkIndex(2),
            last_index: LogIndex(last_index),
            present: 1,
            zero: 0,
            crcs,
            data: Bytes::from(vec![byte; 4096]),
        }))
    }

    fn adopted(copy: &ChunkCopy) -> ScrubResult {
        let ChunkCopy::Intact(image) = copy else { panic!("nothing to adopt") };
        ScrubResult::Adopt(image.clone())
    }

    #[test]
    fn a_third_copy_decides_between_two_intact_ones() {
        let (a, b) = (intact(5, 1), intact(5, 2));
        assert_eq!(compare_copies(&a, &a, &[]), ScrubResult::Fine);
        assert_eq!(compare_copies(&a, &b, std::slice::from_ref(&b)), adopted(&b));
        assert_eq!(compare_copies(&a, &b, std::slice::from_ref(&a)), ScrubResult::TheirsIsWrong);
        assert_eq!(compare_copies(&a, &b, &[]), ScrubResult::Undecided);
        assert_eq!(compare_copies(&a, &b, &[intact(5, 3)]), ScrubResult::Undecided);
        assert_eq!(compare_copies(&a, &b, &[ChunkCopy::Missing]), ScrubResult::Undecided);
    }

    #[test]
    fn a_copy_that_changed_meanwhile_is_not_judged() {
        assert_eq!(
            compare_copies(&intact(5, 1), &intact(6, 2), &[intact(6, 2)]),
            ScrubResult::Fine
        );
        assert_eq!(
            compare_copies(&ChunkCopy::Missing, &ChunkCopy::Missing, &[]),
            ScrubResult::Fine
        );
        assert_eq!(
            compare_copies(&ChunkCopy::Missing, &intact(5, 1), &[intact(6, 2)]),
            ScrubResult::Fine
        );
    }

    #[test]
    fn versions_that_both_checkpoints_cover_must_be_equal() {
        let differ = |my, their, upto| have_other_histories(&my, &their, LogIndex(upto));
        assert!(differ(intact(5, 1), intact(6, 2), 6) && differ(intact(6, 1), intact(5, 2), 9));
        assert!(!differ(intact(5, 1), intact(6, 2), 5), "one has changed meanwhile");
        assert!(!differ(intact(5, 1), intact(5, 2), 9), "a third copy decides");
        assert!(!differ(intact(5, 1), intact(6, 1), 9));
    }

    #[test]
    fn a_missing_chunk_is_taken_from_two_equal_copies() {
        let (good, other) = (intact(5, 1), intact(5, 2));
        assert_eq!(
            compare_copies(&ChunkCopy::Missing, &good, std::slice::from_ref(&good)),
            adopted(&good)
        );
        assert_eq!(
            compare_copies(&good, &ChunkCopy::Missing, std::slice::from_ref(&good)),
            ScrubResult::TheirsIsWrong
        );
        // A chunk that two replicas do not have may have been removed.
        for third in [other, ChunkCopy::Missing, ChunkCopy::Damaged, ChunkCopy::Unknown] {
            assert_eq!(
                compare_copies(&ChunkCopy::Missing, &good, &[third]),
                ScrubResult::Undecided
            );
        }
        assert_eq!(compare_copies(&ChunkCopy::Missing, &good, &[]), ScrubResult::Undecided);
    }

    #[test]
    fn an_unavailable_copy_is_no_mismatch() {
        let good = intact(5, 1);
        assert_eq!(
            compare_copies(&ChunkCopy::Unknown, &good, std::slice::from_ref(&good)),
            ScrubResult::Fine
        );
        assert_eq!(
            compare_copies(&good, &ChunkCopy::Unknown, std::slice::from_ref(&good)),
            ScrubResult::Fine
        );
    }

    #[test]
    fn a_damaged_copy_never_wins() {
        let good = intact(5, 1);
        assert_eq!(compare_copies(&ChunkCopy::Damaged, &good, &[]), adopted(&good));
        assert_eq!(compare_copies(&good, &ChunkCopy::Damaged, &[]), ScrubResult::TheirsIsWrong);
        assert_eq!(
            compare_copies(&ChunkCopy::Damaged, &ChunkCopy::Damaged, &[]),
            ScrubResult::Undecided
        );
        assert_eq!(
            compare_copies(&ChunkCopy::Damaged, &ChunkCopy::Missing, &[]),
            ScrubResult::Undecided
        );
    }
}
