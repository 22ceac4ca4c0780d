//! The parents that unflushed changes need.
//!
//! A checkpoint completes a changed chunk from the branch's parent. The log may have deleted that
//! parent since. The overlay therefore remembers each dependency that ends, and the checkpoint
//! keeps the parent until its last transaction.

use std::collections::BTreeMap;
use std::ops::Range;

use nbd_model::{ChunkIndex, LogIndex, VolumeId};
use nbd_planted::{Fault, is_planted};

use super::Overlay;
use crate::chunk::Target;
use crate::chunk::history::References;

/// A step of a flatten. The checkpoint copies the chunks that the branch still inherits there.
#[derive(Debug, Clone)]
pub(crate) struct CopiedRange {
    pub(crate) chunks: Range<ChunkIndex>,
    /// The entry of the step. The copies get it as their last index.
    pub(crate) index: LogIndex,
    /// The slots that the leader has reserved for the step.
    pub(crate) slots: u64,
}

/// The origin of the branches in one overlay.
#[derive(Debug, Clone, Default)]
pub(super) struct Parents {
    /// Branches that began with a parent. `None` if no unflushed change needs it.
    of_branch: BTreeMap<VolumeId, Option<Target>>,
    /// The indexes of the parents in `of_branch`.
    indexes: References,
    /// For a frozen overlay: the ancestors of each changed branch in `of_branch`, its parent first.
    ancestors: BTreeMap<VolumeId, Vec<Target>>,
}

impl Parents {
    fn note(&mut self, branch: VolumeId, parent: Option<Target>) {
        let known = self.of_branch.entry(branch).or_default();
        if let Some(Target { branch, index: Some(index), .. }) = parent {
            *known = parent;
            self.indexes.insert(branch, index);
        }
    }

    fn get(&self, branch: VolumeId) -> Option<Target> {
        self.of_branch.get(&branch).copied().flatten()
    }

    pub(super) fn merge(&mut self, newer: &Self) {
        newer.of_branch.iter().for_each(|(branch, parent)| self.note(*branch, *parent));
    }
}

impl Overlay {
    /// Records that `branch` began with a parent, and that its changes may need `parent`.
    pub(crate) fn note_parent(&mut self, branch: VolumeId, parent: Option<Target>) {
        self.parents.note(branch, parent);
    }

    /// The parent of `branch`, if this overlay keeps it.
    pub(crate) fn parent_of(&self, branch: VolumeId) -> Option<Target> {
        self.parents.get(branch)
    }

    /// The indexes of the parents that this overlay keeps.
    pub(crate) const fn parents(&self) -> &References {
        &self.parents.indexes
    }

    /// The ancestors of a changed branch in a frozen overlay. `None` if it never had a parent.
    pub(crate) fn ancestors(&self, branch: VolumeId) -> Option<&[Target]> {
        self.parents.ancestors.get(&branch).map(Vec::as_slice)
    }

    /// Marks a range of `branch` for a flatten.
    pub(crate) fn copy_inherited(
        &mut self,
        branch: VolumeId,
        index: LogIndex,
        chunks: Range<ChunkIndex>,
        slots: u64,
    ) {
        self.change(branch, |layer| layer.add_copy(CopiedRange { chunks, index, slots }));
    }

    /// Prepares a frozen overlay for its checkpoint. Adds the deleted parents that its changes need
    /// to `references`, and returns them.
    ///
    /// `live` returns `Some(parent)` for the branch of a volume that began with a parent.
    /// `recorded` returns the parent of a snapshot that still exists.
    pub(crate) fn prepare_flush(
        &mut self,
        references: &mut References,
        live: impl Fn(VolumeId) -> Option<Option<Target>>,
        recorded: impl Fn(Target) -> Option<Target>,
    ) -> Vec<Target> {
        let (mut known, mut deleted) = (std::mem::take(&mut self.parents), Vec::new());
        // Children come first, because they decide which layers of their parents stay apart.
        for (&branch, layers) in self.volumes.iter_mut().rev() {
            if layers.stack().closed() > 0 {
                // A trim in the newer layer can then free its slots before the older needs any.
                self.pending_chunks -= layers.pending_chunks();
                layers.join(|index| references.contains(branch, index));
                self.pending_chunks += layers.pending_chunks();
            }
            if let Some(parent) = live(branch) {
                known.note(branch, parent);
            }
            if !known.of_branch.contains_key(&branch) {
                continue;
            }
            let needs_parent = layers.stack().changed().any(|layer| !layer.is_retired());
            let next = |child: &Target| recorded(*child).or_else(|| known.get(child.branch));
            let parent = known.get(branch).filter(|_| needs_parent);
            let ancestors: Vec<_> = std::iter::successors(parent, next).collect();
            self.parents.note(branch, None);
            let mut child = branch;
            for parent in &ancestors {
                self.parents.note(child, Some(*parent));
                child = parent.branch;
                let index = parent.index.expect("a parent is a snapshot");
                if !references.contains(child, index) && !is_planted(Fault::ParentFreed) {
                    references.insert(child, index);
                    deleted.push(*parent);
                }
            }
            self.parents.ancestors.insert(branch, ancestors);
        }
        self.order_passes();
        deleted
    }

    /// Delays each branch until the passes that store the content of its ancestors have ended.
    fn order_passes(&mut self) {
        for (branch, ancestors) in &self.parents.ancestors {
            let end_of = |ancestor: &Target| {
                let layers = self.volumes.get(&ancestor.branch)?;
                let needed = layers.stack().through(ancestor.index?).changed().count();
                (needed > 0).then_some(layers.first_pass + needed)
            };
            let first_pass = ancestors.iter().filter_map(end_of).max().unwrap_or(0);
            self.volumes.entry(*branch).and_modify(|layers| layers.first_pass = first_pass);
        }
    }
}
