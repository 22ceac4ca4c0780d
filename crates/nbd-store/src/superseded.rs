//! Marker files for replicas whose shard was recovered from another replica.
//!
//! Such a replica must not serve again, even if it restarts while no recovered node answers. The
//! marker is the empty file `superseded-SHARD-REPLICA`. Replica ids are never reused, so it does
//! not affect a later replica in the same directory.

use std::io;
use std::sync::Arc;

use nbd_log::io::{Disk, OpenMode};
use nbd_model::{ReplicaId, ShardId};

/// The markers of a data directory. All methods may block. Clones use the same files.
#[derive(Debug, Clone)]
pub struct SupersededMarkers {
    disk: Arc<dyn Disk>,
}

pub(crate) fn file_name(shard: ShardId, replica: ReplicaId) -> String {
    format!("superseded-{shard}-{replica}")
}

impl SupersededMarkers {
    pub(crate) const fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk }
    }

    /// Marks the replica. Durable on return.
    ///
    /// # Errors
    /// An I/O error.
    pub fn record(&self, shard: ShardId, replica: ReplicaId) -> io::Result<()> {
        self.disk.open(&file_name(shard, replica), OpenMode::CreateOrOpen)?.sync()?;
        self.disk.sync_dir("")
    }

    /// Whether the replica is marked.
    ///
    /// # Errors
    /// An I/O error.
    pub fn has(&self, shard: ShardId, replica: ReplicaId) -> io::Result<bool> {
        self.disk.exists(&file_name(shard, replica))
    }
}
