//! The state machine of a resync, without I/O. Each step's result determines the next step.
//!
//! ```text
//!  Checkpoint ─▶ Snapshot ─▶ Page ─▶ Fetch ─▶ Remove ─┬─▶ Page ...      until the last page
//!                  ▲  ▲                               ▼
//!                  │  └─ much left over: again ─ Compare ...             with source digests
//!                  │                                  ├─▶ Fetch ─▶ Compare   what differs
//!                  └── differs after all rounds ──────┤
//!                                                     ▼
//!                                      Ready ─▶ (the group) ─▶ Install ─▶ done
//! ```
//!
//! A requested chunk that does not arrive no longer exists at the source. `Discard` removes the
//! receiver's copy before the next step, because an older version must not survive the
//! installation. A chunk that a comparison finds only at the receiver is requested first, because
//! the source may have trimmed it after a snapshot that needs the content.
//!
//! A resync keeps no state outside the store. After an interruption, the next resync reads the
//! manifest again and skips the chunks that the store already has.
//!
//! - `compare`: compares the digests of source and receiver.
//! - `flattens`: the order of a pass, and when it must start again, if volumes were flattened.
//! - `freeing`: frees what the source no longer has, if a pass has filled the disk.
//! - `passes`: decides whether to copy the latest changes in another pass.

mod compare;
mod flattens;
mod freeing;
mod passes;

use std::ops::Range;
use std::time::Duration;

use nbd_model::{EntryId, LogIndex, VolumeId};
use nbd_planted::{Fault, is_planted};
use nbd_store::{ChunkKey, ChunkRun, ChunkVersion, ShardSnapshot};

pub use self::compare::{
    ChunkDifferences, compare_chunks, compare_snapshots, digest_range_from, unequal_ranges,
};
use self::flattens::FlattenedBranches;
pub use self::flattens::is_outdated;
pub use self::freeing::SpaceObstacle;
use self::freeing::{Freeing, SpaceAttempts};
pub use self::passes::Pass;
use self::passes::PassTracker;

/// Maximum rounds of refetching mismatched chunks before the resync restarts.
const ROUNDS_MAX: u32 = 3;

/// Maximum mismatched chunks to refetch in one round. With more, the resync restarts.
const DIFFERING_MAX: usize = 65_536;

/// Maximum chunks per request: 64 MiB if they are full.
const FETCH_CHUNKS_MAX: usize = 1024;

/// Consecutive failures after which the resync restarts, because the snapshot may be outdated.
/// After long work, it takes more; see [`patience`].
const FAILURES_MAX: u32 = 4;

/// Work that has taken less time is simply repeated after a failure.
const WORK_SHORT: Duration = Duration::from_secs(60);

/// The longest time for which a failed step is repeated. A machine restarts within it.
const PATIENCE_MAX: Duration = Duration::from_secs(300);

/// How long to repeat a failed step, before work of this duration starts again. On a link that
/// fails briefly each hour, the walk over a large shard would otherwise never end.
#[must_use]
pub fn patience(worked: Duration) -> Duration {
    (worked.saturating_sub(WORK_SHORT) / 8).min(PATIENCE_MAX)
}

/// The initial backoff after a failure. Each further failure doubles it.
const PAUSE_MIN: Duration = Duration::from_millis(100);

