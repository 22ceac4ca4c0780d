//! Patches an encoded command so that a later attachment can resend it.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use nbd_model::command::COMMAND_HEADER_BYTES;
use nbd_model::{Epoch, SessionId};
use nbd_planted::{Fault, is_planted};

/// Where the epoch lies in a command's header: four bytes, little-endian.
const EPOCH_AT: Range<usize> = 24..28;

/// Replaces the epoch of `command`. Copies the bytes only if the epoch differs and the buffer is
/// shared.
///
/// # Panics
/// If `command` is shorter than a command's header.
#[must_use]
pub fn with_epoch(command: Bytes, epoch: Epoch) -> Bytes {
    patched(command, EPOCH_AT, &epoch.0.to_le_bytes())
}

/// Replaces the session and sequence number of `command`, if a planted fault changes them.
pub(crate) fn with_planted_identity(command: Bytes, session: SessionId, seq: u64) -> Bytes {
    if !is_planted(Fault::ReplayWithoutResume) && !is_planted(Fault::ReplayReordered) {
        return command;
    }
    let command = patched(command, 8..24, &session.0.to_le_bytes());
    patched(command, 32..40, &seq.to_le_bytes())
}

fn patched(command: Bytes, range: Range<usize>, with: &[u8]) -> Bytes {
    assert!(command.len() >= COMMAND_HEADER_BYTES, "{} bytes is too short", command.len());
    if command[range.clone()] == *with {
        return command;
    }
    let mut patched = command.try_into_mut().unwrap_or_else(|shared| BytesMut::from(&shared[..]));
    patched[range].copy_from_slice(with);
    patched.freeze()
}

#[cfg(test)]
mod tests {
    use nbd_model::{SessionId, VolumeId, decode_all, encode_trim, encode_write};

    use super::*;

    #[test]
    fn only_the_epoch_changes() {
        let (id, volume) = (SessionId(u128::MAX - 5), VolumeId(3 << 32 | 1));
        let write = encode_write(id, Epoch(1), 9, volume, 512, &[0xab; 9000]);
        let trim = encode_trim(id, Epoch(u32::MAX), 10, volume, 0, 4096);
        for command in [write, trim] {
            let before = decode_all(&command).next().unwrap().unwrap();
            let kept = command.clone();
            let patched = with_epoch(command.clone(), Epoch(0x0102_0304));
            let after = decode_all(&patched).next().unwrap().unwrap();
            assert_eq!(after.header.epoch, Epoch(0x0102_0304));
            let mut header = after.header;
            header.epoch = before.header.epoch;
            assert_eq!(header, before.header);
            assert_eq!(patched[after.checksums.start..], command[before.checksums.start..]);
            assert_eq!(kept, command, "a shared buffer is not modified");
        }
    }

    #[test]
    fn bytes_are_copied_only_if_they_must() {
        let command = encode_trim(SessionId(1), Epoch(1), 1, VolumeId(1), 0, 4096);
        let address = command.as_ptr();
        let same = with_epoch(command, Epoch(1));
        assert_eq!(same.as_ptr(), address);
        let patched = with_epoch(same, Epoch(2));
        assert_eq!(patched.as_ptr(), address);
    }
}
