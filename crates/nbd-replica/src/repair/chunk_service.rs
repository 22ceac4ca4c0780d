//! The gRPC service through which peers read this node's data for resync, scrub and repair.
//!
//! Store reads run on the blocking pool, and concurrent calls are limited. Each peer uses a
//! separate TCP connection for this service, so that chunks never delay heartbeats.

pub(crate) mod convert;
mod fetch;
pub(crate) mod histories;
pub(crate) mod snapshot;

use std::sync::Arc;
use std::time::Instant;

use nbd_model::{ChunkIndex, EntryId, LogIndex, ReplicaId, ShardId, Term, VolumeId};
use nbd_planted::{Fault, is_planted};
use nbd_replica_core::disk::checkpoint_thread::CheckpointHandle;
use nbd_replica_core::group::handle::GroupHandle;
use nbd_rpc::KnownCluster;
use nbd_rpc::error::CallRefusal;
use nbd_rpc::identity::{check_replica, replica_id};
use nbd_rpc::v1;
use nbd_rpc::v1::chunks_server::Chunks;
use nbd_service::tasks;
use nbd_service::workers::run_blocking;
use nbd_shard::resync::Pass;
use nbd_store::{PassSize, ReadError, ShardReader, WantedBlock};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use self::convert::{
    digest_range, digest_to_wire, key_from_wire, key_to_wire, range_to_wire, run_to_wire,
    stamp_to_wire,
};
use self::fetch::{FetchKind, send_chunks};
use self::snapshot::SnapshotMessages;
use crate::registry::Replicas;
use crate::repair::blocks::Repairer;

/// Maximum number of concurrent calls over all peers and shards. A peer makes one or two per shard.
const CALLS_MAX: usize = 16;

/// Requested chunks that one fetch message covers: up to 1 MiB. This number must never change.
/// Peers count the messages, including empty ones, to distinguish removed chunks from a truncated
/// stream. A long history adds messages that do not count; see [`histories`].
pub(crate) const MESSAGE_CHUNKS_MAX: usize = 16;

/// Messages that a fetch reads ahead of the peer.
const MESSAGES_AHEAD: usize = 2;

/// Chunks that one fetch may ask for.
pub(crate) const FETCH_CHUNKS_MAX: usize = 4096;

/// Maximum number of chunks in a manifest page. They hold up to 256 MiB of data.
pub(crate) const MANIFEST_CHUNKS_MAX: usize = 4096;

/// Maximum number of ranges in a page of digests.
pub(crate) const DIGEST_RANGES_MAX: usize = 4096;

/// Blocks that one call may ask for: 1 MiB.
pub(crate) const BLOCKS_MAX: usize = 256;

#[derive(Debug, Clone)]
pub(crate) struct ChunkServiceParts {
    pub(crate) cluster: KnownCluster,
    pub(crate) replicas: Replicas,
    pub(crate) checkpoints: CheckpointHandle,
    /// Repairs requested chunks that turn out to be damaged.
    pub(crate) repairer: Repairer,
}

/// Serves [`Chunks`].
#[derive(Debug, Clone)]
pub(crate) struct ChunkService {
    parts: Arc<ChunkServiceParts>,
    calls: Arc<Semaphore>,
}

/// A call that has passed the checks and holds a permit.
struct AdmittedCall {
    reader: ShardReader,
    group: GroupHandle,
    from: ReplicaId,
    /// The local replica at the time of admission.
    replica: ReplicaId,
    permit: OwnedSemaphorePermit,
}

impl AdmittedCall {
    /// Reads from the store of the replica that admitted the call.
    async fn read<T: Send + 'static>(
        self,
        read: impl FnOnce(&ShardReader) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, Status> {
        run_blocking(move || {
            let found = read(&self.reader).map_err(|error| read_error(&error))?;
            self.check_not_emptied().map(|()| found)
        })
        .await
    }

    /// Call this after each read. The peer would take the chunks that an emptied shard lacks for
    /// trimmed, and remove its own copies. The store changes the id before it removes any chunk.
    fn check_not_emptied(&self) -> Result<(), Status> {
        if self.reader.formation().is_some_and(|now| now.replica == self.replica) {
            return Ok(());
        }
        let shard = self.reader.shard();
        Err(Status::unavailable(format!("shard {shard} was emptied here during the call")))
    }
}