/// The maximum backoff after a failure.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The next step that the caller must perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResyncStep {
    /// Run a local checkpoint and report its applied index.
    Checkpoint,
    /// Request the source's snapshot.
    Snapshot {
        /// The local data file is current up to this index, so only later changes are needed.
        since: LogIndex,
    },
    /// Ask for a page of the manifest.
    Page {
        /// The page lists each chunk that changed after this index.
        since: LogIndex,
        /// The page starts after this chunk, or at the beginning if `None`.
        after: Option<ChunkKey>,
    },
    /// Like `Page`, but the source may skip its unchanged regions; see
    /// [`nbd_store::StoredShard::manifest_of_changes`].
    Changes {
        /// The snapshot of the pass before.
        since: LogIndex,
        /// As for `Page`.
        after: Option<ChunkKey>,
    },
    /// Fetch and store these chunks, skipping those that are already stored in the same version.
    Fetch {
        /// The chunks and their versions.
        chunks: Vec<ChunkVersion>,
        /// The last entry that the source's snapshot covers.
        upto: EntryId,
    },
    /// Fetch and store these chunks, regardless of the local versions.
    Refetch {
        /// The chunks whose digests did not match, or that the source has trimmed.
        chunks: Vec<ChunkKey>,
        /// The last entry that the source's snapshot covers.
        upto: EntryId,
    },
    /// Remove local chunks that the source does not have.
    Remove(SourceChunks),
    /// Remove the preserved versions that the source no longer needs; see [`nbd_store::PruneScan`].
    Prune {
        /// The source's snapshot.
        snapshot: Box<ShardSnapshot>,
        /// The lowest branch that may change, or `None` for all.
        first: Option<VolumeId>,
    },
    /// Remove these chunks, because the source no longer has them.
    Discard {
        /// The chunks that a fetch did not find at the source.
        chunks: Vec<ChunkKey>,
        /// The last entry that the source's snapshot covers.
        upto: EntryId,
    },
    /// Compare a page of digests, ignoring chunks that changed after `upto`.
    Compare {
        /// The page starts after the digest range with this first chunk, or at the beginning if
        /// `None`.
        after: Option<ChunkKey>,
        /// The last entry that the source's snapshot covers.
        upto: LogIndex,
    },
    /// Notify the group that the snapshot is ready to install.
    Ready(Box<ShardSnapshot>),
    /// Wait for this duration.
    Pause(Duration),
}

/// The result of a resync step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResyncStepResult {
    /// The local checkpoint is complete.
    Checkpoint {
        /// The last entry that the checkpoint covers.
        applied: LogIndex,
    },
    /// The source's snapshot.
    Snapshot {
        /// The shard's state as of the source's last checkpoint.
        snapshot: Box<ShardSnapshot>,
        /// The total size of the chunks that changed after the requested index. For a large shard,
        /// this is an estimate.
        bytes: u64,
        /// See [`ShardSnapshot::flattened_branches`].
        flattened: Vec<VolumeId>,
        /// The last entry that the receiver's checkpoint covers.
        checkpointed: LogIndex,
    },
    /// A page of the manifest.
    Page {
        /// Chunks that changed.
        chunks: Vec<ChunkVersion>,
        /// All chunks that the source has in the page's key range.
        present: Vec<ChunkRun>,
        /// The last chunk of the page, or `None` on the last page.
        next: Option<ChunkKey>,
        /// See [`nbd_store::ManifestPage::last_flatten`].
        last_flatten: LogIndex,
    },
    /// Replaces `Stored` if the source sent chunks that must not be stored; see [`is_outdated`].
    Outdated,
    /// The chunks that the source sent are in the store.
    Stored {
        /// Requested chunks that the source no longer has.
        gone: Vec<ChunkKey>,
    },
    /// The chunks were removed.
    Removed,
    /// Replaces `Removed` after the last page, if the source's log has all entries after the
    /// snapshot. Replaying small writes costs less than copying their chunks in another pass.
    LogSuffices,
    /// A page was compared.
    Compared {
        /// Chunks that differ from the source, in the current version or for a snapshot.
        differing: Vec<ChunkKey>,
        /// The receiver's chunks of which the source has no current version.
        gone: Vec<ChunkKey>,
        /// The last entry that the receiver has applied, after the comparison.
        applied: LogIndex,
        /// The source's [`nbd_store::ShardReader::last_flatten`], after the comparison. Only the
        /// last page needs it.
        last_flatten: LogIndex,
        /// The cursor for the next page, or `None` after the last page.
        next: Option<ChunkKey>,
    },
    /// The group was notified that the snapshot is ready.
    Notified,
    /// The pause has ended.
    Paused,
    /// The step failed, because the receiver's disk is full.
    NoSpace,
    /// The step failed, but a retry may succeed.
    Failed,
}

