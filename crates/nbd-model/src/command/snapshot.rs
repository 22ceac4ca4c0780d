//! The commands that take, label and delete snapshots. They need format level 4.
//!
//! ```text
//! CreateSnapshot: | key u128 | count u8 | count x volume u64 | name bytes u8 | name | labels |
//! UpdateSnapshot: | labels to set | names of labels to remove |
//! ```
//!
//! The volumes ascend. Labels are as in [`crate::labels`].

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    CommandError, CommandHeader, CommandKind, encode_header_only, encode_with_body, metadata_header,
};
use crate::ids::VolumeId;
use crate::input::Input;
use crate::labels::{
    check_labels, is_label_name, put_label_names, put_labels, take_label_names, take_labels,
};
use crate::limits::{LABELS_MAX, SNAPSHOT_VOLUMES_MAX};
use crate::outcome::Labels;
use crate::snapshot::is_snapshot_name;

/// A request for snapshots of one or more volumes of a shard, all at the same log index.
#[derive(Debug, Clone, Copy)]
pub struct NewSnapshot<'a> {
    /// 1 to 64 different volumes, in any order.
    pub volumes: &'a [VolumeId],
    /// The name of each snapshot; see [`is_snapshot_name`].
    pub name: &'a str,
    /// The labels of each snapshot.
    pub labels: &'a Labels,
    /// XXH3-128 of the request's idempotency key, if it has one. Must not be 0.
    pub key: Option<u128>,
    /// The creation time, in milliseconds since the Unix epoch; 0 if unknown.
    pub now_ms: u64,
}

/// The decoded body of a `CreateSnapshot` command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateSnapshotBody<'a> {
    /// The volumes, ascending and without duplicates.
    pub volumes: Vec<VolumeId>,
    /// The name of each snapshot.
    pub name: &'a str,
    /// The labels of each snapshot.
    pub labels: Labels,
    /// The hash of the idempotency key, or 0 without a key.
    pub key: u128,
    /// A hash of the other fields, or 0 without a key. A retry has the same key and fingerprint.
    pub fingerprint: u64,
    /// Whether a schedule takes the snapshots.
    pub is_automatic: bool,
}

/// The decoded body of an `UpdateSnapshot` command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpdateSnapshotBody {
    /// Labels to add or overwrite.
    pub set_labels: Labels,
    /// Names of labels to remove before `set_labels` is applied.
    pub remove_labels: Vec<String>,
}

impl UpdateSnapshotBody {
    /// Returns `None` if the body is malformed.
    pub(super) fn decode(body: &[u8]) -> Option<Self> {
        let mut rest = Input(body);
        let (set_labels, remove_labels) = (take_labels(&mut rest)?, take_label_names(&mut rest)?);
        rest.0.is_empty().then_some(Self { set_labels, remove_labels })
    }
}

impl<'a> CreateSnapshotBody<'a> {
    /// Returns `None` if the body is malformed.
    pub(super) fn decode(body: &'a [u8]) -> Option<Self> {
        let mut rest = Input(body);
        let key = rest.u128()?;
        let fingerprint = if key == 0 { 0 } else { xxh3_64(rest.0).max(1) };
        let count = rest.u8()?;
        let volumes: Vec<_> =
            (0..count).map(|_| rest.u64().map(VolumeId)).collect::<Option<_>>()?;
        let name_len = usize::from(rest.u8()?);
        let name = std::str::from_utf8(rest.take(name_len)?).ok()?;
        let labels = take_labels(&mut rest)?;
        let is_valid = rest.0.is_empty() && is_volume_list(&volumes) && is_snapshot_name(name);
        is_valid.then_some(Self { volumes, name, labels, key, fingerprint, is_automatic: false })
    }
}

/// Takes a snapshot of each volume, or of none. A retry with the same key returns the same
/// snapshots. The command must be alone in its log entry; see [`super::needs_own_entry`].
///
/// # Errors
/// [`CommandError::BadSnapshotName`], [`CommandError::BadVolumeList`] or
/// [`CommandError::BadLabels`].
pub fn encode_create_snapshot(new: &NewSnapshot<'_>) -> Result<Bytes, CommandError> {
    encode_new_snapshot(new, false)
}

