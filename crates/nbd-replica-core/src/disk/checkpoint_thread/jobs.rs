//! The operations on the store that other tasks ask the checkpoint thread to perform.

use std::fmt;
use std::sync::Arc;

use nbd_model::{FormatLevel, Formation, LogIndex, ShardId, ShardOrigin, Term};
use nbd_shard::InstallPlan;
use nbd_shard::resync::SourceChunks;
use nbd_store::{
    ChunkHistory, ChunkImage, ChunkKey, FormError, PruneScan, ReceiveError, RecoveredShard,
    SourceIndexes,
};
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::{CheckpointHandle, CheckpointThread};

#[derive(Debug, thiserror::Error)]
pub enum JobError<E: fmt::Debug + fmt::Display> {
    /// The thread has exited, because the node is stopping or has failed.
    #[error("the checkpoint thread has stopped")]
    Stopped,
    /// The store rejected the job.
    #[error("{0}")]
    Refused(E),
}

/// The first state of a shard that is formed anew.
#[derive(Debug, Clone)]
pub struct EmptyShard {
    pub shard: ShardId,
    pub formation: Formation,
    pub term: Term,
    pub volumes_created: u32,
}

type JobReply<T, E> = oneshot::Sender<Result<T, E>>;

/// An operation on the store that only the checkpoint thread may perform. No checkpoint runs
/// meanwhile, so work that grows with the stored data must come as several operations.
enum StoreOperation {
    Form(ShardId, Box<Formation>, JobReply<(), FormError>),
    Reset(ShardId, Box<Formation>, JobReply<Option<Box<RecoveredShard>>, FormError>),
    Add(ShardId, Option<ShardOrigin>, JobReply<RecoveredShard, FormError>),
    Delete(ShardId, JobReply<(), FormError>),
    FormAnew(Box<EmptyShard>, JobReply<RecoveredShard, FormError>),
    Prepare(FormatLevel, JobReply<(), FormError>),
    WriteChunks(ShardId, SourceIndexes, Vec<ChunkHistory>, JobReply<(), ReceiveError>),
    RemoveAbsent(ShardId, SourceChunks, LogIndex, JobReply<(u64, bool), ReceiveError>),
    Discard(ShardId, SourceIndexes, Vec<ChunkKey>, JobReply<(), ReceiveError>),
    Prune(PruneScan, JobReply<Option<PruneScan>, ReceiveError>),
    Install(ShardId, Box<InstallPlan>, JobReply<(), ReceiveError>),
    Restore(ShardId, LogIndex, Box<ChunkImage>, JobReply<bool, ReceiveError>),
    RestoreHistory(ShardId, LogIndex, Box<ChunkHistory>, JobReply<bool, ReceiveError>),
}

pub(super) struct Job {
    work: StoreOperation,
    _permit: OwnedSemaphorePermit,
}

impl CheckpointHandle {
    /// Durably stores the formation of an unformed shard.
    pub async fn form(
        &self,
        shard: ShardId,
        formation: Formation,
    ) -> Result<(), JobError<FormError>> {
        self.run(|reply| StoreOperation::Form(shard, Box::new(formation), reply)).await
    }

    /// Durably empties a shard and makes it a new replica. The old replica must have stopped.
    pub async fn reset(
        &self,
        shard: ShardId,
        formation: Formation,
    ) -> Result<RecoveredShard, JobError<FormError>> {
        loop {
            let step = |reply| StoreOperation::Reset(shard, Box::new(formation.clone()), reply);
            if let Some(emptied) = self.run(step).await? {
                return Ok(*emptied);
            }
        }
    }

    /// Durably adds an unformed shard. Only a root has no `origin`.
    pub async fn add(
        &self,
        shard: ShardId,
        origin: Option<ShardOrigin>,
    ) -> Result<RecoveredShard, JobError<FormError>> {
        self.run(|reply| StoreOperation::Add(shard, origin, reply)).await
    }

