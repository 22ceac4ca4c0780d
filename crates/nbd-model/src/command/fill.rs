//! The commands that begin and end the [`Fill`] of a volume. They need
//! [`crate::FormatLevel::HEALING`].
//!
//! ```text
//! BeginFill:       | fill | replaced writer ID u128, or 0 | name of the snapshot to take, if any |
//! NewFilledVolume: | fill | as NewVolume |
//! EndFill:         | writer ID u128 |
//! ```

use std::sync::Arc;

use bytes::Bytes;

use super::catalogue::new_volume_body;
use super::{
    Command, CommandError, CommandHeader, CommandKind, CreateVolumeBody, NewVolume,
    encode_with_body, metadata_header,
};
use crate::fill::Fill;
use crate::ids::VolumeId;
use crate::input::Input;
use crate::snapshot::is_snapshot_name;
use crate::writer::WriterId;

/// Gives a volume to the writer of a copy. That writer repeats it to name a newer snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BeginFill<'a> {
    /// The volume to fill.
    pub volume: VolumeId,
    /// The volume's branch. A command that is delayed beyond a rollback is rejected.
    pub branch: VolumeId,
    /// The new state. The log supplies the size of its snapshot.
    pub fill: Arc<Fill>,
    /// The writer of the present fill, if there is one. Of two copies, only one can replace it.
    pub replaces: Option<WriterId>,
    /// The name of a snapshot that keeps the present content.
    pub keep_as: Option<&'a str>,
    /// The modification time, in milliseconds since the Unix epoch.
    pub now_ms: u64,
}

/// Opens a filled volume to clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EndFill {
    /// The filled volume.
    pub volume: VolumeId,
    /// The writer of the fill.
    pub writer: WriterId,
    /// Whether to accept a writer that has lost its right, and perhaps some of its writes.
    pub force: bool,
    /// A snapshot of the volume, whose content and size the volume gets.
    pub back_to: Option<VolumeId>,
    /// The modification time, in milliseconds since the Unix epoch.
    pub now_ms: u64,
}

impl<'a> BeginFill<'a> {
    /// The bytes of the command. It must be alone in its log entry; see [`super::needs_own_entry`].
    ///
    /// # Errors
    /// [`CommandError::BadSnapshotName`].
    pub fn encode(&self) -> Result<Bytes, CommandError> {
        let Self { volume, branch, ref fill, replaces, keep_as, now_ms } = *self;
        if !keep_as.is_none_or(is_snapshot_name) {
            return Err(CommandError::BadSnapshotName);
        }
        let mut body = fill.to_bytes();
        body.extend(WriterId::bits(replaces).to_le_bytes());
        body.extend(keep_as.unwrap_or_default().as_bytes());
        let header = metadata_header(CommandKind::BeginFill, 0);
        let header = CommandHeader { volume, seq: branch.0, offset: now_ms, ..header };
        Ok(encode_with_body(&header, &body))
    }

    pub(super) fn decode(header: &CommandHeader, body: &'a [u8]) -> Option<Self> {
        let mut rest = Input(body);
        let (fill, replaces) = (Fill::take(&mut rest)?.into(), WriterId::new(rest.u128()?));
        let keep_as = Some(str::from_utf8(rest.0).ok()?).filter(|name| !name.is_empty());
        let CommandHeader { volume, seq, offset: now_ms, .. } = *header;
        let begin = Self { volume, branch: VolumeId(seq), fill, replaces, keep_as, now_ms };
        keep_as.is_none_or(is_snapshot_name).then_some(begin)
    }
}

impl EndFill {
    /// The bytes of the command. It must be alone in its log entry; see [`super::needs_own_entry`].
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let Self { volume, writer, force, back_to, now_ms } = *self;
        let header = metadata_header(CommandKind::EndFill, back_to.map_or(0, |id| id.0));
        let header = CommandHeader { volume, force, offset: now_ms, ..header };
        encode_with_body(&header, &WriterId::bits(Some(writer)).to_le_bytes())
    }

    pub(super) fn decode(header: &CommandHeader, body: &[u8]) -> Option<Self> {
        let CommandHeader { volume, force, offset: now_ms, length, .. } = *header;
        let writer = WriterId::new(u128::from_le_bytes(body.try_into().ok()?))?;
        let back_to = (length != 0).then_some(VolumeId(length));
        Some(Self { volume, writer, force, back_to, now_ms })
    }
}

/// Like [`super::encode_new_volume`], but no client can attach before the fill has ended.
///
/// # Errors
/// [`CommandError::BadName`] or [`CommandError::BadLabels`].
pub fn encode_new_filled_volume(new: &NewVolume<'_>, fill: &Fill) -> Result<Bytes, CommandError> {
    let header = metadata_header(CommandKind::NewFilledVolume, new.size);
    Ok(encode_with_body(&header, &[fill.to_bytes(), new_volume_body(new)?].concat()))
}

pub(super) fn decode_new<'a>(header: &CommandHeader, body: &'a [u8]) -> Option<Command<'a>> {
    let mut rest = Input(body);
    let fill = Fill::take(&mut rest).filter(|fill| fill.snapshot.is_none())?.into();
    let body = CreateVolumeBody::decode(rest.0).ok()?;
    Some(Command::CreateFilledVolume { size: header.length, body, fill })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{COMMAND_HEADER_BYTES, decode_all, needs_own_entry};
    use crate::fill::FillKind;
    use crate::level::FormatLevel;

    #[test]
    fn the_commands_keep_their_bytes_and_need_their_level() {
        let (volume, writer, now_ms) = (VolumeId(5), WriterId::new(7).unwrap(), 0x0a0b);
        let (source, snapshot) = ("s".to_owned(), Some((VolumeId(6), 512)));
        let fill = Arc::new(Fill { kind: FillKind::Restore, writer, source, snapshot });
        let (branch, replaces, keep_as) = (VolumeId(8), WriterId::new(9), Some("old"));
        let begin = BeginFill { volume, branch, fill, replaces, keep_as, now_ms };
        let end = EndFill { volume, writer, force: true, back_to: Some(VolumeId(6)), now_ms };
        let [seven, nine] = [7, 9].map(u128::to_le_bytes);
        let snapshot = [6, 512].map(u64::to_le_bytes).concat();
        let body = [&[2][..], &seven, &snapshot, b"\x01s", &nine, b"old"].concat();
        for (entry, kind, body, command) in [
            (begin.encode().unwrap(), 41, &body[..], Command::BeginFill(begin)),
            (end.encode(), 43, &seven, Command::EndFill(end)),
        ] {
            assert_eq!((entry[4], &entry[COMMAND_HEADER_BYTES..]), (kind, body));
            let decoded = decode_all(&entry).next().unwrap().unwrap();
            assert_eq!(decoded.parse(&entry), Some(command));
            assert!(needs_own_entry(&entry) && !decoded.header.is_allowed_at(FormatLevel::GROWTH));
        }
    }
}
