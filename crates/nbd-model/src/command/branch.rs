//! The commands that clone, roll back and flatten volumes. They need format level 4.
//!
//! ```text
//! CloneVolume:    as NewVolume
//! RollbackVolume: | key u128 | name of the snapshot to take first, or nothing |
//! CopyInherited:  | slots u64 |
//! ```

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::catalogue::new_volume_body;
use super::{
    CommandError, CommandHeader, CommandKind, NewVolume, encode_header_only, encode_with_body,
    metadata_header,
};
use crate::ids::{ChunkIndex, VolumeId};
use crate::input::Input;
use crate::limits::CHUNKS_PER_VOLUME_MAX;
use crate::outcome::Labels;
use crate::snapshot::is_snapshot_name;

/// A clone to be created. It gets the size and the content of its source.
#[derive(Debug, Clone, Copy)]
pub struct NewClone<'a> {
    /// A snapshot, or a volume of which the same entry takes a hidden snapshot.
    pub source: VolumeId,
    /// The source as the request names it. It identifies a retry, even after the source is gone.
    pub source_name: &'a str,
    /// The clone's name: 1 to 4096 bytes.
    pub name: &'a str,
    /// Free text: up to 4096 bytes.
    pub description: &'a str,
    /// The initial labels.
    pub labels: &'a Labels,
    /// XXH3-128 of the request's idempotency key, if it has one. Must not be 0.
    pub key: Option<u128>,
    /// The creation time, in milliseconds since the Unix epoch; 0 if unknown.
    pub now_ms: u64,
    /// Whether the name belongs to another shard than the source.
    pub needs_redirect: bool,
}

/// A request to give a volume the size and the content of one of its snapshots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rollback<'a> {
    /// The volume to change.
    pub volume: VolumeId,
    /// A snapshot of that volume.
    pub snapshot: VolumeId,
    /// The name of a snapshot that keeps the current content. `None` discards that content.
    pub keep_as: Option<&'a str>,
    /// Whether to end the volume's sessions and its right to write, instead of being rejected.
    pub force: bool,
    /// XXH3-128 of the request's idempotency key, if it has one. Must not be 0.
    pub key: Option<u128>,
    /// The modification time, in milliseconds since the Unix epoch.
    pub now_ms: u64,
}

/// One step of a flatten: the volume gets its own copy of the inherited chunks in a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlattenStep {
    /// The volume that is being flattened.
    pub volume: VolumeId,
    /// The volume's branch. A step that is delayed beyond a rollback is rejected.
    pub branch: VolumeId,
    /// The first chunk. Must equal [`crate::VolumeInfo::flatten_next`].
    pub first: ChunkIndex,
    /// The end of the range, exclusive. The step that reaches the parent's size ends the flatten.
    pub end: ChunkIndex,
    /// The slots that the copies need. Replicas claim them until their next checkpoint.
    pub slots: u64,
}

/// Creates a clone. A retry with the same key returns the same clone. The command must be alone in
/// its log entry; see [`super::needs_own_entry`].
///
/// # Errors
/// [`CommandError::BadName`] or [`CommandError::BadLabels`].
pub fn encode_clone_volume(new: &NewClone<'_>) -> Result<Bytes, CommandError> {
    let NewClone { source, source_name, name, description, labels, key, now_ms, needs_redirect } =
        *new;
    // In the fingerprint, the source stands for the size. An odd number is never a valid size.
    let size = xxh3_64(source_name.as_bytes()) | 1;
    let body = new_volume_body(&NewVolume { name, size, description, labels, key, now_ms })?;
    let header = metadata_header(CommandKind::CloneVolume, needs_redirect.into());
    Ok(encode_with_body(&CommandHeader { volume: source, ..header }, &body))
}

/// Rolls a volume back. A retry with the key of one of its last rollbacks has no effect. The
/// command must be alone in its log entry; see [`super::needs_own_entry`].
///
/// # Errors
/// [`CommandError::BadSnapshotName`].
pub fn encode_rollback_volume(rollback: &Rollback<'_>) -> Result<Bytes, CommandError> {
    let Rollback { volume, snapshot, keep_as, force, key, now_ms } = *rollback;
    if !keep_as.is_none_or(is_snapshot_name) {
        return Err(CommandError::BadSnapshotName);
    }
    let body = [&key.unwrap_or(0).to_le_bytes(), keep_as.unwrap_or_default().as_bytes()].concat();
    let header = metadata_header(CommandKind::RollbackVolume, snapshot.0);
    Ok(encode_with_body(&CommandHeader { volume, force, offset: now_ms, ..header }, &body))
}

/// Begins a flatten of `volume`. Has no effect if one is running, or if the volume has no parent.
#[must_use]
pub fn encode_flatten_volume(volume: VolumeId) -> Bytes {
    encode_header_only(&CommandHeader { volume, ..metadata_header(CommandKind::FlattenVolume, 0) })
}

/// Continues a flatten. Hold a space reservation for the slots of the step.
#[must_use]
pub fn encode_copy_inherited(step: &FlattenStep) -> Bytes {
    let FlattenStep { volume, branch, first, end, slots } = *step;
    let header = metadata_header(CommandKind::CopyInherited, end.0);
    let header = CommandHeader { volume, seq: branch.0, offset: first.0, ..header };
    encode_with_body(&header, &slots.to_le_bytes())
}