/// The chunks that the source has in the key range `(after, next]`. The receiver removes the
/// others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceChunks {
    /// The last entry that the source's snapshot covers.
    pub upto: EntryId,
    /// The exclusive start of the range, or `None` if unbounded.
    pub after: Option<ChunkKey>,
    /// The inclusive end of the range, or `None` if unbounded.
    pub next: Option<ChunkKey>,
    /// The chunks that the source has.
    pub present: Vec<ChunkRun>,
}

/// The state of one resync.
#[derive(Debug)]
pub struct Resync {
    state: Phase,
    /// Chunks to be removed before the next step: the source no longer has them.
    gone: Vec<ChunkKey>,
    /// Chunks to be requested before the comparison continues: the source has no current version.
    trimmed: Vec<ChunkKey>,
    passes: PassTracker,
    /// The snapshot's index and [`CopyPass::checkpointed`] of the last pass that has ended.
    copied: Option<(LogIndex, LogIndex)>,
    round: u32,
    failures: u32,
    /// The times of the first and the last step that have succeeded since the last restart.
    worked: Option<Range<Duration>>,
    space: SpaceAttempts,
}

#[derive(Debug)]
enum Phase {
    Start,
    Flushing { since: LogIndex },
    AwaitingSnapshot { since: LogIndex },
    Copying(CopyPass),
    Comparing(Comparison),
    Freeing(Freeing),
    Notified,
}

/// A pass over the manifest.
#[derive(Debug)]
struct CopyPass {
    snapshot: Box<ShardSnapshot>,
    since: LogIndex,
    /// The last entry that the receiver's checkpoint covered when the pass began.
    checkpointed: LogIndex,
    flattened: FlattenedBranches,
    after: Option<ChunkKey>,
    /// The current page: the chunks still to fetch, and the range to prune afterwards.
    page: Option<(Vec<ChunkVersion>, SourceChunks)>,
}

/// A pass over the digests.
#[derive(Debug)]
struct Comparison {
    snapshot: Box<ShardSnapshot>,
    /// As in the last [`CopyPass`].
    checkpointed: LogIndex,
    after: Option<ChunkKey>,
    differing: Vec<ChunkKey>,
    /// Whether a flush of the receiver's own entries may have changed fetched chunks, or still may.
    stale: bool,
    /// Mismatched chunks that still need to be refetched.
    refetch: Vec<ChunkKey>,
    /// Whether all digests matched.
    verified: bool,
}

impl Comparison {
    fn new(snapshot: Box<ShardSnapshot>, checkpointed: LogIndex) -> Self {
        let (after, differing, refetch) = (None, Vec::new(), Vec::new());
        Self { snapshot, checkpointed, after, differing, stale: false, refetch, verified: false }
    }
}

impl Resync {
    /// Creates a resync. A pass that copies more than `pass_bytes_max` is followed by another pass,
    /// because clients may meanwhile have written more than the source's log retains.
    #[must_use]
    pub fn new(pass_bytes_max: u64) -> Self {
        Self {
            state: Phase::Start,
            gone: Vec::new(),
            trimmed: Vec::new(),
            passes: PassTracker::new(pass_bytes_max),
            copied: None,
            round: 0,
            failures: 0,
            worked: None,
            space: SpaceAttempts::default(),
        }
    }

    /// Whether the group was notified. The group then decides whether to install the snapshot.
    #[must_use]
    pub const fn is_notified(&self) -> bool {
        matches!(self.state, Phase::Notified)
    }

    /// Why the resync waits for disk space, if it does.
    #[must_use]
    pub const fn obstacle(&self) -> Option<SpaceObstacle> {
        self.space.obstacle()
    }

    /// Restarts after the source changed or the snapshot was rejected. Stored chunks are reused.
    pub fn start_over(&mut self) {
        *self = Self::new(self.passes.bytes_max());
    }

    /// Returns the first step.
    #[must_use]
    pub fn begin(&self) -> ResyncStep {
        self.next_step()
    }

