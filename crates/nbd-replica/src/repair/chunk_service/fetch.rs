//! Streams chunks to a peer.

use std::time::Instant;

use nbd_rpc::v1;
use nbd_service::workers::spawn_blocking;
use nbd_store::{ChunkImage, ChunkKey, ReadError, ShardReader};
use tokio::sync::mpsc;
use tonic::Status;

use super::convert::image_to_wire;
use super::{AdmittedCall, MESSAGE_CHUNKS_MAX, read_error};
use crate::repair::blocks::Repairer;

/// Reads and sends chunks. Stops early if the peer disconnects or the disk fails.
///
/// With `with_damaged`, the function fetches damaged blocks from other replicas, and marks those
/// that it cannot get. Otherwise it leaves damaged chunks out, and ends the stream with an error
/// after all other chunks. Both ways queue the local copies for repair.
pub(super) async fn send_chunks(
    call: AdmittedCall,
    keys: Vec<ChunkKey>,
    with_damaged: bool,
    messages: mpsc::Sender<Result<v1::FetchReply, Status>>,
    repairer: Repairer,
) {
    let mut failed = None;
    for keys in keys.chunks(MESSAGE_CHUNKS_MAX) {
        let (reader, keys) = (call.reader.clone(), keys.to_vec());
        let read = spawn_blocking(move || read_chunks(&reader, &keys, with_damaged)).await;
        let Ok(ChunksRead { mut images, damaged, error, disk_failed }) = read else {
            failed = Some(Status::internal("reading chunks panicked"));
            break;
        };
        if let Err(status) = call.check_not_emptied() {
            failed = Some(status);
            break;
        }
        if !damaged.is_empty() {
            damaged.into_iter().for_each(|chunk| repairer.queue(chunk));
            repairer.repair_images(call.reader.shard(), &mut images).await;
        }
        failed = error.or(failed);
        let bytes = images.iter().map(|image| image.data.len() as u64).sum();
        let chunks = images.into_iter().map(image_to_wire).collect();
        if messages.send(Ok(v1::FetchReply { chunks })).await.is_err() {
            return;
        }
        if let Some(group) = &call.group {
            group.write_throttle().record_sent(Instant::now(), call.from, bytes);
        }
        if disk_failed {
            break;
        }
    }
    if let Some(status) = failed {
        let _ = messages.send(Err(status)).await;
    }
}

/// The chunks of one message.
#[derive(Default)]
struct ChunksRead {
    images: Vec<ChunkImage>,
    /// The chunks that need a repair, whether they are in `images` or not.
    damaged: Vec<ChunkKey>,
    /// The error of the last chunk that was left out.
    error: Option<Status>,
    /// The disk has failed, so further reads are pointless.
    disk_failed: bool,
}

/// Reads the chunks of one message. **Blocks.**
fn read_chunks(reader: &ShardReader, keys: &[ChunkKey], with_damaged: bool) -> ChunksRead {
    let read_chunk =
        if with_damaged { ShardReader::read_chunk_with_damaged } else { ShardReader::read_chunk };
    let mut read = ChunksRead::default();
    for &(volume, chunk) in keys {
        match read_chunk(reader, volume, chunk) {
            Ok(None) => {}
            Ok(Some(image)) => {
                if image.damaged != 0 {
                    read.damaged.push((volume, chunk));
                }
                read.images.push(image);
            }
            Err(error) => {
                read.error = Some(read_error(&error));
                if !matches!(error, ReadError::Corrupt { .. }) {
                    read.disk_failed = true;
                    break;
                }
                read.damaged.push((volume, chunk));
            }
        }
    }
    read
}
