//! Splits the frozen overlays into the work items of a checkpoint.

use std::ops::Range;

use nbd_model::{ChunkIndex, LogIndex, VolumeId};
use nbd_planted::{Fault, is_planted};

use crate::overlay::{OverlayChunk, ZeroKind};
use crate::shard::state::FrozenState;

/// One work item of a checkpoint.
#[derive(Debug, Clone)]
pub(super) enum WorkItem<'a> {
    /// Frees the chunks of a trim, a write-zeroes that allows holes, or a shrunk or deleted volume.
    /// Keeps chunks that already contain entry `index` or a later one, such as chunks fetched from
    /// another replica.
    Remove { volume: VolumeId, chunks: Range<ChunkIndex>, index: LogIndex },
    /// The whole chunk becomes allocated zeroes.
    Zero { volume: VolumeId, chunk: ChunkIndex, index: LogIndex },
    /// Individual blocks of the chunk changed.
    Change { volume: VolumeId, chunk: ChunkIndex, change: &'a OverlayChunk },
}

/// The remaining work items.
pub(super) struct WorkList<'a> {
    next: Option<WorkItem<'a>>,
    rest: Box<dyn Iterator<Item = WorkItem<'a>> + 'a>,
}

impl<'a> WorkList<'a> {
    pub(super) fn new(work: impl Iterator<Item = WorkItem<'a>> + 'a) -> Self {
        let mut rest: Box<dyn Iterator<Item = WorkItem<'a>> + 'a> = Box::new(work);
        Self { next: rest.next(), rest }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.next.is_none()
    }

    pub(super) fn next(&mut self) -> Option<WorkItem<'a>> {
        let next = self.next.take();
        self.next = self.rest.next();
        next
    }

    /// Puts `work` at the front of the list.
    pub(super) fn put_back(&mut self, work: WorkItem<'a>) {
        if let Some(after) = self.next.replace(work) {
            let rest = std::mem::replace(&mut self.rest, Box::new(std::iter::empty()));
            self.rest = Box::new(std::iter::once(after).chain(rest));
        }
    }
}

/// All work items of one pass. Items that free slots come before items that may need slots.
pub(super) fn all<'a, 'f>(
    frozen: &'f [&'a FrozenState],
    pass: usize,
) -> impl Iterator<Item = WorkItem<'a>> + use<'a, 'f> {
    let freeing = frozen.iter().copied().flat_map(move |frozen| freeing(frozen, pass));
    let changes = frozen.iter().copied().flat_map(move |frozen| changes(frozen, pass));
    let zeroes = frozen.iter().copied().flat_map(move |frozen| zeroes(frozen, pass));
    freeing.chain(changes).chain(zeroes)
}

/// The work items for chunks that have become holes, for example through a trim.
fn freeing(frozen: &FrozenState, pass: usize) -> impl Iterator<Item = WorkItem<'_>> {
    frozen.overlay.pass(pass).flat_map(|(volume, changes)| {
        let ranges = changes.cleared().filter(|(_, range)| range.kind == ZeroKind::Hole);
        let ranges = ranges.flat_map(move |(start, range)| {
            let pieces = changes.pieces(start, range);
            pieces.map(move |(chunks, own)| {
                let index =
                    if is_planted(Fault::CopiedChunkDeleted) { range.last_index } else { own };
                WorkItem::Remove { volume, chunks, index }
            })
        });
        let holes = changes.chunks().filter(|(_, change)| change.is_hole());
        ranges.chain(holes.map(move |(chunk, change)| WorkItem::Change { volume, chunk, change }))
    })
}

fn changes(frozen: &FrozenState, pass: usize) -> impl Iterator<Item = WorkItem<'_>> {
    frozen.overlay.pass(pass).flat_map(|(volume, changes)| {
        let chunks = changes.chunks().filter(|(_, change)| !change.is_hole());
        chunks.map(move |(chunk, change)| WorkItem::Change { volume, chunk, change })
    })
}

fn zeroes(frozen: &FrozenState, pass: usize) -> impl Iterator<Item = WorkItem<'_>> {
    frozen.overlay.pass(pass).flat_map(|(volume, changes)| {
        let ranges = changes.cleared().filter(|(_, range)| range.kind == ZeroKind::Zero);
        ranges.flat_map(move |(start, range)| {
            let chunks = (start.0..range.end.0).map(ChunkIndex);
            // A chunk that was written afterwards has its own `WorkItem::Change`.
            let chunks = chunks.filter(move |chunk| !changes.has_chunk(*chunk));
            chunks.map(move |chunk| WorkItem::Zero { volume, chunk, index: range.last_index })
        })
    })
}
