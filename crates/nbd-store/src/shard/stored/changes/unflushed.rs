//! Copies what a comparison needs from the overlays, so that it can read rows without the lock.

use std::ops::Range;

use nbd_model::ChunkIndex;
use nbd_planted::{Fault, is_planted};

use super::Origin;
use crate::chunk::Target;
use crate::overlay::{Layer, VolumeOverlay};
use crate::shard::layers::Overlays;
use crate::shard::state::ShardState;
use crate::shard::status::run_end;

/// The unflushed changes that two snapshots see at the start of a range.
pub(super) struct Unflushed {
    /// Without gaps.
    pub(super) runs: Vec<Run>,
    pub(super) lookups: u64,
}

/// Chunks that the overlays treat alike. A written chunk is a run of its own.
pub(super) struct Run {
    pub(super) end: ChunkIndex,
    /// One for each snapshot.
    pub(super) touches: [Option<Touch>; 2],
}

/// The newest layer that changes a chunk.
#[derive(Clone, Copy)]
pub(super) struct Touch {
    /// The position of the layer's branch in the snapshot's chain.
    pub(super) depth: usize,
    pub(super) origin: Origin,
}

impl Unflushed {
    /// Ends with the run that reaches `lookups_max`.
    pub(super) fn of(
        state: &ShardState,
        chains: &[Vec<Target>; 2],
        mut chunks: Range<ChunkIndex>,
        lookups_max: u64,
    ) -> Self {
        let sides = chains.each_ref().map(|chain| layers(state, chain));
        let (mut runs, mut lookups) = (Vec::new(), 0);
        while !chunks.is_empty() && lookups < lookups_max {
            let mut run = chunks.clone();
            let touches = sides.each_ref().map(|layers| newest_touch(layers, &mut run));
            runs.push(Run { end: run.end, touches });
            lookups += (sides[0].len() + sides[1].len()) as u64;
            chunks.start = run.end;
        }
        Self { runs, lookups }
    }
}

impl Run {
    /// Whether checkpoints have flushed all changes that the snapshots see here.
    pub(super) fn is_flushed(&self) -> bool {
        self.touches.iter().all(Option::is_none)
    }

    /// Whether the run can have data without having a row.
    pub(super) fn is_written(&self) -> bool {
        self.touches.iter().flatten().any(|touch| touch.origin != Origin::Zeroes)
    }
}

/// The layers that a snapshot sees, oldest first, each with the meaning of a write in it.
fn layers<'a>(state: &'a ShardState, chain: &[Target]) -> Vec<(&'a VolumeOverlay, Touch)> {
    let mut found = Vec::new();
    if is_planted(Fault::OverlayChangesMissed) {
        return found;
    }
    for (depth, target) in chain.iter().enumerate().rev() {
        // Each snapshot sees the oldest layers of a branch, so all agree on their numbers.
        let Overlays { active, frozen } = Overlays::seen_by(state, *target);
        for (number, layer) in frozen.changed().chain(active.changed()).enumerate() {
            let origin = Origin::Layer { branch: target.branch, number };
            found.push((layer, Touch { depth, origin }));
        }
    }
    found
}

/// Looks up the first chunk of `run`, and shortens `run` to the chunks with the same result.
fn newest_touch(layers: &[(&VolumeOverlay, Touch)], run: &mut Range<ChunkIndex>) -> Option<Touch> {
    layers.iter().rev().find_map(|&(layer, touch)| {
        run.end = run_end(layer, run.start, run.end).max(run.start.next());
        match layer.layer(run.start)? {
            Layer::Chunk(chunk) if !chunk.is_hole() => Some(touch),
            Layer::Chunk(_) | Layer::Cleared(_) => Some(Touch { origin: Origin::Zeroes, ..touch }),
        }
    })
}
