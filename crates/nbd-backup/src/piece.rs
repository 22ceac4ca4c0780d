//! Pieces: the units that are compressed and encrypted alone.

use std::borrow::Cow;

use bytes::Bytes;
use nbd_model::limits::to_usize;
use serde::{Deserialize, Serialize};
use tokio::task::JoinError;

use crate::key::TAG_BYTES;
use crate::limits::format::{
    CHUNK_BYTES, INDEX_BYTES_MAX, MANIFEST_BYTES_MAX, PACK_BYTES_MAX, PAGE_CHUNKS, SECTION_CHUNKS,
};
use crate::map::ENTRY_BYTES;
use crate::{Error, Id, Result};

const RAW: u8 = 0;
const ZSTD: u8 = 1;

/// Higher levels save little, and would make a backup wait for the processor.
const ZSTD_LEVEL: i32 = 1;

/// What a piece holds. The numbers count from the start of the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Role {
    Chunk(u64),
    Page(u64),
    Index(u64),
    Manifest,
    /// The record of a run.
    Run,
    /// The settings of a cluster.
    Settings,
}

/// A range of a pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Place {
    pub(crate) pack: Id,
    pub(crate) offset: u32,
    pub(crate) length: u32,
}

/// A reference to a piece. References sort by pack and offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Piece {
    pub(crate) place: Place,
    pub(crate) role: Role,
}

/// A piece without its encryption: one byte for the method of compression, then the content.
#[derive(Debug, Clone)]
pub(crate) struct Compressed(pub(crate) Bytes);

impl Role {
    pub(crate) fn at(self, place: Place) -> Piece {
        Piece { place, role: self }
    }

    pub(crate) fn associated_data(self) -> [u8; 9] {
        let (letter, number) = match self {
            Self::Chunk(number) => (b'C', number),
            Self::Page(number) => (b'P', number),
            Self::Index(number) => (b'I', number),
            Self::Manifest => (b'M', 0),
            Self::Run => (b'R', 0),
            Self::Settings => (b'S', 0),
        };
        let mut data = [letter; 9];
        data[1..].copy_from_slice(&number.to_be_bytes());
        data
    }

    /// The section whose packs hold the piece. Manifests and records are in no pack.
    pub(crate) fn section(self) -> u64 {
        match self {
            Self::Chunk(number) => number / SECTION_CHUNKS,
            Self::Page(number) => number / (SECTION_CHUNKS / PAGE_CHUNKS),
            Self::Index(number) => number,
            Self::Manifest | Self::Run | Self::Settings => 0,
        }
    }

    pub(crate) fn content_bytes_max(self) -> usize {
        match self {
            Self::Chunk(_) => to_usize(CHUNK_BYTES),
            Self::Page(_) => to_usize(PAGE_CHUNKS) * ENTRY_BYTES,
            Self::Index(_) | Self::Run | Self::Settings => INDEX_BYTES_MAX,
            Self::Manifest => MANIFEST_BYTES_MAX,
        }
    }

    pub(crate) fn stored_bytes_max(self) -> u64 {
        (1 + self.content_bytes_max() + TAG_BYTES) as u64
    }
}

impl Place {
    pub(crate) fn end(self) -> u32 {
        self.offset.saturating_add(self.length)
    }
}

impl Piece {
    /// Each decoder checks this, so that no stored number makes a download large.
    pub(crate) fn is_within_limits(self) -> bool {
        self.place.length as usize > TAG_BYTES
            && u64::from(self.place.length) <= self.role.stored_bytes_max()
            && self.place.end() <= PACK_BYTES_MAX
    }
}

impl Compressed {
    /// Refuses content that a reader would refuse.
    pub(crate) fn new(role: Role, content: &[u8]) -> Result<Self> {
        let (len, limit) = (content.len(), role.content_bytes_max());
        if len > limit {
            return Err(Error::Invalid(format!("{role:?} has {len} bytes; the limit is {limit}")));
        }
        let bytes = match zstd::bulk::compress(content, ZSTD_LEVEL) {
            Ok(frame) if frame.len() < len => [&[ZSTD], frame.as_slice()].concat(),
            _ => [&[RAW], content].concat(),
        };
        Ok(Self(bytes.into()))
    }

    pub(crate) fn json(role: Role, value: &impl Serialize) -> Result<Self> {
        Self::new(role, &serde_json::to_vec(value).expect("all keys are text or numbers"))
    }

    /// Returns `None` if the piece is malformed, or expands beyond the limit of its role.
    pub(crate) fn content(&self, role: Role) -> Option<Cow<'_, [u8]>> {
        let limit = role.content_bytes_max();
        match self.0.split_first()? {
            (&RAW, content) if content.len() <= limit => Some(Cow::Borrowed(content)),
            (&ZSTD, frame) => zstd::bulk::decompress(frame, limit).ok().map(Cow::Owned),
            _ => None,
        }
    }
}

/// Runs compression or encryption on a thread that may block.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    joined(nbd_service::workers::spawn_blocking(work).await)
}

/// The result of a task. Only the end of the runtime cancels a task that somebody waits for.
pub(crate) fn joined<T>(result: Result<Result<T>, JoinError>) -> Result<T> {
    match result.map_err(JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        Err(Err(_)) => Err(Error::Stopped),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_writer_nor_reader_exceeds_the_limit_of_a_role() {
        let content = vec![1; to_usize(CHUNK_BYTES) + 1];
        assert!(Compressed::new(Role::Chunk(0), &content).is_err());
        let large = Compressed::new(Role::Manifest, &content).unwrap();
        assert!(large.0.len() < 100 && large.content(Role::Chunk(0)).is_none());
        assert!(large.content(Role::Manifest).unwrap() == content);
    }
}
