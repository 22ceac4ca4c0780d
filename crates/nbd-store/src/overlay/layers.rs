//! The layers of one volume in one overlay. Each snapshot closes a layer, and opens the next.
//!
//! A layer holds only the newest state of a block. Closing it thus keeps the state at the snapshot
//! index, and copies nothing. Invariant: no referenced index lies between two changes of one layer.

use nbd_model::LogIndex;

use super::VolumeOverlay;

/// The changes of a volume up to a snapshot.
#[derive(Debug, Clone)]
struct ClosedLayer {
    /// The index of the snapshot.
    until: LogIndex,
    /// May be empty. The layer then only separates older and newer changes.
    changes: VolumeOverlay,
}

/// All changes of one volume.
#[derive(Debug, Clone, Default)]
pub(super) struct VolumeLayers {
    /// Oldest first.
    closed: Vec<ClosedLayer>,
    /// The changes after the last closed layer.
    pub(super) open: VolumeOverlay,
    /// The pass of a checkpoint that flushes the oldest layer.
    pub(super) first_pass: usize,
}

/// The layers of one volume that a reader sees.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LayerStack<'a> {
    closed: &'a [ClosedLayer],
    open: Option<&'a VolumeOverlay>,
}

impl VolumeLayers {
    pub(super) fn stack(&self) -> LayerStack<'_> {
        LayerStack { closed: &self.closed, open: Some(&self.open) }
    }

    /// Closes the open layer for the snapshot at `until`.
    pub(super) fn close(&mut self, until: LogIndex) {
        self.closed.push(ClosedLayer { until, changes: std::mem::take(&mut self.open) });
    }

    /// Upper bound of the slots that the layers need. A chunk may need one slot for each layer.
    pub(super) fn pending_chunks(&self) -> u64 {
        self.stack().oldest_first().map(VolumeOverlay::pending_chunks).sum()
    }

    /// Adds the layers of `newer`. Its first layer continues the open one.
    pub(super) fn merge(&mut self, newer: &Self) {
        for layer in &newer.closed {
            self.open.merge(&layer.changes);
            self.close(layer.until);
        }
        self.open.merge(&newer.open);
    }

    /// Joins each layer whose snapshot is not referenced with the next layer.
    pub(super) fn join(&mut self, is_referenced: impl Fn(LogIndex) -> bool) {
        let Self { closed, open, .. } = std::mem::take(self);
        for ClosedLayer { until, changes } in closed {
            self.append(changes);
            if is_referenced(until) {
                self.close(until);
            }
        }
        self.append(open);
    }

    fn append(&mut self, newer: VolumeOverlay) {
        if self.open.is_empty() {
            self.open = newer;
        } else {
            self.open.merge(&newer);
        }
    }
}

impl<'a> LayerStack<'a> {
    /// The layers that belong to the snapshot at `index`, which closed one of them or an older one.
    pub(crate) fn through(self, index: LogIndex) -> Self {
        let count = self.closed.partition_point(|layer| layer.until <= index);
        Self { closed: &self.closed[..count], open: None }
    }

    /// The layer that takes new changes.
    pub(crate) const fn open(self) -> Option<&'a VolumeOverlay> {
        self.open
    }

    /// The number of closed layers.
    pub(crate) const fn closed(self) -> usize {
        self.closed.len()
    }

    pub(crate) fn oldest_first(self) -> impl DoubleEndedIterator<Item = &'a VolumeOverlay> {
        self.closed.iter().map(|layer| &layer.changes).chain(self.open)
    }

    /// The layers that have changes, oldest first.
    pub(crate) fn changed(self) -> impl Iterator<Item = &'a VolumeOverlay> {
        self.oldest_first().filter(|layer| !layer.is_empty())
    }
}
