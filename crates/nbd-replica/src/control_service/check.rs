//! Validates the arguments of control calls. Each error names the field and the allowed values.

use std::collections::HashMap;

use nbd_front::limits::TRACED_MAX;
use nbd_model::labels::is_label_name;
use nbd_model::limits::{
    DESCRIPTION_BYTES_MAX, LABEL_NAME_BYTES_MAX, LABEL_VALUE_BYTES_MAX, LABELS_MAX,
    VOLUME_BYTES_MAX, VOLUME_BYTES_MIN, VOLUME_NAME_BYTES_MAX, VOLUME_SIZE_MULTIPLE,
};
use nbd_model::schedule::InvalidSchedule;
use nbd_model::snapshot::SNAPSHOT_NAME_RULE;
use nbd_model::{Labels, SessionId, VolumeId, is_snapshot_name};
use nbd_proto::ExportName;
use tonic::Status;
use xxhash_rust::xxh3::xxh3_128;

/// Maximum length of an idempotency key.
const KEY_BYTES_MAX: usize = 255;

/// Maximum number of volumes or sessions in a page.
const LIMIT_MAX: u32 = 1000;

/// An invalid argument.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum InvalidArgument {
    #[error("{field} has {found} bytes: must have {min} to {max}")]
    Length { field: &'static str, found: usize, min: usize, max: usize },
    #[error("name has a NUL character, which NBD export names do not allow")]
    NameWithNul,
    #[error(
        "size is {0}: must be a multiple of {VOLUME_SIZE_MULTIPLE} from {VOLUME_BYTES_MIN} to \
         {VOLUME_BYTES_MAX} bytes"
    )]
    Size(u64),
    #[error("{field} has {found} entries: must have at most {LABELS_MAX}")]
    Count { field: &'static str, found: usize },
    #[error("{field}: the name {name:?} may have letters, digits, '.', '_', '/' and '-' only")]
    LabelName { field: &'static str, name: String },
    #[error("limit is {0}: must be 1 to {LIMIT_MAX}")]
    Limit(u32),
    #[error("requests is {0}: must be 1 to {TRACED_MAX}")]
    Requests(u32),
    #[error("{field} is 0: no volume has this id")]
    NoVolume { field: &'static str },
    #[error("{field} has {found} bytes: a session's id has 16")]
    Session { field: &'static str, found: usize },
    #[error("order is {0}: must be 0 to 4")]
    Order(i32),
    #[error("the volume would have more than {LABELS_MAX} labels: remove some first")]
    TooManyLabels,
    #[error("the snapshot would have more than {LABELS_MAX} labels: remove some first")]
    TooManySnapshotLabels,
    #[error("name is not valid: {SNAPSHOT_NAME_RULE}")]
    SnapshotName,
    #[error("snapshot_schedule: {0}")]
    Schedule(InvalidSchedule),
}

impl From<InvalidArgument> for Status {
    fn from(invalid: InvalidArgument) -> Self {
        Self::invalid_argument(invalid.to_string())
    }
}

fn length(field: &'static str, text: &str, min: usize, max: usize) -> Result<(), InvalidArgument> {
    let found = text.len();
    if (min..=max).contains(&found) {
        return Ok(());
    }
    Err(InvalidArgument::Length { field, found, min, max })
}

/// Validates a volume name.
pub(super) fn name(name: &str) -> Result<(), InvalidArgument> {
    length("name", name, 1, VOLUME_NAME_BYTES_MAX)?;
    ExportName::from_bytes(name.as_bytes()).map(|_| ()).map_err(|_| InvalidArgument::NameWithNul)
}

pub(super) fn snapshot_name(name: &str) -> Result<(), InvalidArgument> {
    if is_snapshot_name(name) { Ok(()) } else { Err(InvalidArgument::SnapshotName) }
}

/// Validates the name prefix of a list call.
pub(super) fn prefix(prefix: &str) -> Result<(), InvalidArgument> {
    length("prefix", prefix, 0, VOLUME_NAME_BYTES_MAX)
}

pub(super) fn description(text: &str) -> Result<(), InvalidArgument> {
    length("description", text, 0, DESCRIPTION_BYTES_MAX)
}

pub(super) const fn size(size: u64) -> Result<(), InvalidArgument> {
    let fits = size >= VOLUME_BYTES_MIN
        && size <= VOLUME_BYTES_MAX
        && size.is_multiple_of(VOLUME_SIZE_MULTIPLE);
    if fits { Ok(()) } else { Err(InvalidArgument::Size(size)) }
}

/// Validates an idempotency key, and returns the hash that the log stores. An empty key has none.
pub(super) fn key(key: &str) -> Result<Option<u128>, InvalidArgument> {
    length("key", key, 0, KEY_BYTES_MAX)?;
    Ok((!key.is_empty()).then(|| xxh3_128(key.as_bytes()).max(1)))
}

fn label_name(field: &'static str, name: &str) -> Result<(), InvalidArgument> {
    length("the name of a label", name, 1, LABEL_NAME_BYTES_MAX)?;
    if is_label_name(name) {
        return Ok(());
    }
    Err(InvalidArgument::LabelName { field, name: name.to_owned() })
}

const fn count(field: &'static str, found: usize) -> Result<(), InvalidArgument> {
    if found > LABELS_MAX { Err(InvalidArgument::Count { field, found }) } else { Ok(()) }
}

/// Validates the labels of a volume or of a filter.
pub(super) fn labels(
    field: &'static str,
    labels: HashMap<String, String>,
) -> Result<Labels, InvalidArgument> {
    count(field, labels.len())?;
    for (name, value) in &labels {
        label_name(field, name)?;
        length("the value of a label", value, 0, LABEL_VALUE_BYTES_MAX)?;
    }
    Ok(labels.into_iter().collect())
}

pub(super) fn label_names(field: &'static str, names: &[String]) -> Result<(), InvalidArgument> {
    count(field, names.len())?;
    names.iter().try_for_each(|name| label_name(field, name))
}

/// Validates a page size.
pub(super) fn limit(limit: u32) -> Result<usize, InvalidArgument> {
    if !(1..=LIMIT_MAX).contains(&limit) {
        return Err(InvalidArgument::Limit(limit));
    }
    usize::try_from(limit).map_err(|_| InvalidArgument::Limit(limit))
}

/// Validates the number of requests to trace.
pub(super) const fn requests(requests: u32) -> Result<(), InvalidArgument> {
    if requests == 0 || requests > TRACED_MAX {
        return Err(InvalidArgument::Requests(requests));
    }
    Ok(())
}

pub(super) const fn volume(id: u64) -> Result<VolumeId, InvalidArgument> {
    match id {
        0 => Err(InvalidArgument::NoVolume { field: "volume" }),
        id => Ok(VolumeId(id)),
    }
}

/// Parses a session id: 16 bytes, big-endian.
pub(super) fn session(field: &'static str, bytes: &[u8]) -> Result<SessionId, InvalidArgument> {
    let id: Result<[u8; 16], _> = bytes.try_into();
    id.map(|id| SessionId(u128::from_be_bytes(id)))
        .map_err(|_| InvalidArgument::Session { field, found: bytes.len() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one(name: &str, value: &str) -> HashMap<String, String> {
        [(name.to_owned(), value.to_owned())].into()
    }

    #[test]
    fn errors_name_the_field_and_the_allowed_values() {
        let long = |bytes| "x".repeat(bytes);
        let text = |refused: Result<(), InvalidArgument>| refused.unwrap_err().to_string();
        assert_eq!(text(name("")), "name has 0 bytes: must have 1 to 4096");
        assert_eq!(text(name(&long(4097))), "name has 4097 bytes: must have 1 to 4096");
        assert!(text(name("a\0b")).contains("NUL"));
        assert!(text(description(&long(4097))).starts_with("description has 4097 bytes"));
        assert!(text(key(&long(256)).map(drop)).starts_with("key has 256 bytes"));
        for bytes in [0, 4095, 4097, (64 << 40) + 512, u64::MAX] {
            let text = text(size(bytes));
            assert!(text.starts_with(&format!("size is {bytes}")), "{text}");
            assert!(text.contains("512 from 4096 to 70368744177664"), "{text}");
        }
        let text = |refused: Result<Labels, InvalidArgument>| refused.unwrap_err().to_string();
        assert!(text(labels("labels", one("", ""))).contains("must have 1 to 63"));
        assert!(text(labels("labels", one(&long(64), ""))).contains("64 bytes"));
        assert!(text(labels("labels", one("n", &long(256)))).contains("the value of a label"));
        let bad = text(labels("set_labels", one("a b", "")));
        assert!(bad.starts_with("set_labels: the name \"a b\""), "{bad}");
        let many = (0..65).map(|n| (n.to_string(), String::new())).collect();
        assert_eq!(text(labels("labels", many)), "labels has 65 entries: must have at most 64");
        assert!(label_names("remove_labels", &vec!["a".to_owned(); 65]).is_err());
        assert!(requests(0).is_err() && requests(1001).is_err() && requests(1000).is_ok());
        assert!(limit(0).is_err() && limit(1001).is_err());
        assert_eq!(volume(0), Err(InvalidArgument::NoVolume { field: "volume" }));
        let short = session("session", &[1; 15]).unwrap_err().to_string();
        assert_eq!(short, "session has 15 bytes: a session's id has 16");
    }

    #[test]
    fn valid_arguments_are_accepted() {
        assert_eq!(name(&"x".repeat(4096)), Ok(()));
        assert_eq!(name("a/b c\u{e4}"), Ok(()));
        assert_eq!(size(64 << 40), Ok(()));
        assert_eq!(size(4096 + 512), Ok(()));
        assert_eq!(labels("labels", one("app/x_1.y-z", &"v".repeat(255))).unwrap().len(), 1);
        assert_eq!(limit(1000), Ok(1000));
        let id = session("session", &7_u128.to_be_bytes());
        assert_eq!(id, Ok(SessionId(7)));
    }
}
