//! Brings replicas up to date by a resync.
//!
//! The resync state machine is the production code, and this module imitates its driver. Each
//! request takes time in the network and at the source. Meanwhile the requesting replica keeps
//! receiving messages, applying entries and running checkpoints.

use nbd_consensus::SnapshotOffer;
use nbd_model::{EntryId, LogIndex, ReplicaId, ShardId};
use nbd_shard::resync::{
    self, Pass, ResyncStep, ResyncStepResult, compare_chunks, compare_snapshots, digest_range_from,
    unequal_ranges,
};
use nbd_shard::{InstallPlan, ReplicaEvent};
use nbd_store::{
    CheckpointError, ChunkDigest, ChunkHistory, ChunkKey, ManifestPage, PruneScan, RangeDigest,
    ReadError, ReceiveError, ShardSnapshot, SnapshotDigests,
};

use super::phases::Phase;
use super::{ScheduledEvent, World};
use crate::failure::FailureKind;
use crate::random::Draw;
use crate::time::{MILLISECOND, Nanos, SimTime};

/// Ranges in one page of digests. More than any run has.
const PAGE_RANGES: usize = 64;

/// A small fraction of the simulated log. See [`resync::Resync::new`].
const PASS_BYTES_MAX: u64 = 256 << 10;

/// Timeout of a request to the source.
const REQUEST_TIMEOUT: Nanos = 500 * MILLISECOND;

/// A resync in progress.
#[derive(Debug)]
pub(super) struct Resync {
    pub(super) offer: SnapshotOffer,
    source: usize,
    plan: resync::Resync,
    began: SimTime,
    /// Number of the current step. See `HostedReplica::resync_steps`.
    step: u64,
    /// The current step.
    want: ResyncStep,
    /// Chunks that this step requested from the source.
    requested: Vec<ChunkKey>,
    /// Cursor for the next page of a comparison.
    next: Option<ChunkKey>,
    last_pass: Option<Pass>,
    /// A large pass did not shrink. A real leader then throttles writes until the resync ends.
    pub(super) is_stagnant: bool,
}

impl Resync {
    fn begin_pass(&mut self, pass: Pass) {
        if let Some(previous) = self.last_pass.replace(pass) {
            self.is_stagnant |= pass.stagnates_after(previous, PASS_BYTES_MAX);
        }
    }
}

/// A request to the source of a resync.
#[derive(Debug)]
pub(super) enum SourceRequest {
    Snapshot {
        at_least: LogIndex,
        copied: EntryId,
        since: LogIndex,
    },
    Changes {
        since: LogIndex,
        after: Option<ChunkKey>,
    },
    Manifest {
        since: LogIndex,
        after: Option<ChunkKey>,
    },
    Chunks(Vec<ChunkKey>),
    Digests {
        after: Option<ChunkKey>,
    },
    /// Requests the chunk digests of the ranges that start at these keys.
    ChunkDigests {
        ranges: Vec<ChunkKey>,
        upto: LogIndex,
    },
}

/// A reply from the source of a resync.
#[derive(Debug)]
pub(super) enum SourceReply {
    /// A snapshot, and the bytes of data in changed chunks.
    Snapshot(ShardSnapshot, u64),
    Page(ManifestPage),
    /// This and the following replies end with the source's last flatten.
    Histories(Vec<ChunkHistory>, LogIndex),
    Digests(Vec<RangeDigest>, LogIndex),
    ChunkDigests(Vec<(ChunkKey, Vec<ChunkDigest>, SnapshotDigests)>, LogIndex),
}

/// Sender and target of a request to a source.
#[derive(Debug, Clone, Copy)]
pub(super) struct Requester {
    node: usize,
    incarnation: u32,
    shard: ShardId,
    id: ReplicaId,
    step: u64,
    /// The source replica and its node's incarnation. A restart breaks the connection.
    to: (ReplicaId, u32),
}

/// An event that advances a resync.
#[derive(Debug)]
pub(super) enum ResyncProgress {
    /// The node runs a local step.
    Job,
    /// The source's reply, or `None` after a failure or timeout.
    Answered(Option<SourceReply>),
}

/// Why a step failed.
enum StepError {
    Store(ReceiveError),
    Read,
}

