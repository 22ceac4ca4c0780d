//! A volume that a copy fills. It admits the writer of that copy, and no client.
//!
//! ```text
//! fill: | kind u8 | writer ID u128 | snapshot u64, or 0 | its size u64 | bytes u8 | source |
//! ```

use crate::ids::VolumeId;
use crate::input::Input;
use crate::limits::FILL_SOURCE_BYTES_MAX;
use crate::outcome::Rejection;
use crate::writer::WriterId;

/// What fills a volume. The numbers are stored, and never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum FillKind {
    /// The rounds of a mirror, until a promotion. With the other kinds, a volume is *unfinished*.
    Standby = 1,
    /// The restore of a backup.
    Restore = 2,
    /// The import of an image.
    Import = 3,
    /// The copy of a snapshot.
    Copy = 4,
}

/// The state of a standby, or of an unfinished volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fill {
    /// What fills the volume.
    pub kind: FillKind,
    /// The only writer that may attach. Each run of a copy has a new ID.
    pub writer: WriterId,
    /// Tells a later run what is being copied. Only copies interpret the text.
    pub source: String,
    /// The last whole content, and its size: the last complete round of a standby, or what an
    /// unfinished volume had before. Only a forced deletion takes this snapshot.
    pub snapshot: Option<(VolumeId, u64)>,
}

impl FillKind {
    /// The kind stored as `code`.
    #[must_use]
    pub const fn from_u8(code: u8) -> Option<Self> {
        Some(match code {
            1 => Self::Standby,
            2 => Self::Restore,
            3 => Self::Import,
            4 => Self::Copy,
            _ => return None,
        })
    }
}

impl Fill {
    /// Whether the volume is a standby, and not an unfinished one.
    #[must_use]
    pub const fn is_standby(&self) -> bool {
        matches!(self.kind, FillKind::Standby)
    }

    /// The answer to those whom the volume does not admit.
    #[must_use]
    pub const fn refusal(&self) -> Rejection {
        if self.is_standby() { Rejection::Standby } else { Rejection::Unfinished }
    }

    /// The stored form.
    ///
    /// # Panics
    /// If the source is longer than [`FILL_SOURCE_BYTES_MAX`].
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let (snapshot, size) = self.snapshot.unwrap_or((VolumeId(0), 0));
        let mut out = vec![self.kind as u8];
        out.extend(WriterId::bits(Some(self.writer)).to_le_bytes());
        out.extend([snapshot.0, size].map(u64::to_le_bytes).as_flattened());
        out.push(u8::try_from(self.source.len()).expect("sources are bounded"));
        out.extend(self.source.as_bytes());
        out
    }

    /// Consumes the stored form. Returns `None` if it is malformed.
    pub fn take(rest: &mut Input<'_>) -> Option<Self> {
        let (kind, writer) = (FillKind::from_u8(rest.u8()?)?, WriterId::new(rest.u128()?)?);
        let snapshot = Some((VolumeId(rest.u64()?), rest.u64()?)).filter(|(id, _)| id.0 != 0);
        let length = usize::from(rest.u8()?);
        let source = str::from_utf8(rest.take(length)?).ok()?.to_owned();
        Some(Self { kind, writer, source, snapshot })
    }
}

const _: () = assert!(FILL_SOURCE_BYTES_MAX == u8::MAX as usize);
