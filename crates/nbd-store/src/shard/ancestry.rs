//! Finds the content that a volume or snapshot inherits.
//!
//! ```text
//!   own unflushed changes ─▶ own stored chunk ─▶ the parent's unflushed changes ─▶ its stored …
//! ```
//!
//! A stored chunk is whole, so the search ends at the first one. After a flatten, the search still
//! reaches the former parent until a checkpoint has made the copies.

use std::collections::BTreeMap;
use std::ops::Range;

use nbd_model::limits::BLOCKS_PER_CHUNK;
use nbd_model::{ChunkIndex, LogIndex, VolumeId};

use super::Shard;
use super::layers::Overlays;
use super::plan::{BlockSource, ReadError};
use super::state::ShardState;
use crate::chunk::Target;
use crate::chunk::history::Version;
use crate::chunk::meta::ChunkMeta;
use crate::overlay::Overlay;

/// What a read needs from the ancestors of its target. Valid while the read holds its pin.
#[derive(Debug)]
pub(super) struct Ancestry {
    /// The parent comes first.
    ancestors: Vec<Target>,
    /// The blocks of chunks with unflushed changes, by chunk and position in `ancestors`.
    unflushed: BTreeMap<(ChunkIndex, usize), [BlockSource; BLOCKS_PER_CHUNK]>,
}

impl ShardState {
    /// The snapshots from which `target` inherits, its parent first.
    ///
    /// # Errors
    /// [`ReadError::UnknownVolume`] if one of them is released, which only a lost log makes last.
    pub(super) fn ancestors(&self, target: Target) -> Result<Vec<Target>, ReadError> {
        let (mut found, mut child) = (Vec::new(), target);
        while child.may_inherit {
            let recorded = match child.index {
                None => self.metadata.volumes.by_branch(child.branch).and_then(|it| it.parent),
                Some(_) => self.with_outgoing().find_map(|it| it.parent(Some(child.id))?.parent),
            };
            let parent = match recorded {
                Some(id) => {
                    let found = self.with_outgoing().find_map(|it| it.snapshots.readable(id));
                    Some(Target::snapshot(found.ok_or(ReadError::UnknownVolume)?))
                }
                None => self.overlays().find_map(|overlay| overlay.parent_of(child.branch)),
            };
            let Some(parent) = parent else { break };
            found.push(parent);
            child = parent;
        }
        Ok(found)
    }

    /// Whether unflushed changes may need this version of a former or present parent.
    pub(super) fn is_inherited(&self, branch: VolumeId, version: &Version) -> bool {
        self.overlays().any(|overlay| overlay.parents().covers(branch, version))
    }

    /// Whether unflushed changes may need a deleted snapshot of `branch`. A replica that has
    /// flushed them has dropped its versions.
    pub(crate) fn keeps_deleted_parent(&self, branch: VolumeId) -> bool {
        let mut kept =
            self.overlays().flat_map(|it| it.parents().through(branch, LogIndex(u64::MAX)));
        kept.any(|index| !self.metadata.snapshots.references().contains(branch, index))
    }

    /// The active overlay, and the frozen one if a checkpoint has begun.
    pub(super) fn overlays(&self) -> impl Iterator<Item = &Overlay> {
        std::iter::once(&self.active).chain(self.frozen.as_ref().map(|frozen| &frozen.overlay))
    }
}

impl Ancestry {
    /// Returns `None` if `target` has no parent.
    pub(super) fn of(
        state: &ShardState,
        target: Target,
        chunks: Range<u64>,
    ) -> Result<Option<Box<Self>>, ReadError> {
        let ancestors = state.ancestors(target)?;
        if ancestors.is_empty() {
            return Ok(None);
        }
        let mut unflushed = BTreeMap::new();
        for (depth, ancestor) in ancestors.iter().enumerate() {
            let overlays = Overlays::seen_by(state, *ancestor);
            for chunk in chunks.clone().map(ChunkIndex) {
                let layers = overlays.chunk(chunk);
                if !layers.is_empty() {
                    let sources = std::array::from_fn(|block| layers.source(block, &mut || None));
                    unflushed.insert((chunk, depth), sources);
                }
            }
        }
        Ok(Some(Box::new(Self { ancestors, unflushed })))
    }

    /// Completes `sources`, which are the blocks of one chunk from `first` on. Changes nothing if
    /// `stored` reports a cache miss.
    pub(super) fn resolve(
        &self,
        (target, chunk): (Target, ChunkIndex),
        first: usize,
        sources: &mut [BlockSource],
        stored: impl Fn(Target, ChunkIndex) -> Result<Option<Option<ChunkMeta>>, ReadError>,
    ) -> Result<(), ReadError> {
        if !sources.iter_mut().any(BlockSource::is_unresolved) {
            return Ok(());
        }
        let (mut depth, mut meta) = (0, None);
        for level in std::iter::once(&target).chain(&self.ancestors) {
            let Some(found) = stored(*level, chunk)? else { return Ok(()) };
            meta = found;
            if meta.is_some() {
                break;
            }
            depth += 1;
        }
        for (block, source) in (first..).zip(sources) {
            for (_, below) in self.unflushed.range((chunk, 0)..(chunk, depth)) {
                source.put_on(below[block].clone());
            }
            source.put_on(BlockSource::in_base(meta, block));
        }
        Ok(())
    }
}

/// The stored chunk of `target` itself, from the cache if possible; may block.
pub(super) fn stored_chunk(
    shard: &Shard,
    target: Target,
    chunk: ChunkIndex,
) -> Result<Option<ChunkMeta>, ReadError> {
    match shard.base.cached_in(target, chunk) {
        Some(meta) => Ok(meta),
        None => Ok(shard.base.load_in(shard.id, target, [chunk])?.pop().and_then(|(_, meta)| meta)),
    }
}
