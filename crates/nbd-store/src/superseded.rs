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
    /// A recovered parent has created the replica a second time, with older data. Unlike the others
    /// it can be recovered, because the real shard may be lost too.
    LostSplit,
}

const DIVERGED: &[u8] = b"diverged\n";
const LOST_SPLIT: &[u8] = b"lost split\n";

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
        match why {
            Supersession::Recovered => {}
            Supersession::Diverged => file.write_at(DIVERGED, 0)?,
            Supersession::LostSplit => file.write_at(LOST_SPLIT, 0)?,
        }
        file.sync()?;
        self.disk.sync_dir("")
    }

    /// Why the replica is marked, if it is.
    ///
    /// # Errors
    /// An I/O error.
    pub fn get(&self, shard: ShardId, replica: ReplicaId) -> io::Result<Option<Supersession>> {
        read(&*self.disk, shard, replica)
    }

    /// Lets the replica of a lost split serve. Durable on return.
    pub(crate) fn end_lost_split(&self, shard: ShardId, replica: ReplicaId) -> io::Result<()> {
        if self.get(shard, replica)? != Some(Supersession::LostSplit) {
            return Ok(());
        }
        self.disk.remove(&file_name(shard, replica))?;
        self.disk.sync_dir("")
    }
}

pub(crate) fn read(
    disk: &dyn Disk,
    shard: ShardId,
    replica: ReplicaId,
) -> io::Result<Option<Supersession>> {
    let name = file_name(shard, replica);
    if !disk.exists(&name)? {
        return Ok(None);
    }
    Ok(Some(match disk.open(&name, OpenMode::Existing)?.len()? {
        0 => Supersession::Recovered,
        len if len == LOST_SPLIT.len() as u64 => Supersession::LostSplit,
        _ => Supersession::Diverged,
    }))
}
