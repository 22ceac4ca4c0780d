//! Marker files for replicas whose shard continues with other data.
//!
//! Such a replica must not serve again, even if it restarts while no other node answers. The marker
//! is the file `superseded-SHARD-REPLICA`, which is empty after a recovery. Replica ids are never
//! reused, so it does not affect a later replica in the same directory.

use std::io;
use std::sync::Arc;

use nbd_log::io::{Disk, OpenMode};
use nbd_model::{ReplicaId, ShardId};

pub(crate) const PREFIX: &str = "superseded-";

/// Why a replica must not serve again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Supersession {
    /// The shard was recovered from another replica.
    Recovered,
    /// A majority of the voters has committed other entries.
    Diverged,
}

/// The markers of a data directory. All methods may block. Clones use the same files.
#[derive(Debug, Clone)]
pub struct SupersededMarkers {
    disk: Arc<dyn Disk>,
}

pub(crate) fn file_name(shard: ShardId, replica: ReplicaId) -> String {
    format!("{PREFIX}{shard}-{replica}")
}

impl SupersededMarkers {
    pub(crate) const fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk }
    }

    /// Marks the replica. Durable on return.
    ///
    /// # Errors
    /// An I/O error.
    pub fn record(&self, shard: ShardId, replica: ReplicaId, why: Supersession) -> io::Result<()> {
        let file = self.disk.open(&file_name(shard, replica), OpenMode::CreateOrOpen)?;
        if why == Supersession::Diverged {
            file.write_at(b"diverged\n", 0)?;
        }
        file.sync()?;
        self.disk.sync_dir("")
    }

    /// Why the replica is marked, if it is.
    ///
    /// # Errors
    /// An I/O error.
    pub fn get(&self, shard: ShardId, replica: ReplicaId) -> io::Result<Option<Supersession>> {
        let name = file_name(shard, replica);
        if !self.disk.exists(&name)? {
            return Ok(None);
        }
        let is_empty = self.disk.open(&name, OpenMode::Existing)?.len()? == 0;
        Ok(Some(if is_empty { Supersession::Recovered } else { Supersession::Diverged }))
    }
}
