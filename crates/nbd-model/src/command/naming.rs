//! The commands that take a name from a volume, or give it a new one. They need
//! [`crate::FormatLevel::GROWTH`].
//!
//! Each states the volume's [`crate::VolumeInfo::name_id`], so a late or repeated one does nothing.
//!
//! ```text
//! GuardedDelete: | kept until, ms u64, or 0 |    length: 1 when unused, 2 of a deleted volume
//! NameVolume:    | name |                        length: 1 needs a redirect, 2 of a deleted volume
//! ```

use bytes::Bytes;

use super::redirect::is_name;
use super::{CommandError, CommandHeader, CommandKind, encode_with_body, metadata_header};
use crate::ids::VolumeId;
use crate::outcome::VolumeInfo;

const OPTION: u64 = 1;
const OF_DELETED: u64 = 2;

/// A volume as the sender of a command has seen it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SeenVolume {
    /// The id of the volume.
    pub id: VolumeId,
    /// The id of its name.
    pub name_id: VolumeId,
    /// Whether it was deleted, and is only kept.
    pub is_deleted: bool,
}

/// Deletes a volume, unless it was renamed, deleted or undeleted meanwhile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GuardedDelete {
    /// The volume to delete.
    pub volume: SeenVolume,
    /// As in [`crate::Command::DeleteVolume`].
    pub force: bool,
    /// As in [`crate::Command::DeleteVolume`].
    pub with_snapshots: bool,
    /// As in [`crate::Command::DeleteVolume`].
    pub when_unused: bool,
    /// The time of the deletion, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// Keeps the volume and its snapshots until this time. 0 frees them at once.
    pub keep_until_ms: u64,
}

/// Renames or undeletes a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NameVolume<'a> {
    /// The volume that gets the name.
    pub volume: SeenVolume,
    /// The new name.
    pub name: &'a str,
    /// Whether the name belongs to another shard. The volume then only asks for it.
    pub needs_redirect: bool,
    /// The modification time, in milliseconds since the Unix epoch.
    pub now_ms: u64,
}

impl SeenVolume {
    fn header(self, kind: CommandKind, now_ms: u64, has_option: bool) -> CommandHeader {
        let length = (u64::from(has_option) * OPTION) | (u64::from(self.is_deleted) * OF_DELETED);
        let header = metadata_header(kind, length);
        CommandHeader { volume: self.id, seq: self.name_id.0, offset: now_ms, ..header }
    }

    const fn decode(header: &CommandHeader) -> Self {
        let is_deleted = header.length & OF_DELETED != 0;
        Self { id: header.volume, name_id: VolumeId(header.seq), is_deleted }
    }
}

impl From<&VolumeInfo> for SeenVolume {
    fn from(info: &VolumeInfo) -> Self {
        Self { id: info.id, name_id: info.name_id, is_deleted: info.is_deleted() }
    }
}

impl GuardedDelete {
    /// Frees a deleted volume and its snapshots for good.
    #[must_use]
    pub const fn purge(id: VolumeId, name_id: VolumeId) -> Self {
        let volume = SeenVolume { id, name_id, is_deleted: true };
        let (now_ms, keep_until_ms) = (0, 0);
        Self { volume, force: true, with_snapshots: true, when_unused: true, now_ms, keep_until_ms }
    }

    /// The bytes of the command.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let Self { volume, force, with_snapshots, when_unused, now_ms, keep_until_ms } = *self;
        let header = volume.header(CommandKind::GuardedDelete, now_ms, when_unused);
        let header = CommandHeader { force, with_snapshots, ..header };
        encode_with_body(&header, &keep_until_ms.to_le_bytes())
    }

    /// Returns `None` if the body is malformed.
    #[must_use]
    pub fn decode(header: &CommandHeader, body: &[u8]) -> Option<Self> {
        Some(Self {
            volume: SeenVolume::decode(header),
            force: header.force,
            with_snapshots: header.with_snapshots,
            when_unused: header.with_snapshots && header.length & OPTION != 0,
            now_ms: header.offset,
            keep_until_ms: u64::from_le_bytes(body.try_into().ok()?),
        })
    }
}

impl<'a> NameVolume<'a> {
    /// The bytes of the command.
    ///
    /// # Errors
    /// [`CommandError::BadName`] if the name is empty or too long.
    pub fn encode(&self) -> Result<Bytes, CommandError> {
        let header = self.volume.header(CommandKind::NameVolume, self.now_ms, self.needs_redirect);
        let encode = || encode_with_body(&header, self.name.as_bytes());
        is_name(self.name).then(encode).ok_or(CommandError::BadName)
    }

    /// Returns `None` if the body is no name.
    #[must_use]
    pub fn decode(header: &CommandHeader, body: &'a [u8]) -> Option<Self> {
        Some(Self {
            volume: SeenVolume::decode(header),
            name: std::str::from_utf8(body).ok().filter(|name| is_name(name))?,
            needs_redirect: header.length & OPTION != 0,
            now_ms: header.offset,
        })
    }
}