impl ChunkService {
    pub(crate) fn new(parts: ChunkServiceParts) -> Self {
        Self { parts: Arc::new(parts), calls: Arc::new(Semaphore::new(CALLS_MAX)) }
    }

    /// Checks the caller, the addressed replica and the limit on concurrent calls.
    fn admit(&self, to: Option<v1::ChunksAddress>) -> Result<AdmittedCall, Status> {
        let to = to.ok_or(CallRefusal::Malformed("no address"))?;
        let shard = ShardId(to.shard);
        self.parts.cluster.check(&to.cluster, shard)?;
        let group = self.parts.replicas.get(shard).ok_or(CallRefusal::Shard(shard))?.group.clone();
        let reader = group.reader().clone();
        let from = replica_id(to.from)?;
        let Some(formation) = reader.formation() else {
            return Err(Status::unavailable(format!("shard {shard} is not formed here yet")));
        };
        if reader.may_have_partial_rows() {
            return Err(Status::unavailable(format!("shard {shard} has no data here yet")));
        }
        if to.to != 0 {
            check_replica(shard, to.to, formation.replica)?;
        }
        if !formation.replicas.iter().any(|known| known.id == from) {
            let text = format!("shard {shard} knows no replica {from}");
            return Err(Status::failed_precondition(text));
        }
        // The same indexes may name other entries here.
        if !group.shares_history_with(from) {
            let text = format!("shard {shard} has another history here than at replica {from}");
            return Err(Status::failed_precondition(text));
        }
        let permit = Arc::clone(&self.calls).try_acquire_owned().map_err(|_| {
            CallRefusal::TooMany { what: "concurrent calls for chunks", limit: CALLS_MAX }
        })?;
        group.write_throttle().record_call(Instant::now(), from);
        Ok(AdmittedCall { reader, group, from, replica: formation.replica, permit })
    }

    /// Returns the snapshot of a checkpoint that covers `at_least` and lists the caller as a
    /// member. With `fresh`, the snapshot covers all applied entries, if disk space allows a
    /// checkpoint.
    async fn recent_snapshot(
        &self,
        call: &AdmittedCall,
        at_least: LogIndex,
        fresh: bool,
    ) -> Result<nbd_store::ShardSnapshot, Status> {
        let mut wanted = if fresh { call.reader.applied().max(at_least) } else { at_least };
        for attempt in 0..2 {
            let reader = call.reader.clone();
            let snapshot = read_store(move || reader.stored().snapshot()).await?;
            if snapshot.applied >= wanted && snapshot.membership.contains(call.from) {
                return Ok(snapshot);
            }
            if attempt == 0 {
                self.parts.checkpoints.attempt().await;
                wanted = at_least;
            }
        }
        let from = call.from;
        let text = format!("no checkpoint yet that covers entry {at_least} and replica {from}");
        Err(Status::unavailable(text))
    }
}

/// Reads from the store on the blocking pool.
async fn read_store<T: Send + 'static>(
    read: impl FnOnce() -> Result<T, ReadError> + Send + 'static,
) -> Result<T, Status> {
    run_blocking(read).await.map_err(|error| read_error(&error))
}

fn read_error(error: &ReadError) -> Status {
    match error {
        ReadError::Corrupt { .. } => Status::data_loss(error.to_string()),
        ReadError::UnknownVolume => Status::not_found(error.to_string()),
        ReadError::HasSnapshots => Status::failed_precondition(error.to_string()),
        _ => Status::internal(nbd_rpc::reason(error)),
    }
}

/// Limits a page size to `1..=max`. With empty pages, paging would never finish.
fn page_size(asked: u32, max: usize) -> usize {
    usize::try_from(asked).unwrap_or(max).clamp(1, max)
}

