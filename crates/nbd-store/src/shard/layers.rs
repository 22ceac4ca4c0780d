//! Finds the unflushed content of a block in the layers of both overlays.

use nbd_model::{ChunkIndex, VolumeId};

use super::plan::BlockSource;
use super::state::ShardState;
use crate::chunk::Target;
use crate::chunk::meta::ChunkMeta;
use crate::overlay::{BlockBase, Layer, LayerStack, VolumeOverlay, ZeroKind};

/// The changes of one volume or snapshot in both overlays.
#[derive(Clone, Copy)]
pub(super) struct Overlays<'a> {
    pub(super) active: LayerStack<'a>,
    pub(super) frozen: LayerStack<'a>,
}

/// The changes of one chunk in the layers that have any, newest first.
#[derive(Default)]
pub(super) struct Layers<'a> {
    /// Without snapshots there are at most two layers, so a read allocates nothing here.
    newest: [Option<Layer<'a>>; 2],
    older: Vec<Layer<'a>>,
}

impl<'a> Overlays<'a> {
    /// All changes of `volume`.
    pub(super) fn of(state: &'a ShardState, volume: VolumeId) -> Self {
        let frozen = state.frozen.as_ref().map(|frozen| frozen.overlay.layers(volume));
        Self { active: state.active.layers(volume), frozen: frozen.unwrap_or_default() }
    }

    /// The changes that a read of `target` sees.
    pub(super) fn seen_by(state: &'a ShardState, target: Target) -> Self {
        let all = Self::of(state, target.branch);
        let Some(index) = target.index else { return all };
        // A snapshot after the freeze contains the open layer of the frozen overlay, too.
        let is_later = state.frozen.as_ref().is_some_and(|frozen| frozen.metadata.applied < index);
        let frozen = if is_later { all.frozen } else { all.frozen.through(index) };
        Self { active: all.active.through(index), frozen }
    }

    pub(super) fn newest_first(self) -> impl Iterator<Item = &'a VolumeOverlay> {
        self.active.oldest_first().rev().chain(self.frozen.oldest_first().rev())
    }

    pub(super) fn chunk(self, chunk: ChunkIndex) -> Layers<'a> {
        let mut layers = Layers::default();
        let changed = self.newest_first().filter_map(|changes| changes.layer(chunk));
        changed.for_each(|layer| match &mut layers.newest {
            [free @ None, _] | [_, free @ None] => *free = Some(layer),
            _ => layers.older.push(layer),
        });
        layers
    }
}

impl<'a> Layers<'a> {
    fn newest_first(&self) -> impl Iterator<Item = Layer<'a>> {
        self.newest.iter().flatten().chain(&self.older).copied()
    }

    /// The content of `block` without its fragments, and whether it has fragments.
    pub(super) fn base(&self, block: usize) -> (BlockBase, bool) {
        let mut split = false;
        if self.is_empty() {
            return (BlockBase::Below, split);
        }
        for layer in self.newest_first() {
            split |= !layer.fragments(block).is_empty();
            match layer.base(block) {
                BlockBase::Below => {}
                known => return (known, split),
            }
        }
        (BlockBase::Below, split)
    }

    /// Whether the chunk has unflushed content that needs a slot.
    pub(super) fn has_content(&self) -> bool {
        for layer in self.newest_first() {
            match layer {
                Layer::Cleared(kind) => return kind == ZeroKind::Zero,
                Layer::Chunk(chunk) if chunk.has_content() => return true,
                Layer::Chunk(chunk) if chunk.is_hole() => return false,
                Layer::Chunk(_) => {}
            }
        }
        false
    }

    /// Whether no layer changes the chunk.
    pub(super) const fn is_empty(&self) -> bool {
        self.newest[0].is_none()
    }

    /// The source of `block`. Calls `stored` for the cached chunk metadata only if it is needed.
    pub(super) fn source(
        &self,
        block: usize,
        stored: &mut impl FnMut() -> Option<Option<ChunkMeta>>,
    ) -> BlockSource {
        let (base, split) = self.base(block);
        let under = match base {
            BlockBase::Below => {
                stored().map_or(BlockSource::Unresolved, |meta| BlockSource::in_base(meta, block))
            }
            BlockBase::Cleared(ZeroKind::Hole) => BlockSource::Hole,
            BlockBase::Cleared(ZeroKind::Zero) => BlockSource::Zero,
            BlockBase::Log(block) => BlockSource::Log(block),
        };
        if !split {
            return under;
        }
        let mut newest_first = Vec::new();
        for layer in self.newest_first() {
            newest_first.extend(layer.fragments(block).iter().rev());
            // A layer's base hides the fragments of older layers.
            if layer.base(block) != BlockBase::Below {
                break;
            }
        }
        newest_first.reverse();
        BlockSource::split(under, newest_first)
    }
}
