//! Makes the whole range of a trim read as zero. NBD does not demand this, but nbdfuse punches
//! holes with trims, and programs rely on zeroes there.
//!
//! The log's trim keeps partly covered blocks, and all releases must apply it alike. So the leader
//! proposes a write-zeroes in its place, which frees the same whole blocks. The sequence number
//! stays, so only one of the two takes effect if the front end repeats the trim.

use bytes::Bytes;
use nbd_model::command::{encode_write_zeroes, estimated_rows, with_estimated_rows};
use nbd_model::limits::BLOCK_BYTES;
use nbd_model::{CommandHeader, CommandKind};

/// Whether the command is a trim that covers a block only in part.
pub(super) const fn has_edges(header: &CommandHeader) -> bool {
    matches!(header.kind, CommandKind::Trim)
        && !(header.offset.is_multiple_of(BLOCK_BYTES) && header.length.is_multiple_of(BLOCK_BYTES))
}

/// The write-zeroes that stands for a trim.
pub(super) fn with_zeroed_edges(trim: &CommandHeader, command: &[u8]) -> Bytes {
    let CommandHeader { session, epoch, seq, volume, offset, length, .. } = *trim;
    let zeroes = encode_write_zeroes(session, epoch, seq, volume, offset, length, false);
    with_estimated_rows(&zeroes, estimated_rows(command))
}