impl Chunks for ChunkService {
    async fn snapshot(
        &self,
        request: Request<v1::SnapshotRequest>,
    ) -> Result<Response<nbd_rpc::Replies<v1::SnapshotReply>>, Status> {
        let v1::SnapshotRequest {
            to,
            at_least,
            since,
            fresh,
            copied_index,
            copied_term,
            stores_splits,
        } = request.into_inner();
        let call = self.admit(to)?;
        let stopping = |_| Status::unavailable("the node is stopping");
        // The snapshot must cover the earlier sources of both sides. If the majority needs the
        // caller, Raft alone would never commit that far.
        let copied = EntryId { index: LogIndex(copied_index), term: Term(copied_term) };
        let needed = copied.max(call.reader.newest_source());
        if needed.index > call.reader.applied() {
            call.group.applied_elsewhere(needed).await.map_err(stopping)?;
        }
        // A snapshot before the last flatten would be outdated at once.
        let at_least = LogIndex(at_least).max(call.reader.last_flatten());
        let snapshot = self.recent_snapshot(&call, at_least, fresh).await?;
        let AdmittedCall { reader, group, from, permit, .. } = call;
        // The resync would delete the moved rows, which the new shard may need for its majority.
        // Below that level, even a spare caller would lose its vote there.
        if reader.lineage().running_split().is_some_and(|split| since < split.index.0)
            && !(stores_splits && reader.format_level() >= nbd_model::FormatLevel::HEALING)
            && !is_planted(Fault::ResyncPastSplit)
        {
            return Err(Status::unavailable("the shard is being split: ask again"));
        }

        // With `since` at its maximum, the caller only waits for a checkpoint and copies nothing.
        let copied_to = (since != u64::MAX).then_some(group);
        if let Some(group) = &copied_to {
            // The group must keep the entries after the snapshot until the copy finishes.
            group.copying(from, snapshot.applied).await.map_err(stopping)?;
            // The replica has waited for a checkpoint, and must not count as idle.
            group.write_throttle().record_call(Instant::now(), from);
        }
        let messages = read_store(move || {
            let since = LogIndex(since);
            let mut size = match since < snapshot.applied {
                true => reader.stored().pass_size(since)?,
                false => PassSize::default(),
            };
            if let Some(group) = copied_to {
                // The throttle compares the passes, so it needs better than an extrapolation.
                let written = group.write_throttle().chunks_written_after(from, since);
                size = written.filter(|_| size.is_estimate).map_or(size, PassSize::about);
                let pass = Pass { since, upto: snapshot.applied, bytes: size.bytes };
                let running = reader.running_move().filter(|step| step.new == from);
                let is_optional =
                    running.is_some_and(|step| step.reason == nbd_model::MoveReason::Balance);
                group.write_throttle().begin_pass(Instant::now(), from, pass, is_optional);
            }
            Ok(SnapshotMessages::new(snapshot, (size.chunks, size.bytes), Some(permit)))
        })
        .await?;
        Ok(Response::new(Box::pin(tokio_stream::iter(messages))))
    }

    async fn manifest(
        &self,
        request: Request<v1::ManifestRequest>,
    ) -> Result<Response<v1::ManifestReply>, Status> {
        let v1::ManifestRequest { to, since, after, chunks_max, skips_unchanged } =
            request.into_inner();
        let call = self.admit(to)?;
        let max = page_size(chunks_max, MANIFEST_CHUNKS_MAX);
        let (since, after) = (LogIndex(since), after.map(key_from_wire));
        let page = call
            .read(move |reader| match skips_unchanged {
                true => reader.stored().manifest_of_changes(since, after, max),
                false => reader.stored().manifest(since, after, max),
            })
            .await?;
        Ok(Response::new(v1::ManifestReply {
            chunks: page.chunks.iter().map(stamp_to_wire).collect(),
            present: page.present.iter().map(run_to_wire).collect(),
            next: page.next.map(key_to_wire),
            last_flatten: page.last_flatten.0,
            applied: page.content_index.0,
        }))
    }

