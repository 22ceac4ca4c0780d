//! Copies and compares the changed ranges of snapshots, with a bounded part of each list in memory.

use std::collections::VecDeque;
use std::sync::Arc;

use nbd_api::{ChangedRange, FillKind, RangeKind, Snapshot};

use super::part::Parts;
use super::site::Site;
use crate::endpoint::{Endpoint, Region};
use crate::engine::{PIECE, Planner, RangeCopy};
use crate::failure::Failure;
use crate::fill;
use crate::without_fill::claim;

/// About how many ranges of the standby a round keeps in memory. Each takes 24 bytes.
const READ_AHEAD_MAX: usize = 1 << 20;

/// The ranges in which a snapshot may differ from another one, or else from zeroes.
pub(super) struct ChangeList<'a> {
    site: &'a Site<'a>,
    snapshot: &'a Snapshot,
    since: Option<&'a Snapshot>,
    /// Takes the place of `since` below an offset.
    part: Option<(&'a Snapshot, u64)>,
    page: VecDeque<ChangedRange>,
    next: Option<u64>,
}

impl<'a> ChangeList<'a> {
    pub(super) const fn new(
        site: &'a Site<'a>,
        snapshot: &'a Snapshot,
        since: Option<&'a Snapshot>,
    ) -> Self {
        Self { site, snapshot, since, part: None, page: VecDeque::new(), next: Some(0) }
    }

    /// Lists the changes below an offset since another snapshot.
    pub(super) fn with_part(self, part: Option<(&'a Snapshot, u64)>) -> Self {
        Self { part, ..self }
    }

    async fn fetch(&mut self, from: u64) -> Result<(), Failure> {
        let part = self.part.filter(|(_, end)| from < *end);
        let since = part.map(|(snapshot, _)| snapshot).or(self.since);
        let mut page = self.site.cluster.changes(self.snapshot, since, from).await?;
        if let Some((_, end)) = part.filter(|(_, end)| *end < self.snapshot.size) {
            page.ranges.retain_mut(|range| {
                range.length = range.length.min(end.saturating_sub(range.offset));
                range.length > 0
            });
            page.next = Some(page.next.map_or(end, |next| next.min(end)));
        }
        self.page.extend(page.ranges);
        self.next = page.next;
        Ok(())
    }

    /// The change at `offset`, if there is one, and the offset up to which this answer holds.
    /// The offsets of successive calls must not decrease.
    async fn at(&mut self, offset: u64) -> Result<(Option<RangeKind>, u64), Failure> {
        let end = |range: &ChangedRange| range.offset.saturating_add(range.length);
        loop {
            while self.page.pop_front_if(|range| end(range) <= offset).is_some() {}
            let from = match (self.page.front(), self.next) {
                (Some(range), _) if range.offset > offset => return Ok((None, range.offset)),
                (Some(range), _) => return Ok((Some(range.kind), end(range))),
                (None, None) => return Ok((None, u64::MAX)),
                (None, Some(from)) => from,
            };
            self.fetch(from).await?;
        }
    }

    /// Fetches further pages. Returns whether the list no longer needs its snapshots.
    async fn read_ahead(&mut self) -> Result<bool, Failure> {
        while let Some(from) = self.next.filter(|_| self.page.len() < READ_AHEAD_MAX) {
            self.fetch(from).await?;
        }
        Ok(self.next.is_none())
    }

    /// Whether any byte differs. The list can also name equal ranges, for example after a rewrite.
    /// `content` reads the same bytes as the snapshot.
    pub(super) async fn has_difference(mut self, content: &Endpoint) -> Result<bool, Failure> {
        let size = self.snapshot.size;
        if self.since.is_some_and(|since| since.size != size) {
            return Ok(true);
        }
        if self.at(0).await? == (None, u64::MAX) {
            return Ok(false);
        }
        let Some(since) = self.since else { return Ok(true) };
        let earlier = self.site.cluster.attach_snapshot(since).await?;
        let mut offset = 0;
        while offset < size {
            let (kind, end) = self.at(offset).await?;
            let end = end.min(size);
            let mut planner = match kind {
                None => Planner::new(earlier.clone(), end, end),
                Some(RangeKind::Zero) => Planner::new(earlier.clone(), offset, end),
                Some(RangeKind::Data) => known(&earlier, offset, end, RangeKind::Data),
            };
            while let Some(piece) = planner.next().await? {
                let buffer = || vec![0; nbd_model::limits::to_usize(piece.len)];
                if !piece.zero
                    && earlier.read(piece.offset, buffer()).await?
                        != content.read(piece.offset, buffer()).await?
                {
                    return Ok(true);
                }
            }
            offset = end;
        }
        Ok(false)
    }
}

/// Copies each range of either list from the source's snapshot to `target`.
///
/// First deletes the standby's `temporary` snapshots if possible. They would preserve all that an
/// interrupted round has written, so that the standby would need the space twice.
pub(super) async fn copy(
    mut of_source: ChangeList<'_>,
    mut of_standby: ChangeList<'_>,
    target: &Endpoint,
    temporary: &mut Vec<Snapshot>,
    parts: &mut Parts<'_>,
) -> Result<(), Failure> {
    let (cluster, size) = (of_source.site.cluster, of_source.snapshot.size);
    let source = cluster.attach_snapshot(of_source.snapshot).await?;
    if claim::is_present(&source).await? {
        return Err(fill::not_finished(FillKind::Import, &of_source.snapshot.volume));
    }
    // A source that cannot list its changes fails the round before the long scan of the standby.
    of_source.at(0).await?;
    if of_standby.read_ahead().await? {
        of_standby.site.delete(std::mem::take(temporary).iter().collect()).await;
    }
    let mut copy = RangeCopy::new(target.clone(), Arc::clone(&cluster.progress));
    cluster.progress.begin(size, 0);
    let mut offset = 0;
    while offset < size {
        let (at_source, source_end) = of_source.at(offset).await?;
        let (at_standby, standby_end) = of_standby.at(offset).await?;
        let end = source_end.min(standby_end).min(size);
        let mut planner = match (at_source, at_standby) {
            (None, None) => {
                cluster.progress.advance(end - offset);
                Planner::new(source.clone(), end, end)
            }
            (Some(kind), _) => known(&source, offset, end, kind),
            // To ask for the holes of a short range takes longer than to read them.
            (None, Some(_)) if end - offset <= PIECE => {
                known(&source, offset, end, RangeKind::Data)
            }
            (None, Some(_)) => Planner::new(source.clone(), offset, end),
        };
        while let Some(piece) = planner.next().await? {
            parts.reach(piece.offset, &mut copy).await?;
            copy.start(&source, piece).await?;
        }
        offset = end;
    }
    Ok(copy.finish().await?)
}

fn known(source: &Endpoint, offset: u64, end: u64, kind: RangeKind) -> Planner {
    let region = Region { len: end - offset, zero: kind == RangeKind::Zero };
    Planner::of_region(source.clone(), offset, region)
}