    /// Durably adds the first replica of a shard that has lost all its data.
    pub async fn form_anew(
        &self,
        shard: EmptyShard,
    ) -> Result<RecoveredShard, JobError<FormError>> {
        self.run(|reply| StoreOperation::FormAnew(Box::new(shard), reply)).await
    }

    /// Durably gives up a shard whose replica has stopped. The thread frees its space later.
    pub async fn delete(&self, shard: ShardId) -> Result<(), JobError<FormError>> {
        self.run(|reply| StoreOperation::Delete(shard, reply)).await
    }

    /// Durably makes programs that lack `level` refuse the data directory.
    pub async fn prepare(&self, level: FormatLevel) -> Result<(), JobError<FormError>> {
        self.run(|reply| StoreOperation::Prepare(level, reply)).await
    }

    /// Durably stores chunks from a peer.
    pub async fn write_chunks(
        &self,
        shard: ShardId,
        source: SourceIndexes,
        histories: Vec<ChunkHistory>,
    ) -> Result<(), JobError<ReceiveError>> {
        self.run(|reply| StoreOperation::WriteChunks(shard, source, histories, reply)).await
    }

    /// Removes chunks that a peer does not have, and returns how many. `applied` is as in
    /// [`SourceIndexes`].
    pub async fn remove_absent(
        &self,
        shard: ShardId,
        absent: SourceChunks,
        applied: LogIndex,
    ) -> Result<u64, JobError<ReceiveError>> {
        let mut all_removed = 0;
        loop {
            let step = |reply| StoreOperation::RemoveAbsent(shard, absent.clone(), applied, reply);
            let (removed, more) = self.run(step).await?;
            all_removed += removed;
            if !more {
                return Ok(all_removed);
            }
        }
    }

    /// Durably removes chunks that a peer listed but no longer has.
    pub async fn discard_chunks(
        &self,
        shard: ShardId,
        source: SourceIndexes,
        chunks: Vec<ChunkKey>,
    ) -> Result<(), JobError<ReceiveError>> {
        self.run(|reply| StoreOperation::Discard(shard, source, chunks, reply)).await
    }

    /// Durably removes some preserved versions that a peer no longer has.
    pub async fn prune(
        &self,
        scan: PruneScan,
    ) -> Result<Option<PruneScan>, JobError<ReceiveError>> {
        self.run(|reply| StoreOperation::Prune(scan, reply)).await
    }

    /// Switches the shard to a snapshot, durably.
    pub async fn install(
        &self,
        shard: ShardId,
        plan: InstallPlan,
    ) -> Result<(), JobError<ReceiveError>> {
        self.run(|reply| StoreOperation::Install(shard, Box::new(plan), reply)).await
    }

    /// Replaces a damaged, wrong or missing chunk with a peer's copy. The peer's checkpoint must
    /// have covered `upto` before the copy was read. Returns whether the store accepted the copy.
    pub async fn restore(
        &self,
        shard: ShardId,
        upto: LogIndex,
        image: ChunkImage,
    ) -> Result<bool, JobError<ReceiveError>> {
        self.run(|reply| StoreOperation::Restore(shard, upto, Box::new(image), reply)).await
    }

    /// Like [`Self::restore`], for all versions of a chunk.
    pub async fn restore_history(
        &self,
        shard: ShardId,
        upto: LogIndex,
        history: ChunkHistory,
    ) -> Result<bool, JobError<ReceiveError>> {
        self.run(|reply| StoreOperation::RestoreHistory(shard, upto, Box::new(history), reply))
            .await
    }

    async fn run<T, E: fmt::Debug + fmt::Display>(
        &self,
        work: impl FnOnce(JobReply<T, E>) -> StoreOperation,
    ) -> Result<T, JobError<E>> {
        let job_permits = Arc::clone(&self.shared.job_permits);
        let permit = job_permits.acquire_owned().await.map_err(|_| JobError::Stopped)?;
        let (reply, answer) = oneshot::channel();
        {
            let mut pending = self.shared.pending.lock();
            if pending.ended {
                return Err(JobError::Stopped);
            }
            pending.jobs.push_back(Job { work: work(reply), _permit: permit });
            self.shared.wake.notify();
        }
        answer.await.map_err(|_| JobError::Stopped)?.map_err(JobError::Refused)
    }
}

