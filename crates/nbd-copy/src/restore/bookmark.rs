//! Lets a restore continue where an earlier run has stopped, without downloading that part again.
//!
//! A label of the volume has an offset and the IDs of up to two writers. While one of them holds
//! the fill, the volume equals the backup below the offset. Only that writer can change the volume,
//! and each run has a new ID. So any other copy, a rollback or a release makes the label void.

use std::collections::BTreeSet;
use std::time::Instant;

use nbd_api::{FillKind, Labels, RESTORE_PROGRESS_LABEL, UpdateVolume, Volume};
use nbd_api_client::{Request, requests};
use nbd_model::limits::{CHUNK_BYTES, LABELS_MAX};

use super::saved::{Image, SavedVolume};
use crate::endpoint::Endpoint;
use crate::engine::{Planner, RangeCopy};
use crate::failure::Failure;
use crate::managed::ManagedCluster;
use crate::{fill, human};

/// This label, the one that links the volume to its backups, and the time of the last one.
const OWN_LABELS: usize = 3;

/// The progress of one run on one volume.
pub(super) struct Bookmark<'a> {
    cluster: &'a ManagedCluster,
    volume: &'a str,
    writer: String,
    /// Earlier runs have restored all data below this offset.
    pub(super) start: u64,
    /// When to record the progress. `None` if this run records none.
    pub(super) due: Option<Instant>,
    /// Whether the volume may have the label.
    is_set: bool,
}

impl<'a> Bookmark<'a> {
    /// For a run with this `writer`, on a volume that has `labels`.
    pub(super) fn new(
        cluster: &'a ManagedCluster,
        saved: &'a SavedVolume,
        labels: &Labels,
        writer: &str,
    ) -> Self {
        // A later run must read all data to verify it, or to name each range that it has zeroed.
        let may_skip = matches!(&saved.image, Image::Backup(image) if !image.zeroes_damage())
            && !cluster.options.verify;
        let mut names = BTreeSet::from_iter(labels.keys().chain(saved.settings.labels.keys()));
        names.retain(|name| *name != RESTORE_PROGRESS_LABEL);
        let has_room = names.len() + OWN_LABELS <= LABELS_MAX;
        let due = Instant::now() + cluster.options.progress_interval();
        Self {
            cluster,
            volume: &saved.name,
            writer: writer.to_owned(),
            start: 0,
            due: (may_skip && has_room).then_some(due),
            is_set: labels.contains_key(RESTORE_PROGRESS_LABEL),
        }
    }

    /// Takes over the progress of the present fill. This run's fill must then replace exactly that
    /// one. The label names both writers, so that an outage in between loses nothing.
    pub(super) async fn inherit(&mut self, saved: &SavedVolume, volume: &Volume) {
        let may_resume = self.due.is_some() && !self.cluster.options.restart;
        if may_resume
            && fill::is_begun(volume, FillKind::Restore, &saved.image_id())
            && let Some((fill, label)) =
                volume.fill.as_ref().zip(volume.labels.get(RESTORE_PROGRESS_LABEL))
            && let Some(start) = offset_for(label, &fill.writer).filter(|it| *it <= saved.size)
        {
            self.start = start;
            self.set(self.request(Some(format!("{start} {} {}", fill.writer, self.writer)))).await;
            let (name, start) = (human::name(self.volume), human::amount(start));
            self.cluster.progress.info(&format!("continuing the restore of {name} at {start}"));
        }
    }

    /// Records that the volume equals the backup below `offset`.
    pub(super) async fn record(&mut self, offset: u64) {
        let value = format!("{} {}", offset - offset % CHUNK_BYTES, self.writer);
        // The copy needs no control API, so it must not wait for one.
        self.set(self.request(Some(value)).once()).await;
        self.due = Some(Instant::now() + self.cluster.options.progress_interval());
    }

    /// Records for this writer and its `heir` that all `size` bytes are restored. Returns the mark.
    pub(super) async fn hand_over(&mut self, size: u64, heir: &str) -> Result<String, Failure> {
        let mark = format!("{} {} {heir}", size - size % CHUNK_BYTES, self.writer);
        self.is_set = true;
        self.cluster.ask(self.request(Some(mark.clone()))).await.map(|_| mark)
    }

    pub(super) fn is_on(volume: &Volume, mark: &str) -> bool {
        volume.labels.get(RESTORE_PROGRESS_LABEL).is_some_and(|label| label == mark)
    }

    /// Copies all of `source` into a new volume.
    pub(super) async fn copy(&mut self, source: &Endpoint, to: &Endpoint) -> Result<(), Failure> {
        let progress = &self.cluster.progress;
        let mut copy = RangeCopy::new(to.clone(), progress.clone());
        progress.begin(to.size(), 0);
        let mut planner = Planner::new(source.clone(), 0, to.size());
        while let Some(piece) = planner.next().await? {
            if piece.offset > 0 && self.due.is_some_and(|due| due <= Instant::now()) {
                copy.finish().await?;
                self.record(piece.offset).await;
            }
            copy.start(source, piece).await?;
        }
        Ok(copy.finish().await?)
    }

    /// Removes the label after the end of the fill. It is void by then, so a failure does no harm.
    pub(super) async fn remove(&self) {
        if self.is_set {
            self.update(self.request(None), "remove the label of").await;
        }
    }

    fn request(&self, value: Option<String>) -> Request<Volume> {
        let labels = [(RESTORE_PROGRESS_LABEL.to_owned(), value)].into();
        requests::update_volume(self.volume, &UpdateVolume { labels, ..UpdateVolume::default() })
    }

    async fn set(&mut self, request: Request<Volume>) {
        self.is_set = true;
        self.update(request, "record").await;
    }

    async fn update(&self, request: Request<Volume>, action: &str) {
        if let Err(failure) = self.cluster.ask(request).await {
            let why = failure.without_notes();
            let text = format!("warning: cannot {action} the restore's progress: {why}");
            self.cluster.progress.warn(&text);
        }
    }
}

/// The offset in `label`, if the label names `writer`.
fn offset_for(label: &str, writer: &str) -> Option<u64> {
    let mut words = label.split(' ');
    let offset: u64 = words.next()?.parse().ok()?;
    (words.any(|word| word == writer) && offset.is_multiple_of(CHUNK_BYTES)).then_some(offset)
}