impl From<ReceiveError> for StepError {
    fn from(error: ReceiveError) -> Self {
        Self::Store(error)
    }
}

impl From<ReadError> for StepError {
    fn from(_: ReadError) -> Self {
        Self::Read
    }
}

#[cfg(test)]
impl Resync {
    pub(super) const fn step(&self) -> u64 {
        self.step
    }
}

impl World {
    pub(super) fn on_snapshot_offered(&mut self, n: usize, shard: ShardId, offer: SnapshotOffer) {
        let Some(&source) = self.replica_nodes.get(&(shard, offer.from)) else { return };
        let began = self.schedule.now();
        let Some(group) = self.hosted(n, shard) else { return };
        let want = match &mut group.resync {
            Some(resync) if resync.plan.is_notified() || resync.offer.from == offer.from => return,
            Some(resync) => {
                (resync.offer, resync.source) = (offer, source);
                resync.plan.start_over();
                resync.plan.begin()
            }
            None => {
                let plan = resync::Resync::new(PASS_BYTES_MAX);
                let want = plan.begin();
                group.resync = Some(Resync {
                    offer,
                    source,
                    plan,
                    began,
                    step: 0,
                    want: want.clone(),
                    requested: Vec::new(),
                    next: None,
                    last_pass: None,
                    is_stagnant: false,
                });
                want
            }
        };
        self.begin_step(n, shard, want);
    }

    fn hosted(&mut self, n: usize, shard: ShardId) -> Option<&mut super::node::HostedReplica> {
        self.nodes[n].running.as_mut()?.groups.get_mut(&shard)
    }

    /// Drops a completed resync that the group no longer needs.
    pub(super) fn drop_resync(&mut self, n: usize, shard: ShardId) {
        if let Some(group) = self.hosted(n, shard) {
            group.resync.take_if(|resync| resync.plan.is_notified());
        }
    }

    /// Passes the result of a step to the state machine, and starts the next step.
    fn end_step(&mut self, n: usize, shard: ShardId, got: ResyncStepResult) {
        let now = self.schedule.now();
        let Some(resync) = self.hosted(n, shard).and_then(|group| group.resync.as_mut()) else {
            return;
        };
        let elapsed = std::time::Duration::from_nanos(now.0 - resync.began.0);
        let want = resync.plan.step(elapsed, got);
        self.begin_step(n, shard, want);
    }

    fn begin_step(&mut self, n: usize, shard: ShardId, want: ResyncStep) {
        let Some(group) = self.hosted(n, shard) else { return };
        let Some(resync) = &mut group.resync else { return };
        if resync.plan.is_notified() {
            // The resync is ready, and waits for the group to install or drop it.
            return;
        }
        if group.reader.applied() >= resync.offer.index {
            group.resync = None;
            self.count("resyncs overtaken by the log");
            return;
        }
        group.resync_steps += 1;
        resync.step = group.resync_steps;
        resync.want = want.clone();
        let at_least = resync.offer.index.max(group.reader.last_flatten());
        let reader = group.reader.clone();
        match want {
            ResyncStep::Checkpoint
            | ResyncStep::Remove(_)
            | ResyncStep::Discard { .. }
            | ResyncStep::Prune { .. }
            | ResyncStep::Ready(_) => {
                let wait = self.transfer_delay();
                self.schedule_job(n, shard, wait);
            }
            ResyncStep::Pause(pause) => {
                let wait = Nanos::try_from(pause.as_nanos()).unwrap_or(Nanos::MAX);
                self.schedule_job(n, shard, wait);
            }
            ResyncStep::Snapshot { since } => {
                let request =
                    SourceRequest::Snapshot { at_least, copied: reader.newest_source(), since };
                self.request_from_source(n, shard, request);
            }
            ResyncStep::Page { since, after } => {
                self.request_from_source(n, shard, SourceRequest::Manifest { since, after });
            }
            ResyncStep::Changes { since, after } => {
                self.count("pages of later passes");
                self.request_from_source(n, shard, SourceRequest::Changes { since, after });
            }
            ResyncStep::Fetch { chunks, .. } => {
                let is_missing = |stamp: &nbd_store::ChunkVersion| {
                    !reader
                        .stored()
                        .has_chunk(stamp.volume, stamp.chunk, stamp.last_index)
                        .unwrap_or(false)
                };
                let missing = chunks.into_iter().filter(is_missing);
                let missing: Vec<_> = missing.map(|stamp| (stamp.volume, stamp.chunk)).collect();
                if missing.is_empty() {
                    self.end_step(n, shard, ResyncStepResult::Stored { gone: Vec::new() });
                } else {
                    self.request_chunks(n, shard, missing);
                }
            }
            ResyncStep::Refetch { chunks, .. } => {
                self.count("chunks fetched again");
                self.request_chunks(n, shard, chunks);
            }
            ResyncStep::Compare { after, .. } => {
                self.request_from_source(n, shard, SourceRequest::Digests { after })
            }
        }
    }