    async fn fetch(
        &self,
        request: Request<v1::FetchRequest>,
    ) -> Result<Response<nbd_rpc::Replies<v1::FetchReply>>, Status> {
        let v1::FetchRequest { to, chunks, with_damaged, with_histories } = request.into_inner();
        let call = self.admit(to)?;
        if chunks.len() > FETCH_CHUNKS_MAX {
            return Err(CallRefusal::Malformed("too many chunks at a time").into());
        }
        let kind = match (with_damaged, with_histories) {
            (false, false) => FetchKind::Intact,
            (true, false) => FetchKind::Current,
            (true, true) => FetchKind::History,
            (false, true) => {
                return Err(CallRefusal::Malformed("histories require `with_damaged`").into());
            }
        };
        let (messages, stream) = mpsc::channel(MESSAGES_AHEAD);
        let repairer = self.parts.repairer.clone();
        let keys = chunks.into_iter().map(key_from_wire).collect();
        tasks::spawn(send_chunks(call, keys, kind, messages, repairer));
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn end_pass(
        &self,
        request: Request<v1::EndPassRequest>,
    ) -> Result<Response<v1::EndPassReply>, Status> {
        let v1::EndPassRequest { to, upto } = request.into_inner();
        let AdmittedCall { group, from, .. } = self.admit(to)?;
        let log_suffices = group.write_throttle().end_pass(from, LogIndex(upto));
        Ok(Response::new(v1::EndPassReply { log_suffices }))
    }

    async fn digests(
        &self,
        request: Request<v1::DigestsRequest>,
    ) -> Result<Response<v1::DigestsReply>, Status> {
        let v1::DigestsRequest { to, after, ranges_max } = request.into_inner();
        let call = self.admit(to)?;
        let max = page_size(ranges_max, DIGEST_RANGES_MAX);
        let ranges =
            call.read(move |reader| reader.stored().digests(after.map(key_from_wire), max)).await?;
        let next = ranges.last().map(|range| key_to_wire((range.volume, range.first)));
        let ranges = ranges.iter().map(range_to_wire).collect();
        Ok(Response::new(v1::DigestsReply { ranges, next }))
    }

    async fn chunk_digests(
        &self,
        request: Request<v1::ChunkDigestsRequest>,
    ) -> Result<Response<v1::ChunkDigestsReply>, Status> {
        let v1::ChunkDigestsRequest { to, volume, start, end, snapshots_upto } =
            request.into_inner();
        let call = self.admit(to)?;
        let range = digest_range(start, end)?;
        let (branch, upto) = (VolumeId(volume), LogIndex(snapshots_upto));
        let read = move |reader: &ShardReader| {
            let current = DigestsAt::read(reader, branch, range.clone())?;
            Ok((current, reader.stored().snapshot_digests(branch, range, upto)?))
        };
        let (found, snapshots) = call.read(read).await?;
        Ok(Response::new(v1::ChunkDigestsReply {
            chunks: found.chunks.iter().map(digest_to_wire).collect(),
            applied_before: found.before.0,
            applied_after: found.after.0,
            snapshot_indexes: snapshots.indexes.iter().map(|index| index.0).collect(),
            snapshot_chunks: snapshots.chunks.iter().map(digest_to_wire).collect(),
        }))
    }

    async fn blocks(
        &self,
        request: Request<v1::BlocksRequest>,
    ) -> Result<Response<v1::BlocksReply>, Status> {
        let v1::BlocksRequest { to, blocks } = request.into_inner();
        let call = self.admit(to)?;
        if blocks.len() > BLOCKS_MAX {
            return Err(CallRefusal::Malformed("too many blocks at a time").into());
        }
        let blocks = call
            .read(move |reader| {
                let found = blocks.into_iter().map(|wanted| {
                    let found = reader.stored().read_block(WantedBlock {
                        volume: VolumeId(wanted.volume),
                        block: wanted.block,
                        crc: wanted.crc,
                        min_last_index: LogIndex(wanted.min_last_index),
                    })?;
                    let (data, last_index) = found.unwrap_or_default();
                    Ok(v1::BlockFound { data, last_index: last_index.0 })
                });
                found.collect::<Result<Vec<_>, ReadError>>()
            })
            .await?;
        Ok(Response::new(v1::BlocksReply { blocks }))
    }
}

/// Chunk digests, with the range of checkpoints that they may come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DigestsAt {
    /// The digests include every change up to this entry.
    pub(crate) before: LogIndex,
    /// The digests include no change after this entry.
    pub(crate) after: LogIndex,
    pub(crate) chunks: Vec<nbd_store::ChunkDigest>,
}

impl DigestsAt {
    /// Reads the digests from the store. **Blocks.**
    pub(crate) fn read(
        reader: &ShardReader,
        volume: VolumeId,
        range: std::ops::Range<ChunkIndex>,
    ) -> Result<Self, ReadError> {
        let before = reader.stored().checkpointed()?;
        let chunks = reader.stored().chunk_digests(volume, range)?;
        let after = reader.stored().newest_stored()?;
        Ok(Self { before, after, chunks })
    }
}
