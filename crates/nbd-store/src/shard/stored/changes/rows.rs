//! Walks through the stored histories of several branches side by side, and reads each row once.

use std::collections::{BTreeMap, BTreeSet};

use nbd_model::{ChunkIndex, VolumeId};

use crate::chunk::Target;
use crate::chunk::database::MetadataError;
use crate::chunk::database::snapshots::HistoryReader;
use crate::chunk::history::{self, Version};
use crate::chunk::meta::ChunkMeta;

const END: ChunkIndex = ChunkIndex(u64::MAX);

/// A position in the histories of some branches.
pub(super) struct Rows<'a>(BTreeMap<VolumeId, Branch<'a>>);

struct Branch<'a> {
    current: Cursor<'a, ChunkMeta>,
    preserved: Cursor<'a, Version>,
}

type Row<T> = Result<(ChunkIndex, T), MetadataError>;

/// The rows of one branch in one table.
struct Cursor<'a, T> {
    /// The rows of the chunk at the position.
    loaded: Vec<T>,
    next: Option<(ChunkIndex, T)>,
    rest: Box<dyn Iterator<Item = Row<T>> + 'a>,
}

impl<'a> Rows<'a> {
    /// Starts before the chunk `from`, in the branches of `targets`.
    pub(super) fn open<'t>(
        reader: &'a HistoryReader,
        targets: impl Iterator<Item = &'t Target>,
        from: ChunkIndex,
    ) -> Result<Self, MetadataError> {
        let mut branches = BTreeMap::new();
        for branch in BTreeSet::from_iter(targets.map(|target| target.branch)) {
            let current = Cursor::new(reader.current.range(branch, &(from..END))?)?;
            let versions = reader.versions((branch, from), (branch, END))?;
            let preserved = Cursor::new(versions.map(|row| row.map(|(key, it)| (key.1, it))))?;
            branches.insert(branch, Branch { current, preserved });
        }
        Ok(Self(branches))
    }

    /// The next chunk that has a row in any branch, if it comes before `end`.
    pub(super) fn next_before(&self, end: ChunkIndex) -> Option<ChunkIndex> {
        let next = self.0.values().map(|it| it.current.peek().min(it.preserved.peek()));
        next.min().filter(|chunk| *chunk < end)
    }

    /// Moves to `chunk`, and returns the number of its rows. The move must not skip a row.
    pub(super) fn load(&mut self, chunk: ChunkIndex) -> Result<u64, MetadataError> {
        self.0.values_mut().map(|it| Ok(it.current.load(chunk)? + it.preserved.load(chunk)?)).sum()
    }

    /// The version of the loaded chunk that `snapshot` has in its own branch.
    pub(super) fn seen_by(&self, snapshot: &Target) -> Option<ChunkMeta> {
        let (Branch { current, preserved }, index) = (&self.0[&snapshot.branch], snapshot.index?);
        let next = preserved.loaded.iter().find(|version| version.until >= index);
        history::state_at(index, next.copied(), current.loaded.first().copied())
    }
}

impl<'a, T> Cursor<'a, T> {
    fn new(mut rows: impl Iterator<Item = Row<T>> + 'a) -> Result<Self, MetadataError> {
        Ok(Self { loaded: Vec::new(), next: rows.next().transpose()?, rest: Box::new(rows) })
    }

    fn peek(&self) -> ChunkIndex {
        self.next.as_ref().map_or(END, |(chunk, _)| *chunk)
    }

    fn load(&mut self, chunk: ChunkIndex) -> Result<u64, MetadataError> {
        self.loaded.clear();
        while let Some((_, row)) = self.next.take_if(|(at, _)| *at == chunk) {
            self.loaded.push(row);
            self.next = self.rest.next().transpose()?;
        }
        Ok(self.loaded.len() as u64)
    }
}
