//! Forced recovery: makes a stopped replica the only voter, after the loss of a majority.
//!
//! 1. A checkpoint flushes the committed entries, so that a full disk stops the recovery early.
//! 2. **One transaction decides.** It declares the whole log committed. It also stores the
//!    replica's vote in the first term of a higher [recovery number](nbd_model::Term::recovery).
//! 3. A checkpoint flushes the rest of the log.
//! 4. One transaction for each shard removes all other members and ends all sessions.
//!
//! A crash before step 2 leaves the replica in its old group. No election yields the vote of step
//! 2, so [`NodeStore::open`] recognises an unfinished recovery, and runs steps 3 and 4.

use std::sync::Arc;

use nbd_log::io::Disk;
use nbd_log::limits::SEGMENTS_MIN;
use nbd_model::{ClusterMap, FormatLevel, LogIndex, MembershipChange, ShardId, Term};

use crate::chunk::record::ShardRecord;
use crate::damaged::segment_files;
use crate::identity::{IDENTITY_FILE, Identity};
use crate::node::io_error;
use crate::offline::{OfflineShard, ReplayLimit, replay_tail};
use crate::{
    CheckpointError, MapFile, NodeStore, OpenError, ReadError, StoreOptions, Supersession,
};

/// Whether a replica can become the only voter of its shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fitness {
    /// The replica is a voter with a complete copy.
    Fit,
    /// The replica is the only voter already.
    Alone,
    /// A crash has interrupted a recovery after its decision.
    Unfinished,
    /// The node has never had the data of the shard.
    Unformed,
    /// The replica was still joining.
    Learner,
    /// The group has removed the replica.
    Removed,
    /// The shard was recovered from another replica.
    Superseded,
    /// A resync has stored or removed chunks ahead of the log.
    Resyncing,
}

/// A shard to recover, and the end of its log as the operator has seen it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConfirmedShard {
    /// The shard.
    pub shard: ShardId,
    /// The term and the index of the last entry.
    pub last: (Term, LogIndex),
}

/// Why [`recover`] failed.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The directory does not match what the operator has confirmed. No shard was recovered.
    #[error("shard {0} has changed since the report")]
    Changed(ShardId),
    /// The replica cannot become the only voter. No shard was recovered.
    #[error("the replica of shard {0} cannot be recovered: {1:?}")]
    Unfit(ShardId, Fitness),
    /// The store does not open.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The metadata cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The disk is full or fails.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
}

impl OfflineShard {
    /// Whether the replica can be recovered. The whole log must be replayed. **Blocks** to scan
    /// all chunks.
    ///
    /// # Errors
    /// A failure of the metadata database.
    pub fn fitness(&self) -> Result<Fitness, ReadError> {
        self.fitness_under(None)
    }

    /// Like [`Self::fitness`]. An only voter needs another recovery if `map` records a later one.
    ///
    /// # Errors
    /// A failure of the metadata database.
    pub fn fitness_under(&self, map: Option<&ClusterMap>) -> Result<Fitness, ReadError> {
        let is_old = map.is_some_and(|map| map.supersedes(self.shard, self.last_term));
        let Some(formation) = self.reader.formation() else { return Ok(Fitness::Unformed) };
        let is_lost_split = self.supersession == Some(Supersession::LostSplit);
        Ok(if self.has_unfinished_recovery {
            Fitness::Unfinished
        } else if self.supersession.is_some() && !is_lost_split {
            Fitness::Superseded
        } else if !formation.membership.contains(formation.replica) {
            Fitness::Removed
        } else if !self.is_voter {
            Fitness::Learner
        } else if self.reader.awaits_first_resync() {
            Fitness::Unformed
        } else if self.is_ahead_of_log()? {
            Fitness::Resyncing
        } else if self.voters == 1 && self.committed_voters == 1 && !is_lost_split && !is_old {
            Fitness::Alone
        } else {
            Fitness::Fit
        })
    }
}

