//! Standbys and unfinished volumes, which admit only the writer of a copy.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Labels;

/// What fills a volume. With any kind but `standby`, the volume is unfinished.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum FillKind {
    /// The rounds of a mirror, until a promotion.
    Standby,
    /// The restore of a backup.
    Restore,
    /// The import of an image.
    Import,
    /// The copy of a snapshot.
    Copy,
}

/// The state of a standby, or of an unfinished volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Fill {
    /// What fills the volume.
    pub kind: FillKind,
    /// The only writer that may attach, as `VOLUME@single:WRITER,resume`.
    #[schema(example = "5f0c1a7e9b3d4c6281e0a4d7c2b9f813")]
    pub writer: String,
    /// Tells a later run what is being copied.
    pub source: String,
    /// The id of the snapshot with the last whole content: the last complete round of a standby, or
    /// what an unfinished volume had before. Null if there is none.
    #[schema(example = "0000000000000002")]
    pub snapshot: Option<String>,
}

/// A request to give a volume to the writer of a copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BeginFill {
    /// What fills the volume.
    pub kind: FillKind,
    /// A new writer ID: 32 lower-case hexadecimal digits.
    #[schema(example = "5f0c1a7e9b3d4c6281e0a4d7c2b9f813")]
    pub writer: String,
    /// Tells a later run what is being copied: up to 255 bytes.
    #[schema(max_length = 255)]
    pub source: String,
    /// The volume's `branch`, or else its `id`, as the caller has seen it. If absent, the request
    /// creates the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(example = "0000000000000001")]
    pub branch: Option<String>,
    /// The writer of the present fill. Without a fill, it may be `writer` if that holds the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<String>,
    /// The id of a snapshot with a newer whole content.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    /// The name of a new snapshot that keeps the present content.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(min_length = 1, max_length = 128)]
    pub keep_as: Option<String>,
    /// The size of a new volume, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<u64>,
    /// The description of a new volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_length = 4096)]
    pub description: Option<String>,
    /// The labels of a new volume.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

/// A request to open an unfinished volume to clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct EndFill {
    /// The writer of the fill.
    #[schema(example = "5f0c1a7e9b3d4c6281e0a4d7c2b9f813")]
    pub writer: String,
    /// Accepts a writer that was fenced, although some of its writes may be missing.
    #[serde(default)]
    pub force: bool,
    /// The id of a snapshot whose content and size the volume gets in the same step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
}

impl FillKind {
    /// All kinds, in the order of their numbers in the log, which begin at 1.
    const ALL: [Self; 4] = [Self::Standby, Self::Restore, Self::Import, Self::Copy];

    /// The kind with this number in the log.
    #[must_use]
    pub fn from_number(number: i32) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.number() == number)
    }

    /// The number in the log.
    #[must_use]
    pub const fn number(self) -> i32 {
        self as i32 + 1
    }

    /// The name in JSON and in messages.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Standby => "standby",
            Self::Restore => "restore",
            Self::Import => "import",
            Self::Copy => "copy",
        }
    }

    /// What a volume with such a fill is.
    #[must_use]
    pub const fn state(self) -> &'static str {
        match self {
            Self::Standby => "standby",
            Self::Restore => "unfinished restore",
            Self::Import => "unfinished import",
            Self::Copy => "unfinished copy",
        }
    }
}

impl BeginFill {
    /// A request that names no volume and no snapshot yet.
    #[must_use]
    pub fn new(kind: FillKind, writer: &str, source: &str) -> Self {
        let (writer, source) = (writer.to_owned(), source.to_owned());
        let (branch, replaces, snapshot, keep_as, size, description, labels) = Default::default();
        Self {
            kind,
            writer,
            source,
            branch,
            replaces,
            snapshot,
            keep_as,
            size,
            description,
            labels,
        }
    }
}
