//! The leader's estimate of the metadata rows that a trim, write-zeroes or shrink changes.
//!
//! Such a command is tiny, but its checkpoint can be long. The estimate tells each replica so,
//! without a read of its disk. It never changes what the command does.

use bytes::{Bytes, BytesMut};

use super::{COMMAND_HEADER_BYTES, CommandKind, decode_all, u32_at};

/// The position of the estimate in the header. Other kinds of commands have 0 there.
pub(super) const ROWS_AT: usize = 28;

pub(super) const fn may_have_rows(kind: CommandKind) -> bool {
    matches!(kind, CommandKind::Trim | CommandKind::WriteZeroes | CommandKind::ResizeVolume)
}

/// Copies a trim, write-zeroes or shrink, and sets its estimate. Unless `rows` is 0, the result
/// needs [`FormatLevel::ENDED_BRANCHES`](crate::FormatLevel::ENDED_BRANCHES).
///
/// # Panics
/// If `command` is of another kind.
#[must_use]
pub fn with_estimated_rows(command: &[u8], rows: u64) -> Bytes {
    assert!(CommandKind::from_u8(command[4]).is_some_and(may_have_rows), "the command has no rows");
    let (mut copy, rows) = (BytesMut::from(command), u32::try_from(rows).unwrap_or(u32::MAX));
    copy[ROWS_AT..ROWS_AT + 4].copy_from_slice(&rows.to_le_bytes());
    copy.freeze()
}

/// The sum of the estimates in the commands of an entry.
#[must_use]
pub fn estimated_rows(entry: &[u8]) -> u64 {
    let starts = decode_all(entry).flatten().map(|it| it.checksums.start - COMMAND_HEADER_BYTES);
    starts.map(|start| u64::from(u32_at(entry, start + ROWS_AT))).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Epoch, SessionId, VolumeId, encode_resize_volume, encode_trim, encode_write};

    #[test]
    fn estimates_add_up_and_change_no_command() {
        let (session, epoch, volume) = (SessionId(1), Epoch(u32::MAX), VolumeId(2));
        let trim = encode_trim(session, epoch, u64::MAX, volume, 0, 1 << 32);
        let write = encode_write(session, epoch, 2, volume, 0, &[0xff; 512]);
        let shrink = encode_resize_volume(volume, None, 4096, true, 5);
        let plain = [&trim[..], &write, &shrink].concat();
        let marked = [with_estimated_rows(&trim, 7), write, with_estimated_rows(&shrink, 1 << 40)];
        let marked = marked.concat();
        assert_eq!((estimated_rows(&plain), estimated_rows(&marked)), (0, 6 + (1 << 32)));
        assert!(decode_all(&marked).eq(decode_all(&plain)));
        assert_eq!(marked[28..32], [7, 0, 0, 0]);
    }
}
