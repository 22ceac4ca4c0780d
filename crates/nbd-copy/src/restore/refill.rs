//! Gives an existing volume the content of a backup, under a fill.
//!
//! The entry that begins the fill also takes a snapshot. That snapshot keeps the previous content,
//! and shows what has changed since the base of a backup. Only these chunks are read and written.

use std::sync::Arc;
use std::time::{Duration, Instant};

use nbd_api::{ChangedRange, RangeKind, Snapshot};
use nbd_api_client::requests;
use nbd_model::limits::{CHUNK_BYTES, to_usize};

use super::bookmark::Bookmark;
use super::saved::{Image, SavedVolume};
use super::volume::Restore;
use crate::backup_image::Base;
use crate::difference::{Comparison, Difference, Ranges};
use crate::endpoint::Endpoint;
use crate::engine::{CopyState, Planner};
use crate::failure::Failure;
use crate::failure::FailureKind::{Conflict, NotAllowed, Other};
use crate::managed::DETACH_INTERVAL;
use crate::remote::if_readable;
use crate::writer::Writer;
use crate::{human, manifest, standby, verify};

/// Begins the name of the snapshot that a resumed restore takes only to list changes.
pub(super) const TEMPORARY: &str = "restore-unfinished";

/// How long to wait for space that does not grow. The nodes free a deleted volume in steps.
const SPACE_TIMEOUT: Duration = Duration::from_secs(5);

/// One run on one volume.
pub(super) struct Refill<'a> {
    restore: &'a Restore<'a>,
    saved: &'a SavedVolume,
    pub(super) writer: Writer<'a>,
    pub(super) bookmark: Bookmark<'a>,
    /// The content at the start of this run.
    present: Snapshot,
    /// Whether `present` goes before the first write.
    drops_present: bool,
    /// The other snapshots of the volume, oldest first.
    others: Vec<Snapshot>,
    /// Whether this run may have changed the volume.
    pub(super) has_changed: bool,
    /// Whether a journal says that this restore has closed the volume.
    pub(super) is_in_journal: bool,
}

fn range_of(changed: &ChangedRange) -> std::ops::Range<u64> {
    changed.offset..changed.offset + changed.length
}

impl<'a> Refill<'a> {
    /// `name` is the snapshot that the fill has begun with.
    pub(super) fn new(
        restore: &'a Restore<'a>,
        saved: &'a SavedVolume,
        (writer, bookmark): (Writer<'a>, Bookmark<'a>),
        mut snapshots: Vec<Snapshot>,
        (name, drops_present): (&str, bool),
    ) -> Result<Self, Failure> {
        let position = snapshots.iter().position(|it| it.name == name).ok_or_else(|| {
            Failure::new(Conflict, format!("the snapshot {name} was deleted during the restore"))
        })?;
        let (present, others) = (snapshots.remove(position), snapshots);
        Ok(Self {
            restore,
            saved,
            writer,
            bookmark,
            present,
            drops_present,
            others,
            has_changed: false,
            is_in_journal: false,
        })
    }

    /// Writes what differs. Returns a snapshot instead if that has the backup's content, and
    /// `may_roll_back` is set. The end of the fill must then give the volume that content.
    pub(super) async fn run(&mut self, may_roll_back: bool) -> Result<Option<Snapshot>, Failure> {
        let Restore { cluster, progress, .. } = *self.restore;
        let (size, mut source) = (self.saved.size, self.saved.open()?);
        let mut ranges = Ranges::up_to(size);
        // The snapshots of killed runs would keep their space.
        for left in Vec::from_iter(self.others.extract_if(.., |it| it.name.starts_with(TEMPORARY)))
        {
            cluster.discard(&left, false).await;
        }
        if let (Some(base), Image::Backup(image)) = (self.intact_base().await?, &self.saved.image) {
            ranges = base.differences;
            let is_exact = ranges.is_empty() && base.snapshot.size == size;
            let add = |changed| ranges.add(range_of(&changed));
            cluster.each_change(&self.present, Some(&base.snapshot), add).await?;
            if is_exact && may_roll_back && (!ranges.is_empty() || self.present.size != size) {
                if cluster.options.verify {
                    let content = cluster.attach_snapshot(&base.snapshot).await?;
                    verify::require_equal(&source, &content, progress).await?;
                }
                return Ok(Some(base.snapshot));
            }
            // The list of changes ends at the volume's size, and the base may have data beyond it.
            ranges.add(self.present.size..base.snapshot.size);
            source = Endpoint::Backup(image.scattered());
        }
        ranges.skip_to(self.bookmark.start);
        let (zeroes, rest) = self.plan(&source, ranges).await?;
        if self.drops_present {
            cluster.delete_snapshot(&self.present, true).await?;
        }
        if self.present.size != size {
            let resized = self.writer.resize(size, Some(self.present.size)).await;
            // After the refusal of a quota, the volume must open again, also without a snapshot.
            let is_refused = resized.as_ref().is_err_and(|failure| failure.kind() == Conflict)
                && self.writer.confirm().await.is_ok_and(|it| it.volume.size == self.present.size);
            self.has_changed |= !is_refused;
            resized?;
        }
        let comparison = self.comparison(&source);
        let corrected = self.correct(&comparison, zeroes, rest).await;
        self.has_changed |= comparison.has_written();
        corrected?;
        if cluster.options.verify {
            verify::require_equal(&self.saved.open()?, &self.writer.endpoint, progress).await?;
        }
        Ok(None)
    }

