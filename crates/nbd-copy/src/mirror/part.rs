//! Lets a later round continue an interrupted one.
//!
//! A *part* is a snapshot of the standby that equals a snapshot of the source up to an offset. A
//! later round uses these two as its base below that offset. Snapshots never change, so that holds
//! whatever has happened to either volume since. A part is never complete, and an earlier release
//! deletes it like any other leftover.

use std::time::Instant;

use nbd_api::Snapshot;
use nbd_model::limits::{CHUNK_BYTES, SNAPSHOTS_PER_VOLUME_MAX};

use super::site::Site;
use crate::engine::RangeCopy;
use crate::failure::Failure;
use crate::failure::FailureKind::Conflict;
use crate::standby::ORIGIN_LABEL;
use crate::writer::Writer;

/// The free snapshots that each volume needs, so that parts never take the last one of a round.
const FREE_SNAPSHOTS_MIN: usize = 4;

/// The free space that a part needs, as a multiple of the data of the last interval. It keeps the
/// chunks that the next interval overwrites, until some time after its deletion.
const FREE_INTERVALS_MIN: u64 = 4;

/// Whether volumes with these snapshots can afford parts.
pub(super) fn have_room(lists: [&[Snapshot]; 2]) -> bool {
    lists.iter().all(|list| list.len() + FREE_SNAPSHOTS_MIN <= SNAPSHOTS_PER_VOLUME_MAX)
}

/// Two snapshots that are equal below `end`.
#[derive(Clone, Copy)]
pub(super) struct Part<'a> {
    pub(super) original: &'a Snapshot,
    pub(super) copy: &'a Snapshot,
    pub(super) end: u64,
}

impl<'a> Part<'a> {
    /// The name of `copy` says how far it goes, and its label says that its round has confirmed it.
    pub(super) fn of(original: &'a Snapshot, copy: &'a Snapshot) -> Option<Self> {
        let end: u64 = copy.name.strip_prefix(&original.name)?.strip_prefix('-')?.parse().ok()?;
        let is_confirmed = copy.labels.get(ORIGIN_LABEL) == Some(&original.id);
        (is_confirmed && end.is_multiple_of(CHUNK_BYTES)).then_some(Self { original, copy, end })
    }
}

/// Takes the parts of one round, and keeps only the newest.
pub(super) struct Parts<'a> {
    standby: &'a Site<'a>,
    writer: &'a Writer<'a>,
    original: &'a Snapshot,
    pub(super) newest: Option<Snapshot>,
    /// The end of `newest`.
    end: u64,
    /// The time of the last attempt, and the bytes that the round had transferred by then. `None`
    /// if the round takes no parts.
    tried: Option<(Instant, u64)>,
}

impl<'a> Parts<'a> {
    pub(super) fn new(
        standby: &'a Site<'a>,
        writer: &'a Writer<'a>,
        original: &'a Snapshot,
        earlier: Option<Part<'_>>,
        have_room: bool,
    ) -> Self {
        let (newest, end) = earlier.map(|part| (part.copy.clone(), part.end)).unzip();
        let tried = have_room.then(|| (Instant::now(), standby.cluster.progress.transferred()));
        Self { standby, writer, original, newest, end: end.unwrap_or(0), tried }
    }

    /// Takes a part if one is due. `copy` must have started all pieces below `offset`.
    pub(super) async fn reach(&mut self, offset: u64, copy: &mut RangeCopy) -> Result<(), Failure> {
        let (cluster, end) = (self.standby.cluster, offset - offset % CHUNK_BYTES);
        let interval = cluster.options.progress_interval();
        // Below its end, the round still lists the changes since the earlier part.
        let is_due = |(at, _): &(Instant, u64)| end > self.end && at.elapsed() >= interval;
        let Some((tried_at, before)) = self.tried.filter(is_due) else { return Ok(()) };
        copy.finish().await?;
        let transferred = cluster.progress.transferred();
        let intervals = (tried_at.elapsed().as_secs() / interval.as_secs()).max(1);
        // The round can complete without a part.
        if let Err(failure) = self.take(end, transferred.saturating_sub(before) / intervals).await {
            let why = failure.without_notes();
            cluster.progress.warn(&format!("warning: cannot record the round's progress: {why}"));
        }
        self.tried = Some((Instant::now(), transferred));
        Ok(())
    }

    /// `recent` is the data of one interval.
    async fn take(&mut self, end: u64, recent: u64) -> Result<(), Failure> {
        let free = self.standby.details().await?.writable;
        if free.is_some_and(|free| free < FREE_INTERVALS_MIN * recent) {
            // Without any part, a repeated round overwrites its data in place.
            let older = self.newest.take();
            self.standby.delete(older.iter().collect()).await;
            return Err(Failure::new(Conflict, "the standby's disks are almost full"));
        }
        let taken = self.standby.take(&format!("{}-{end}", self.original.name)).await?;
        let confirmed = self.confirm(&taken).await;
        let needless = if confirmed.is_ok() {
            self.end = end;
            self.newest.replace(taken)
        } else {
            Some(taken)
        };
        self.standby.delete(needless.iter().collect()).await;
        confirmed
    }

    /// Labels a snapshot, if it has the writes of this round and of nobody else.
    async fn confirm(&self, taken: &Snapshot) -> Result<(), Failure> {
        self.writer.confirm().await?;
        if taken.size != self.original.size {
            return Err(Failure::new(Conflict, "the standby was resized during the round"));
        }
        let labels = [(ORIGIN_LABEL.to_owned(), Some(self.original.id.clone()))];
        self.standby.cluster.label_snapshot(taken, labels.into()).await.map(drop)
    }
}
