//! A sparse volume in memory. It reports the fewest changes that a cluster may report.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use jiff::Timestamp;
use nbd_client::content::is_zero;
use nbd_model::limits::to_usize;
use parking_lot::Mutex;

use super::{CHUNK, Gate};
use crate::{ChangedRange, Changes, Snapshot, Source, SourceError};

/// The chunks that one page of changes examines. Small volumes thus have several pages.
const PAGE_BUDGET: usize = 7;

pub(crate) struct MemoryVolume {
    state: Arc<Mutex<State>>,
    gate: Arc<Gate>,
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Image {
    size: u64,
    /// Whole chunks, none of them all zeroes.
    chunks: BTreeMap<u64, Arc<Vec<u8>>>,
}

#[derive(Clone)]
pub(crate) struct State {
    pub(crate) snapshots: Vec<Snapshot>,
    /// The time of the next snapshot. Each one adds an hour.
    pub(crate) clock: Timestamp,
    pub(crate) cluster: &'static str,
    live: Image,
    /// By the snapshot's name, also for deleted snapshots.
    images: BTreeMap<String, Image>,
}

impl Image {
    pub(super) fn new(size: u64) -> Self {
        Self { size, chunks: BTreeMap::new() }
    }

    pub(super) fn write(&mut self, mut offset: u64, mut data: &[u8]) {
        while !data.is_empty() {
            let (number, start) = (offset / CHUNK, to_usize(offset % CHUNK));
            let mut chunk = self.read(number * CHUNK, to_usize(CHUNK));
            let (part, rest) = data.split_at(data.len().min(chunk.len() - start));
            chunk[start..start + part.len()].copy_from_slice(part);
            match is_zero(&chunk) {
                true => self.chunks.remove(&number),
                false => self.chunks.insert(number, Arc::new(chunk)),
            };
            (offset, data) = (offset + part.len() as u64, rest);
        }
    }

    pub(crate) fn read(&self, offset: u64, len: usize) -> Vec<u8> {
        let (mut data, end) = (vec![0; len], offset + len as u64);
        for (number, chunk) in self.chunks.range(offset / CHUNK..end.div_ceil(CHUNK)) {
            let (from, to) = (offset.max(number * CHUNK), end.min((number + 1) * CHUNK));
            let within = |start| to_usize(from - start)..to_usize(to - start);
            data[within(offset)].copy_from_slice(&chunk[within(number * CHUNK)]);
        }
        data
    }

    fn changes(&self, since: &Self, from: u64) -> Changes {
        assert!(from < self.size && from.is_multiple_of(CHUNK));
        let numbers = from / CHUNK..self.size.div_ceil(CHUNK);
        let stored = [self, since].map(|it| it.chunks.range(numbers.clone()).take(PAGE_BUDGET + 1));
        let stored: BTreeSet<_> = stored.into_iter().flatten().map(|(number, _)| *number).collect();
        let changed = |number: &u64| {
            let (offset, length) = (number * CHUNK, CHUNK.min(self.size - number * CHUNK));
            let [new, old] =
                [self, since].map(|it| Some(&it.chunks.get(number)?[..to_usize(length)]));
            // A client may have written the zeroes, which a cluster reports as data.
            let zero = new.is_none() && number.is_multiple_of(2);
            (new != old).then_some(ChangedRange { offset, length, zero })
        };
        let ranges = stored.iter().take(PAGE_BUDGET).filter_map(changed).collect();
        Changes { ranges, next: stored.iter().nth(PAGE_BUDGET).map(|number| number * CHUNK) }
    }
}

impl MemoryVolume {
    pub(super) fn new(size: u64, gate: Arc<Gate>) -> Self {
        let (clock, live) = ("2026-12-18T00:00:00Z".parse().unwrap(), Image::new(size));
        let state =
            State { snapshots: Vec::new(), clock, cluster: "a", live, images: BTreeMap::new() };
        Self { state: Arc::new(Mutex::new(state)), gate }
    }

    pub(super) fn behind(&self, gate: Arc<Gate>) -> Self {
        Self { state: self.state.clone(), gate }
    }

    pub(super) fn fork(&self) -> Self {
        Self { state: Arc::new(Mutex::new(self.state.lock().clone())), gate: self.gate.clone() }
    }

    pub(crate) fn edit<T>(&self, edit: impl FnOnce(&mut State) -> T) -> T {
        edit(&mut self.state.lock())
    }

    pub(crate) fn snapshot_list(&self) -> Vec<Snapshot> {
        self.state.lock().snapshots.clone()
    }

    /// Ignores the bytes past the end.
    pub(crate) fn write(&self, offset: u64, data: &[u8]) {
        let live = &mut self.state.lock().live;
        live.write(offset, &data[..data.len().min(to_usize(live.size.saturating_sub(offset)))]);
    }

    pub(crate) fn resize(&self, size: u64) {
        let live = &mut self.state.lock().live;
        live.write(size, &vec![0; to_usize(CHUNK)]);
        live.chunks.retain(|number, _| number * CHUNK < size);
        live.size = size;
    }

    pub(crate) fn image(&self, snapshot: &Snapshot) -> Image {
        self.state.lock().images[&snapshot.name].clone()
    }

    async fn request<T>(
        &self,
        answer: impl FnOnce(&mut State) -> Option<T>,
    ) -> Result<T, SourceError> {
        Ok(self.gate.pass(|| self.edit(answer)).await?.ok_or("no such snapshot")?)
    }
}

impl State {
    fn image(&self, snapshot: &Snapshot) -> Option<&Image> {
        self.images.get(&snapshot.name).filter(|_| self.snapshots.contains(snapshot))
    }
}

#[async_trait]
impl Source for MemoryVolume {
    async fn snapshots(&self) -> Result<Vec<Snapshot>, SourceError> {
        let mut snapshots = self.request(|state| Some(state.snapshots.clone())).await?;
        snapshots.retain(|it| it.name.starts_with("backup-"));
        Ok(snapshots)
    }

    async fn other_snapshots(&self) -> Result<Vec<Snapshot>, SourceError> {
        Ok(self.snapshot_list().into_iter().filter(|it| !it.name.starts_with("backup-")).collect())
    }

    async fn take_snapshot(&self, name: &str) -> Result<Snapshot, SourceError> {
        self.request(|state| {
            let snapshot = Snapshot {
                cluster: state.cluster.to_owned(),
                id: format!("{:016x}", state.images.len()),
                name: name.to_owned(),
                size: state.live.size,
                created: state.clock,
            };
            state.clock += Duration::from_hours(1);
            state.images.insert(name.to_owned(), state.live.clone());
            state.snapshots.push(snapshot.clone());
            Some(snapshot)
        })
        .await
    }

    async fn delete_snapshot(&self, snapshot: &Snapshot) -> Result<(), SourceError> {
        self.request(|state| state.snapshots.extract_if(.., |it| it == snapshot).next()).await?;
        Ok(())
    }

    async fn changes(
        &self,
        snapshot: &Snapshot,
        since: Option<&Snapshot>,
        from: u64,
    ) -> Result<Changes, SourceError> {
        self.request(|state| match since {
            Some(since) => Some(state.image(snapshot)?.changes(state.image(since)?, from)),
            None => Some(state.image(snapshot)?.changes(&Image::new(0), from)),
        })
        .await
    }

    async fn read(
        &self,
        snapshot: &Snapshot,
        offset: u64,
        len: usize,
    ) -> Result<Vec<u8>, SourceError> {
        assert!(len <= 1 << 20 && offset + len as u64 <= snapshot.size);
        self.request(|state| Some(state.image(snapshot)?.read(offset, len))).await
    }
}