    /// Takes the result of the last step and returns the next step. `now` may have any fixed
    /// origin.
    pub fn step(&mut self, now: Duration, mut result: ResyncStepResult) -> ResyncStep {
        if is_planted(Fault::VanishedChunkKept)
            && let ResyncStepResult::Stored { gone } = &mut result
        {
            gone.clear();
        }
        if !matches!(result, ResyncStepResult::Failed | ResyncStepResult::Paused) {
            self.worked.get_or_insert(now..now).end = now;
        }
        match result {
            ResyncStepResult::Failed => return self.failed(now),
            ResyncStepResult::NoSpace if is_planted(Fault::ResyncFreesLast) => {
                return self.failed(now);
            }
            ResyncStepResult::Paused if matches!(self.state, Phase::Freeing(_)) => {}
            ResyncStepResult::Paused => return self.next_step(),
            ResyncStepResult::Removed if !self.gone.is_empty() => {
                (self.failures, self.gone) = (0, Vec::new());
                return self.next_step();
            }
            ResyncStepResult::Stored { gone } if !self.trimmed.is_empty() => {
                self.trimmed.drain(..self.trimmed.len().min(FETCH_CHUNKS_MAX));
                (self.failures, self.gone) = (0, gone);
                return self.next_step();
            }
            _ => self.failures = 0,
        }
        let state = std::mem::replace(&mut self.state, Phase::Start);
        self.state = match (state, result) {
            (Phase::Start, ResyncStepResult::Checkpoint { applied }) => {
                Phase::AwaitingSnapshot { since: applied }
            }
            (Phase::Flushing { since }, ResyncStepResult::Checkpoint { .. }) => {
                Phase::AwaitingSnapshot { since }
            }
            (
                Phase::AwaitingSnapshot { since },
                ResyncStepResult::Snapshot { snapshot, bytes, flattened, checkpointed },
            ) => {
                self.passes.begin(now, bytes);
                let flattened = FlattenedBranches::new(flattened);
                let (after, page) = (flattened.start(), None);
                Phase::Copying(CopyPass { snapshot, since, checkpointed, flattened, after, page })
            }
            (Phase::Freeing(freeing), result) => {
                let since = freeing.since;
                if freeing.removes() && matches!(result, ResyncStepResult::NoSpace) {
                    self.space.cannot_free();
                }
                freeing.step(result).map_or(Phase::AwaitingSnapshot { since }, Phase::Freeing)
            }
            (state, ResyncStepResult::NoSpace) => self.free_space(state),
            (Phase::Copying(copy_pass), result) => self.copy_pass(now, copy_pass, result),
            (Phase::Comparing(comparison), result) => self.compare(comparison, result),
            (_, ResyncStepResult::Notified) => Phase::Notified,
            // Ignore the result of an abandoned step.
            (state, _) => state,
        };
        self.next_step()
    }

    /// Abandons the pass or the comparison that has filled the disk.
    fn free_space(&mut self, state: Phase) -> Phase {
        let freeing = match state {
            Phase::Copying(CopyPass { snapshot, since, flattened, page, .. }) => {
                let fetched =
                    page.as_ref().and_then(|(all, _)| all.chunks(FETCH_CHUNKS_MAX).next());
                let blocked = fetched.and_then(<[_]>::last).map(|it| (it.volume, it.chunk));
                self.space.begin_freeing((snapshot, since), blocked, flattened.current())
            }
            Phase::Comparing(Comparison { snapshot, .. }) => {
                let since = snapshot.applied;
                self.space.begin_freeing((snapshot, since), None, None)
            }
            state => return state,
        };
        // The next pass or comparison finds these chunks again.
        (self.gone, self.trimmed) = (Vec::new(), Vec::new());
        // A repeated pass does not shrink, but clients are not the reason.
        self.passes = PassTracker::new(self.passes.bytes_max());
        Phase::Freeing(freeing)
    }

