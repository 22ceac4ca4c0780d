//! A store in memory. It panics if a path ever gets a second content.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use jiff::Timestamp;
use nbd_client::content::checksum;
use nbd_model::limits::to_usize;
use parking_lot::Mutex;

use super::Gate;
use crate::store::{Object, Store, StoreError, StoreErrorKind};

#[derive(Debug)]
pub(crate) struct MemoryStore {
    state: Arc<Mutex<State>>,
    gate: Arc<Gate>,
    full: AtomicBool,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Counts {
    pub(crate) requests: u64,
    /// Puts and deletions.
    pub(crate) writes: u64,
    pub(crate) sent: u64,
    pub(crate) received: u64,
    /// The entries of the longest listing.
    pub(crate) listed_max: usize,
}

#[derive(Debug, Clone, Default)]
struct State {
    objects: BTreeMap<String, (Bytes, Timestamp)>,
    /// Also of deleted objects.
    checksums: BTreeMap<String, u64>,
    /// Starts in 1970, far from the clock of any client.
    now: Timestamp,
    counts: Counts,
    /// The offset of an unreadable byte, by path.
    bad_sectors: BTreeMap<String, u64>,
}

impl MemoryStore {
    pub(super) fn new(gate: Arc<Gate>) -> Self {
        Self { state: Arc::default(), gate, full: false.into() }
    }

    pub(super) fn behind(&self, gate: Arc<Gate>) -> Self {
        Self { state: self.state.clone(), gate, full: false.into() }
    }

    pub(super) fn fork(&self) -> Self {
        Self {
            state: Arc::new(Mutex::new(self.state.lock().clone())),
            gate: self.gate.clone(),
            full: false.into(),
        }
    }

    pub(crate) fn pass_minutes(&self, minutes: u64) {
        self.state.lock().now += Duration::from_mins(minutes);
    }

    pub(crate) fn take_counts(&self) -> Counts {
        std::mem::take(&mut self.state.lock().counts)
    }

    pub(crate) fn paths(&self, containing: &str) -> Vec<String> {
        self.state.lock().objects.keys().filter(|it| it.contains(containing)).cloned().collect()
    }

    pub(crate) fn content(&self, path: &str) -> Bytes {
        self.state.lock().objects[path].0.clone()
    }

    pub(crate) fn replace(&self, path: &str, content: Bytes) {
        self.state.lock().objects.entry(path.to_owned()).or_default().0 = content;
    }

    pub(crate) fn flip(&self, path: &str, offset: usize) {
        let mut content = self.content(path).to_vec();
        content[offset] ^= 1;
        self.replace(path, content.into());
    }

    pub(crate) fn break_sector(&self, path: &str, offset: u64) {
        self.state.lock().bad_sectors.insert(path.to_owned(), offset);
    }

    /// Refuses each put of this process.
    pub(crate) fn fill_up(&self) {
        self.full.store(true, Ordering::Relaxed);
    }

    pub(crate) fn remove(&self, path: &str) {
        let mut state = self.state.lock();
        state.objects.remove(path).unwrap();
        state.checksums.remove(path);
    }

    async fn request<T>(&self, answer: impl FnOnce(&mut State) -> T) -> Result<T, StoreError> {
        let request = || {
            let mut state = self.state.lock();
            state.counts.requests += 1;
            state.now += Duration::from_millis(1);
            answer(&mut state)
        };
        self.gate.pass(request).await
    }
}

impl State {
    fn below(&self, prefix: &str) -> impl Iterator<Item = (&str, Object)> {
        let prefix: String = prefix.split_terminator('/').flat_map(|part| [part, "/"]).collect();
        self.objects.range(prefix.clone()..).map_while(move |(path, (content, modified))| {
            let (size, modified) = (content.len() as u64, *modified);
            Some((path.strip_prefix(&prefix)?, Object { path: path.clone(), size, modified }))
        })
    }
}

#[async_trait]
impl Store for MemoryStore {
    async fn put(&self, path: &str, content: Bytes) -> Result<(), StoreError> {
        if self.full.load(Ordering::Relaxed) {
            return Err(StoreError::new(StoreErrorKind::Full, path));
        }
        self.request(|state| {
            let sum = checksum(&content);
            let first = *state.checksums.entry(path.to_owned()).or_insert(sum);
            assert_eq!(first, sum, "{path} gets a second content, which repeats nonces");
            state.counts.writes += 1;
            state.counts.sent += content.len() as u64;
            // The copy frees the spare capacity of a pack's buffer.
            state.objects.insert(path.to_owned(), (Bytes::copy_from_slice(&content), state.now));
        })
        .await
    }

    async fn get_range(&self, path: &str, range: Range<u64>) -> Result<Bytes, StoreError> {
        if self.state.lock().bad_sectors.get(path).is_some_and(|offset| range.contains(offset)) {
            return Err(StoreError::new(StoreErrorKind::Unreadable, path));
        }
        let part = self.request(|state| {
            let (content, _) = state.objects.get(path)?;
            let within = |offset| to_usize(offset).min(content.len());
            let part = content.slice(within(range.start)..within(range.end));
            state.counts.received += part.len() as u64;
            Some(part)
        });
        part.await?.ok_or_else(|| StoreError::new(StoreErrorKind::NotFound, path))
    }

    async fn list(&self, prefix: &str) -> Result<Vec<Object>, StoreError> {
        self.request(|state| {
            let mut objects: Vec<_> = state.below(prefix).map(|(_, object)| object).collect();
            state.counts.listed_max = state.counts.listed_max.max(objects.len());
            // A store promises no order.
            objects.reverse();
            objects
        })
        .await
    }

    async fn list_directories(&self, prefix: &str) -> Result<Vec<String>, StoreError> {
        self.request(|state| {
            let names = state.below(prefix).filter_map(|(rest, _)| Some(rest.split_once('/')?.0));
            names.collect::<BTreeSet<_>>().into_iter().map(str::to_owned).collect()
        })
        .await
    }

    async fn delete(&self, path: &str) -> Result<(), StoreError> {
        self.request(|state| {
            state.counts.writes += 1;
            state.objects.remove(path);
        })
        .await
    }
}
