//! Lets the leaders on a node check one command at a time for each volume and project.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use nbd_model::quota::Amount;
use nbd_model::{ShardId, VolumeId};
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Key {
    /// The volume keeps its size, and enters no project with a quota.
    Volume(VolumeId),
    /// No other command grows the project in this shard.
    Project(ShardId, String),
}

/// An entry lives while a command holds it or waits for it.
#[derive(Debug, Default)]
pub(crate) struct Locks(Mutex<BTreeMap<Key, Weak<Entry>>>);

#[derive(Debug, Default)]
struct Entry {
    queue: Arc<tokio::sync::Mutex<()>>,
    /// What the holder is about to add.
    pending: Mutex<Amount>,
}

#[derive(Debug)]
pub(super) struct Held {
    entry: Arc<Entry>,
    _guard: OwnedMutexGuard<()>,
}

impl Locks {
    pub(super) async fn lock(&self, key: Key) -> Held {
        let entry = self.entry(key);
        let guard = Arc::clone(&entry.queue).lock_owned().await;
        Held { entry, _guard: guard }
    }

    pub(super) fn pending(&self, key: &Key) -> Amount {
        let entry = self.0.lock().get(key).and_then(Weak::upgrade);
        entry.map_or(Amount::ZERO, |entry| *entry.pending.lock())
    }

    fn entry(&self, key: Key) -> Arc<Entry> {
        let mut entries = self.0.lock();
        if let Some(entry) = entries.get(&key).and_then(Weak::upgrade) {
            return entry;
        }
        entries.retain(|_, entry| entry.strong_count() > 0);
        let entry = Arc::default();
        entries.insert(key, Arc::downgrade(&entry));
        entry
    }
}

impl Held {
    pub(super) fn set_pending(&self, amount: Amount) {
        *self.entry.pending.lock() = amount;
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.set_pending(Amount::ZERO);
    }
}