    fn copy_pass(
        &mut self,
        now: Duration,
        mut copy_pass: CopyPass,
        result: ResyncStepResult,
    ) -> Phase {
        match result {
            ResyncStepResult::Outdated => Phase::AwaitingSnapshot { since: copy_pass.since },
            ResyncStepResult::Page { mut chunks, present, mut next, last_flatten } => {
                let upto = copy_pass.snapshot.last_entry();
                if is_outdated(last_flatten, upto.index) {
                    return Phase::AwaitingSnapshot { since: copy_pass.since };
                }
                if let Some(end) = copy_pass.flattened.end() {
                    if last_flatten <= copy_pass.since {
                        // The stored chunks already include all flattens.
                        let flattened = FlattenedBranches::default();
                        return Phase::Copying(CopyPass { flattened, after: None, ..copy_pass });
                    }
                    chunks.retain(|chunk| chunk.volume == end.0);
                    next = Some(next.map_or(end, |next| next.min(end)));
                }
                let source_chunks = SourceChunks { upto, after: copy_pass.after, next, present };
                copy_pass.page = Some((chunks, source_chunks));
                Phase::Copying(copy_pass)
            }
            ResyncStepResult::Stored { gone } => {
                self.gone = gone;
                if let Some((chunks, _)) = &mut copy_pass.page {
                    let stored = chunks.drain(..chunks.len().min(FETCH_CHUNKS_MAX));
                    self.space.stored(stored.as_slice(), copy_pass.flattened.current().is_some());
                }
                Phase::Copying(copy_pass)
            }
            ResyncStepResult::Removed | ResyncStepResult::LogSuffices => {
                let next = copy_pass.page.take().and_then(|(_, source_chunks)| source_chunks.next);
                copy_pass.after = next;
                if next.is_some() {
                    if next == copy_pass.flattened.end() {
                        copy_pass.flattened.finish_branch();
                        copy_pass.after = copy_pass.flattened.start();
                    }
                    return Phase::Copying(copy_pass);
                }
                self.copied = Some((copy_pass.snapshot.applied, copy_pass.checkpointed));
                if result != ResyncStepResult::LogSuffices && self.passes.need_another(now) {
                    return Phase::AwaitingSnapshot { since: copy_pass.snapshot.applied };
                }
                Phase::Comparing(Comparison::new(copy_pass.snapshot, copy_pass.checkpointed))
            }
            _ => Phase::Copying(copy_pass),
        }
    }

    fn compare(&mut self, mut comparison: Comparison, result: ResyncStepResult) -> Phase {
        match result {
            // Chunks of unknown origin may already lack a freed parent. The digests do not show
            // this if the source has ended the flatten since the pass.
            ResyncStepResult::Compared { last_flatten, .. }
                if is_outdated(last_flatten, comparison.snapshot.applied) =>
            {
                Phase::AwaitingSnapshot { since: comparison.snapshot.applied }
            }
            ResyncStepResult::Compared { differing, gone, applied, next, .. } => {
                comparison.differing.extend(differing);
                // A flush that has ended counts too. It may have filled a trimmed chunk, and the
                // digests do not show that if the source has written the chunk again.
                comparison.stale = applied != comparison.checkpointed;
                comparison.after = next;
                let phase = if next.is_some() && comparison.differing.len() <= DIFFERING_MAX {
                    Phase::Comparing(comparison)
                } else {
                    self.finish_comparison(comparison)
                };
                // A chunk that is gone is no mismatch. Clients may trim chunks after every pass, so
                // waiting for a comparison without such chunks could take forever. If another pass
                // follows anyway, it removes them.
                if matches!(phase, Phase::Comparing(_)) {
                    self.trimmed = gone;
                }
                phase
            }
            ResyncStepResult::Stored { gone } => {
                self.gone = gone;
                comparison.refetch.drain(..comparison.refetch.len().min(FETCH_CHUNKS_MAX));
                Phase::Comparing(comparison)
            }
            ResyncStepResult::Outdated => {
                self.trimmed.clear();
                Phase::AwaitingSnapshot { since: comparison.snapshot.applied }
            }
            ResyncStepResult::Notified => Phase::Notified,
            _ => Phase::Comparing(comparison),
        }
    }