/// Like [`super::encode_delete_snapshot`], but accepts clones. The snapshot is then hidden, and
/// goes with its last clone.
#[must_use]
pub fn encode_delete_snapshot_when_unused(snapshot: VolumeId, force: bool) -> Bytes {
    let header = metadata_header(CommandKind::DeleteSnapshot, 1);
    encode_header_only(&CommandHeader { volume: snapshot, force, ..header })
}

/// Like [`super::encode_delete_volume_with_snapshots`], but accepts clones. Their snapshots are
/// then hidden, and each goes with its last clone.
#[must_use]
pub fn encode_delete_volume_when_unused(volume: VolumeId, force: bool) -> Bytes {
    let header = metadata_header(CommandKind::DeleteVolume, 1);
    encode_header_only(&CommandHeader { volume, force, with_snapshots: true, ..header })
}

/// Returns `None` if the body is malformed.
pub(super) fn decode_rollback<'a>(header: &CommandHeader, body: &'a [u8]) -> Option<Rollback<'a>> {
    let mut rest = Input(body);
    let key = Some(rest.u128()?).filter(|key| *key != 0);
    let keep_as = Some(std::str::from_utf8(rest.0).ok()?).filter(|name| !name.is_empty());
    let CommandHeader { volume, force, offset: now_ms, length, .. } = *header;
    let rollback = Rollback { volume, snapshot: VolumeId(length), keep_as, force, key, now_ms };
    keep_as.is_none_or(is_snapshot_name).then_some(rollback)
}

/// Returns `None` if the body is malformed, or if the range is empty or has too few chunks.
pub(super) fn decode_step(header: &CommandHeader, body: &[u8]) -> Option<FlattenStep> {
    let CommandHeader { volume, seq, offset, length, .. } = *header;
    let slots = u64::from_le_bytes(body.try_into().ok()?);
    let is_valid = offset < length && length <= CHUNKS_PER_VOLUME_MAX && slots <= length - offset;
    let (branch, first, end) = (VolumeId(seq), ChunkIndex(offset), ChunkIndex(length));
    is_valid.then_some(FlattenStep { volume, branch, first, end, slots })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, decode_all, needs_own_entry};

    const GOLDEN: &str = include_str!("../../tests/golden/branch_commands.txt");
    const VOLUME: VolumeId = VolumeId(5);
    const STEP: FlattenStep = FlattenStep {
        volume: VOLUME,
        branch: VolumeId(7),
        first: ChunkIndex(2),
        end: ChunkIndex(6),
        slots: 3,
    };
    const ROLLBACK: Rollback<'_> = Rollback {
        volume: VOLUME,
        snapshot: VolumeId(6),
        keep_as: Some("old"),
        force: true,
        key: Some(0x0102),
        now_ms: 0x0a0b,
    };

    fn parse(entry: &[u8]) -> Option<Command<'_>> {
        decode_all(entry).next().unwrap().unwrap().parse(entry)
    }

    fn clone_of(source: VolumeId, source_name: &str, key: Option<u128>) -> Bytes {
        let (name, description, labels) = ("c", "", &Labels::new());
        let (now_ms, needs_redirect) = (0x0a0b, true);
        let new = NewClone {
            source,
            source_name,
            name,
            description,
            labels,
            key,
            now_ms,
            needs_redirect,
        };
        encode_clone_volume(&new).unwrap()
    }

    #[test]
    fn the_commands_keep_their_bytes() {
        let rollback = encode_rollback_volume(&ROLLBACK).unwrap();
        assert!(needs_own_entry(&rollback));
        for (name, entry, expected) in [
            ("rollback_volume", rollback, Command::RollbackVolume(ROLLBACK)),
            ("copy_inherited", encode_copy_inherited(&STEP), Command::CopyInherited(STEP)),
            (
                "flatten_volume",
                encode_flatten_volume(VOLUME),
                Command::FlattenVolume { volume: VOLUME },
            ),
            (
                "delete_snapshot_when_unused",
                encode_delete_snapshot_when_unused(VOLUME, false),
                Command::DeleteSnapshot { snapshot: VOLUME, force: false, when_unused: true },
            ),
        ] {
            assert_eq!(entry[..], crate::golden::bytes(GOLDEN, name));
            assert_eq!(parse(&entry), Some(expected));
        }
        let entry = clone_of(VOLUME, "v", None);
        assert_eq!(entry[..], crate::golden::bytes(GOLDEN, "clone_volume"));
        assert!(needs_own_entry(&entry));
    }

    #[test]
    fn the_fingerprint_of_a_clone_covers_the_name_of_its_source() {
        let fingerprint = |source, name| match parse(&clone_of(source, name, Some(1))) {
            Some(Command::CloneVolume { body, needs_redirect: true, .. }) => body.fingerprint,
            other => panic!("{other:?}"),
        };
        assert_ne!(fingerprint(VOLUME, "v"), fingerprint(VOLUME, "w"));
        assert_eq!(fingerprint(VOLUME, "v"), fingerprint(VOLUME.next(), "v"));
    }

    #[test]
    fn invalid_requests_are_refused() {
        let bad_name = Rollback { keep_as: Some(""), ..ROLLBACK };
        assert_eq!(encode_rollback_volume(&bad_name), Err(CommandError::BadSnapshotName));
        for step in [
            FlattenStep { end: STEP.first, slots: 0, ..STEP },
            FlattenStep { end: ChunkIndex(CHUNKS_PER_VOLUME_MAX + 1), ..STEP },
            FlattenStep { slots: 5, ..STEP },
        ] {
            assert_eq!(parse(&encode_copy_inherited(&step)), None, "{step:?}");
        }
    }
}
