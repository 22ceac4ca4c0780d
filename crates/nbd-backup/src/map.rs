//! The map from chunks to their places. A manifest names indexes, an index pages, a page chunks.

use std::collections::BTreeMap;

use bytes::{Buf as _, BufMut as _};
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use serde::{Deserialize, Serialize};

use crate::limits::SPANS_MAX;
use crate::limits::format::PAGE_CHUNKS;
use crate::piece::{Compressed, Piece, Place, Role, blocking};
use crate::repository::VolumeStore;
use crate::{Damage, Id, Result};

/// The length of an entry of a page.
pub(crate) const ENTRY_BYTES: usize = 26;

/// Places by the number of the section, page or chunk. What is absent reads as zeroes.
pub(crate) type Table = BTreeMap<u64, Place>;

/// The root of a section's map.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Index {
    pub(crate) pages: Table,
    /// The size of each pack that the section needs. The stored form omits the index's own pack.
    pub(crate) packs: BTreeMap<Id, u32>,
}

impl Index {
    pub(crate) fn decode(piece: Piece, stored: &Compressed) -> Option<Self> {
        let mut index: Self = serde_json::from_slice(&stored.content(piece.role)?).ok()?;
        // An index is the last piece of its pack.
        index.packs.insert(piece.place.pack, piece.place.end());
        let valid = index.pieces().all(|page| {
            page.is_within_limits()
                && page.role.section() == piece.role.section()
                && index.covers(page.place)
        });
        valid.then_some(index)
    }

    /// The references to the pages.
    pub(crate) fn pieces(&self) -> impl Iterator<Item = Piece> {
        self.pages.iter().map(|(number, place)| Role::Page(*number).at(*place))
    }

    /// Whether `place` lies in one of the packs. A prune keeps no others.
    pub(crate) fn covers(&self, place: Place) -> bool {
        self.packs.get(&place.pack).is_some_and(|size| place.end() <= *size)
    }
}

impl VolumeStore {
    pub(crate) async fn read_index(&self, section: u64, place: Place) -> Result<Index> {
        let piece = Role::Index(section).at(place);
        let stored = self.fetch(vec![piece]).await?.remove(0).1?;
        let malformed = self.damage(piece, Damage::MALFORMED);
        blocking(move || Ok(Index::decode(piece, &stored).ok_or(malformed)?)).await
    }

    /// Reads a few indexes at once, and keeps their order. Each can be as large as a span.
    pub(crate) fn read_indexes(
        &self,
        section: u64,
        places: Vec<Place>,
    ) -> BoxStream<'_, (Place, Result<Index>)> {
        let read = move |place| async move { (place, self.read_index(section, place).await) };
        stream::iter(places).map(read).buffered(SPANS_MAX).boxed()
    }
}

/// Stores numbers and offsets relative to the previous entry. Most are then zero, and compress.
pub(crate) fn encode_page(number: u64, chunks: &Table) -> Result<Compressed> {
    let mut content = Vec::with_capacity(chunks.len() * ENTRY_BYTES);
    let (mut next, mut end) = (number * PAGE_CHUNKS, 0);
    for (chunk, place) in chunks {
        content.put_u16(u16::try_from(chunk - next).expect("the chunk belongs to this page"));
        content.put_slice(&place.pack.0);
        content.put_u32(place.offset.wrapping_sub(end));
        content.put_u32(place.length);
        (next, end) = (chunk + 1, place.end());
    }
    Compressed::new(Role::Page(number), &content)
}

/// Returns `None` unless `stored` is a valid page.
pub(crate) fn decode_page(role: Role, stored: &Compressed) -> Option<Table> {
    let Role::Page(number) = role else { return None };
    let content = stored.content(role).filter(|it| it.len().is_multiple_of(ENTRY_BYTES))?;
    let (mut next, mut end) = (number * PAGE_CHUNKS, 0);
    let decode = |mut entry: &[u8]| {
        let chunk = next + u64::from(entry.get_u16());
        let pack = Id(entry.get_u128().to_be_bytes());
        let offset = entry.get_u32().wrapping_add(end);
        let place = Place { pack, offset, length: entry.get_u32() };
        (next, end) = (chunk + 1, place.end());
        let valid =
            chunk / PAGE_CHUNKS == number && Role::Chunk(chunk).at(place).is_within_limits();
        valid.then_some((chunk, place))
    };
    content.chunks_exact(ENTRY_BYTES).map(decode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_with_numbers_beyond_the_limits_is_refused() {
        let decodes = |chunk, offset, length| {
            let page = Table::from([(chunk, Place { pack: Id::random(), offset, length })]);
            decode_page(Role::Page(0), &encode_page(0, &page).unwrap()) == Some(page)
        };
        assert!(decodes(4095, 9, 65_553));
        assert!(!decodes(4096, 9, 100));
        assert!(!decodes(0, 9, 65_554));
        assert!(!decodes(0, 9, 0));
        assert!(!decodes(0, u32::MAX, 100));
    }
}