    fn transfer_delay(&mut self) -> Nanos {
        self.rng.span(10_000, self.profile.transfer_delay_max)
    }

    fn schedule_job(&mut self, n: usize, shard: ShardId, wait: Nanos) {
        self.schedule_progress(n, shard, wait, ResyncProgress::Job);
    }

    fn schedule_progress(
        &mut self,
        n: usize,
        shard: ShardId,
        wait: Nanos,
        progress: ResyncProgress,
    ) {
        let incarnation = self.nodes[n].incarnation;
        let Some(step) = self.hosted(n, shard).and_then(|g| g.resync.as_ref()).map(|r| r.step)
        else {
            return;
        };
        let scheduled = ScheduledEvent::Resync {
            node: n,
            incarnation,
            shard,
            step,
            progress: Box::new(progress),
        };
        self.schedule.after(wait, scheduled);
    }

    fn request_chunks(&mut self, n: usize, shard: ShardId, chunks: Vec<ChunkKey>) {
        if let Some(resync) = self.hosted(n, shard).and_then(|group| group.resync.as_mut()) {
            resync.requested.clone_from(&chunks);
        }
        self.request_from_source(n, shard, SourceRequest::Chunks(chunks));
    }

    fn request_from_source(&mut self, n: usize, shard: ShardId, request: SourceRequest) {
        let incarnation = self.nodes[n].incarnation;
        let Some(group) = self.hosted(n, shard) else { return };
        let id = group.id;
        let Some((source, to, step)) =
            group.resync.as_ref().map(|resync| (resync.source, resync.offer.from, resync.step))
        else {
            return;
        };
        match self.network.one_way(n, source) {
            Some(wait) => {
                let to = (to, self.nodes[source].incarnation);
                let requester = Requester { node: n, incarnation, shard, id, step, to };
                let scheduled = ScheduledEvent::SourceRequest {
                    node: source,
                    requester,
                    request: Box::new(request),
                };
                self.schedule.after(wait, scheduled);
            }
            None => {
                self.schedule_progress(n, shard, REQUEST_TIMEOUT, ResyncProgress::Answered(None))
            }
        }
    }

    /// Handles a request at the source, and schedules the reply.
    pub(super) fn on_source_request(
        &mut self,
        source: usize,
        requester: Requester,
        request: &SourceRequest,
    ) {
        let reply = self.look_up(source, requester, request);
        let slow = self.transfer_delay();
        let wait = match self.network.one_way(source, requester.node) {
            Some(wait) => wait + if reply.is_some() { slow } else { 0 },
            None => REQUEST_TIMEOUT,
        };
        let reached = wait != REQUEST_TIMEOUT;
        let Requester { node, incarnation, shard, step, .. } = requester;
        let progress = Box::new(ResyncProgress::Answered(reply.filter(|_| reached)));
        self.schedule
            .after(wait, ScheduledEvent::Resync { node, incarnation, shard, step, progress });
    }