/// Makes this node's replicas of `shards` their only voters, and finishes earlier recoveries.
/// Leaves a replica unchanged that is the only voter already. See [`StoreOptions`] for the other
/// arguments.
///
/// The shards lose all writes that only other replicas have. Only an operator may decide this.
///
/// # Errors
/// See [`RecoverError`]. The call can be repeated after any error.
pub fn recover(
    disk: &Arc<dyn Disk>,
    shards: &[ConfirmedShard],
    level_max: FormatLevel,
    decode_change: fn(&[u8]) -> Option<MembershipChange>,
) -> Result<(), RecoverError> {
    recover_under(None, disk, shards, level_max, decode_change)
}

/// Like [`recover`], and first stores the newest `map`. Its recoveries are superseded too.
///
/// # Errors
/// See [`recover`].
pub fn recover_under(
    map: Option<&ClusterMap>,
    disk: &Arc<dyn Disk>,
    shards: &[ConfirmedShard],
    level_max: FormatLevel,
    decode_change: fn(&[u8]) -> Option<MembershipChange>,
) -> Result<(), RecoverError> {
    let identity = Identity::read(&**disk, IDENTITY_FILE).map_err(OpenError::from)?;
    let stored = crate::stored_shards(&**disk)?.ok_or(OpenError::MetadataLost)?;

    let stored = stored.into_iter().collect();
    let mut options = StoreOptions::for_inspection(identity, stored, level_max, decode_change);
    // A checkpoint keeps disk space free for the log to grow, but nothing is appended here.
    let segments = segment_files(&**disk).map_err(io_error("list the log"))?.len() as u64;
    options.log_bytes_max = segments.max(SEGMENTS_MIN) * options.segment_bytes;
    let mut store = NodeStore::open(Arc::clone(disk), options)?;
    store.checkpointer.run()?;
    store.shards.extend(store.checkpointer.take_new_shards());
    let (mut fit, mut found) = (Vec::new(), Vec::new());
    for recovered in std::mem::take(&mut store.shards) {
        let Some(confirmed) = shards.iter().find(|it| it.shard == recovered.shard) else {
            continue;
        };
        let shard = replay_tail(&**disk, recovered, ReplayLimit::End, decode_change)?;
        found.push(shard.shard);
        found.extend(shard.reader.unstored_splits());
        match shard.fitness_under(map)? {
            Fitness::Fit if (shard.last_term, shard.last) == confirmed.last => {
                fit.push(shard.shard)
            }
            Fitness::Fit => return Err(RecoverError::Changed(shard.shard)),
            // The only voter commits its whole log anyway, so the checkpoint may flush its tail.
            Fitness::Alone => {}
            unfit => return Err(RecoverError::Unfit(shard.shard, unfit)),
        }
    }
    if let Some(unknown) = shards.iter().find(|it| !found.contains(&it.shard)) {
        return Err(RecoverError::Changed(unknown.shard));
    }
    if let Some(map) = map {
        MapFile::new(Arc::clone(disk)).write(map).map_err(io_error("write the file map"))?;
    }
    store.checkpointer.begin_recovery(&fit, map)?;
    store.checkpointer.finish_recoveries()?;
    // The tail of a log can have a split, whose shard exists only now.
    let new = store.checkpointer.take_new_shards().into_iter().map(|new| new.shard);
    let new: Vec<_> = new.filter(|new| shards.iter().any(|it| it.shard == *new)).collect();
    if !new.is_empty() {
        store.checkpointer.begin_recovery(&new, map)?;
        store.checkpointer.finish_recoveries()?;
    }
    Ok(())
}

/// Whether the record shows step 2 without step 4.
pub(crate) fn is_unfinished(record: &ShardRecord) -> bool {
    let term = record.hard_state.term;
    term.since_recovery() == 0
        && term.recovery() > record.applied_term.recovery()
        && record.replica.is_some_and(|replica| replica.get() == record.hard_state.vote)
}
