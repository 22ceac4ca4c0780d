//! The client for a peer's chunk service.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use nbd_model::{ChunkIndex, EntryId, LogIndex, NodeName, ReplicaId, ShardId, VolumeId};
use nbd_rpc::error::CallRefusal;
use nbd_rpc::v1::chunks_client::ChunksClient;
use nbd_rpc::{Channels, KnownCluster, MESSAGE_BYTES_MAX, v1, with_timeout};
use nbd_store::{
    ChunkHistory, ChunkImage, ChunkKey, ManifestPage, RangeDigest, ShardSnapshot, SnapshotDigests,
    WantedBlock,
};
use parking_lot::Mutex;
use tokio_stream::adapters::Fuse;
use tokio_stream::{Stream, StreamExt};
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use crate::repair::chunk_service::convert::{
    digest_from_wire, image_from_wire, is_block, key_from_wire, key_to_wire, range_from_wire,
    run_from_wire, snapshot_digests_from_wire, stamp_from_wire,
};
use crate::repair::chunk_service::histories::ArrivingHistories;
use crate::repair::chunk_service::snapshot::ArrivingSnapshot;
use crate::repair::chunk_service::{
    BLOCKS_MAX, DIGEST_RANGES_MAX, DigestsAt, MANIFEST_CHUNKS_MAX, MESSAGE_CHUNKS_MAX,
};

/// Timeout of a call for one page. A source with a busy disk takes about 100 ms.
const CALL_DEADLINE: Duration = Duration::from_secs(15);

/// Timeout until a snapshot begins. The source may first run a checkpoint.
const SNAPSHOT_DEADLINE: Duration = Duration::from_secs(120);

/// Maximum gap between two messages of a fetch or a snapshot.
pub(crate) const FETCH_STALL: Duration = Duration::from_secs(15);

