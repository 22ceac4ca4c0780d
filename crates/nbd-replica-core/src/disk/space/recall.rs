//! Decides when the log must give back the slots of its direct writes.
//!
//! A busy log gives slots back as it frees segments. An idle log would keep them for ever, with the
//! space of deleted data. A recall ends this, but costs followers the retained entries.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use nbd_model::ShardId;
use nbd_store::Checkpointer;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// How long the log keeps its slots after the last large write. A recall takes a checkpoint, so
/// short pauses must not cause one.
const IDLE_FOR: Duration = Duration::from_secs(10);

/// How long a recall may delay the refusal of writes. A recall takes about a second.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// The least time between two relocations for a recall. Each can copy many MiB of entries.
const RELOCATION_INTERVAL: Duration = Duration::from_secs(5);

/// What the groups, the checkpoint thread and the log thread tell each other about recalls.
#[derive(Debug, Default)]
pub(crate) struct RecallSignals {
    /// The shards that keep entries here for a lagging follower. A leaf lock.
    lagging: Mutex<BTreeSet<ShardId>>,
    /// Since when the log has held slots although space is short. A leaf lock.
    short_since: Mutex<Option<Instant>>,
    /// Asks the log thread to call [`nbd_log::log::LogWriter::release_slots`].
    pub(crate) release: Notify,
}

/// Tracks the log's demand for slots.
#[derive(Debug)]
pub(crate) struct SlotRecall {
    demanded_slots: u64,
    demanded_at: Instant,
    next_relocation: Instant,
}

impl RecallSignals {
    /// Whether space is short, and a recall is about to free some.
    pub(crate) fn will_free_space(&self) -> bool {
        self.short_since.lock().is_some_and(|since| since.elapsed() < WAIT_MAX)
    }

    /// Records whether a follower of `shard` may need the retained entries.
    pub(crate) fn set_lagging(&self, shard: ShardId, is_lagging: bool) {
        let mut lagging = self.lagging.lock();
        _ = if is_lagging { lagging.insert(shard) } else { lagging.remove(&shard) };
    }
}

impl SlotRecall {
    pub(crate) const fn new(now: Instant) -> Self {
        Self { demanded_slots: 0, demanded_at: now, next_relocation: now }
    }

    /// Whether the recall may ask for a relocation now. If so, the next one has to wait.
    pub(crate) fn try_relocation(&mut self, now: Instant) -> bool {
        let is_allowed = now >= self.next_relocation;
        if is_allowed {
            self.next_relocation = now + RELOCATION_INTERVAL;
        }
        is_allowed
    }

    /// Whether the log holds slots that it must give back now.
    pub(crate) fn is_due(
        &mut self,
        now: Instant,
        store: &Checkpointer,
        signals: &RecallSignals,
    ) -> bool {
        if self.demanded_slots != store.demanded_slots() {
            (self.demanded_slots, self.demanded_at) = (store.demanded_slots(), now);
        }
        let is_idle = now.duration_since(self.demanded_at) >= IDLE_FOR;
        let has_slots = store.lent_slots() > 0;
        let is_short = has_slots && store.is_short_of_space();
        let since = is_short.then(|| signals.short_since.lock().unwrap_or(now));
        *signals.short_since.lock() = since;
        is_short || has_slots && is_idle && signals.lagging.lock().is_empty()
    }
}
