//! Finds the entries of one backlog in its files.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use nbd_model::LogIndex;

use super::batch::Batch;

/// The files of a backlog, oldest first. Their entries are consecutive, and none is empty.
#[derive(Debug, Default)]
pub(super) struct FileList {
    files: VecDeque<BacklogFile>,
    /// The bytes that the list has ever got.
    total: u64,
    /// The highest entry that [`Self::evict`] has removed.
    pub(super) evicted: LogIndex,
}

#[derive(Debug)]
pub(super) struct BacklogFile {
    pub(super) number: u64,
    pub(super) bytes: u64,
    /// The list's total before this file.
    start: u64,
    first: LogIndex,
    batches: Vec<Batch>,
}

impl FileList {
    pub(super) fn span(&self) -> Option<RangeInclusive<LogIndex>> {
        Some(self.files.front()?.first..=self.files.back()?.last())
    }

    pub(super) fn bytes(&self) -> u64 {
        self.files.front().map_or(0, |oldest| self.total - oldest.start)
    }

    pub(super) fn bytes_above(&self, index: LogIndex) -> u64 {
        self.find(index.next()).map_or(0, |(file, offset, _)| self.total - file.start - offset)
    }

    /// The file's number, the offset and the batch that have the entry.
    pub(super) fn locate(&self, index: LogIndex) -> Option<(u64, u64, Batch)> {
        let (file, offset, batch) = self.find(index)?;
        (file.first <= index).then_some((file.number, offset, batch))
    }

    /// The first batch that does not end before `index`.
    fn find(&self, index: LogIndex) -> Option<(&BacklogFile, u64, Batch)> {
        let file = self.files.get(self.files.partition_point(|file| file.last() < index))?;
        let nth = file.batches.partition_point(|batch| batch.last < index);
        let offset = file.batches[..nth].iter().map(Batch::stored_bytes).sum();
        Some((file, offset, *file.batches.get(nth)?))
    }

    /// The number and the size of the newest file, if it is smaller than `file_bytes`.
    pub(super) fn end_below(&self, file_bytes: u64) -> Option<(u64, u64)> {
        self.files.back().filter(|it| it.bytes < file_bytes).map(|it| (it.number, it.bytes))
    }

    /// Records written batches that begin with the entry `first`. Returns `false` if their file was
    /// released during the write.
    pub(super) fn extend(
        &mut self,
        (number, offset): (u64, u64),
        first: LogIndex,
        batches: Vec<Batch>,
    ) -> bool {
        let bytes: u64 = batches.iter().map(Batch::stored_bytes).sum();
        if offset == 0 {
            self.files.push_back(BacklogFile { number, bytes, start: self.total, first, batches });
        } else if let Some(file) = self.files.back_mut().filter(|file| file.number == number) {
            file.bytes += bytes;
            file.batches.extend(batches);
        } else {
            return false;
        }
        self.total += bytes;
        true
    }

    /// Removes the oldest file, although a member may need it.
    pub(super) fn evict(&mut self) -> Option<BacklogFile> {
        let file = self.files.pop_front()?;
        self.evicted = self.evicted.max(file.last());
        Some(file)
    }

    /// Removes the oldest file, unless it has an entry above `index`.
    pub(super) fn pop_through(&mut self, index: LogIndex) -> Option<BacklogFile> {
        self.files.pop_front_if(|file| file.last() <= index)
    }
}

impl BacklogFile {
    fn last(&self) -> LogIndex {
        self.batches.last().map_or(self.first, |batch| batch.last)
    }
}