/// One connection to each peer for chunks, separate from the Raft transport.
#[derive(Debug)]
pub(crate) struct ChunkPeers {
    cluster: KnownCluster,
    channels: Channels,
    pages: Mutex<HashMap<ShardId, Arc<AtomicU64>>>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SourceError {
    /// The call failed, or was refused.
    #[error("{}", nbd_rpc::reason(.0))]
    Call(#[from] Status),
    /// The reply is malformed or damaged.
    #[error(transparent)]
    BadReply(#[from] CallRefusal),
    #[error(transparent)]
    Address(#[from] nbd_rpc::InvalidAddress),
}

impl ChunkPeers {
    pub(crate) fn new(cluster: KnownCluster) -> Self {
        Self { channels: Channels::new(cluster.security()), cluster, pages: Mutex::default() }
    }

    /// The pages of manifests and digests that this node has read. They show the progress of a
    /// replica that compares a large shard, and copies nothing for minutes.
    pub(crate) fn pages_read(&self, shard: ShardId) -> u64 {
        self.pages.lock().get(&shard).map_or(0, |pages| pages.load(Ordering::Relaxed))
    }

    /// Returns a client with which the replica `from` reads from the replica `to`, which is on
    /// `node` at `grpc`. The client connects on its first call.
    pub(crate) fn source(
        &self,
        shard: ShardId,
        from: ReplicaId,
        to: ReplicaId,
        node: &NodeName,
        grpc: &str,
    ) -> Result<ChunkSource, SourceError> {
        let client = ChunksClient::new(self.channels.to(Some(node), grpc)?)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let to = v1::ChunksAddress {
            cluster: self.cluster.label(shard),
            shard: shard.0,
            from: from.get(),
            to: to.get(),
        };
        Ok(ChunkSource {
            client,
            to,
            pages: Arc::clone(self.pages.lock().entry(shard).or_default()),
        })
    }
}

/// Another replica's copy of a block.
#[derive(Debug)]
pub(crate) struct BlockCopy {
    pub(crate) data: Bytes,
    /// The newest entry that changed the block's chunk at that replica.
    pub(crate) last_index: LogIndex,
}

/// Reads chunks from a replica on another node. Clones share the connection.
#[derive(Debug, Clone)]
pub(crate) struct ChunkSource {
    client: ChunksClient<Channel>,
    to: v1::ChunksAddress,
    pages: Arc<AtomicU64>,
}

impl ChunkSource {
    fn address(&self) -> Option<v1::ChunksAddress> {
        Some(self.to.clone())
    }

    /// Fetches a snapshot that covers `at_least`, and the size of the chunks changed after `since`.
    /// The source includes all entries that it has applied. `copied` is the caller's
    /// [`nbd_store::ShardReader::newest_source`].
    pub(crate) async fn snapshot(
        &self,
        at_least: LogIndex,
        since: LogIndex,
        copied: EntryId,
    ) -> Result<(ShardSnapshot, u64), SourceError> {
        let request = v1::SnapshotRequest {
            to: self.address(),
            at_least: at_least.0,
            since: since.0,
            fresh: true,
            copied_index: copied.index.0,
            copied_term: copied.term.0,
            stores_splits: true,
        };
        let request = with_timeout(SNAPSHOT_DEADLINE, request);
        // The deadline covers only the start of the stream, because a large body takes longer.
        let messages = self.client.clone().snapshot(request).await?.into_inner();
        receive_snapshot(messages, FETCH_STALL).await
    }

    /// Waits until the source's checkpoint covers the entry `applied`.
    pub(crate) async fn cover(&self, applied: LogIndex) -> Result<(), SourceError> {
        // No chunk changed after the highest possible index, so the source skips measuring.
        let (at_least, since) = (applied.0, u64::MAX);
        let request =
            v1::SnapshotRequest { to: self.address(), at_least, since, ..Default::default() };
        let request = with_timeout(SNAPSHOT_DEADLINE, request);
        // The first message proves that the checkpoint exists. The body is not needed.
        let mut messages = self.client.clone().snapshot(request).await?.into_inner();
        let first = messages.message().await?;
        first.map(drop).ok_or_else(|| CallRefusal::Malformed("a snapshot without a head").into())
    }

    /// Fetches one page of the list of chunks that changed after `since`.
    pub(crate) async fn manifest(
        &self,
        since: LogIndex,
        after: Option<ChunkKey>,
        skips_unchanged: bool,
    ) -> Result<ManifestPage, SourceError> {
        let request = v1::ManifestRequest {
            to: self.address(),
            since: since.0,
            after: after.map(key_to_wire),
            chunks_max: u32::try_from(MANIFEST_CHUNKS_MAX).unwrap_or(u32::MAX),
            skips_unchanged,
        };
        let request = with_timeout(CALL_DEADLINE, request);
        let reply = self.client.clone().manifest(request).await?.into_inner();
        self.pages.fetch_add(1, Ordering::Relaxed);
        let next = reply.next.map(key_from_wire);
        if next.is_some() && next <= after {
            return Err(CallRefusal::Malformed("the manifest cursor does not advance").into());
        }
        let present = reply.present.into_iter().map(run_from_wire).collect::<Result<_, _>>()?;
        let chunks = reply.chunks.into_iter().map(stamp_from_wire).collect();
        let (last_flatten, content_index) = (LogIndex(reply.last_flatten), LogIndex(reply.applied));
        let applied = LogIndex::ZERO;
        Ok(ManifestPage { applied, chunks, present, next, last_flatten, content_index })
    }

    /// The source's [`nbd_store::ShardReader::last_flatten`]. Each page of the manifest has it.
    pub(crate) async fn last_flatten(&self) -> Result<LogIndex, SourceError> {
        let (to, since) = (self.address(), u64::MAX);
        let request = v1::ManifestRequest { to, since, chunks_max: 1, ..Default::default() };
        let reply = self.client.clone().manifest(with_timeout(CALL_DEADLINE, request)).await?;
        Ok(LogIndex(reply.into_inner().last_flatten))
    }

    /// Starts to fetch intact chunks.
    pub(crate) async fn fetch(&self, chunks: &[ChunkKey]) -> Result<ChunkStream, SourceError> {
        self.start_fetch(chunks, false).await
    }

    /// Starts to fetch chunks with their preserved versions, including blocks that the source
    /// cannot repair. A source of an earlier release has no snapshots, and sends current versions.
    pub(crate) async fn fetch_histories(
        &self,
        chunks: &[ChunkKey],
    ) -> Result<HistoryStream, SourceError> {
        let messages = self.start_fetch(chunks, true).await?;
        Ok(HistoryStream {
            messages,
            arriving: ArrivingHistories::default(),
            applied: LogIndex::ZERO,
            last_flatten: LogIndex::ZERO,
        })
    }

    /// Fetches one history, which may be empty. Also returns the last entry that the source had
    /// applied when it read the history.
    pub(crate) async fn fetch_history(
        &self,
        key: ChunkKey,
    ) -> Result<(ChunkHistory, LogIndex), SourceError> {
        let mut fetching = self.fetch_histories(&[key]).await?;
        let mut found = ChunkHistory::empty(key);
        while let Some(histories) = fetching.next().await? {
            found = histories.into_iter().find(|history| history.key() == key).unwrap_or(found);
        }
        Ok((found, fetching.applied))
    }

    async fn start_fetch(
        &self,
        chunks: &[ChunkKey],
        with_histories: bool,
    ) -> Result<ChunkStream, SourceError> {
        // Each message covers a fixed number of requested chunks, even if they do not exist.
        let messages_left = chunks.len().div_ceil(MESSAGE_CHUNKS_MAX);
        let chunks = chunks.iter().copied().map(key_to_wire).collect();
        let (to, with_damaged) = (self.address(), with_histories);
        let request = v1::FetchRequest { to, chunks, with_damaged, with_histories };
        let mut client = self.client.clone();
        let call = tokio::time::timeout(FETCH_STALL, client.fetch(request));
        let stream = call.await.map_err(|_| stalled())??.into_inner().fuse();
        Ok(ChunkStream { stream, messages_left })
    }

    /// Ends the pass for the snapshot at `upto`. Returns whether the source's log can replace
    /// further passes.
    pub(crate) async fn end_pass(&self, upto: LogIndex) -> Result<bool, SourceError> {
        let request = v1::EndPassRequest { to: self.address(), upto: upto.0 };
        let request = with_timeout(CALL_DEADLINE, request);
        Ok(self.client.clone().end_pass(request).await?.into_inner().log_suffices)
    }

    /// Fetches one chunk. Returns `None` if the source does not have it.
    pub(crate) async fn fetch_one(&self, key: ChunkKey) -> Result<Option<ChunkImage>, SourceError> {
        let mut fetching = self.fetch(&[key]).await?;
        while let Some(images) = fetching.next().await? {
            let image = images.into_iter().find(|image| (image.volume, image.chunk) == key);
            if image.is_some() {
                return Ok(image);
            }
        }
        Ok(None)
    }

    /// Fetches the digests of the ranges after the one that contains `after`. Empty at the end.
    pub(crate) async fn digests(
        &self,
        after: Option<ChunkKey>,
    ) -> Result<Vec<RangeDigest>, SourceError> {
        let request = v1::DigestsRequest {
            to: self.address(),
            after: after.map(key_to_wire),
            ranges_max: u32::try_from(DIGEST_RANGES_MAX).unwrap_or(u32::MAX),
        };
        let request = with_timeout(CALL_DEADLINE, request);
        let reply = self.client.clone().digests(request).await?.into_inner();
        self.pages.fetch_add(1, Ordering::Relaxed);
        Ok(reply.ranges.into_iter().map(range_from_wire).collect())
    }

    /// Fetches the digests of a range: of its current versions, and of what the snapshots through
    /// entry `upto` read.
    pub(crate) async fn chunk_digests(
        &self,
        volume: VolumeId,
        range: Range<ChunkIndex>,
        upto: LogIndex,
    ) -> Result<(DigestsAt, SnapshotDigests), SourceError> {
        let (to, volume, snapshots_upto) = (self.address(), volume.0, upto.0);
        let (start, end) = (range.start.0, range.end.0);
        let request = v1::ChunkDigestsRequest { to, volume, start, end, snapshots_upto };
        let request = with_timeout(CALL_DEADLINE, request);
        let reply = self.client.clone().chunk_digests(request).await?.into_inner();
        let current = DigestsAt {
            before: LogIndex(reply.applied_before),
            after: LogIndex(reply.applied_after),
            chunks: reply.chunks.into_iter().map(digest_from_wire).collect(),
        };
        let snapshots =
            snapshot_digests_from_wire(reply.snapshot_indexes, reply.snapshot_chunks, upto)?;
        Ok((current, snapshots))
    }

    /// Fetches single blocks. An element is `None` if the source has no matching block.
    pub(crate) async fn blocks(
        &self,
        wanted: &[WantedBlock],
    ) -> Result<Vec<Option<BlockCopy>>, SourceError> {
        let mut found = Vec::with_capacity(wanted.len());
        for wanted in wanted.chunks(BLOCKS_MAX) {
            let blocks = wanted.iter().map(|wanted| v1::BlockWanted {
                volume: wanted.volume.0,
                block: wanted.block,
                crc: wanted.crc,
                min_last_index: wanted.min_last_index.0,
            });
            let request = v1::BlocksRequest { to: self.address(), blocks: blocks.collect() };
            let request = with_timeout(CALL_DEADLINE, request);
            let reply = self.client.clone().blocks(request).await?.into_inner();
            if reply.blocks.len() != wanted.len() {
                return Err(
                    CallRefusal::Malformed("the reply has the wrong number of blocks").into()
                );
            }
            found.extend(reply.blocks.into_iter().zip(wanted).map(|(block, wanted)| {
                // A source of an earlier release ignores `min_last_index`, and reports entry 0.
                let last_index = LogIndex(block.last_index);
                let fits = last_index >= wanted.min_last_index && is_block(&block.data, wanted.crc);
                fits.then_some(BlockCopy { data: block.data, last_index })
            }));
        }
        Ok(found)
    }
}

fn stalled() -> Status {
    Status::deadline_exceeded("timed out waiting for data from the source")
}

/// Receives a snapshot and the size of the changed chunks. Fails if no message arrives for `stall`.
pub(super) async fn receive_snapshot(
    mut messages: impl Stream<Item = Result<v1::SnapshotReply, Status>> + Unpin,
    stall: Duration,
) -> Result<(ShardSnapshot, u64), SourceError> {
    let mut next = async || {
        let message = tokio::time::timeout(stall, messages.next()).await;
        message.map_err(|_| stalled())?.transpose()
    };
    let first = next().await?.ok_or(CallRefusal::Malformed("a snapshot without a head"))?;
    let mut arriving = ArrivingSnapshot::begin(first)?;
    while let Some(message) = next().await? {
        arriving.take(message)?;
    }
    Ok(arriving.finish()?)
}

/// A stream of fetched chunks.
#[derive(Debug)]
pub(crate) struct ChunkStream<S = Fuse<Streaming<v1::FetchReply>>> {
    pub(super) stream: S,
    /// Messages still expected. A stopping source ends the stream early without an error, and the
    /// remaining chunks must not be mistaken for removed ones.
    pub(super) messages_left: usize,
}

/// A stream of fetched histories.
#[derive(Debug)]
pub(crate) struct HistoryStream {
    messages: ChunkStream,
    arriving: ArrivingHistories,
    /// The last entry that the source had applied at its last read.
    pub(super) applied: LogIndex,
    /// The last flatten that the source had applied then.
    pub(super) last_flatten: LogIndex,
}

impl<S: Stream<Item = Result<v1::FetchReply, Status>> + Unpin> ChunkStream<S> {
    /// Receives and verifies up to 1 MiB of intact chunks. Returns `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<ChunkImage>>, SourceError> {
        let Some(reply) = self.next_message().await? else { return Ok(None) };
        let is_plain =
            |it: &v1::ChunkImage| it.damaged == 0 && it.until == 0 && it.present | it.zero != 0;
        if reply.continues || !reply.chunks.iter().all(is_plain) {
            return Err(CallRefusal::Content("a chunk").into());
        }
        let images = reply.chunks.into_iter().map(image_from_wire).collect::<Result<_, _>>()?;
        Ok(Some(images))
    }

    async fn next_message(&mut self) -> Result<Option<v1::FetchReply>, SourceError> {
        let message = tokio::time::timeout(FETCH_STALL, self.stream.next());
        let Some(reply) = message.await.map_err(|_| stalled())?.transpose()? else {
            return match self.messages_left {
                0 => Ok(None),
                _ => Err(Status::unavailable("the source stopped before the last chunk").into()),
            };
        };
        self.messages_left = self.messages_left.saturating_sub(usize::from(!reply.continues));
        Ok(Some(reply))
    }
}

impl HistoryStream {
    /// Receives one message, and returns the histories that it finishes. Returns `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<ChunkHistory>>, SourceError> {
        let Some(reply) = self.messages.next_message().await? else { return Ok(None) };
        self.applied = LogIndex(reply.applied);
        self.last_flatten = LogIndex(reply.last_flatten);
        Ok(Some(self.arriving.take(reply)?))
    }
}