/// Like [`encode_create_snapshot`], but the schedules of the volumes may delete these snapshots.
///
/// # Errors
/// As [`encode_create_snapshot`].
pub fn encode_automatic_snapshot(new: &NewSnapshot<'_>) -> Result<Bytes, CommandError> {
    encode_new_snapshot(new, true)
}

fn encode_new_snapshot(new: &NewSnapshot<'_>, is_automatic: bool) -> Result<Bytes, CommandError> {
    check_labels(new.labels)?;
    let mut volumes = new.volumes.to_vec();
    volumes.sort_unstable();
    let count = u8::try_from(volumes.len()).ok().filter(|_| is_volume_list(&volumes));
    let name_len = u8::try_from(new.name.len()).ok().filter(|_| is_snapshot_name(new.name));
    let mut body = new.key.unwrap_or(0).to_le_bytes().to_vec();
    body.push(count.ok_or(CommandError::BadVolumeList)?);
    body.extend(volumes.iter().flat_map(|volume| volume.0.to_le_bytes()));
    body.push(name_len.ok_or(CommandError::BadSnapshotName)?);
    body.extend(new.name.as_bytes());
    put_labels(&mut body, new.labels);
    let header = metadata_header(CommandKind::CreateSnapshot, is_automatic.into());
    Ok(encode_with_body(&CommandHeader { offset: new.now_ms, ..header }, &body))
}

/// Deletes `snapshot`. A snapshot with sessions requires `force`, which closes them.
#[must_use]
pub fn encode_delete_snapshot(snapshot: VolumeId, force: bool) -> Bytes {
    let header = metadata_header(CommandKind::DeleteSnapshot, 0);
    encode_header_only(&CommandHeader { volume: snapshot, force, ..header })
}

/// Removes the labels in `remove` from `snapshot`, and then sets those in `set`.
///
/// # Errors
/// [`CommandError::BadLabels`].
pub fn encode_update_snapshot(
    snapshot: VolumeId,
    set: &Labels,
    remove: &[String],
) -> Result<Bytes, CommandError> {
    check_labels(set)?;
    if remove.len() > LABELS_MAX || !remove.iter().all(|name| is_label_name(name)) {
        return Err(CommandError::BadLabels);
    }
    let mut body = Vec::new();
    put_labels(&mut body, set);
    put_label_names(&mut body, remove);
    let header = metadata_header(CommandKind::UpdateSnapshot, 0);
    Ok(encode_with_body(&CommandHeader { volume: snapshot, ..header }, &body))
}

/// Deletes `volume` and all its snapshots, or nothing. Sessions on any of them require `force`.
#[must_use]
pub fn encode_delete_volume_with_snapshots(volume: VolumeId, force: bool) -> Bytes {
    let header = metadata_header(CommandKind::DeleteVolume, 0);
    encode_header_only(&CommandHeader { volume, force, with_snapshots: true, ..header })
}

