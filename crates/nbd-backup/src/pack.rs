//! Lists, reads and writes packs. A pack is a row of pieces of one section, without a header.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use tokio::task::JoinSet;

use crate::key::TAG_BYTES;
use crate::limits::format::PACK_BYTES_MAX;
use crate::limits::{SPAN_BYTES_MAX, SPAN_GAP_MAX, SPANS_MAX};
use crate::piece::{Compressed, Piece, Place, Role, blocking, joined};
use crate::repository::{Download, VolumeStore};
use crate::{Damage, Id, Key, Result, buffer};

/// An empty object beside a pack, which keeps new backups from using the pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Mark {
    /// A reader found damage. A later check may remove this mark.
    Damaged,
    /// A prune is about to delete the pack.
    Orphan,
}

/// Pieces with their authenticated content.
pub(crate) type Fetched = Vec<(Piece, Result<Compressed, Damage>)>;

/// The packs of a section that the store has.
#[derive(Debug, Default)]
pub(crate) struct PackList {
    pub(crate) sizes: BTreeMap<Id, u64>,
    pub(crate) marks: BTreeSet<(Id, Mark)>,
    archived: BTreeSet<Id>,
}

/// Pieces that one request downloads.
#[derive(Debug)]
pub(crate) struct Span {
    pub(crate) place: Place,
    pub(crate) pieces: Vec<Piece>,
}

/// Collects pieces into packs, and uploads them in the background.
pub(crate) struct PackWriter {
    volume: VolumeStore,
    section: u64,
    uploads_max: usize,
    /// The open pack. It is not yet encrypted, but has room for the tags.
    content: Vec<u8>,
    pieces: Vec<Piece>,
    uploads: JoinSet<Result<()>>,
    /// The sizes of the closed packs.
    pub(crate) sizes: BTreeMap<Id, u32>,
}

impl Mark {
    fn suffix(self) -> &'static str {
        match self {
            Self::Damaged => ".damaged",
            Self::Orphan => ".orphan",
        }
    }
}

impl PackList {
    /// Why no backup can rely on the pack, as far as a listing tells.
    pub(crate) fn defect(&self, pack: Id, size: u32) -> Option<&'static str> {
        match self.sizes.get(&pack) {
            None => Some(Damage::MISSING),
            Some(listed) if *listed != u64::from(size) => Some(Damage::WRONG_SIZE),
            Some(_) if self.marks.contains(&(pack, Mark::Orphan)) => Some(Damage::ORPHANED),
            Some(_) if self.archived.contains(&pack) => Some(Damage::ARCHIVED),
            Some(_) => self.marks.contains(&(pack, Mark::Damaged)).then_some(Damage::MARKED),
        }
    }
}

impl Span {
    /// Sorts the pieces by pack, and merges neighbours.
    pub(crate) fn merge(mut pieces: Vec<Piece>) -> Vec<Self> {
        pieces.sort_unstable();
        let mut spans: Vec<Self> = Vec::new();
        for piece in pieces {
            if let Some(Self { place, pieces }) = spans.last_mut()
                && place.pack == piece.place.pack
                && piece.place.offset <= place.end() + SPAN_GAP_MAX
                && piece.place.end() - place.offset <= SPAN_BYTES_MAX
            {
                place.length = place.length.max(piece.place.end() - place.offset);
                pieces.push(piece);
            } else {
                spans.push(Self::of(piece));
            }
        }
        spans
    }

    pub(crate) async fn fetch(self, volume: VolumeStore) -> Result<Fetched> {
        let path = volume.pack_path(self.pieces[0].role.section(), self.place.pack);
        let get = |place: Place| volume.get(&path, place.offset.into()..place.end().into());
        let mut parts = Vec::new();
        match get(self.place).await? {
            // One bad sector must not cost the other pieces.
            Err(Damage::UNREADABLE) if self.pieces.len() > 1 => {
                for piece in self.pieces {
                    parts.push((Self::of(piece), get(piece.place).await?));
                }
            }
            download => parts.push((self, download)),
        }
        blocking(move || {
            Ok(parts.iter().flat_map(|(span, it)| span.decrypt(&volume.key, &path, it)).collect())
        })
        .await
    }

    fn of(piece: Piece) -> Self {
        Self { place: piece.place, pieces: vec![piece] }
    }

    /// Copies the pieces out of `download`, so that the gaps between them take no memory.
    fn decrypt(&self, key: &Key, path: &str, download: &Download) -> Fetched {
        let (key, mut filled) = (key.for_object(path), 0);
        let mut open = |Piece { place, role }, buffer: &mut [u8]| {
            let (start, len) = ((place.offset - self.place.offset) as usize, place.length as usize);
            let sealed = download.as_ref().map_err(|reason| *reason)?.get(start..start + len);
            let piece = &mut buffer[filled..filled + len];
            piece.copy_from_slice(sealed.ok_or(Damage::WRONG_SIZE)?);
            let len = key.open(role, place.offset, piece).ok_or(Damage::ALTERED)?;
            filled += len;
            Ok(filled - len..filled)
        };
        let len = self.pieces.iter().map(|piece| piece.place.length as usize).sum();
        let (buffer, ranges) = buffer::filled(len, |buffer| {
            self.pieces.iter().map(|piece| open(*piece, buffer)).collect::<Vec<_>>()
        });
        let contents = ranges.into_iter().map(|range| match range {
            Ok(range) => Ok(Compressed(buffer.slice(range))),
            Err(reason) => Err(Damage { path: path.to_owned(), reason }),
        });
        self.pieces.iter().copied().zip(contents).collect()
    }
}

