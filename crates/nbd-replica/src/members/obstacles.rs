//! The reasons for which shards of this node need an operator. `/health` reports them.

use std::collections::BTreeMap;
use std::sync::Arc;

use nbd_model::ShardId;
use parking_lot::Mutex;
use tracing::warn;

/// For each affected shard, a text that says what to do. Clones share state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Obstacles {
    shards: Arc<Mutex<BTreeMap<ShardId, String>>>,
}

impl Obstacles {
    pub(crate) fn get(&self, shard: ShardId) -> Option<String> {
        self.shards.lock().get(&shard).cloned()
    }

    /// Records the shard's obstacle, and logs it if it is new.
    pub(crate) fn set(&self, shard: ShardId, text: &str) {
        if self.shards.lock().insert(shard, text.to_owned()).as_deref() != Some(text) {
            warn!(%shard, "{text}");
        }
    }

    pub(crate) fn clear(&self, shard: ShardId) {
        self.shards.lock().remove(&shard);
    }
}
