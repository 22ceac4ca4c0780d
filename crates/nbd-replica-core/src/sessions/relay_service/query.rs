//! Runs each query that cannot be answered inline in its own task, and replies in pieces.

use std::sync::Arc;

use nbd_front::{AttachmentEvent, BufferPool, ByteBudget, BytePermit, QueryData};
use nbd_relay::{FromLeader, PIECE_BYTES_MAX, RequestFailure};
use nbd_service::trace::Span;
use nbd_session::{Query, QueryId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::task::AbortOnDropHandle;

use super::piece::CachedPiece;
use crate::group::attachment::InFlightRequest;
use crate::group::clock;
use crate::sessions::hosted::HostedShard;
use crate::sessions::hosted::read::{CachedRead, LocalQuery, QueryError, ReadTarget};

/// Maximum size of one block status extent, in memory and on the wire.
const EXTENT_BYTES: u64 = 40;

/// Maximum size of a cached piece of a longer read. A relay holds up to 16 pieces besides its
/// output, and slow callers should not exhaust the budget early.
const CACHED_PIECE_BYTES_MAX: u64 = 512 << 10;

/// A piece of a reply, with its share of the byte budget.
#[derive(Debug)]
pub(super) struct ReplyPiece {
    pub(super) content: PieceContent,
    pub(super) share: BytePermit,
}

#[derive(Debug)]
pub(super) enum PieceContent {
    Cached(QueryId, CachedPiece),
    Message(FromLeader),
}

/// One query that is being answered.
pub(super) struct QueryTask {
    pub(super) id: QueryId,
    pub(super) query: Query,
    pub(super) shard: HostedShard,
    pub(super) target: ReadTarget,
    pub(super) budget: ByteBudget,
    pub(super) buffers: BufferPool,
    /// Closed when the relay has ended.
    pub(super) pieces: mpsc::Sender<ReplyPiece>,
    /// Notified if this replica has lost leadership.
    pub(super) answers: mpsc::Sender<AttachmentEvent>,
    /// Limits how many queries of the relay run concurrently.
    pub(super) run_permits: Arc<Semaphore>,
    pub(super) in_flight: InFlightRequest,
    /// The leader's span, if the query is traced.
    pub(super) trace: Option<Span>,
    /// Counts towards the relay's limit of unanswered queries.
    pub(super) _permit: OwnedSemaphorePermit,
}

impl QueryTask {
    pub(super) async fn run(self) {
        let Ok(_running) = self.run_permits.acquire().await else { return };
        if let Err(QueryError::Lost) = self.answer().await {
            if let Some(mut span) = self.trace {
                span.error("leadership was lost");
            }
            let _ = self.answers.try_send(AttachmentEvent::Lost);
        }
    }

    /// Reads cached data on this thread, and other data on the blocking pool.
    async fn answer(&self) -> Result<(), QueryError> {
        let Query::Read { offset, len, holes } = self.query else {
            return self.status().await;
        };
        let (mut at, end) = (offset, offset + len);
        let mut in_memory = true;
        while at < end {
            // Count the read before sending its last piece.
            let counted = |piece: u64| (at + piece == end).then_some(len);
            if in_memory {
                let piece = piece_len(at, end, CACHED_PIECE_BYTES_MAX);
                let Some(share) = self.share(piece).await else { return Ok(()) };
                let span = self.trace.as_ref().map(|parent| parent.child("cache"));
                let cached = CachedRead::plan(&self.shard, self.target, at, piece)
                    .and_then(|read| CachedPiece::read(read, holes, &self.buffers));
                in_memory = cached.is_some();
                drop(span);
                if let Some(cached) = cached {
                    let content = PieceContent::Cached(self.id, cached);
                    if !self.send(content, share, counted(piece)).await {
                        return Ok(());
                    }
                    at += piece;
                    continue;
                }
            }
            let piece = piece_len(at, end, PIECE_BYTES_MAX as u64);
            let query = Query::Read { offset: at, len: piece, holes };
            if !self.piece(query, piece, counted(piece)).await? {
                return Ok(());
            }
            at += piece;
        }
        Ok(())
    }

    async fn status(&self) -> Result<(), QueryError> {
        let Query::BlockStatus { extents_max, .. } = self.query else { return Ok(()) };
        self.piece(self.query, u64::from(extents_max) * EXTENT_BYTES, None).await.map(drop)
    }

    /// Answers one piece of at most `bytes`. See [`Self::send`] for `counted`. Returns `false` if
    /// the query has failed or the relay has ended.
    async fn piece(
        &self,
        query: Query,
        bytes: u64,
        counted: Option<u64>,
    ) -> Result<bool, QueryError> {
        let Some(share) = self.share(bytes).await else { return Ok(false) };
        let (shard, trace) = (self.shard.clone(), self.trace.as_ref().map(Span::context));
        let local_query = LocalQuery { shard, target: self.target, query, trace };
        // Use a separate task, so that a panic fails only this query.
        let answer = AbortOnDropHandle::new(tokio::spawn(local_query.answer())).await;
        let id = self.id;
        let message = match answer.unwrap_or(Err(QueryError::Failed(RequestFailure::Io))) {
            Ok(QueryData::Bytes(data)) => {
                FromLeader::Bytes { id, bytes: data.bytes, runs: data.runs }
            }
            Ok(QueryData::Extents(extents)) => FromLeader::Extents { id, extents },
            Err(QueryError::Lost) => return Err(QueryError::Lost),
            Err(QueryError::Failed(failed)) => FromLeader::Failed { id, failed },
        };
        let failed = matches!(message, FromLeader::Failed { .. });
        let counted = counted.filter(|_| !failed);
        Ok(self.send(PieceContent::Message(message), share, counted).await && !failed)
    }

    /// Acquires a share of the byte budget. Returns `None` if the relay has ended.
    async fn share(&self, bytes: u64) -> Option<BytePermit> {
        tokio::select! {
            share = self.budget.acquire(bytes) => Some(share),
            () = self.pieces.closed() => None,
        }
    }

    /// Sends a piece. For the last piece of a read, `counted` is the length of the whole read.
    /// Returns `false` if the relay has ended.
    async fn send(&self, content: PieceContent, share: BytePermit, counted: Option<u64>) -> bool {
        if let Some(bytes) = counted {
            self.in_flight.read(bytes, clock::now());
        }
        self.pieces.send(ReplyPiece { content, share }).await.is_ok()
    }
}

/// Bytes from `at` to `end`, up to the next multiple of `unit`.
fn piece_len(at: u64, end: u64, unit: u64) -> u64 {
    (unit - at % unit).min(end - at)
}
