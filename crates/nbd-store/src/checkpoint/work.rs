//! Splits the frozen overlays into the work items of a checkpoint.

use std::ops::Range;

use nbd_model::{ChunkIndex, FormatLevel, LogIndex, VolumeId};
use nbd_planted::{Fault, is_planted};

use crate::chunk::Target;
use crate::overlay::{OverlayChunk, VolumeOverlay, ZeroKind};
use crate::shard::state::FrozenState;

/// One work item of a checkpoint.
#[derive(Debug, Clone)]
pub(super) enum WorkItem<'a> {
    /// Frees the chunks of a trim, a write-zeroes that allows holes, or a shrunk or deleted volume.
    /// Keeps chunks that already contain entry `index` or a later one, such as chunks fetched from
    /// another replica. With `may_wait`, the branch has ended, and reclaim can do the work.
    Remove { volume: VolumeId, chunks: Range<ChunkIndex>, index: LogIndex, may_wait: bool },
    /// The whole chunk becomes allocated zeroes.
    Zero { volume: VolumeId, chunk: ChunkIndex, index: LogIndex },
    /// Individual blocks of the chunk changed. Only a branch that began with a parent has
    /// `ancestors`.
    Change {
        volume: VolumeId,
        chunk: ChunkIndex,
        change: &'a OverlayChunk,
        ancestors: Option<&'a [Target]>,
    },
    /// A trim or a step of a flatten, in a branch that began with a parent.
    Range(BranchRange<'a>),
}

/// Whole chunks of a branch that began with a parent; see `inherit.rs`.
#[derive(Debug, Clone)]
pub(super) struct BranchRange<'a> {
    pub(super) branch: VolumeId,
    pub(super) chunks: Range<ChunkIndex>,
    /// The entry of the action.
    pub(super) index: LogIndex,
    pub(super) action: RangeAction,
    /// The layer that has the range.
    pub(super) layer: &'a VolumeOverlay,
    /// The parent comes first. Empty after a flatten.
    pub(super) ancestors: &'a [Target],
}

/// What happens to the chunks of a [`BranchRange`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RangeAction {
    /// Own and inherited chunks become hole rows.
    Trim,
    /// Inherited chunks are copied.
    Copy,
}

/// The remaining work items.
pub(super) struct WorkList<'a> {
    /// The rest of an item that was begun.
    begun: Option<WorkItem<'a>>,
    next: Option<WorkItem<'a>>,
    rest: Box<dyn Iterator<Item = WorkItem<'a>> + 'a>,
}

/// The work items that a checkpoint has put aside.
#[derive(Default)]
pub(super) struct LeftWork<'a> {
    /// The items of this pass that found no slot.
    pub(super) deferred: Vec<WorkItem<'a>>,
    /// The remaining removals of ended branches.
    pub(super) postponed: Vec<WorkItem<'a>>,
}

impl<'a> LeftWork<'a> {
    /// Another step of the removals, which may free slots, and then the items that need slots.
    pub(super) fn retry(self) -> WorkList<'a> {
        WorkList::new(self.postponed.into_iter().chain(self.deferred))
    }
}

impl<'a> WorkList<'a> {
    pub(super) fn new(work: impl Iterator<Item = WorkItem<'a>> + 'a) -> Self {
        let mut rest: Box<dyn Iterator<Item = WorkItem<'a>> + 'a> = Box::new(work);
        Self { begun: None, next: rest.next(), rest }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.begun.is_none() && self.next.is_none()
    }

    pub(super) fn next(&mut self) -> Option<WorkItem<'a>> {
        self.begun.take().or_else(|| std::mem::replace(&mut self.next, self.rest.next()))
    }

    /// Puts the rest of the last item at the front of the list.
    pub(super) const fn put_back(&mut self, work: WorkItem<'a>) {
        self.begun = Some(work);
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
    let copies = frozen.iter().copied().flat_map(move |frozen| copies(frozen, pass));
    freeing.chain(changes).chain(zeroes).chain(copies)
}

/// The work items for chunks that have become holes, for example through a trim.
fn freeing(frozen: &FrozenState, pass: usize) -> impl Iterator<Item = WorkItem<'_>> {
    frozen.overlay.pass(pass).flat_map(|(volume, layer)| {
        let ancestors = frozen.overlay.ancestors(volume).filter(|_| !layer.is_retired());
        let may_wait =
            layer.is_retired() && frozen.metadata.members.level >= FormatLevel::ENDED_BRANCHES;
        let ranges = layer.cleared().filter(|(_, range)| range.kind == ZeroKind::Hole);
        let ranges = ranges.flat_map(move |(start, range)| {
            layer.pieces(start, range).map(move |(chunks, own)| {
                let index =
                    if is_planted(Fault::CopiedChunkDeleted) { range.last_index } else { own };
                let Some(ancestors) = ancestors else {
                    return WorkItem::Remove { volume, chunks, index, may_wait };
                };
                let (branch, action) = (volume, RangeAction::Trim);
                WorkItem::Range(BranchRange { branch, chunks, index, action, layer, ancestors })
            })
        });
        let holes = layer.chunks().filter(|(_, change)| change.is_hole());
        let item = move |(chunk, change)| WorkItem::Change { volume, chunk, change, ancestors };
        ranges.chain(holes.map(item))
    })
}

fn changes(frozen: &FrozenState, pass: usize) -> impl Iterator<Item = WorkItem<'_>> {
    frozen.overlay.pass(pass).flat_map(|(volume, changes)| {
        let ancestors = frozen.overlay.ancestors(volume);
        let chunks = changes.chunks().filter(|(_, change)| !change.is_hole());
        chunks.map(move |(chunk, change)| WorkItem::Change { volume, chunk, change, ancestors })
    })
}

/// The work items for the steps of flattens.
fn copies(frozen: &FrozenState, pass: usize) -> impl Iterator<Item = WorkItem<'_>> {
    frozen.overlay.pass(pass).flat_map(move |(branch, layer)| {
        layer.copies().iter().map(move |copy| {
            let ancestors = frozen.overlay.ancestors(branch).unwrap_or_default();
            let (chunks, index, action) = (copy.chunks.clone(), copy.index, RangeAction::Copy);
            WorkItem::Range(BranchRange { branch, chunks, index, action, layer, ancestors })
        })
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
