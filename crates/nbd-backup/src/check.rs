//! Verifies the backups of a volume. It reads what they share only once.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _};
use nbd_model::limits::to_usize;
use rand::seq::SliceRandom as _;

use crate::error::catch_damage;
use crate::limits::{CHECK_CHUNKS_MAX, CHECK_PAGES_MAX};
use crate::manifest::{indexes, sections};
use crate::map::{Index, Table, decode_page};
use crate::pack::{Fetched, Mark, PackList};
use crate::piece::{Compressed, Piece, Role, blocking};
use crate::repository::VolumeStore;
use crate::{Backup, Damage, Id, Progress, Repository, Result, VolumeId};

/// What a check found.
#[derive(Debug, Clone, Default)]
pub struct CheckReport {
    /// The name of the volume, if any manifest can be read.
    pub volume: Option<String>,
    /// The number of complete backups.
    pub backups: usize,
    /// The number of packs that they need.
    pub packs: u64,
    /// The number of packs whose used pieces were all read.
    pub read_packs: u64,
    /// The stored bytes of the chunks that were read.
    pub read_bytes: u64,
    /// Empty if all is well.
    pub damage: Vec<Damage>,
    /// The backups that need a damaged object, though perhaps not its bad part. Oldest first.
    pub broken: Vec<Id>,
    /// Findings that could not be recorded for the next backup.
    pub warnings: Vec<String>,
}

struct Check<'a> {
    volume: &'a VolumeStore,
    read_share: f64,
    progress: &'a Progress,
    report: CheckReport,
    /// Each damaged object, with the backups that need it.
    findings: BTreeMap<Damage, Vec<Id>>,
}

/// One section of all backups.
#[derive(Default)]
struct Survey {
    /// The packs of all indexes, without pages.
    needed: Index,
    /// The distinct pages, in groups of neighbours. Each has its rank in the order of the backups.
    pages: BTreeMap<u64, BTreeMap<Piece, usize>>,
    /// The packs that have pages or indexes, and thus no chunks.
    map_packs: BTreeSet<Id>,
    /// The packs whose chunks are read.
    sample: BTreeSet<Id>,
    /// The chunks to read next.
    chunks: BTreeSet<Piece>,
    /// The last queued version of each chunk in this group. The next backup mostly repeats it.
    queued: Table,
    /// The reason for each damaged pack.
    damaged: BTreeMap<Id, &'static str>,
}

impl Repository {
    /// Verifies manifests, maps and the list of packs. Also decrypts the chunks in a random
    /// `read_share` of the packs, from 0 to 1. Marks damaged packs, so the next backup avoids them.
    ///
    /// # Errors
    /// The store fails. Damage is no error, but part of the report.
    pub fn check<'a>(
        &'a self,
        volume: VolumeId,
        read_share: f64,
        progress: &'a Progress,
    ) -> BoxFuture<'a, Result<CheckReport>> {
        Box::pin(async move {
            let (volume, (report, findings)) = (&self.volume(volume), Default::default());
            let check = Check { volume, read_share, progress, report, findings };
            progress.unless_stopped(check.run()).await
        })
    }
}

