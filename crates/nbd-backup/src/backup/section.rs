//! The map of one section, while a backup changes it.
//!
//! Each backup reads all pages, and derives the needed packs from them. It thus inherits neither a
//! damaged page nor a wrong list of packs. The pages stay compressed, except the one that changes.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::ops::Range;

use futures_util::TryStreamExt as _;
use nbd_model::limits::to_usize;

use super::compaction::Usage;
use super::plan::Plan;
use super::read_back::Share;
use crate::error::catch_damage;
use crate::limits::CHECK_PAGES_MAX;
use crate::limits::format::{PAGE_CHUNKS, SECTION_CHUNKS};
use crate::map::{Index, Table, decode_page, encode_page};
use crate::pack::PackWriter;
use crate::piece::{Compressed, Place, Role, blocking};
use crate::repository::VolumeStore;
use crate::{Damage, Id, Result};

pub(super) struct Section {
    pub(super) number: u64,
    volume: VolumeStore,
    writer: PackWriter,
    map: Map,
    chunk_count: u64,
    uploaded_bytes: u64,
}

/// What the earlier map has lost to damage.
#[derive(Default)]
pub(super) struct Losses {
    pub(super) packs: BTreeMap<Id, Damage>,
    /// The chunks whose places are unknown.
    pub(super) chunks: Vec<Range<u64>>,
}

#[derive(Default)]
struct Map {
    /// The stored index, while it is up to date.
    index: Option<Place>,
    /// The sizes of the packs, as of the last load or save.
    packs: BTreeMap<Id, u32>,
    pages: BTreeMap<u64, Page>,
    /// The page that receives chunks, with its number.
    open: Option<(u64, Table)>,
}

struct Page {
    content: Compressed,
    /// `None` until the page is stored.
    place: Option<Place>,
}

impl Section {
    pub(super) fn new(volume: &VolumeStore, number: u64, uploads_max: usize) -> Self {
        let (writer, map) = (PackWriter::new(volume.clone(), number, uploads_max), Map::default());
        Self { number, volume: volume.clone(), writer, map, chunk_count: 0, uploaded_bytes: 0 }
    }

    /// The packs that the saved map needs, with their sizes.
    pub(super) fn packs(&self) -> &BTreeMap<Id, u32> {
        &self.map.packs
    }

    /// The chunks in the saved map.
    pub(super) fn chunk_count(&self) -> u64 {
        self.chunk_count
    }

    /// The size of the packs that this run uploaded until the last save.
    pub(super) fn uploaded_bytes(&self) -> u64 {
        self.uploaded_bytes
    }

    /// Loads what is intact of the map whose index is at `place`.
    pub(super) async fn load(&mut self, place: Option<Place>) -> Result<Losses> {
        let (volume, number, mut losses) = (self.volume.clone(), self.number, Losses::default());
        let Some(place) = place else { return Ok(losses) };
        let index = match catch_damage(volume.read_index(number, place).await)? {
            Ok(index) => index,
            Err(damage) => {
                losses.packs.insert(place.pack, damage);
                losses.chunks.push(number * SECTION_CHUNKS..(number + 1) * SECTION_CHUNKS);
                return Ok(losses);
            }
        };
        let pieces = index.pieces().collect();
        let (list, pages) = tokio::try_join!(volume.list_packs(number), volume.fetch(pieces))?;
        for (pack, size) in &index.packs {
            if let Some(reason) = list.defect(*pack, *size) {
                losses
                    .packs
                    .insert(*pack, Damage { path: volume.pack_path(number, *pack), reason });
            }
        }
        self.with_map(move |map| {
            for (piece, content) in pages {
                let Role::Page(page) = piece.role else { continue };
                let content = content.and_then(|content| match decode_page(piece.role, &content) {
                    Some(chunks) if chunks.values().all(|it| index.covers(*it)) => Ok(content),
                    _ => Err(volume.damage(piece, Damage::MALFORMED)),
                });
                match content {
                    Ok(content) => {
                        map.pages.insert(page, Page { content, place: Some(piece.place) });
                    }
                    Err(damage) => {
                        losses.packs.insert(piece.place.pack, damage);
                        losses.chunks.push(page * PAGE_CHUNKS..(page + 1) * PAGE_CHUNKS);
                    }
                }
            }
            map.index = losses.packs.is_empty().then_some(place);
            map.packs = index.packs;
            Ok(losses)
        })
        .await
    }

    /// Downloads the chunks in a share of the packs, and adds the damaged packs to `losses`.
    /// Returns the added damage.
    pub(super) async fn read_back(
        &mut self,
        share: Share,
        losses: &mut Losses,
    ) -> Result<Vec<Damage>> {
        let mut found = Vec::new();
        if !self.map.packs.keys().any(|pack| share.contains(*pack)) {
            return Ok(found);
        }
        let numbers = Vec::from_iter(self.map.pages.keys().copied());
        for pages in numbers.chunks(to_usize(CHECK_PAGES_MAX)).map(<[u64]>::to_vec) {
            let due = move |map: &mut Map| {
                let chunks = pages.into_iter().flat_map(|number| map.chunks(number));
                let due = chunks.filter(|(_, place)| share.contains(place.pack));
                Ok(Vec::from_iter(due.map(|(chunk, place)| Role::Chunk(chunk).at(place))))
            };
            let mut pieces = self.with_map(due).await?;
            pieces.retain(|piece| !losses.packs.contains_key(&piece.place.pack));
            let mut spans = self.volume.fetch_spans(pieces);
            while let Some(span) = spans.try_next().await? {
                for (piece, content) in span {
                    if let Err(damage) = content
                        && losses.packs.insert(piece.place.pack, damage.clone()).is_none()
                    {
                        found.push(damage);
                    }
                }
            }
        }
        Ok(found)
    }

