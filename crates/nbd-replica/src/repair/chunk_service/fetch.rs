//! Streams chunks to a peer.

use std::time::Instant;

use nbd_rpc::v1;
use nbd_service::workers::spawn_blocking;
use nbd_store::{ChunkHistory, ChunkKey, ReadError, ShardReader};
use tokio::sync::mpsc;
use tonic::Status;

use super::histories::to_messages;
use super::{AdmittedCall, MESSAGE_CHUNKS_MAX, read_error};
use crate::repair::blocks::Repairer;

/// What a peer wants of each chunk.
#[derive(Debug, Clone, Copy)]
pub(super) enum FetchKind {
    /// One version without damaged blocks, for a repair.
    Intact,
    /// The current version, for the resync of a release without snapshots.
    Current,
    /// All versions that snapshots need, for a resync.
    History,
}

/// Reads and sends chunks. Stops early if the peer disconnects or the disk fails.
///
/// [`FetchKind::Intact`] leaves damaged chunks out, and ends the stream with an error after all
/// other chunks. The other kinds fetch damaged blocks from other replicas, and mark those that they
/// cannot get. All kinds queue the local copies for repair.
pub(super) async fn send_chunks(
    call: AdmittedCall,
    keys: Vec<ChunkKey>,
    kind: FetchKind,
    messages: mpsc::Sender<Result<v1::FetchReply, Status>>,
    repairer: Repairer,
) {
    let (mut failed, mut done) = (None, 0);
    while done < keys.len() {
        let end = (done + 1).next_multiple_of(MESSAGE_CHUNKS_MAX).min(keys.len());
        let (reader, some) = (call.reader.clone(), keys[done..end].to_vec());
        let read = spawn_blocking(move || read_chunks(&reader, &some, kind)).await;
        let Ok(ChunksRead { mut histories, covered, damaged, error, disk_failed }) = read else {
            failed = Some(Status::internal("reading chunks panicked"));
            break;
        };
        if let Err(status) = call.check_not_emptied() {
            failed = Some(status);
            break;
        }
        if !damaged.is_empty() {
            damaged.into_iter().for_each(|chunk| repairer.queue(chunk));
            repairer.repair_histories(&call.reader, &mut histories).await;
        }
        (failed, done) = (error.or(failed), done + covered);
        let continues = done < end && !disk_failed;
        let (applied, last_flatten) = (call.reader.content_index(), call.reader.last_flatten());
        for message in to_messages(histories, applied, last_flatten, continues) {
            let bytes = message.chunks.iter().map(|image| image.data.len() as u64).sum();
            if messages.send(Ok(message)).await.is_err() {
                return;
            }
            call.group.write_throttle().record_sent(Instant::now(), call.from, bytes);
        }
        if disk_failed {
            break;
        }
    }
    if let Some(status) = failed {
        let _ = messages.send(Err(status)).await;
    }
}

/// The result of [`read_chunks`].
#[derive(Default)]
struct ChunksRead {
    histories: Vec<ChunkHistory>,
    /// The number of keys that were handled.
    covered: usize,
    /// The chunks that need a repair, whether they are in `histories` or not.
    damaged: Vec<ChunkKey>,
    /// The error of the last chunk that was left out.
    error: Option<Status>,
    /// The disk has failed, so further reads are pointless.
    disk_failed: bool,
}

/// Reads chunks until they fill a message, so that at most one long history is in memory.
/// **Blocks.**
fn read_chunks(reader: &ShardReader, keys: &[ChunkKey], kind: FetchKind) -> ChunksRead {
    let (mut read, mut images) = (ChunksRead::default(), 0);
    for &key in keys {
        if images >= MESSAGE_CHUNKS_MAX {
            break;
        }
        read.covered += 1;
        let alone = |current| ChunkHistory { current, ..ChunkHistory::empty(key) };
        let found = match kind {
            FetchKind::Intact => reader.stored().read_chunk(key.0, key.1).map(alone),
            FetchKind::Current => reader.stored().read_chunk_with_damaged(key.0, key.1).map(alone),
            FetchKind::History => reader.stored().read_for_resync(key),
        };
        match found {
            Ok(history) => {
                images += history.images().count();
                read.damaged.extend(history.is_damaged().then_some(key));
                read.histories.push(history);
            }
            Err(error) => {
                read.error = Some(read_error(&error));
                if !matches!(error, ReadError::Corrupt { .. }) {
                    read.disk_failed = true;
                    break;
                }
                read.damaged.push(key);
            }
        }
    }
    read
}
