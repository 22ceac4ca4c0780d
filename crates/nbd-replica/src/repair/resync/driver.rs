//! Executes the steps of [`nbd_shard::resync::Resync`].
//!
//! Each shard has one driver task, which runs one resync at a time until the node stops.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use nbd_model::{EntryId, LogIndex, ShardId};
use nbd_planted::{Fault, is_planted};
use nbd_replica_core::disk::checkpoint_thread::{CheckpointHandle, JobError};
use nbd_replica_core::disk::failure::Failure;
use nbd_replica_core::group::resync::{GroupMessage, Offer, ResyncInbox};
use nbd_replica_core::group::throttle::Throttle;
use nbd_service::workers::run_blocking;
use nbd_shard::InstallPlan;
use nbd_shard::resync::{
    Resync, ResyncStep, ResyncStepResult, SourceChunks, compare_chunks, digest_range_from,
    is_outdated, unequal_ranges,
};
use nbd_store::{
    CheckpointError, ChunkHistory, ChunkImage, ChunkKey, ChunkVersion, ManifestPage, PruneScan,
    ReadError, ReceiveError, ShardReader, ShardSnapshot, SourceIndexes,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use super::ResyncGroup;
use super::compare::snapshot_mismatches;
use super::progress::{ProgressMeter, ResyncProgress, ResyncTotals};
use super::source::{ChunkPeers, ChunkSource, HistoryStream, SourceError};
use crate::repair::chunk_service::{DIGEST_RANGES_MAX, DigestsAt};

/// Size of a batch of chunks to store, times [`ShardReader::step_scale`]. It takes about 10 ms, and
/// may delay a checkpoint for that long. A history is never split, so the last one may exceed it.
const STORE_BYTES: usize = 4 << 20;

/// Number of versions at which a batch ends. Allocated zeroes have no data, but each needs a row.
const STORE_VERSIONS: usize = 1024;

/// Replaces [`STORE_VERSIONS`] once the disk was full. A batch needs its slots before it frees the
/// old ones, so it must fit into the spare slots that no reservation takes.
const STORE_VERSIONS_WHEN_FULL: usize = 32;

/// Delay before retrying an installation that ran out of space.
const INSTALL_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct ResyncParts<G> {
    pub(crate) group: G,
    pub(crate) checkpoints: CheckpointHandle,
    pub(crate) peers: Arc<ChunkPeers>,
    /// Shared by all shards of the node.
    pub(crate) throttle: Arc<Throttle>,
    /// Size limit of the final pass, a small fraction of the log. See [`Resync::new`].
    pub(crate) pass_bytes_max: u64,
    pub(crate) failure: Failure,
    /// Cancelled when the node stops.
    pub(crate) stop: CancellationToken,
}

/// Runs the resyncs of one replica.
#[derive(Debug)]
pub(crate) struct ResyncDriver<G> {
    parts: ResyncParts<G>,
    shard: ShardId,
    reader: ShardReader,
    inbox: ResyncInbox,
    pub(super) meter: ProgressMeter,
    /// [`SourceIndexes::applied`] of the last page or chunk. A later step removes what these lack.
    source_applied: AtomicU64,
    /// Number of versions at which a batch of the running resync ends.
    store_versions: AtomicUsize,
}

/// Why a step failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum StepError {
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error(transparent)]
    Store(#[from] JobError<ReceiveError>),
    #[error("cannot read this node's own store")]
    Read(#[from] ReadError),
    #[error("the shard is not formed")]
    NotFormed,
    #[error("cannot remove the rows from before the split: {0}")]
    PartialRows(JobError<ReceiveError>),
    #[error("a checkpoint must first store the split of the shard: check the space on the disk")]
    UnstoredSplit,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ResyncResult {
    /// The replica has caught up to the snapshot.
    Installed,
    /// The replica can catch up from the log after all.
    NotNeeded,
    /// The store rejected the snapshot, so another pass is necessary.
    Refused,
    Stopped,
}

/// The result of a step, or the event that interrupted the step.
enum StepResult {
    Got(ResyncStepResult),
    Failed(StepError),
    Install(InstallPlan),
    /// Another replica leads, or the source has moved to another address.
    SourceChanged(Offer),
    Ended(ResyncResult),
}

impl<G: ResyncGroup> ResyncDriver<G> {
    pub(crate) fn new(parts: ResyncParts<G>, inbox: ResyncInbox) -> Self {
        let reader = parts.group.reader().clone();
        let shard = reader.shard();
        let (meter, source_applied) = (ProgressMeter::new(shard), AtomicU64::new(0));
        let store_versions = AtomicUsize::new(STORE_VERSIONS);
        Self { parts, shard, reader, inbox, meter, source_applied, store_versions }
    }

    /// Watches the progress. The value is `None` while no resync runs.
    pub(crate) fn progress(&self) -> watch::Receiver<Option<ResyncProgress>> {
        self.meter.subscribe()
    }

    /// Runs until the node stops.
    pub(crate) async fn run(self) {
        loop {
            tokio::select! {
                biased;
                Some(reply) = self.inbox.abandon_requested() => {
                    self.meter.end();
                    let _ = reply.send(());
                }
                () = self.serve_replica() => return,
            }
        }
    }

    /// Runs the resyncs of one replica id. This future holds all their state, and spawns no task
    /// that changes the store. Dropping it therefore ends a resync completely.
    async fn serve_replica(&self) {
        loop {
            let message = tokio::select! {
                () = self.parts.stop.cancelled() => return,
                message = self.inbox.next() => message,
            };
            match message {
                GroupMessage::Offered(offer) if self.is_outdated(&offer) => {}
                GroupMessage::Offered(offer) => {
                    self.meter.begin();
                    let ended = self.resync(offer).await;
                    let ResyncTotals { bytes, received, elapsed } = self.meter.end();
                    match ended {
                        ResyncResult::Installed => {
                            let shard = self.shard;
                            info!(%shard, bytes, received, ?elapsed, "resync finished");
                        }
                        ResyncResult::NotNeeded => {
                            info!(shard = %self.shard, "resync cancelled: the log suffices");
                        }
                        // Never returned here, because `resync` starts another pass instead.
                        ResyncResult::Refused => {}
                        ResyncResult::Stopped => return,
                    }
                }
                // Only an abandoned resync can have reported this snapshot as ready.
                GroupMessage::Install(plan) => {
                    if let ResyncResult::Stopped = self.install(plan).await {
                        return;
                    }
                }
                GroupMessage::Dropped => {}
            }
        }
    }

    fn is_outdated(&self, offer: &Offer) -> bool {
        self.reader.applied() >= offer.snapshot.index
    }

    pub(super) async fn resync(&self, mut offer: Offer) -> ResyncResult {
        let began = Instant::now();
        let mut plan = Resync::new(self.parts.pass_bytes_max);
        let mut next_step = plan.begin();
        // The last logged error, to avoid repeated log lines.
        let mut logged = String::new();
        let log_start = |offer: &Offer| {
            let (from, index) = (&offer.source.node, offer.snapshot.index);
            let applied = self.reader.applied();
            info!(shard = %self.shard, %from, %index, %applied, "resync started");
        };
        log_start(&offer);
        self.store_versions.store(STORE_VERSIONS, Ordering::Relaxed);
        loop {
            self.meter.set_obstacle(plan.obstacle());
            if self.is_outdated(&offer) && !plan.is_notified() {
                return ResyncResult::NotNeeded;
            }
            let result = match self.run_interruptible(&offer, next_step, plan.is_notified()).await {
                StepResult::Got(result) => Ok(result),
                StepResult::Failed(error) => Err(error),
                StepResult::Ended(ended) => return ended,
                StepResult::Install(install) => match self.install(install).await {
                    ResyncResult::Refused => {
                        plan.start_over();
                        next_step = plan.begin();
                        continue;
                    }
                    ended => return ended,
                },
                // The current step is cancelled. The next pass reuses the stored chunks.
                StepResult::SourceChanged(newer) => {
                    log_start(&newer);
                    offer = newer;
                    plan.start_over();
                    next_step = plan.begin();
                    continue;
                }
            };
            next_step = match result {
                Ok(result) => plan.step(began.elapsed(), result),
                Err(StepError::Store(JobError::Stopped)) => return ResyncResult::Stopped,
                Err(StepError::Store(JobError::Refused(ReceiveError::Store(
                    CheckpointError::NoSpace,
                )))) => {
                    self.store_versions.store(STORE_VERSIONS_WHEN_FULL, Ordering::Relaxed);
                    plan.step(began.elapsed(), ResyncStepResult::NoSpace)
                }
                Err(error) => {
                    let from = &offer.source.node;
                    let reason = nbd_rpc::reason(&error);
                    if reason != logged {
                        // The source may be restarting.
                        if matches!(error, StepError::Source(_)) {
                            info!(shard = %self.shard, %from, %reason, "resync interrupted");
                        } else {
                            warn!(shard = %self.shard, %from, %reason, "a resync step failed");
                        }
                        logged = reason;
                    }
                    plan.step(began.elapsed(), ResyncStepResult::Failed)
                }
            };
        }
    }

    /// Runs one step. Messages from the group and shutdown can interrupt the step.
    async fn run_interruptible(
        &self,
        offer: &Offer,
        next_step: ResyncStep,
        is_ready: bool,
    ) -> StepResult {
        let step = self.execute(offer, next_step, is_ready);
        tokio::pin!(step);
        loop {
            tokio::select! {
                biased;
                () = self.parts.stop.cancelled() => return StepResult::Ended(ResyncResult::Stopped),
                message = self.inbox.next() => match message {
                    GroupMessage::Install(install) => return StepResult::Install(install),
                    GroupMessage::Dropped if is_ready => {
                        return StepResult::Ended(ResyncResult::NotNeeded);
                    }
                    GroupMessage::Offered(newer)
                        if !is_ready && newer.source != offer.source =>
                    {
                        return StepResult::SourceChanged(newer);
                    }
                    GroupMessage::Dropped | GroupMessage::Offered(_) => {}
                },
                done = &mut step => return done.map_or_else(StepResult::Failed, StepResult::Got),
            }
        }
    }

    /// Installs the snapshot and notifies the group, which is paused until then. On a full disk,
    /// retries until there is space or the node stops.
    pub(super) async fn install(&self, plan: InstallPlan) -> ResyncResult {
        let InstallPlan { snapshot, hard_state } = plan;
        loop {
            let snapshot = snapshot.clone();
            let plan = InstallPlan { snapshot, hard_state };
            match self.parts.checkpoints.install(self.shard, plan).await {
                Ok(()) => break,
                Err(JobError::Stopped) => return ResyncResult::Stopped,
                Err(JobError::Refused(ReceiveError::Store(CheckpointError::NoSpace))) => {
                    if is_planted(Fault::InstallIgnoresStop) {
                        tokio::time::sleep(INSTALL_PAUSE).await;
                        continue;
                    }
                    tokio::select! {
                        () = self.parts.stop.cancelled() => return ResyncResult::Stopped,
                        () = tokio::time::sleep(INSTALL_PAUSE) => {}
                    }
                }
                Err(JobError::Refused(ReceiveError::Overtaken)) => {
                    info!(
                        shard = %self.shard,
                        "the log changed many chunks during the copy: comparing all again"
                    );
                    return match self.parts.group.install_refused().await {
                        Ok(()) => ResyncResult::Refused,
                        Err(_) => ResyncResult::Stopped,
                    };
                }
                Err(JobError::Refused(error)) => {
                    let shard = self.shard;
                    self.parts.failure.set_error(&format!("cannot install shard {shard}"), &error);
                    return ResyncResult::Stopped;
                }
            }
        }
        match self.parts.group.installed().await {
            Ok(()) => ResyncResult::Installed,
            Err(_) => ResyncResult::Stopped,
        }
    }

    fn source(&self, offer: &Offer) -> Result<ChunkSource, StepError> {
        let me = self.reader.formation().ok_or(StepError::NotFormed)?.replica;
        let to = &offer.source;
        Ok(self.parts.peers.source(self.shard, me, to.id, &to.node, &to.addresses.grpc)?)
    }

    pub(super) async fn execute(
        &self,
        offer: &Offer,
        next_step: ResyncStep,
        is_ready: bool,
    ) -> Result<ResyncStepResult, StepError> {
        if is_ready {
            // The snapshot is ready, so wait for the group's decision.
            std::future::pending::<()>().await;
        }
        let source = self.source(offer)?;
        match next_step {
            ResyncStep::Checkpoint => {
                self.parts.checkpoints.attempt().await;
                Ok(ResyncStepResult::Checkpoint { applied: self.checkpointed().await? })
            }
            ResyncStep::Snapshot { since } => {
                self.remove_partial_rows().await?;
                // The store rejects a source that is behind an earlier one.
                let at_least = offer.snapshot.index.max(self.reader.last_flatten());
                let copied = self.reader.newest_source();
                let (snapshot, bytes) = source.snapshot(at_least, since, copied).await?;
                self.store_running_split(&snapshot).await?;
                self.meter.begin_pass(bytes);
                let checkpointed = self.checkpointed().await?;
                let (shard, copy) = (self.shard, snapshot.clone());
                let flattened = run_blocking(move || copy.flattened_branches(shard)).await;
                let snapshot = Box::new(snapshot);
                Ok(ResyncStepResult::Snapshot { snapshot, bytes, flattened, checkpointed })
            }
            ResyncStep::Page { since, after } | ResyncStep::Changes { since, after } => {
                let skips_unchanged = matches!(next_step, ResyncStep::Changes { .. });
                let ManifestPage { chunks, present, next, last_flatten, content_index, .. } =
                    source.manifest(since, after, skips_unchanged).await?;
                self.source_applied.store(content_index.0, Ordering::Relaxed);
                Ok(ResyncStepResult::Page { chunks, present, next, last_flatten })
            }
            ResyncStep::Fetch { chunks, upto } => {
                let bytes = chunks.iter().map(|version| version.bytes).sum();
                self.meter.begin_step();
                let missing = self.missing(chunks).await?;
                let result = self.fetch(&source, upto, missing).await?;
                self.meter.finish_step(bytes);
                Ok(result)
            }
            ResyncStep::Refetch { chunks, upto } => {
                // The pass has already counted these chunks.
                self.meter.begin_step();
                let result = self.fetch(&source, upto, chunks).await?;
                self.meter.finish_step(0);
                Ok(result)
            }
            ResyncStep::Remove(absent) => {
                let (upto, ends_pass) = (absent.upto, absent.next.is_none());
                let applied = self.source_indexes(upto).applied;
                let removed =
                    self.parts.checkpoints.remove_absent(self.shard, absent, applied).await?;
                debug!(shard = %self.shard, removed, "removed chunks that the source lacks");
                // An older source lacks this call. Without an answer, the size of the pass decides.
                if ends_pass && source.end_pass(upto.index).await.unwrap_or(false) {
                    return Ok(ResyncStepResult::LogSuffices);
                }
                Ok(ResyncStepResult::Removed)
            }
            ResyncStep::Discard { chunks, upto } => {
                let (shard, count) = (self.shard, chunks.len());
                debug!(%shard, count, "discarding chunks that the source has removed");
                self.parts
                    .checkpoints
                    .discard_chunks(shard, self.source_indexes(upto), chunks)
                    .await?;
                Ok(ResyncStepResult::Removed)
            }
            ResyncStep::Prune { snapshot, first } => {
                let shard = self.shard;
                let scan = run_blocking(move || PruneScan::new(shard, &snapshot, first)).await;
                let mut next = Some(scan.map_err(JobError::Refused)?);
                while let Some(scan) = next {
                    next = self.parts.checkpoints.prune(scan).await?;
                }
                Ok(ResyncStepResult::Removed)
            }
            ResyncStep::Compare { after, upto } => self.compare(&source, after, upto).await,
            ResyncStep::Ready(snapshot) => self.ready(*snapshot).await,
            ResyncStep::Pause(pause) => {
                tokio::time::sleep(pause).await;
                Ok(ResyncStepResult::Paused)
            }
        }
    }

    /// A pass would take such rows for whole. No source is recorded, so a crash repeats this.
    async fn remove_partial_rows(&self) -> Result<(), StepError> {
        if self.reader.may_have_partial_rows() {
            let none = SourceChunks {
                upto: EntryId::default(),
                after: None,
                next: None,
                present: Vec::new(),
            };
            let removed = self.parts.checkpoints.remove_absent(self.shard, none, LogIndex::ZERO);
            removed.await.map_err(StepError::PartialRows)?;
        }
        Ok(())
    }

    /// A pass deletes the moved rows. Until its split has ended, the new shard relies on those of
    /// the majority that has logged the split.
    async fn store_running_split(&self, snapshot: &ShardSnapshot) -> Result<(), StepError> {
        let (shard, snapshot) = (self.shard, snapshot.clone());
        let Some(split) = run_blocking(move || snapshot.running_split(shard)).await else {
            return Ok(());
        };
        if self.parts.group.commit_split(&split).await.map_err(|_| JobError::Stopped)? {
            self.parts.checkpoints.attempt().await;
            if self.checkpointed().await? < split.index {
                return Err(StepError::UnstoredSplit);
            }
        }
        Ok(())
    }

    fn source_indexes(&self, upto: EntryId) -> SourceIndexes {
        SourceIndexes { upto, applied: LogIndex(self.source_applied.load(Ordering::Relaxed)) }
    }

    async fn ready(&self, snapshot: ShardSnapshot) -> Result<ResyncStepResult, StepError> {
        match self.parts.group.resync_ready(snapshot).await {
            Ok(()) => Ok(ResyncStepResult::Notified),
            Err(_) => Err(JobError::Stopped.into()),
        }
    }

    /// The last entry that the durable checkpoint covers.
    async fn checkpointed(&self) -> Result<LogIndex, StepError> {
        let reader = self.reader.clone();
        Ok(run_blocking(move || reader.stored().checkpointed()).await?)
    }

    /// Returns the chunks that the local store lacks in the listed version.
    async fn missing(&self, chunks: Vec<ChunkVersion>) -> Result<Vec<ChunkKey>, StepError> {
        let reader = self.reader.clone();
        let (missing, found) = run_blocking(move || {
            let (mut missing, mut found) = (Vec::new(), 0);
            for version in chunks {
                let ChunkVersion { volume, chunk, last_index, bytes } = version;
                if reader.stored().has_chunk(volume, chunk, last_index)? {
                    found += bytes;
                } else {
                    missing.push((volume, chunk));
                }
            }
            Ok::<_, ReadError>((missing, found))
        })
        .await?;
        self.meter.found(found);
        Ok(missing)
    }

    /// Fetches and stores chunks. The next batch arrives while the previous one is being stored.
    async fn fetch(
        &self,
        source: &ChunkSource,
        upto: EntryId,
        chunks: Vec<ChunkKey>,
    ) -> Result<ResyncStepResult, StepError> {
        if chunks.is_empty() {
            return Ok(ResyncStepResult::Stored { gone: Vec::new() });
        }
        let mut fetching = source.fetch_histories(&chunks).await?;
        let mut wanted: HashSet<ChunkKey> = chunks.into_iter().collect();
        let mut batch = self.receive_batch(&mut fetching, &mut wanted).await?;
        while !is_outdated(fetching.last_flatten, upto.index) {
            if batch.is_empty() {
                return Ok(ResyncStepResult::Stored { gone: wanted.into_iter().collect() });
            }
            let (stored, next) = tokio::join!(
                self.store(upto, batch),
                self.receive_batch(&mut fetching, &mut wanted)
            );
            stored?;
            batch = next?;
        }
        Ok(ResyncStepResult::Outdated)
    }

    /// Receives chunks within the rate limit, and removes them from `wanted`. An empty batch marks
    /// the end of the stream.
    async fn receive_batch(
        &self,
        fetching: &mut HistoryStream,
        wanted: &mut HashSet<ChunkKey>,
    ) -> Result<Vec<ChunkHistory>, SourceError> {
        let (mut batch, mut bytes, mut versions) = (Vec::new(), 0, 0);
        while bytes < (STORE_BYTES * self.reader.step_scale()) as u64
            && versions < self.store_versions.load(Ordering::Relaxed)
            && let Some(histories) = fetching.next().await?
        {
            for history in histories {
                // Ignore unrequested and duplicate chunks.
                if wanted.remove(&history.key()) {
                    bytes += history.bytes();
                    versions += history.images().count();
                    batch.push(history);
                }
            }
        }
        self.source_applied.store(fetching.applied.0, Ordering::Relaxed);
        if !batch.is_empty() {
            self.parts.throttle.take(bytes).await;
        }
        Ok(batch)
    }

    async fn store(&self, upto: EntryId, batch: Vec<ChunkHistory>) -> Result<(), StepError> {
        self.meter.stored(batch.len(), batch.iter().map(ChunkHistory::bytes).sum());
        let images = || batch.iter().flat_map(ChunkHistory::images);
        if let Some(first) = images().flat_map(ChunkImage::wanted_blocks).next() {
            let blocks: u32 = images().map(|image| image.damaged.count_ones()).sum();
            warn!(
                shard = %self.shard, blocks, volume = %first.volume, first_block = first.block,
                "the resync copies damaged blocks: reads of them fail until a client overwrites \
                 them or a replica with good copies returns"
            );
        }
        Ok(self
            .parts
            .checkpoints
            .write_chunks(self.shard, self.source_indexes(upto), batch)
            .await?)
    }

    /// Compares one page of digests.
    async fn compare(
        &self,
        source: &ChunkSource,
        after: Option<ChunkKey>,
        upto: LogIndex,
    ) -> Result<ResyncStepResult, StepError> {
        let theirs = source.digests(after).await?;
        let reader = self.reader.clone();
        let mine = run_blocking(move || reader.stored().digests(after, DIGEST_RANGES_MAX)).await?;
        let (ranges, next) = unequal_ranges(&theirs, &mine);
        let (mut differing, mut gone) = (Vec::new(), Vec::new());
        for (volume, first) in ranges {
            let range = digest_range_from(first);
            let (theirs, snapshots) = source.chunk_digests(volume, range.clone(), upto).await?;
            let wrong =
                snapshot_mismatches(&self.reader, volume, range.clone(), &snapshots).await?;
            let reader = self.reader.clone();
            let mine = run_blocking(move || DigestsAt::read(&reader, volume, range)).await?;
            let found = compare_chunks(volume, &theirs.chunks, &mine.chunks, upto);
            differing.extend(found.differing.into_iter().chain(wrong.unwrap_or_default()));
            gone.extend(found.gone);
        }
        let last_flatten =
            if next.is_none() { source.last_flatten().await? } else { LogIndex::ZERO };
        if !differing.is_empty() {
            differing.sort_unstable();
            differing.dedup();
            warn!(shard = %self.shard, chunks = differing.len(), "refetching differing chunks");
        }
        let applied = self.reader.applied();
        Ok(ResyncStepResult::Compared { differing, gone, applied, last_flatten, next })
    }
}