    /// Removes what `plan` discards. Adds the chunks of `damaged` and poor packs to the plan.
    pub(super) async fn apply(&mut self, mut plan: Plan, damaged: BTreeSet<Id>) -> Result<Plan> {
        self.with_map(move |map| {
            let mut usage = Usage::default();
            for number in map.pages.keys().copied().collect::<Vec<_>>() {
                let mut chunks = map.chunks(number);
                let count = chunks.len();
                chunks.retain(|chunk, _| !plan.discards(*chunk));
                if chunks.len() < count {
                    map.replace(number, &chunks)?;
                }
                chunks.retain(|chunk, _| !plan.read.contains(*chunk));
                chunks.into_values().for_each(|place| usage.add(place));
            }
            let retired = &usage.poor_chunk_packs(&map.packs) | &damaged;
            if !retired.is_empty() {
                // The entries stay until they are replaced, so a resumed run finds them again.
                for (chunk, _) in map.all_chunks().filter(|(_, it)| retired.contains(&it.pack)) {
                    plan.read.insert(chunk..chunk + 1);
                }
                map.move_pages_from(&retired);
            }
            Ok(plan)
        })
        .await
    }

    /// Stores a chunk. `None` stands for zeroes. Ascending order is fastest.
    pub(super) async fn set(&mut self, chunk: u64, content: Option<&Compressed>) -> Result<()> {
        let number = chunk / PAGE_CHUNKS;
        let mut chunks = match self.map.open.take_if(|(open, _)| *open == number) {
            Some((_, chunks)) => chunks,
            None => self.with_map(move |map| Ok(map.chunks(number))).await?,
        };
        match content {
            Some(it) => chunks.insert(chunk, self.writer.add(Role::Chunk(chunk), it).await?),
            None => chunks.remove(&chunk),
        };
        self.map.open = Some((number, chunks));
        Ok(())
    }

    /// Makes the chunks and the map durable. Returns the place of the index, unless all is zero.
    pub(super) async fn save(&mut self) -> Result<Option<Place>> {
        // Pages get packs of their own, because they become obsolete much sooner than chunks.
        self.writer.close().await?;
        let count = |map: &mut Map| {
            let (mut count, mut needed) = (0, BTreeSet::new());
            needed.extend(map.all_chunks().inspect(|_| count += 1).map(|(_, place)| place.pack));
            Ok((count, needed))
        };
        let (chunk_count, needed) = self.with_map(count).await?;
        if self.map.pages.is_empty() {
            self.map = Map::default();
        } else if self.map.index.is_none() {
            self.write_map(needed).await?;
        }
        self.writer.flush().await?;
        self.chunk_count = chunk_count;
        self.uploaded_bytes = self.writer.sizes.values().copied().map(u64::from).sum();
        Ok(self.map.index)
    }

    /// `needed` has the packs of all chunks.
    async fn write_map(&mut self, mut needed: BTreeSet<Id>) -> Result<()> {
        let mut usage = Usage::default();
        self.map.pages.values().filter_map(|page| page.place).for_each(|place| usage.add(place));
        self.map.move_pages_from(&usage.poor_map_packs(&self.map.packs));

        let mut pages = Table::new();
        for (number, page) in &mut self.map.pages {
            let place = match page.place {
                Some(place) => place,
                None => self.writer.add(Role::Page(*number), &page.content).await?,
            };
            page.place = Some(place);
            pages.insert(*number, place);
            needed.insert(place.pack);
        }
        // The index lists all packs but its own, so adding it must not close another one.
        let role = Role::Index(self.number);
        self.writer.make_room(role.stored_bytes_max()).await?;
        self.map.packs.extend(&self.writer.sizes);
        self.map.packs.retain(|pack, _| needed.contains(pack));
        let index = Index { pages, packs: self.map.packs.clone() };
        let content = blocking(move || Compressed::json(role, &index)).await?;
        let place = self.writer.add(role, &content).await?;
        self.map.packs.insert(place.pack, place.end());
        self.map.index = Some(place);
        Ok(())
    }

    /// Closes the open page, and runs `work` on a thread that may block. An error loses the map.
    async fn with_map<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut Map) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let mut map = mem::take(&mut self.map);
        let (result, map) = blocking(move || {
            if let Some((number, chunks)) = map.open.take() {
                map.replace(number, &chunks)?;
            }
            Ok((work(&mut map)?, map))
        })
        .await?;
        self.map = map;
        Ok(result)
    }
}

impl Map {
    fn chunks(&self, number: u64) -> Table {
        let Some(page) = self.pages.get(&number) else { return Table::new() };
        decode_page(Role::Page(number), &page.content).expect("only valid pages enter the map")
    }

    fn all_chunks(&self) -> impl Iterator<Item = (u64, Place)> {
        self.pages.keys().flat_map(|number| self.chunks(*number))
    }

    fn replace(&mut self, number: u64, chunks: &Table) -> Result<()> {
        self.index = None;
        if chunks.is_empty() {
            self.pages.remove(&number);
        } else {
            self.pages.insert(number, Page { content: encode_page(number, chunks)?, place: None });
        }
        Ok(())
    }

    /// Makes the next save store the pages of `packs` again.
    fn move_pages_from(&mut self, packs: &BTreeSet<Id>) {
        for page in self.pages.values_mut() {
            if page.place.take_if(|place| packs.contains(&place.pack)).is_some() {
                self.index = None;
            }
        }
    }
}