    /// Chooses the next phase after the digest comparison has ended.
    fn finish_comparison(&mut self, comparison: Comparison) -> Phase {
        if comparison.differing.is_empty() && !comparison.stale {
            self.space = SpaceAttempts::default();
            return Phase::Comparing(Comparison { verified: true, ..comparison });
        }
        let is_stale = comparison.stale;
        let another_pass = |since| {
            if is_stale { Phase::Flushing { since } } else { Phase::AwaitingSnapshot { since } }
        };
        self.round += 1;
        if self.round > ROUNDS_MAX || comparison.differing.len() > DIFFERING_MAX {
            // Request the full manifest, as for an empty replica.
            (self.round, self.passes) = (0, PassTracker::new(self.passes.bytes_max()));
            return another_pass(LogIndex::ZERO);
        }
        if is_stale {
            // Another pass removes recreated chunks. The next comparison finds any other mismatch.
            return another_pass(comparison.snapshot.applied);
        }
        Phase::Comparing(Comparison {
            refetch: comparison.differing,
            ..Comparison::new(comparison.snapshot, comparison.checkpointed)
        })
    }

    fn failed(&mut self, now: Duration) -> ResyncStep {
        self.failures += 1;
        let is_patient = |it: &Range<Duration>| {
            now.saturating_sub(it.end) < patience(it.end.saturating_sub(it.start))
        };
        if self.failures.is_multiple_of(FAILURES_MAX)
            && !self.worked.as_ref().is_some_and(is_patient)
        {
            // Repeat the checkpoint too, because the replica may have applied entries meanwhile.
            let failures = self.failures;
            *self = Self { failures, ..Self::new(self.passes.bytes_max()) };
        }
        let doublings = (self.failures - 1).min(16);
        ResyncStep::Pause((PAUSE_MIN * 2_u32.pow(doublings)).min(PAUSE_MAX))
    }

    /// The last entry that the source's snapshot covers, once the snapshot is known.
    fn upto(&self) -> Option<EntryId> {
        match &self.state {
            Phase::Copying(CopyPass { snapshot, .. })
            | Phase::Comparing(Comparison { snapshot, .. }) => Some(snapshot.last_entry()),
            Phase::Start
            | Phase::Flushing { .. }
            | Phase::AwaitingSnapshot { .. }
            | Phase::Freeing(_)
            | Phase::Notified => None,
        }
    }

    fn next_step(&self) -> ResyncStep {
        if let (false, Some(upto)) = (self.gone.is_empty(), self.upto()) {
            return ResyncStep::Discard { chunks: self.gone.clone(), upto };
        }
        if let (Some(chunks), Some(upto)) =
            (self.trimmed.chunks(FETCH_CHUNKS_MAX).next(), self.upto())
        {
            return ResyncStep::Refetch { chunks: chunks.to_vec(), upto };
        }
        match &self.state {
            Phase::Start | Phase::Flushing { .. } => ResyncStep::Checkpoint,
            Phase::AwaitingSnapshot { since } => ResyncStep::Snapshot { since: *since },
            Phase::Copying(copy_pass) => match &copy_pass.page {
                // A flush of the receiver's own entries may have recreated a chunk anywhere.
                None if self.copied == Some((copy_pass.since, copy_pass.checkpointed)) => {
                    ResyncStep::Changes { since: copy_pass.since, after: copy_pass.after }
                }
                None => ResyncStep::Page { since: copy_pass.since, after: copy_pass.after },
                Some((chunks, source_chunks)) if chunks.is_empty() => {
                    ResyncStep::Remove(source_chunks.clone())
                }
                Some((chunks, _)) => {
                    let chunks = chunks[..chunks.len().min(FETCH_CHUNKS_MAX)].to_vec();
                    ResyncStep::Fetch { chunks, upto: copy_pass.snapshot.last_entry() }
                }
            },
            Phase::Comparing(comparison) if comparison.verified => {
                ResyncStep::Ready(comparison.snapshot.clone())
            }
            Phase::Comparing(comparison) if !comparison.refetch.is_empty() => {
                let chunks =
                    comparison.refetch[..comparison.refetch.len().min(FETCH_CHUNKS_MAX)].to_vec();
                ResyncStep::Refetch { chunks, upto: comparison.snapshot.last_entry() }
            }
            Phase::Comparing(comparison) => {
                ResyncStep::Compare { after: comparison.after, upto: comparison.snapshot.applied }
            }
            Phase::Freeing(freeing) => freeing.next_step(),
            Phase::Notified => ResyncStep::Pause(PAUSE_MAX),
        }
    }
}

#[cfg(test)]
mod tests;