    /// Zeroes come first, because they free space. Progress is recorded only after them.
    async fn correct(
        &mut self,
        comparison: &Comparison,
        zeroes: Option<Ranges>,
        mut rest: Ranges,
    ) -> Result<(), Failure> {
        if let Some(zeroes) = zeroes {
            comparison.correct(&zeroes).await?;
        }
        comparison.begin(&rest);
        while let Some(offset) = comparison.correct_until(&rest, self.bookmark.due).await? {
            rest.skip_to(offset);
            self.bookmark.record(offset).await;
        }
        Ok(())
    }

    /// Cleans up after the fill. Deletes the snapshot of this run, unless `keeps_present` is set.
    pub(super) async fn tidy(&self, keeps_present: bool) {
        self.bookmark.remove().await;
        if !keeps_present {
            self.restore.cluster.discard(&self.present, false).await;
        }
    }

    /// Forgets a base that has turned out to be deleted.
    pub(super) async fn refresh(&mut self) -> Result<(), Failure> {
        let now = self.restore.cluster.snapshots(&self.saved.name).await?;
        self.others.retain(|known| now.iter().any(|snapshot| snapshot.id == known.id));
        Ok(())
    }

    /// With `--verify`, rejects a base that has damaged blocks. The volume may share them.
    async fn intact_base(&self) -> Result<Option<Base>, Failure> {
        let Restore { cluster, progress, .. } = *self.restore;
        let Some(base) = self.base().await? else { return Ok(None) };
        if !cluster.options.verify {
            return Ok(Some(base));
        }
        let content = cluster.attach_snapshot(&base.snapshot).await?;
        let checksum = if_readable(manifest::checksum(&content, progress).await)?;
        Ok(checksum.is_some().then_some(base))
    }

    /// A snapshot of the volume whose differences from the backup are known.
    async fn base(&self) -> Result<Option<Base>, Failure> {
        let Image::Backup(image) = &self.saved.image else { return Ok(None) };
        if self.others.is_empty() {
            return Ok(None);
        }
        match self.restore.cluster.ask(requests::cluster()).await {
            Ok(about) => image.base(&about.id.unwrap_or_default(), &self.others).await,
            // The token of a project does not see the cluster.
            Err(failure) if failure.kind() == NotAllowed => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    fn comparison(&self, source: &Endpoint) -> Comparison {
        let (target, progress) = (self.writer.endpoint.clone(), Arc::clone(self.restore.progress));
        Comparison::new(&Arc::new(CopyState::new(target, progress, false)), source)
    }

    /// The ranges to zero, if they are known, and the other ranges to correct. Fails if they do not
    /// fit, or if a damaged backup would cost content that no snapshot keeps. Writes nothing.
    async fn plan(
        &self,
        source: &Endpoint,
        ranges: Ranges,
    ) -> Result<(Option<Ranges>, Ranges), Failure> {
        let free = self.writer.confirm().await?.writable.unwrap_or(u64::MAX);
        let is_last_copy = self.drops_present && !self.present.name.starts_with(TEMPORARY);
        if !is_last_copy && self.surely_fits(source, &ranges, free).await? {
            return Ok((None, ranges));
        }
        let difference = self.comparison(source).find(&ranges).await?;
        self.require_space(self.needed_bytes(&difference).await?).await?;
        Ok((Some(difference.zeroes), difference.data))
    }

    /// Whether `ranges` fit even if all their data differs. Reads no data.
    async fn surely_fits(
        &self,
        source: &Endpoint,
        ranges: &Ranges,
        free: u64,
    ) -> Result<bool, Failure> {
        let mut most = Difference::none(source.size());
        for range in ranges.iter() {
            let mut planner = Planner::new(source.clone(), range.start, range.end);
            while let Some(piece) = planner.next().await? {
                if !piece.zero {
                    most.data.add(piece.offset..piece.offset + piece.len);
                }
            }
        }
        // What an earlier run has written needs no space again.
        Ok(most.data.chunk_bytes() <= free || self.needed_bytes(&most).await? <= free)
    }

    /// Each written chunk needs new space, unless no snapshot shares its present one.
    async fn needed_bytes(&self, Difference { data, zeroes }: &Difference) -> Result<u64, Failure> {
        // Only the newest snapshot of the branch shows which chunks are shared or inherited.
        let now = self.writer.confirm().await?;
        let is_of_branch = |it: &Snapshot| *it.id > *standby::branch(&now.volume);
        let knows_shared = now.snapshots.hidden == 0
            && (now.parent.is_none() || self.others.last().is_some_and(is_of_branch));
        if !self.drops_present || !knows_shared {
            return Ok(data.chunk_bytes());
        }
        let mut reused = 0;
        let count = |own: ChangedRange| {
            if own.kind == RangeKind::Data {
                let chunks = range_of(&own).step_by(to_usize(CHUNK_BYTES));
                reused += chunks.filter(|at| data.contains(*at) || zeroes.contains(*at)).count();
            }
        };
        self.restore.cluster.each_change(&self.present, self.others.last(), count).await?;
        Ok(data.chunk_bytes().saturating_sub(reused as u64 * CHUNK_BYTES))
    }

    async fn require_space(&self, needed: u64) -> Result<(), Failure> {
        let (mut grown_at, mut most) = (Instant::now(), 0);
        while let Some(free) = self.writer.confirm().await?.writable.filter(|it| *it < needed) {
            if free > most {
                (grown_at, most) = (Instant::now(), free);
            }
            if grown_at.elapsed() >= SPACE_TIMEOUT {
                let (needed, free) = (human::amount(needed), human::amount(free));
                let message = format!("the restore needs {needed} of space, but {free} are free");
                let hint = match self.drops_present {
                    true => "delete snapshots or volumes, or enlarge the disks",
                    false => "free some space, or give up the present content: --discard-current",
                };
                return Err(Failure::new(Other, message).hint(hint));
            }
            tokio::time::sleep(5 * DETACH_INTERVAL).await;
        }
        Ok(())
    }
}
