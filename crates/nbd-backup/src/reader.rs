//! Reads any range of a backup, and downloads only what that needs.

mod cache;
mod streams;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use nbd_model::limits::to_usize;
use tokio::sync::Mutex;

pub(crate) use self::cache::Cache;
use self::streams::Streams;
use crate::error::catch_damage;
use crate::limits::PAGES_AHEAD_MAX;
use crate::limits::format::{CHUNK_BYTES, PAGE_CHUNKS, SECTION_CHUNKS};
use crate::manifest::ManifestName;
use crate::map::Table;
use crate::piece::{Compressed, Piece, Role, blocking};
use crate::repository::VolumeStore;
use crate::{Backup, Damage, Error, Repository, Result};

static ZEROES: [u8; to_usize(CHUNK_BYTES)] = [0; _];

/// The content of one backup. Many tasks may read at once. It writes only marks of damage.
#[derive(Debug)]
pub struct Reader {
    volume: VolumeStore,
    cache: Arc<Cache>,
    size: u64,
    sections: Table,
    /// `None` if the reader never reads ahead.
    streams: Option<Mutex<Streams>>,
    manifest: ManifestName,
    /// The paths of the packs that were missing while the manifest still existed.
    lost_packs: Mutex<BTreeSet<String>>,
    /// The damage that this reader has tried to mark.
    marked: Mutex<BTreeSet<Damage>>,
}

/// A range of bytes. If `zero` is set, the range reads as zeroes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Region {
    pub len: u64,
    pub zero: bool,
}

/// What the map says about a range of chunks.
struct Lookup {
    chunks: Range<u64>,
    /// The chunks that are not all zeroes, with their numbers.
    stored: Result<Vec<(u64, Piece)>, Damage>,
}

/// A downloaded chunk. `None` stands for zeroes.
type Slot = Option<Result<(Piece, Compressed), Damage>>;

/// Ranges of bytes that cannot be read.
type Gaps = Vec<(Range<u64>, Damage)>;

impl Repository {
    /// Opens a backup for reading. Makes no request.
    #[must_use]
    pub fn reader(&self, backup: &Backup) -> Reader {
        Reader {
            volume: self.volume(self.directory_of(backup)),
            cache: self.cache.clone(),
            size: backup.snapshot.size,
            sections: backup.sections.clone(),
            streams: Some(Mutex::default()),
            manifest: backup.name(),
            lost_packs: Mutex::default(),
            marked: Mutex::default(),
        }
    }
}

impl Reader {
    /// Reads ahead fully from the first read on, for a caller that copies the whole backup.
    #[must_use]
    pub fn sequential(self) -> Self {
        Self { streams: Some(Mutex::new(Streams::eager())), ..self }
    }

    /// Never reads ahead, for a caller that skips most of the backup.
    #[must_use]
    pub fn scattered(self) -> Self {
        Self { streams: None, ..self }
    }