    fn look_up(
        &mut self,
        source: usize,
        requester: Requester,
        request: &SourceRequest,
    ) -> Option<SourceReply> {
        let Requester { shard, id, to, .. } = requester;
        if self.nodes[source].incarnation != to.1
            || self.nodes[source].replica_id(shard) != Some(to.0)
        {
            return None;
        }
        let reader = self.reader(source, shard)?;
        if !reader.replicas().iter().any(|known| known.id == id) {
            return None;
        }
        match request {
            SourceRequest::Snapshot { at_least, copied, since } => {
                let needed = reader.newest_source().max(*copied);
                if needed.index > reader.applied() {
                    self.step(source, shard, ReplicaEvent::AppliedElsewhere(needed));
                }
                let fits = |snapshot: &ShardSnapshot| {
                    snapshot.applied >= reader.last_flatten().max(*at_least)
                        && snapshot.membership.contains(id)
                };
                let found = reader.stored().snapshot().ok().filter(fits);
                if found.is_none() {
                    self.checkpoint(source);
                }
                let found = found.or_else(|| reader.stored().snapshot().ok().filter(fits));
                let snapshot = found?;
                let copying = ReplicaEvent::Copying { peer: id, upto: snapshot.applied };
                self.step(source, shard, copying);
                // One page holds all chunks.
                let changed = reader.stored().manifest(*since, None, usize::MAX).ok()?.chunks;
                let bytes = changed.iter().map(|chunk| chunk.bytes).sum();
                Some(SourceReply::Snapshot(snapshot, bytes))
            }
            SourceRequest::Manifest { since, after } => reader
                .stored()
                .manifest(*since, *after, self.profile.page_chunks)
                .ok()
                .map(SourceReply::Page),
            SourceRequest::Changes { since, after } => reader
                .stored()
                .manifest_of_changes(*since, *after, self.profile.page_chunks)
                .ok()
                .map(SourceReply::Page),
            SourceRequest::Chunks(chunks) => {
                let read = |key: &ChunkKey| self.read_repaired(source, &reader, *key);
                let mut histories: Vec<_> = chunks.iter().map(read).collect::<Option<_>>()?;
                histories.retain(|history| !history.is_empty());
                Some(SourceReply::Histories(histories, reader.last_flatten()))
            }
            SourceRequest::Digests { after } => {
                let digests = reader.stored().digests(*after, PAGE_RANGES).ok()?;
                Some(SourceReply::Digests(digests, reader.last_flatten()))
            }
            SourceRequest::ChunkDigests { ranges, upto } => {
                let read = |&(volume, first): &ChunkKey| -> Result<_, ReadError> {
                    let current =
                        reader.stored().chunk_digests(volume, digest_range_from(first))?;
                    let snapshots = reader.stored().snapshot_digests(
                        volume,
                        digest_range_from(first),
                        *upto,
                    )?;
                    Ok(((volume, first), current, snapshots))
                };
                let found: Result<Vec<_>, _> = ranges.iter().map(read).collect();
                Some(SourceReply::ChunkDigests(found.ok()?, reader.last_flatten()))
            }
        }
    }

    pub(super) fn on_resync(
        &mut self,
        n: usize,
        incarnation: u32,
        (shard, step): (ShardId, u64),
        progress: ResyncProgress,
    ) {
        if self.nodes[n].incarnation != incarnation {
            return;
        }
        let Some(resync) = self.hosted(n, shard).and_then(|group| group.resync.as_ref()) else {
            return;
        };
        if resync.step != step {
            return;
        }
        let want = resync.want.clone();
        let got = match progress {
            ResyncProgress::Job => self.run_local_step(n, shard, want),
            ResyncProgress::Answered(Some(reply)) => self.on_source_reply(n, shard, want, reply),
            ResyncProgress::Answered(None) => Ok(Some(ResyncStepResult::Failed)),
        };
        match got {
            Ok(Some(got)) => self.end_step(n, shard, got),
            Ok(None) => {}
            Err(StepError::Read) => self.end_step(n, shard, ResyncStepResult::Failed),
            Err(StepError::Store(ReceiveError::Store(CheckpointError::NoSpace))) => {
                self.end_step(n, shard, ResyncStepResult::NoSpace);
            }
            Err(StepError::Store(error)) => {
                if matches!(error, ReceiveError::Stale { .. }) {
                    self.count("transfers refused as overtaken");
                } else {
                    self.on_receive_error(n, &error);
                }
                self.end_step(n, shard, ResyncStepResult::Failed);
            }
        }
    }

