//! Reads chunks from the source and compresses them, several at once.

use std::ops::Range;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use nbd_client::content::is_zero;
use nbd_model::limits::to_usize;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::chunk_set::ChunkSet;
use crate::limits::READS_MAX;
use crate::limits::format::CHUNK_BYTES;
use crate::piece::{Compressed, Role, blocking};
use crate::{Error, Result, Snapshot, Source};

/// The result of one read.
pub(super) struct Batch {
    /// A chunk of zeroes has no content.
    pub(super) chunks: Vec<(u64, Option<Compressed>)>,
    pub(super) read_bytes: u64,
    _slot: OwnedSemaphorePermit,
}

/// Sends the chunks in ascending order. The channel must have room for [`READS_MAX`] batches.
///
/// A read starts only when its result has a slot. A slow upload therefore never suspends a read
/// that is under way, which the source would take for a timeout.
pub(super) fn read_chunks<'a>(
    source: &'a dyn Source,
    snapshot: &'a Snapshot,
    chunks: &'a ChunkSet,
    sender: mpsc::Sender<Batch>,
) -> BoxFuture<'a, Result<()>> {
    let slots = Arc::new(Semaphore::new(READS_MAX));
    let slots = stream::repeat(slots).then(Semaphore::acquire_owned);
    let mut batches = stream::iter(chunks.runs())
        .zip(slots)
        .map(move |(run, slot)| read_run(source, snapshot, run, slot.expect("nothing closes it")))
        .buffered(READS_MAX)
        .boxed();
    Box::pin(async move {
        while let Some(batch) = batches.try_next().await? {
            sender.send(batch).await.map_err(|_| Error::Stopped)?;
        }
        Ok(())
    })
}

/// The bytes of `chunks` in a volume of `size` bytes.
pub(super) fn byte_count(chunks: &Range<u64>, size: u64) -> u64 {
    size.min(chunks.end * CHUNK_BYTES) - chunks.start * CHUNK_BYTES
}

async fn read_run(
    source: &dyn Source,
    snapshot: &Snapshot,
    run: Range<u64>,
    slot: OwnedSemaphorePermit,
) -> Result<Batch> {
    let (offset, read_bytes) = (run.start * CHUNK_BYTES, byte_count(&run, snapshot.size));
    let data = source.read(snapshot, offset, to_usize(read_bytes)).await?;
    if data.len() != to_usize(read_bytes) {
        let len = data.len();
        let message = format!("a read at offset {offset} returned {len} of {read_bytes} bytes");
        return Err(Error::Invalid(message));
    }
    blocking(move || {
        let mut chunks = Vec::new();
        for (chunk, data) in run.zip(data.chunks(to_usize(CHUNK_BYTES))) {
            let content = (!is_zero(data)).then(|| Compressed::new(Role::Chunk(chunk), data));
            chunks.push((chunk, content.transpose()?));
        }
        Ok(Batch { chunks, read_bytes, _slot: slot })
    })
    .await
}
