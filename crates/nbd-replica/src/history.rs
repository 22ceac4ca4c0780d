//! What a node remembers for operators: events, and samples of its traffic and space.
//!
//! - [`records`]: the bounded memory; [`mod@file`]: keeps it over a restart.
//! - [`sampler`] and [`replica_events`]: observe the replicas, and never delay a request.
//! - [`neighbours`]: copies the records to two other nodes, and notices when those stop answering.
//! - [`service`]: the gRPC service.
//!
//! **Invariant:** nothing else depends on the history. Its failures only leave gaps.

pub(crate) mod file;
pub(crate) mod neighbours;
mod records;
pub(crate) mod replica_events;
pub(crate) mod sampler;
pub(crate) mod service;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use nbd_model::{EventKind, NodeName, ShardId};
use nbd_rpc::v1;
use nbd_rpc::v1::history_record::Content;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use self::records::Records;

/// The most records that wait for the file, or for a neighbour.
const WAITING_MAX: usize = 4096;

/// A neighbour gets no older sample. It recognizes a repeated one only within the last hour.
const COPY_AGE_MAX: Duration = Duration::from_secs(600);

const REPAIR_EVENT_PAUSE: Duration = Duration::from_secs(600);

/// Records events and samples. Clones share state. The default records nothing.
#[derive(Debug, Clone, Default)]
pub(crate) struct History(Option<Arc<Shared>>);

#[derive(Debug)]
struct Shared {
    node: NodeName,
    /// A leaf lock, never held across I/O. No client request takes it.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    records: Records,
    /// What the file lacks. `None` if it must be written again as a whole.
    unsaved: Option<Vec<Content>>,
    /// The latest records that this node has made, and the number of all.
    own: VecDeque<Content>,
    own_count: u64,
    /// Each event gets a later time than this, so that the events of a node keep their order.
    last_event_us: u64,
    last_repair: Option<Instant>,
}

/// The time of events, in microseconds since 1970.
pub(crate) fn now_us() -> u64 {
    u64::try_from(UNIX_EPOCH.elapsed().unwrap_or_default().as_micros()).unwrap_or(u64::MAX)
}

impl History {
    pub(crate) fn new(node: NodeName) -> Self {
        Self(Some(Arc::new(Shared { node, state: Mutex::default() })))
    }

    pub(crate) const fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// Records an event. It happens now, unless it has a time.
    pub(crate) fn record(&self, mut event: v1::Event) {
        let Some(Shared { node, state }) = self.0.as_deref() else { return };
        let mut state = state.lock();
        if event.time_us == 0 {
            let now = now_us();
            // After a step of the clock, only the clock counts.
            let is_same_moment = (now..now + 1000).contains(&state.last_event_us);
            state.last_event_us = if is_same_moment { state.last_event_us + 1 } else { now };
            event.time_us = state.last_event_us;
        }
        if event.id == 0 {
            event.id = xxh3_64(format!("{node} {}", event.message).as_bytes());
        }
        state.add_own(Content::Event(event));
    }

    /// Records that a damaged chunk was restored. A failing disk must not displace other events.
    pub(crate) fn record_repair(&self, shard: ShardId) {
        let Some(Shared { node, state }) = self.0.as_deref() else { return };
        let (now, last) = (Instant::now(), state.lock().last_repair);
        if last.is_none_or(|last| now >= last + REPAIR_EVENT_PAUSE) {
            state.lock().last_repair = Some(now);
            let message =
                format!("{node} has restored damaged data of shard {shard}: check its disk");
            let event = v1::Event::of(EventKind::DataRepaired, message).warning();
            self.record(event.of_node(node.as_str()).of_shard(shard));
        }
    }

    fn with_state<T: Default>(&self, action: impl FnOnce(&mut State) -> T) -> T {
        self.0.as_ref().map(|shared| action(&mut shared.state.lock())).unwrap_or_default()
    }
}

impl State {
    /// Stores a record, unless it is known or invalid.
    fn add(&mut self, content: Content) -> Option<Content> {
        let content = self.records.add(content)?;
        self.unsaved.take_if(|unsaved| unsaved.len() >= WAITING_MAX);
        self.unsaved.iter_mut().for_each(|unsaved| unsaved.push(content.clone()));
        Some(content)
    }

    fn add_own(&mut self, content: Content) {
        let Some(content) = self.add(content) else { return };
        if self.own.len() == WAITING_MAX {
            self.own.pop_front();
        }
        self.own.push_back(content);
        self.own_count += 1;
    }

    /// At most `limit` own records that follow the first `count`, and the count after them.
    fn own_after(&self, count: u64, limit: usize) -> (Vec<v1::HistoryRecord>, u64) {
        let first = self.own_count - self.own.len() as u64;
        let skipped = usize::try_from(count.saturating_sub(first)).unwrap_or(usize::MAX);
        let next = Vec::from_iter(self.own.iter().skip(skipped).take(limit));
        let oldest = (now_us() / 1_000_000).saturating_sub(COPY_AGE_MAX.as_secs());
        let is_old = |it: &&Content| matches!(it, Content::Measured(it) if it.start_s < oldest);
        let count = count.max(first) + next.len() as u64;
        let fresh = next.into_iter().filter(|content| !is_old(content)).cloned();
        (fresh.map(|content| v1::HistoryRecord { content: Some(content) }).collect(), count)
    }
}