    /// Runs a local step. Returns `None` if the group takes over or the node has stopped.
    fn run_local_step(
        &mut self,
        n: usize,
        shard: ShardId,
        want: ResyncStep,
    ) -> Result<Option<ResyncStepResult>, StepError> {
        match want {
            ResyncStep::Checkpoint => {
                self.checkpoint(n);
                let Some(reader) = self.reader(n, shard) else { return Ok(None) };
                Ok(Some(ResyncStepResult::Checkpoint {
                    applied: reader.stored().snapshot()?.applied,
                }))
            }
            ResyncStep::Remove(absent) => {
                let resync::SourceChunks { upto, after, next, present } = absent;
                self.note_copy(n, shard);
                let Some(running) = &mut self.nodes[n].running else { return Ok(None) };
                running.checkpointer.remove_absent(shard, upto, after, next, &present)?;
                Ok(Some(ResyncStepResult::Removed))
            }
            ResyncStep::Discard { chunks, upto } => {
                self.note_copy(n, shard);
                let Some(running) = &mut self.nodes[n].running else { return Ok(None) };
                running.checkpointer.discard_chunks(shard, upto, &chunks)?;
                self.count("chunks that the source lost while they were copied");
                Ok(Some(ResyncStepResult::Removed))
            }
            ResyncStep::Prune { snapshot, first } => {
                self.note_copy(n, shard);
                let Some(running) = &mut self.nodes[n].running else { return Ok(None) };
                let mut next = Some(PruneScan::new(shard, &snapshot, first)?);
                while let Some(scan) = next {
                    next = running.checkpointer.prune(scan)?;
                }
                Ok(Some(ResyncStepResult::Removed))
            }
            ResyncStep::Ready(snapshot) => {
                self.end_step(n, shard, ResyncStepResult::Notified);
                self.step(n, shard, ReplicaEvent::ResyncReady(*snapshot));
                Ok(None)
            }
            ResyncStep::Pause(_) => Ok(Some(ResyncStepResult::Paused)),
            _ => unreachable!("this step is a request to the source"),
        }
    }

    /// Handles the source's reply. Returns `None` if the step needs another request.
    fn on_source_reply(
        &mut self,
        n: usize,
        shard: ShardId,
        want: ResyncStep,
        reply: SourceReply,
    ) -> Result<Option<ResyncStepResult>, StepError> {
        let Some(reader) = self.reader(n, shard) else { return Ok(None) };
        let applied = reader.applied();
        let compared = |differing, gone, last_flatten, next| ResyncStepResult::Compared {
            differing,
            gone,
            applied,
            last_flatten,
            next,
        };
        match (want, reply) {
            (ResyncStep::Snapshot { since }, SourceReply::Snapshot(snapshot, bytes)) => {
                if let Some(resync) = self.hosted(n, shard).and_then(|g| g.resync.as_mut()) {
                    resync.begin_pass(Pass { since, upto: snapshot.applied, bytes });
                }
                let flattened = snapshot.flattened_branches(shard);
                Ok(Some(ResyncStepResult::Snapshot {
                    snapshot: Box::new(snapshot),
                    bytes,
                    flattened,
                    checkpointed: reader.stored().checkpointed()?,
                }))
            }
            (ResyncStep::Page { .. } | ResyncStep::Changes { .. }, SourceReply::Page(page)) => {
                let ManifestPage { chunks, present, next, last_flatten, .. } = page;
                Ok(Some(ResyncStepResult::Page { chunks, present, next, last_flatten }))
            }
            (
                ResyncStep::Fetch { upto, .. } | ResyncStep::Refetch { upto, .. },
                SourceReply::Histories(histories, last_flatten),
            ) => {
                if resync::is_outdated(last_flatten, upto.index) {
                    self.count("fetches outdated by a flatten");
                    return Ok(Some(ResyncStepResult::Outdated));
                }
                let ppm = self.profile.fetch_no_space_ppm;
                if ppm > 0 && self.phase == Phase::Busy && self.rng.chance(ppm) {
                    self.count("fetches without space");
                    return Ok(Some(ResyncStepResult::NoSpace));
                }
                let resync = self.hosted(n, shard).and_then(|group| group.resync.as_mut());
                let mut gone = resync.map_or_else(Vec::new, |r| std::mem::take(&mut r.requested));
                gone.retain(|key| histories.iter().all(|history| history.key() != *key));
                self.nodes[n].unchecked.insert(shard);
                self.note_copy(n, shard);
                let Some(running) = &mut self.nodes[n].running else { return Ok(None) };
                running.checkpointer.write_fetched(shard, upto, histories)?;
                Ok(Some(ResyncStepResult::Stored { gone }))
            }
            (ResyncStep::Compare { after, upto }, SourceReply::Digests(theirs, last_flatten)) => {
                let mine = reader.stored().digests(after, PAGE_RANGES)?;
                let (ranges, next) = unequal_ranges(&theirs, &mine);
                if ranges.is_empty() {
                    return Ok(Some(compared(Vec::new(), Vec::new(), last_flatten, next)));
                }
                if let Some(resync) = self.hosted(n, shard).and_then(|g| g.resync.as_mut()) {
                    resync.next = next;
                }
                self.request_from_source(n, shard, SourceRequest::ChunkDigests { ranges, upto });
                Ok(None)
            }
            (ResyncStep::Compare { upto, .. }, SourceReply::ChunkDigests(theirs, last_flatten)) => {
                let (mut differing, mut gone) = (Vec::new(), Vec::new());
                for ((volume, first), theirs, snapshots) in theirs {
                    let range = digest_range_from(first);
                    let mine = reader.stored().snapshot_digests_at(
                        volume,
                        range.clone(),
                        &snapshots.indexes,
                    )?;
                    differing.extend(
                        mine.iter().flat_map(|mine| compare_snapshots(volume, &snapshots, mine)),
                    );
                    let mine = reader.stored().chunk_digests(volume, range)?;
                    let found = compare_chunks(volume, &theirs, &mine, upto);
                    differing.extend(found.differing);
                    gone.extend(found.gone);
                }
                differing.sort_unstable();
                differing.dedup();
                let resync = self.hosted(n, shard).and_then(|group| group.resync.as_ref());
                let next = resync.and_then(|resync| resync.next);
                Ok(Some(compared(differing, gone, last_flatten, next)))
            }
            (want, reply) => unreachable!("{reply:?} does not answer {want:?}"),
        }
    }