impl VolumeStore {
    pub(crate) fn pack_path(&self, section: u64, pack: Id) -> String {
        self.path(&format!("packs/{section:02x}/{pack}"))
    }

    pub(crate) fn mark_path(&self, section: u64, pack: Id, mark: Mark) -> String {
        self.pack_path(section, pack) + mark.suffix()
    }

    /// Keeps the next backup from building on a damaged pack, if the store lets this process write.
    pub(crate) async fn mark_damaged(&self, damage: &Damage) {
        // A listing shows the other kinds of damage.
        if matches!(
            damage.reason,
            Damage::ALTERED | Damage::MALFORMED | Damage::UNREADABLE | Damage::ARCHIVED
        ) {
            let _ = self.put_damage_mark(damage).await;
        }
    }

    /// Like [`Self::mark_damaged`], for any damage, and for a caller that relies on the mark.
    pub(crate) async fn put_damage_mark(&self, Damage { path, .. }: &Damage) -> Result<()> {
        Ok(self.store.put(&format!("{path}{}", Mark::Damaged.suffix()), Bytes::new()).await?)
    }

    pub(crate) fn damage(&self, piece: Piece, reason: &'static str) -> Damage {
        Damage { path: self.pack_path(piece.role.section(), piece.place.pack), reason }
    }

    pub(crate) async fn list_packs(&self, section: u64) -> Result<PackList> {
        let mut list = PackList::default();
        for (name, object) in self.list(&format!("packs/{section:02x}")).await? {
            if let Ok(pack) = name.parse() {
                list.sizes.insert(pack, object.size);
                list.archived.extend(self.store.is_archived(&object.path).then_some(pack));
            }
            for mark in [Mark::Damaged, Mark::Orphan] {
                if let Some(Ok(pack)) = name.strip_suffix(mark.suffix()).map(str::parse) {
                    list.marks.insert((pack, mark));
                }
            }
        }
        Ok(list)
    }

    /// Fails unless `list` has each of `packs` with its size, and without a mark.
    pub(crate) fn require_packs(
        &self,
        section: u64,
        list: &PackList,
        packs: &BTreeMap<Id, u32>,
    ) -> Result<(), Damage> {
        for (pack, size) in packs {
            if let Some(reason) = list.defect(*pack, *size) {
                return Err(Damage { path: self.pack_path(section, *pack), reason });
            }
        }
        Ok(())
    }

    /// Downloads `pieces` with few requests. Each item of the stream is one request's result.
    pub(crate) fn fetch_spans(&self, pieces: Vec<Piece>) -> BoxStream<'static, Result<Fetched>> {
        let volume = self.clone();
        let fetches = stream::iter(Span::merge(pieces)).map(move |span| span.fetch(volume.clone()));
        fetches.buffered(SPANS_MAX).boxed()
    }

    pub(crate) async fn fetch(&self, pieces: Vec<Piece>) -> Result<Fetched> {
        self.fetch_spans(pieces).try_concat().await
    }
}

impl PackWriter {
    pub(crate) fn new(volume: VolumeStore, section: u64, uploads_max: usize) -> Self {
        let (content, pieces, uploads, sizes) = Default::default();
        Self { volume, section, content, pieces, uploads_max, uploads, sizes }
    }

    /// Closes the open pack unless it has room for a piece of `length` bytes.
    pub(crate) async fn make_room(&mut self, length: u64) -> Result<()> {
        if self.content.len() as u64 + length > u64::from(PACK_BYTES_MAX) {
            self.close().await?;
        }
        Ok(())
    }

    pub(crate) async fn add(&mut self, role: Role, piece: &Compressed) -> Result<Place> {
        let length = u32::try_from(piece.0.len() + TAG_BYTES).expect("the role limits the length");
        self.make_room(length.into()).await?;
        let place = match self.pieces.last() {
            Some(last) => Place { pack: last.place.pack, offset: last.place.end(), length },
            None => {
                self.content.reserve_exact(PACK_BYTES_MAX as usize);
                Place { pack: Id::random(), offset: 0, length }
            }
        };
        self.content.extend_from_slice(&piece.0);
        self.content.extend_from_slice(&[0; TAG_BYTES]);
        self.pieces.push(role.at(place));
        Ok(place)
    }

    /// Starts the upload of the open pack. Waits while too many uploads run.
    pub(crate) async fn close(&mut self) -> Result<()> {
        let Some(&Piece { place: last, .. }) = self.pieces.last() else { return Ok(()) };
        self.wait_for_uploads(self.uploads_max - 1).await?;
        self.sizes.insert(last.pack, last.end());
        let (mut content, pieces) = (mem::take(&mut self.content), mem::take(&mut self.pieces));
        let path = self.volume.pack_path(self.section, last.pack);
        let (key, store) = (self.volume.key.for_object(&path), self.volume.store.clone());
        let seal = move || {
            for Piece { place, role } in pieces {
                let piece = &mut content[place.offset as usize..place.end() as usize];
                key.seal(role, place.offset, piece);
            }
            Ok(content.into())
        };
        self.uploads.spawn(async move { Ok(store.put(&path, blocking(seal).await?).await?) });
        Ok(())
    }

    /// Makes all added pieces durable.
    pub(crate) async fn flush(&mut self) -> Result<()> {
        self.close().await?;
        self.wait_for_uploads(0).await
    }

    async fn wait_for_uploads(&mut self, left: usize) -> Result<()> {
        while self.uploads.len() > left
            && let Some(upload) = self.uploads.join_next().await
        {
            joined(upload)?;
        }
        Ok(())
    }
}