impl CheckpointThread {
    /// Runs a job. Returns the key of the chunk that the job restored, if any.
    pub(super) fn run_job(&mut self, job: Job) -> Option<ChunkKey> {
        let store = &mut self.checkpointer;
        match job.work {
            StoreOperation::Form(shard, formation, reply) => {
                let done = store.form(shard, &formation);
                self.send_shard_result(done, reply, "forming a shard");
            }
            StoreOperation::Reset(shard, formation, reply) => {
                let done = store.reset_step(shard, &formation).map(|it| it.map(Box::new));
                self.send_shard_result(done, reply, "emptying a shard");
            }
            StoreOperation::Add(shard, origin, reply) => {
                let done = match origin {
                    Some(origin) => store.add_split_shard(origin),
                    None => store.add_shard(shard),
                };
                self.send_shard_result(done, reply, "adding a shard");
            }
            StoreOperation::FormAnew(new, reply) => {
                let done =
                    store.form_anew(new.shard, &new.formation, new.term, new.volumes_created);
                self.send_shard_result(done, reply, "forming a shard anew");
            }
            StoreOperation::Delete(shard, reply) => {
                let done = store.delete_shard(shard);
                self.send_shard_result(done, reply, "deleting a shard");
            }
            StoreOperation::Prepare(level, reply) => {
                let done = store.prepare(level);
                self.send_shard_result(done, reply, "preparing a format level");
            }
            StoreOperation::WriteChunks(shard, source, histories, reply) => {
                let done = store.write_fetched(shard, source, histories);
                self.send_result(done, reply, "storing chunks from a peer");
            }
            StoreOperation::RemoveAbsent(shard, absent, applied, reply) => {
                let SourceChunks { upto, after, next, present } = absent;
                let source = SourceIndexes { upto, applied };
                let done = store.remove_absent_step(shard, source, after, next, &present);
                self.send_result(done, reply, "removing chunks");
            }
            StoreOperation::Discard(shard, source, chunks, reply) => {
                let done = store.discard_chunks(shard, source, &chunks);
                self.send_result(done, reply, "removing chunks");
            }
            StoreOperation::Prune(scan, reply) => {
                let done = store.prune(scan);
                self.send_result(done, reply, "removing preserved versions");
            }
            StoreOperation::Install(shard, plan, reply) => {
                let done = store.install(shard, &plan.snapshot, plan.hard_state);
                let done = done.map(|damaged| self.queue_repairs(&damaged));
                self.start_new_shards();
                self.send_result(done, reply, "installing a snapshot");
            }
            StoreOperation::Restore(shard, upto, image, reply) => {
                let done = store.restore_chunk(shard, upto, &image);
                let is_restored = matches!(done, Ok(true));
                self.send_result(done, reply, "restoring a chunk");
                return is_restored.then_some((image.volume, image.chunk));
            }
            StoreOperation::RestoreHistory(shard, upto, history, reply) => {
                let key = history.key();
                let done = store.restore_history(shard, upto, *history);
                let is_restored = matches!(done, Ok(true));
                self.send_result(done, reply, "restoring the versions of a chunk");
                return is_restored.then_some(key);
            }
        }
        None
    }

    fn send_shard_result<T>(
        &self,
        done: Result<T, FormError>,
        reply: JobReply<T, FormError>,
        action: &'static str,
    ) {
        if let Err(FormError::Store(error)) = &done {
            self.fail_if_fatal(error, action);
        }
        let _ = reply.send(done);
    }

    fn send_result<T>(
        &self,
        done: Result<T, ReceiveError>,
        reply: JobReply<T, ReceiveError>,
        action: &'static str,
    ) {
        if let Err(ReceiveError::Store(error)) = &done {
            self.fail_if_fatal(error, action);
        }
        let _ = reply.send(done);
    }
}