    pub(super) fn on_receive_error(&mut self, n: usize, error: &ReceiveError) {
        match error {
            ReceiveError::Store(error) if error.is_fatal() => self.fail_node(n),
            // The next snapshot offer restarts the resync.
            ReceiveError::Store(_) => {}
            _ => {
                let reason = format!("a transfer failed: {error}");
                self.fail(FailureKind::Unreadable { node: n, reason });
            }
        }
    }

    /// Schedules the installation of a snapshot on the checkpoint thread. The group keeps receiving
    /// messages in the meantime.
    pub(super) fn schedule_install(&mut self, n: usize, shard: ShardId, plan: InstallPlan) {
        let incarnation = self.nodes[n].incarnation;
        if let Some(group) = self.hosted(n, shard) {
            group.resync = None;
        }
        let wait = self.transfer_delay();
        let plan = Box::new(plan);
        self.schedule.after(wait, ScheduledEvent::Install { node: n, incarnation, shard, plan });
    }

    pub(super) fn on_install(
        &mut self,
        n: usize,
        incarnation: u32,
        shard: ShardId,
        plan: &InstallPlan,
    ) {
        if self.nodes[n].incarnation != incarnation {
            return;
        }
        let index = plan.snapshot.applied;
        if let Some(group) = self.hosted(n, shard) {
            group.mirror.installed(index);
            group.log_start = index;
        }
        let Some(running) = &mut self.nodes[n].running else { return };
        match running.checkpointer.install(shard, &plan.snapshot, plan.hard_state) {
            // Reads and the final scrub repair the chunks that arrived damaged.
            Ok(_) => {
                self.count("snapshots installed");
                if index.0.is_multiple_of(2) {
                    // A checkpoint can run before the group learns that the snapshot is installed.
                    self.checkpoint(n);
                }
                self.nodes[n].unchecked.insert(shard);
                self.step(n, shard, ReplicaEvent::Installed);
            }
            Err(ReceiveError::Store(_)) => self.fail_node(n),
            Err(error) => self.on_receive_error(n, &error),
        }
    }
}