pub(super) fn is_volume_list(volumes: &[VolumeId]) -> bool {
    (1..=SNAPSHOT_VOLUMES_MAX).contains(&volumes.len()) && volumes.is_sorted_by(|a, b| a < b)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{
        Command, decode_all, encode_configure_volume, encode_delete_volume, needs_own_entry,
    };
    use crate::level::FormatLevel;

    const GOLDEN: &str = include_str!("../../tests/golden/snapshot_commands.txt");

    fn parse(entry: &[u8]) -> Option<Command<'_>> {
        decode_all(entry).next().unwrap().unwrap().parse(entry)
    }

    fn create(volumes: &[u64], name: &str) -> Result<Bytes, CommandError> {
        let volumes: Vec<_> = volumes.iter().copied().map(VolumeId).collect();
        let labels = &Labels::from([("a".to_owned(), "b".to_owned())]);
        let (key, now_ms) = (Some(0x0102), 0x0a0b);
        encode_create_snapshot(&NewSnapshot { volumes: &volumes, name, labels, key, now_ms })
    }

    fn fingerprint(entry: &[u8]) -> u64 {
        let Some(Command::CreateSnapshot { body, .. }) = parse(entry) else { panic!("malformed") };
        body.fingerprint
    }

    #[test]
    fn the_commands_keep_their_bytes() {
        let entry = create(&[7, 5], "mo").unwrap();
        assert_eq!(entry[..], crate::golden::bytes(GOLDEN, "create_snapshot"));
        let Some(Command::CreateSnapshot { now_ms: 0x0a0b, body }) = parse(&entry) else {
            panic!("{:?}", parse(&entry))
        };
        assert_eq!(body.volumes, [VolumeId(5), VolumeId(7)]);
        assert_eq!((body.name, body.key, body.labels.len()), ("mo", 0x0102, 1));
        assert!(needs_own_entry(&entry));

        let entry = encode_delete_snapshot(VolumeId(9), true);
        assert_eq!(entry[..], crate::golden::bytes(GOLDEN, "delete_snapshot"));
        let expected =
            Command::DeleteSnapshot { snapshot: VolumeId(9), force: true, when_unused: false };
        assert_eq!(parse(&entry), Some(expected));
    }

    #[test]
    fn the_fingerprint_tells_requests_apart() {
        let of = |volumes, name| fingerprint(&create(volumes, name).unwrap());
        assert_eq!(of(&[1, 2], "a"), of(&[2, 1], "a"));
        assert_ne!(of(&[1, 2], "a"), of(&[1, 2], "b"));
        assert_ne!(of(&[1, 2], "a"), of(&[1], "a"));
    }

    #[test]
    fn invalid_requests_are_refused() {
        let many: Vec<u64> = (1..=65).collect();
        assert!(create(&many[..64], "a").is_ok());
        for volumes in [&[][..], &[1, 1], &many] {
            assert_eq!(create(volumes, "a"), Err(CommandError::BadVolumeList));
        }
        assert_eq!(create(&[1], "a..b"), Err(CommandError::BadSnapshotName));
        let entry = create(&[1, 2], "a").unwrap();
        let body = &entry[crate::command::COMMAND_HEADER_BYTES..];
        for len in 0..body.len() {
            assert_eq!(CreateSnapshotBody::decode(&body[..len]), None);
        }
        assert_eq!(CreateSnapshotBody::decode(&[body, &[0]].concat()), None);
    }

    #[test]
    fn labels_schedules_and_flags_keep_their_bytes() {
        let (id, set_labels) = (VolumeId(9), Labels::from([("a".to_owned(), "b".to_owned())]));
        let body = UpdateSnapshotBody { set_labels, remove_labels: vec!["c".to_owned()] };
        let update = encode_update_snapshot(id, &body.set_labels, &body.remove_labels).unwrap();
        let schedule = "hourly:24 monthly:2".parse().unwrap();
        for (name, entry, expected) in [
            ("update_snapshot", update, Command::UpdateSnapshot { snapshot: id, body }),
            (
                "configure_volume",
                encode_configure_volume(id, schedule, 0x0a0b),
                Command::ConfigureVolume { volume: id, schedule, now_ms: 0x0a0b },
            ),
            (
                "delete_volume_with_snapshots",
                encode_delete_volume_with_snapshots(id, false),
                Command::DeleteVolume {
                    volume: id,
                    force: false,
                    with_snapshots: true,
                    when_unused: false,
                },
            ),
        ] {
            assert_eq!(entry[..], crate::golden::bytes(GOLDEN, name));
            assert_eq!(parse(&entry), Some(expected));
        }
    }

    #[test]
    fn the_commands_need_level_4() {
        let is_allowed = |entry: &[u8], level| {
            decode_all(entry).next().unwrap().unwrap().header.is_allowed_at(level)
        };
        let id = VolumeId(1);
        for entry in [
            create(&[1], "a").unwrap(),
            encode_delete_snapshot(id, false),
            encode_update_snapshot(id, &Labels::new(), &[]).unwrap(),
            encode_configure_volume(id, crate::Schedule::NONE, 0),
            encode_delete_volume_with_snapshots(id, false),
        ] {
            assert!(is_allowed(&entry, FormatLevel::SNAPSHOTS));
            assert!(!is_allowed(&entry, FormatLevel::WRITERS));
        }
        assert!(is_allowed(&encode_delete_volume(id, true), FormatLevel::FIRST));
    }
}