    /// The size of the volume in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.size
    }

    /// The regions from `offset` on. They cover at most `len` bytes, and at least one of them.
    /// A range with a damaged map counts as data, so that a read reports the damage.
    ///
    /// # Errors
    /// The store fails, or the range leaves the volume.
    pub async fn regions(&self, offset: u64, len: u64) -> Result<Vec<Region>> {
        let mut chunks = self.chunks(offset, len)?;
        let (mut regions, mut at) = (Vec::<Region>::new(), offset);
        let mut extend_to = |chunk: u64, zero| {
            let len = (chunk * CHUNK_BYTES).clamp(at, offset + len) - at;
            match regions.last_mut() {
                Some(last) if last.zero == zero => last.len += len,
                _ if len > 0 => regions.push(Region { len, zero }),
                _ => {}
            }
            at += len;
        };
        for pages_ahead in (0..PAGES_AHEAD_MAX).rev() {
            let Some(lookup) = self.look_up(&mut chunks, pages_ahead).await? else { break };
            for (chunk, _) in lookup.stored.iter().flatten() {
                extend_to(*chunk, true);
                extend_to(chunk + 1, false);
            }
            extend_to(lookup.chunks.end, lookup.stored.is_ok());
        }
        Ok(regions)
    }

    /// The ranges in which this backup may differ from `other`, which is of the same volume and
    /// counts as zeroes past its end. They are ascending, and consist of whole chunks. Downloads
    /// only the two maps. A range whose map is damaged counts as different.
    ///
    /// # Errors
    /// The store fails.
    pub async fn differences(&self, other: &Self) -> Result<Vec<Range<u64>>> {
        let mut ranges: Vec<Range<u64>> = Vec::new();
        let add = |bytes: Range<u64>| match ranges.last_mut() {
            Some(last) if bytes.start <= last.end => last.end = bytes.end,
            _ => ranges.push(bytes),
        };
        self.each_difference(other, add).await?;
        Ok(ranges)
    }

    /// Like [`Self::differences`], but keeps no list. A range can touch or repeat the one before.
    ///
    /// # Errors
    /// The store fails.
    pub async fn each_difference(
        &self,
        other: &Self,
        mut found: impl FnMut(Range<u64>),
    ) -> Result<()> {
        if self.manifest == other.manifest {
            return Ok(());
        }
        let mut add = |chunks: Range<u64>| {
            found(chunks.start * CHUNK_BYTES..self.size.min(chunks.end * CHUNK_BYTES));
        };
        let mut rest = self.chunks(0, self.size)?;
        while let Some(ours) = self.look_up(&mut rest, PAGES_AHEAD_MAX - 1).await? {
            let mut part = ours.chunks;
            while let Some(theirs) = other.look_up(&mut part, PAGES_AHEAD_MAX - 1).await? {
                let (Ok(our_chunks), Ok(their_chunks)) = (&ours.stored, &theirs.stored) else {
                    add(theirs.chunks);
                    continue;
                };
                // A place never gets a second content.
                let within = our_chunks.iter().filter(|(it, _)| theirs.chunks.contains(it));
                let sets = [BTreeSet::from_iter(within), BTreeSet::from_iter(their_chunks)];
                sets[0].symmetric_difference(&sets[1]).for_each(|(it, _)| add(*it..it + 1));
            }
        }
        Ok(())
    }

    /// Fills the whole `buffer` with the bytes at `offset`.
    ///
    /// # Errors
    /// The store fails, a needed piece is damaged, or the range leaves the volume.
    pub async fn read(&self, offset: u64, buffer: Vec<u8>) -> Result<Vec<u8>> {
        let (buffer, mut gaps) = self.fill(offset, buffer).await?;
        match gaps.pop() {
            Some((_, damage)) => Err(damage.into()),
            None => Ok(buffer),
        }
    }

    /// Like [`Self::read`], but fills damaged ranges with zeroes, and returns them in order.
    ///
    /// # Errors
    /// The store fails, a needed piece is archived, or the range leaves the volume.
    pub async fn read_or_zero(
        &self,
        offset: u64,
        buffer: Vec<u8>,
    ) -> Result<(Vec<u8>, Vec<Range<u64>>)> {
        let (buffer, gaps) = self.fill(offset, buffer).await?;
        let mut ranges: Vec<Range<u64>> = Vec::new();
        for (gap, damage) in gaps {
            if damage.is_archived() {
                return Err(damage.into());
            }
            match ranges.last_mut() {
                Some(last) if last.end == gap.start => last.end = gap.end,
                _ => ranges.push(gap),
            }
        }
        Ok((buffer, ranges))
    }

    async fn fill(&self, offset: u64, mut buffer: Vec<u8>) -> Result<(Vec<u8>, Gaps)> {
        let wanted = self.chunks(offset, buffer.len() as u64)?;
        let end = offset + buffer.len() as u64;
        self.read_ahead(offset..end).await?;
        let slots = self.fetch(wanted.clone()).await?;
        for slot in &slots {
            if let Some(Err(Damage { path, reason: Damage::MISSING })) = slot {
                self.rule_out_prune(path).await?;
            }
        }
        let (volume, size) = (self.volume.clone(), self.size);
        let (buffer, gaps) = blocking(move || {
            let mut gaps = Gaps::new();
            for (chunk, slot) in wanted.zip(slots) {
                let start = chunk * CHUNK_BYTES;
                let part = start.max(offset)..end.min(start + CHUNK_BYTES);
                let len = to_usize(CHUNK_BYTES.min(size - start));
                let content = match &slot {
                    None => Ok(Cow::Borrowed(&ZEROES[..])),
                    Some(Ok((piece, stored))) => stored
                        .content(piece.role)
                        .filter(|content| content.len() == len)
                        .ok_or_else(|| volume.damage(*piece, Damage::MALFORMED)),
                    Some(Err(damage)) => Err(damage.clone()),
                };
                let content = content.unwrap_or_else(|damage| {
                    gaps.push((part.clone(), damage));
                    Cow::Borrowed(&ZEROES[..])
                });
                let within = |start| to_usize(part.start - start)..to_usize(part.end - start);
                buffer[within(offset)].copy_from_slice(&content[within(start)]);
            }
            Ok((buffer, gaps))
        })
        .await?;
        for (_, damage) in &gaps {
            let mut marked = self.marked.lock().await;
            if marked.insert(damage.clone()) {
                self.volume.mark_damaged(damage).await;
            }
        }
        Ok((buffer, gaps))
    }

    /// A reader may lack a lease. A pack that a prune took must not become zeroes.
    async fn rule_out_prune(&self, pack: &str) -> Result<()> {
        let mut lost = self.lost_packs.lock().await;
        if !lost.contains(pack) {
            self.volume.rule_out_prune(self.manifest).await?;
            lost.insert(pack.to_owned());
        }
        Ok(())
    }

    /// Downloads `chunks`, and returns a slot for each.
    async fn fetch(&self, mut chunks: Range<u64>) -> Result<Vec<Slot>> {
        let first = chunks.start;
        let slot = |chunk| to_usize(chunk - first);
        let mut slots = vec![None; slot(chunks.end)];
        while let Some(Lookup { chunks: covered, stored }) = self.look_up(&mut chunks, 0).await? {
            let stored = stored.unwrap_or_else(|damage| {
                slots[slot(covered.start)..slot(covered.end)].fill(Some(Err(damage)));
                Vec::new()
            });
            let pieces: Vec<_> = stored.iter().map(|(_, piece)| *piece).collect();
            let tickets = self.cache.request(&self.volume, &pieces);
            for ((chunk, piece), ticket) in stored.into_iter().zip(tickets) {
                let content = catch_damage(ticket.content().await)?;
                slots[slot(chunk)] = Some(content.map(|content| (piece, content)));
            }
        }
        Ok(slots)
    }

    /// Starts to download the next window, if `read` continues earlier reads.
    async fn read_ahead(&self, read: Range<u64>) -> Result<()> {
        let Some(streams) = &self.streams else { return Ok(()) };
        // Concurrent reads wait here, or each would download its own small part of the window.
        let mut streams = streams.lock().await;
        let Some(window) = streams.record(read).filter(|it| it.start < self.size) else {
            return Ok(());
        };
        let mut room = window.bytes.min(self.cache.window_share(window.stream));
        let mut chunks = self.chunks(window.start, self.size - window.start)?;
        let mut pieces = Vec::new();
        'pages: for pages_ahead in (0..PAGES_AHEAD_MAX).rev() {
            let Some(lookup) = self.look_up(&mut chunks, pages_ahead).await? else { break };
            for (chunk, piece) in lookup.stored.unwrap_or_default() {
                if room == 0 {
                    chunks.start = chunk;
                    break 'pages;
                }
                room = room.saturating_sub(cache::weight(&piece));
                pieces.push(piece);
            }
        }
        self.cache.request(&self.volume, &pieces);
        streams.advance(window.start..chunks.start * CHUNK_BYTES);
        Ok(())
    }

    /// Takes one page, or one range without pages, from the start of `chunks`, and looks it up.
    /// A download of the page also fetches `pages_ahead` further pages of `chunks`.
    async fn look_up(&self, chunks: &mut Range<u64>, pages_ahead: usize) -> Result<Option<Lookup>> {
        let Range { start, end } = *chunks;
        if start >= end {
            return Ok(None);
        }
        let mut take = |until: u64, stored| {
            chunks.start = end.min(until);
            Ok(Some(Lookup { chunks: start..chunks.start, stored }))
        };
        let section = start / SECTION_CHUNKS;
        let section_end = (section + 1) * SECTION_CHUNKS;
        let Some(place) = self.sections.get(&section) else {
            return take(section_end, Ok(Vec::new()));
        };
        let index = match self.cache.table(&self.volume, &[Role::Index(section).at(*place)]).await?
        {
            Ok(index) => index,
            Err(damage) => return take(section_end, Err(damage)),
        };
        let pages = index.range(start / PAGE_CHUNKS..end.div_ceil(PAGE_CHUNKS));
        let Some((number, _)) = pages.clone().next() else {
            return take(section_end, Ok(Vec::new()));
        };
        let page_start = number * PAGE_CHUNKS;
        if start < page_start {
            return take(page_start, Ok(Vec::new()));
        }
        let pages: Vec<_> =
            pages.take(1 + pages_ahead).map(|(page, place)| Role::Page(*page).at(*place)).collect();
        let stored = self.cache.table(&self.volume, &pages).await?.map(|page| {
            page.range(start..end).map(|(it, place)| (*it, Role::Chunk(*it).at(*place))).collect()
        });
        take(page_start + PAGE_CHUNKS, stored)
    }

    /// The chunks that a range of bytes touches.
    fn chunks(&self, offset: u64, len: u64) -> Result<Range<u64>> {
        let size = self.size;
        match offset.checked_add(len).filter(|end| *end <= size) {
            Some(_) if len == 0 => Ok(0..0),
            Some(end) => Ok(offset / CHUNK_BYTES..end.div_ceil(CHUNK_BYTES)),
            None => Err(Error::Invalid(format!(
                "cannot read {len} bytes at offset {offset} of a backup of {size} bytes"
            ))),
        }
    }
}
