//! Tells whether a split has taken a name or an id from this shard.
//!
//! Nothing ever returns to a shard. So a check that passes after a read or a command proves that
//! the shard was still the owner then.

use std::num::NonZeroU32;

use nbd_front::{RunError, Subject};
use nbd_model::{ShardId, ShardOrigin, VolumeId};
use nbd_planted::{Fault, is_planted};
use nbd_service::LiveCluster;
use nbd_store::ShardReader;
use tracing::warn;

use super::HostedShard;

/// A caller wants to create a volume in a shard to which its name does not belong.
#[derive(Debug, thiserror::Error)]
pub enum WrongShard {
    #[error("a split has given the name to shard {}: ask that shard", .0.shard)]
    Moved(ShardOrigin),
    #[error(
        "the volume belongs to shard {home} of {shard_count}, and not to shard {asked}: give all \
         processes the original list of shards"
    )]
    Foreign { home: ShardId, asked: ShardId, shard_count: NonZeroU32 },
}

/// The oldest split that the map knows, and the replica does not. A leader that has applied its
/// whole log lacks one only after lost writes. It must then serve nothing.
pub fn missing_split(live: &LiveCluster, reader: &ShardReader) -> Option<ShardOrigin> {
    let map = live.map().filter(|map| !map.origins.is_empty())?;
    let (shard, hashes) = (reader.shard(), reader.lineage().hashes(reader.shard()));
    let is_missing = |new: &ShardOrigin| new.parent == shard && hashes.overlaps(&(*new).into());
    map.origins.values().copied().find(is_missing).filter(|_| !is_planted(Fault::RecoveredOverlap))
}

impl HostedShard {
    /// Checks that a new volume belongs to this shard. Before its first split, the log cannot
    /// decide this, because it does not know the number of shards.
    pub fn admit_volume(&self, name: &str) -> Result<(), WrongShard> {
        let (asked, shard_count) = (self.group.shard(), self.hosting.settings.shard_count);
        let lineage = self.group.reader().lineage();
        if lineage.hashes(asked).contains(name, shard_count) || is_planted(Fault::StaleMapCreates) {
            return Ok(());
        }
        if let Some(to) = lineage.moved_name(name) {
            return Err(WrongShard::Moved(to));
        }
        let home = self.hosting.settings.live.current().shard_map().shard_of(name.as_bytes());
        let error = WrongShard::Foreign { home, asked, shard_count };
        warn!(name, %error, "refused to create a volume");
        Err(error)
    }

    /// Whether a recovery has lost a split of this shard. Until the leader has repeated the split,
    /// the shard has stale copies of another shard's volumes. Too slow for each I/O request.
    pub fn lacks_split(&self) -> bool {
        missing_split(&self.hosting.settings.live, self.group.reader()).is_some()
    }

    pub fn has_given_away(&self, id: VolumeId) -> bool {
        self.check_not_moved(Subject::Volume(id)).is_err()
    }

    pub(super) fn check_not_moved(&self, subject: Subject) -> Result<(), RunError> {
        let lineage = self.group.reader().lineage();
        let moved = match subject {
            Subject::Named => None,
            Subject::Volume(id) => lineage.moved_id(id),
            Subject::Shard { splits_known } => {
                lineage.splits().get(splits_known as usize).map(|split| split.origin)
            }
        };
        moved.map_or(Ok(()), |to| Err(RunError::Moved(to)))
    }

    pub(super) fn check_name_not_moved(&self, name: &str) -> Result<(), RunError> {
        self.group.reader().lineage().moved_name(name).map_or(Ok(()), |to| Err(RunError::Moved(to)))
    }
}
