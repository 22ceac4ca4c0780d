//! Counts the hole rows that a trim adds to a branch that began with a parent.
//!
//! These rows have no slot, but one trim can add millions of them to the metadata database.
//! [`crate::limits::HOLE_ROWS_PER_SLOT`] of them therefore count as one slot.

use nbd_model::VolumeId;

use super::layers::Overlays;
use super::state::ShardState;
use crate::chunk::{Base, Target};
use crate::overlay::VolumeOverlay;

impl ShardState {
    /// Makes the trimmed ranges of `branch` claim space until their checkpoint.
    pub(super) fn claim_hole_rows(&mut self, base: &Base, branch: VolumeId) {
        if let Some(volume) = self.metadata.volumes.by_branch(branch) {
            let rows = self.hole_rows_max(base, Target::volume(volume));
            self.active.expect_hole_rows(branch, rows);
        }
    }

    /// Upper bound of the chunks with content in `target`. Without it, the trim of a huge and
    /// almost empty clone would claim the whole disk.
    pub(super) fn hole_rows_max(&self, base: &Base, target: Target) -> u64 {
        let chunks = |Target { branch, .. }| {
            let layers = Overlays::of(self, branch).newest_first();
            let unflushed: u64 = layers.map(VolumeOverlay::filled_chunks).sum();
            unflushed + base.counts().of(branch) + base.preserved_counts().of(branch)
        };
        self.ancestors(target).unwrap_or_default().into_iter().chain([target]).map(chunks).sum()
    }
}
