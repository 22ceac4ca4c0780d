//! Reads cached pieces of a relayed read, and queues them without a second pass over their bytes.

use bytes::BytesMut;
use nbd_front::{BufferPool, Output, PooledBuffer};
use nbd_relay::{Run, put_bytes, put_bytes_prefix};
use nbd_session::QueryId;

use crate::sessions::hosted::read::CachedRead;

/// A piece of a read, in a buffer of the pool.
#[derive(Debug)]
pub(super) struct CachedPiece {
    buffer: PooledBuffer,
    runs: Vec<Run>,
    /// CRC32C of the runs of data.
    crc: u32,
}

impl CachedPiece {
    /// Returns `None` if the read would have to wait. The buffer then goes back unsent, because it
    /// may still hold parts of an earlier read.
    pub(super) fn read(read: CachedRead, holes: bool, pool: &BufferPool) -> Option<Self> {
        let mut buffer = pool.take(read.len());
        let read = read.fill(buffer.as_mut())?;
        let (runs, crc) = (read.runs(holes), read.checksum(buffer.as_ref(), holes));
        Some(Self { buffer, runs, crc })
    }

    pub(super) fn put(self, id: QueryId, output: &mut Output) {
        let Self { buffer, runs, crc } = self;
        if runs.iter().any(|run| run.is_zero) {
            // A queued buffer with holes would hold more memory than the output counts. The
            // output's own buffer would keep its size after the reply.
            let mut frame = BytesMut::new();
            put_bytes(&mut frame, id, buffer.as_ref(), &runs, crc);
            return output.push(frame.freeze());
        }
        put_bytes_prefix(output.buffer(), id, &runs, crc);
        output.push(buffer.freeze());
    }
}
