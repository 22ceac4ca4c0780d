//! The content of a volume or snapshot at each log index.
//!
//! A timeline knows nothing of chunks, versions or parents. A snapshot, a clone and a rollback each
//! begin with a full copy of their source.

use nbd_model::limits::to_usize;
use nbd_model::{LogIndex, VolumeId};

use crate::history::Value;

#[derive(Debug)]
pub(super) enum Change {
    /// Replaces all sectors, and sets the size.
    Replace(Vec<Value>),
    Write {
        first: u64,
        values: Vec<Value>,
    },
    /// Sets the number of sectors. New sectors are zero.
    Resize(u64),
    Delete,
}

#[derive(Debug)]
pub(super) struct Timeline {
    /// The volume whose id is in the sectors. Snapshots and clones keep that of their source.
    pub(super) origin: VolumeId,
    changes: Vec<(LogIndex, Change)>,
}

impl Timeline {
    pub(super) fn new(origin: VolumeId, index: LogIndex, values: Vec<Value>) -> Self {
        Self { origin, changes: vec![(index, Change::Replace(values))] }
    }

    /// The entry that created the volume or snapshot.
    pub(super) fn created(&self) -> LogIndex {
        self.changes[0].0
    }

    pub(super) fn push(&mut self, index: LogIndex, change: Change) {
        self.changes.push((index, change));
    }

    /// The sectors after the entry at `index`. `None` before the creation and after the deletion.
    pub(super) fn at(&self, index: LogIndex) -> Option<Vec<Value>> {
        let changes = &self.changes[..self.changes.partition_point(|(at, _)| *at <= index)];
        if matches!(changes.last(), None | Some((_, Change::Delete))) {
            return None;
        }
        let mut sectors = Vec::new();
        for (_, change) in changes {
            match change {
                Change::Replace(values) => sectors.clone_from(values),
                Change::Write { first, values } => {
                    sectors[to_usize(*first)..][..values.len()].copy_from_slice(values);
                }
                Change::Resize(len) => sectors.resize(to_usize(*len), Value::ZERO),
                Change::Delete => unreachable!("no change follows a deletion"),
            }
        }
        Some(sectors)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_index_has_its_own_content() {
        let mut timeline = Timeline::new(VolumeId(1), LogIndex(2), vec![Value(7); 2]);
        timeline.push(LogIndex(3), Change::Write { first: 0, values: vec![Value(8)] });
        timeline.push(LogIndex(5), Change::Resize(1));
        timeline.push(LogIndex(5), Change::Resize(2));
        timeline.push(LogIndex(6), Change::Delete);
        let at = |index| timeline.at(LogIndex(index)).map(|found| [found[0].0, found[1].0]);
        let expected = [None, Some([7, 7]), Some([8, 7]), Some([8, 7]), Some([8, 0]), None];
        assert_eq!([1, 2, 3, 4, 5, 6].map(at), expected);
    }
}