impl Check<'_> {
    async fn run(mut self) -> Result<CheckReport> {
        let mut manifests = self.volume.read_manifests(self.volume.list_complete().await?);
        let mut backups = Vec::new();
        while let Some((name, manifest)) = manifests.next().await {
            self.report.backups += 1;
            match catch_damage(manifest)? {
                Ok(backup) => backups.push(backup),
                Err(damage) => self.findings.entry(damage).or_default().push(name.id),
            }
        }
        for section in sections(&backups) {
            self.check_section(section, &backups).await?;
        }
        self.report.volume = backups.pop().map(|backup| backup.volume);

        if !self.findings.is_empty() {
            // A check has no lock, so a prune may have deleted some backups and their packs.
            let affected: BTreeSet<_> = self.findings.values().flatten().copied().collect();
            let present = self.volume.list_complete().await?.into_iter().map(|name| name.id);
            self.report.broken = present.filter(|id| affected.contains(id)).collect();
            self.findings.retain(|_, users| users.iter().any(|id| self.report.broken.contains(id)));
            self.report.damage = self.findings.into_keys().collect();
        }
        Ok(self.report)
    }

    async fn check_section(&mut self, section: u64, backups: &[Backup]) -> Result<()> {
        let users = indexes(backups, section);
        let mut survey = Survey::default();
        let mut seen = BTreeSet::new();
        for place in backups.iter().filter_map(|backup| backup.sections.get(&section)) {
            if seen.insert(place) {
                let index = catch_damage(self.volume.read_index(section, *place).await)?;
                survey.add(place.pack, index);
            }
        }
        let list = self.volume.list_packs(section).await?;
        survey.compare(&list, self.read_share);
        self.report.packs += survey.needed.packs.len() as u64;
        self.report.read_packs += (survey.sample.len() + survey.map_packs.len()) as u64;

        while let Some((_, ranks)) = survey.pages.pop_first() {
            let mut pages = Vec::from_iter(ranks.keys().copied());
            pages.sort_by_cached_key(|page| ranks[page]);
            for batch in pages.chunks(to_usize(CHECK_PAGES_MAX)) {
                let mut batch = self.volume.fetch(batch.to_vec()).await?;
                batch.sort_by_key(|(page, _)| ranks[page]);
                survey = survey.decode(batch).await?;
                if survey.chunks.len() >= CHECK_CHUNKS_MAX {
                    survey = self.read_chunks(survey).await?;
                }
            }
            survey = self.read_chunks(survey).await?;
            survey.queued.clear();
        }
        self.update_marks(section, &survey, &list).await;
        if survey.damaged.is_empty() {
            return Ok(());
        }
        // Reading the indexes again is rare, and cheaper than remembering the users of all packs.
        for (place, users) in users {
            let index = catch_damage(self.volume.read_index(section, place).await)?;
            let packs = index.unwrap_or_default().packs;
            for (&pack, &reason) in &survey.damaged {
                if pack == place.pack || packs.contains_key(&pack) {
                    let damage = Damage { path: self.volume.pack_path(section, pack), reason };
                    self.findings.entry(damage).or_default().extend(&users);
                }
            }
        }
        Ok(())
    }

    /// Downloads and decodes the queued chunks.
    async fn read_chunks(&mut self, mut survey: Survey) -> Result<Survey> {
        let chunks = std::mem::take(&mut survey.chunks);
        self.progress.add_work(chunks.iter().map(chunk_bytes).sum());
        let mut spans = self.volume.fetch_spans(chunks.into_iter().collect());
        while let Some(span) = spans.try_next().await? {
            let bytes = span.iter().map(|(piece, _)| chunk_bytes(piece)).sum();
            self.report.read_bytes += bytes;
            self.progress.advance(bytes);
            survey = survey.decode(span).await?;
        }
        Ok(survey)
    }

    /// Marks the packs whose damage no listing shows. Unmarks those that a user has repaired.
    async fn update_marks(&mut self, section: u64, survey: &Survey, list: &PackList) {
        for (pack, size) in &survey.needed.packs {
            let path = self.volume.mark_path(section, *pack, Mark::Damaged);
            let result = match list.defect(*pack, *size) {
                None if survey.damaged.get(pack).is_some_and(|it| *it != Damage::MISSING) => {
                    self.volume.store.put(&path, Bytes::new()).await
                }
                // Other damage could have hidden the marked pack's bad chunk from this check.
                Some(Damage::MARKED) if survey.damaged.is_empty() && self.findings.is_empty() => {
                    self.volume.store.delete(&path).await
                }
                _ => Ok(()),
            };
            if let Err(error) = result {
                return self.report.warnings.push(format!(
                    "cannot record the result for the next backup: {error}; \
                     check again with write access, or back up with --full"
                ));
            }
        }
    }
}

impl Survey {
    /// Adds the index that is stored in `pack`.
    fn add(&mut self, pack: Id, index: Result<Index, Damage>) {
        match index {
            Ok(index) => {
                self.map_packs.insert(pack);
                for (number, page) in index.pages.keys().zip(index.pieces()) {
                    let group = self.pages.entry(number / CHECK_PAGES_MAX).or_default();
                    let rank = group.len();
                    group.entry(page).or_insert(rank);
                    self.map_packs.insert(page.place.pack);
                }
                self.needed.packs.extend(index.packs);
            }
            Err(damage) => {
                self.damaged.insert(pack, damage.reason);
            }
        }
    }

    /// Notes the damage that `list` shows, and draws the sample. Marked packs are always in it.
    fn compare(&mut self, list: &PackList, read_share: f64) {
        let mut sound = Vec::new();
        for (&pack, &size) in &self.needed.packs {
            match list.defect(pack, size) {
                None | Some(Damage::MARKED) if self.map_packs.contains(&pack) => {}
                None => sound.push(pack),
                Some(Damage::MARKED) => self.sample.extend([pack]),
                Some(reason) => self.damaged.extend([(pack, reason)]),
            }
        }
        sound.shuffle(&mut rand::rng());
        let wanted = sound.len() as f64 * read_share;
        let drawn = (0..).zip(sound).take_while(|(count, _)| f64::from(*count) < wanted);
        self.sample.extend(drawn.map(|(_, pack)| pack));
    }

    /// Notes the damage in downloaded pages or chunks.
    async fn decode(mut self, pieces: Fetched) -> Result<Self> {
        blocking(move || {
            for (piece, content) in pieces {
                let reason = match content {
                    Ok(content) if self.accept(piece.role, &content) => continue,
                    Ok(_) => Damage::MALFORMED,
                    Err(damage) => damage.reason,
                };
                self.damaged.entry(piece.place.pack).or_insert(reason);
            }
            Ok(self)
        })
        .await
    }

    /// Whether a page or chunk follows the format. Queues a page's chunks that are in the sample.
    fn accept(&mut self, role: Role, content: &Compressed) -> bool {
        if let Role::Chunk(_) = role {
            return content.content(role).is_some();
        }
        let Some(chunks) = decode_page(role, content) else { return false };
        for (&chunk, &place) in &chunks {
            if self.sample.contains(&place.pack) && self.queued.insert(chunk, place) != Some(place)
            {
                self.chunks.insert(Role::Chunk(chunk).at(place));
            }
        }
        chunks.values().all(|place| self.needed.covers(*place))
    }
}

/// The stored length of a chunk. Other pieces do not count as data.
fn chunk_bytes(piece: &Piece) -> u64 {
    if let Role::Chunk(_) = piece.role { piece.place.length.into() } else { 0 }
}
