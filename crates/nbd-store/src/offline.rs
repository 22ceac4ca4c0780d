//! Reads the volumes and snapshots in the data directory of a stopped node, without a cluster.
//!
//! The store opens as at a node's start, but on a [`CopyOnWriteDisk`]. The directory never changes.
//!
//! ```text
//!   entries:  in the data file | known to be committed | perhaps committed
//!             ─────────────────┼───────────────────────┼───────────────────┼─▶ index
//!                          Checkpoint                Commit               End
//! ```
//!
//! A replica saves its commit index late. Clients may therefore have an answer for the entries
//! after [`ReplayLimit::Commit`], and only [`ReplayLimit::End`] has all that this replica stored.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use nbd_log::io::{CopyOnWriteDisk, Disk, DiskLock};
use nbd_log::log::pool::LOG_DIR;
use nbd_log::log::recovery::is_segment_file;
use nbd_model::limits::{BLOCK_BYTES, MUTATION_BYTES_MAX, to_usize};
use nbd_model::{
    ClusterId, Extent, FormatLevel, LogIndex, MembershipChange, ShardId, SnapshotName, Term,
    VolumeInfo,
};
use parking_lot::Mutex;

use crate::checkpoint::CheckpointError;
use crate::identity::{DISCARD_ALL_FILE, DISCARD_LOG_FILE, IDENTITY_FILE, Identity};
use crate::limits::DAMAGED_RANGES_MAX;
use crate::node::{io_error, take_lock};
use crate::recovery::DecodeChange;
use crate::{
    DamagedBlock, EntryContent, NodeStore, OpenError, ReadError, RecoveredShard, ShardReader,
    StoreOptions, given_up, superseded,
};

/// The number of extents that one query returns.
const EXTENTS_MAX: usize = 1024;

/// How much of the log is replayed on top of the last checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplayLimit {
    /// Nothing. The log is not read, so it may be damaged.
    Checkpoint,
    /// The entries that the replica knew to be committed.
    Commit,
    /// All entries.
    End,
}

/// Why a data directory could not be read.
#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    /// The directory is missing or cannot be listed.
    #[error("cannot list the directory")]
    Directory(#[source] io::Error),
    /// The directory has no identity file.
    #[error("the directory holds no data of a node")]
    NoStore,
    /// The node has given up the contents.
    #[error("the node has begun to delete this damaged data, because other replicas hold it")]
    Discarded,
    /// The log has no segment, so all writes after the last checkpoint would be missing.
    #[error("the directory {LOG_DIR}/ is missing or empty")]
    NoLog,
    /// The log has a split that the node has not stored.
    #[error("cannot replay the split of a shard")]
    Split(#[source] CheckpointError),
    /// The store does not open.
    #[error(transparent)]
    Open(#[from] OpenError),
}

/// A data directory that is open for reading. No node can start in it meanwhile.
#[derive(Debug)]
pub struct OfflineStore {
    /// The owner of the directory.
    pub identity: Identity,
    /// The shards, by number.
    pub shards: Vec<OfflineShard>,
    /// Whether an operator has discarded the log. Only the last checkpoint is read then.
    pub is_log_discarded: bool,
    /// The ID in the file `cluster-id`, if the directory is a restored copy and the file is intact.
    pub assigned_id: Option<ClusterId>,
    _lock: Option<Box<dyn DiskLock>>,
}

/// The replica of one shard.
#[derive(Debug)]
pub struct OfflineShard {
    /// The shard.
    pub shard: ShardId,
    /// Reads the state after the last replayed entry.
    pub reader: ShardReader,
    /// The last replayed entry that is known to be committed.
    pub committed: LogIndex,
    /// The last entry that was read, whether it was replayed or not.
    pub last: LogIndex,
    /// The term of that entry.
    pub last_term: Term,
    /// Whether the replica has lost acknowledged entries, and has therefore abandoned its id.
    pub has_given_up: bool,
    /// The number of voters.
    pub voters: usize,
    /// Whether this replica is one of the voters. Others may have an incomplete copy.
    pub is_voter: bool,
    /// The number of voters as of the entry `committed`.
    pub(crate) committed_voters: usize,
    /// Why the shard continues without this replica, if it does.
    pub supersession: Option<crate::Supersession>,
    /// Whether a crash has interrupted a forced recovery after its decision.
    pub(crate) has_unfinished_recovery: bool,
}

impl OfflineShard {
    /// Whether some chunks are newer than the replayed entries. A resync copies chunks ahead of the
    /// log, so any volume of the shard may then mix data of different times, and deleted snapshots
    /// may lack theirs. Below format level 4, a resync that has only removed chunks leaves no
    /// trace. **Blocks** to scan all chunks.
    ///
    /// # Errors
    /// A failure of the metadata database.
    pub fn is_ahead_of_log(&self) -> Result<bool, ReadError> {
        let applied = self.reader.applied();
        Ok(self.reader.content_index() > applied
            || self.reader.stored().newest_stored_change()? > applied)
    }
}

impl OfflineStore {
    /// Opens `dir`, and replays the log up to `limit`. See [`StoreOptions`] for the other
    /// arguments.
    ///
    /// # Errors
    /// A node runs in the directory ([`OpenError::Locked`]), or the store is missing or damaged.
    pub fn open(
        dir: &Path,
        limit: ReplayLimit,
        level_max: FormatLevel,
        decode_change: fn(&[u8]) -> Option<MembershipChange>,
    ) -> Result<Self, OfflineError> {
        let disk = Arc::new(CopyOnWriteDisk::open(dir).map_err(OfflineError::Directory)?);
        let lock = Some(take_lock(&*disk)?);
        Ok(Self { _lock: lock, ..Self::open_copy(&(disk as _), limit, level_max, decode_change)? })
    }

    /// Like [`Self::open`], for a copy of a directory. It changes `disk`, which is useless later.
    ///
    /// # Errors
    /// The store is missing or damaged.
    pub fn open_copy(
        disk: &Arc<dyn Disk>,
        limit: ReplayLimit,
        level_max: FormatLevel,
        decode_change: fn(&[u8]) -> Option<MembershipChange>,
    ) -> Result<Self, OfflineError> {
        let disk = Arc::clone(disk);
        let exists = |name| disk.exists(name).map_err(io_error("list the data directory"));
        if !exists(IDENTITY_FILE)? && !exists(DISCARD_LOG_FILE)? {
            let is_discarded = exists(DISCARD_ALL_FILE)?;
            return Err(if is_discarded { OfflineError::Discarded } else { OfflineError::NoStore });
        }
        let identity = Identity::peek(&*disk).map_err(OpenError::from)?;
        let identity = identity.ok_or(OfflineError::NoStore)?;
        let shards = crate::stored_shards(&*disk)?.ok_or(OpenError::MetadataLost)?;
        if limit != ReplayLimit::Checkpoint && !has_log(&*disk).map_err(io_error("list the log"))? {
            return Err(OfflineError::NoLog);
        }
        // Opening the store may remove the markers from the view in memory.
        let is_log_discarded = exists(DISCARD_LOG_FILE)?;
        let mut abandoned = Vec::new();
        for shard in &shards {
            let is_marked = disk.exists(&given_up::file_name(*shard));
            if is_marked.map_err(io_error("list the data directory"))? {
                abandoned.push(*shard);
            }
        }
        if limit == ReplayLimit::Checkpoint && !is_log_discarded {
            // The store finds this name, and drops the log from the view in memory.
            disk.rename(IDENTITY_FILE, DISCARD_LOG_FILE).map_err(io_error("read the identity"))?;
        }
        let shards = shards.into_iter().collect();
        let options = StoreOptions::for_inspection(identity, shards, level_max, decode_change);
        let mut store = NodeStore::open_as_is(disk.clone(), options, crate::ShardChoice::Stored)?;
        let unfinished = store.checkpointer.unfinished_recoveries();
        let shards = store.shards.into_iter().map(|recovered| {
            let mut shard = replay_tail(&*disk, recovered, limit, decode_change)?;
            shard.has_given_up = abandoned.contains(&shard.shard);
            shard.has_unfinished_recovery = unfinished.contains(&shard.shard);
            Ok(shard)
        });
        let mut shards: Vec<OfflineShard> = shards.collect::<Result<_, OpenError>>()?;
        if shards.iter().any(|shard| shard.reader.has_unstored_split()) {
            // Only a checkpoint creates the shard that has the moved volumes.
            store.checkpointer.run().map_err(OfflineError::Split)?;
            for new in store.checkpointer.take_new_shards() {
                shards.push(replay_tail(&*disk, new, limit, decode_change)?);
            }
            shards.sort_by_key(|shard| shard.shard);
        }
        let assigned_id = store.assigned_id.read().unwrap_or_default();
        Ok(Self { identity: store.identity, shards, is_log_discarded, assigned_id, _lock: None })
    }

    /// The volume with this name, and its shard.
    #[must_use]
    pub fn volume(&self, name: &str) -> Option<(&OfflineShard, OfflineVolume)> {
        self.shards.iter().find_map(|shard| {
            let (info, reader) = (shard.reader.volume_by_name(name)?, shard.reader.clone());
            Some((shard, OfflineVolume { info, reader, damaged: Mutex::default() }))
        })
    }

    /// The snapshot with this name, and its shard. It reads like a volume with the full name.
    #[must_use]
    pub fn snapshot(&self, name: SnapshotName<'_>) -> Option<(&OfflineShard, OfflineVolume)> {
        let (shard, mut volume) = self.volume(name.volume)?;
        let snapshot = shard.reader.snapshot_by_name(volume.info.id, name.snapshot)?;
        volume.info = VolumeInfo::new(snapshot.id, &name.to_string(), snapshot.size, "");
        Some((shard, volume))
    }
}

fn has_log(disk: &dyn Disk) -> io::Result<bool> {
    Ok(disk.exists(LOG_DIR)? && disk.list(LOG_DIR)?.iter().any(|name| is_segment_file(name)))
}

/// Applies the entries after the commit index, if `limit` includes them.
pub(crate) fn replay_tail(
    disk: &dyn Disk,
    recovered: RecoveredShard,
    limit: ReplayLimit,
    decode_change: DecodeChange,
) -> Result<OfflineShard, OpenError> {
    let RecoveredShard { shard, mut writer, reader, raft, .. } = recovered;
    for entry in raft.tail.iter().filter(|_| limit == ReplayLimit::End) {
        let content = EntryContent::of(entry.kind, &entry.data, decode_change);
        writer.apply(entry.index, entry.term, content, entry.position)?;
    }
    let membership = reader.membership();
    let marker =
        reader.formation().map_or(Ok(None), |it| superseded::read(disk, shard, it.replica));
    Ok(OfflineShard {
        shard,
        committed: raft.applied,
        last: raft.tail.last().map_or(raft.applied, |entry| entry.index),
        last_term: raft.terms.last().copied().unwrap_or(raft.compacted.1),
        has_given_up: false,
        has_unfinished_recovery: false,
        supersession: marker.map_err(io_error("list the data directory"))?,
        committed_voters: raft.membership.voters().len(),
        voters: reader.replicas().iter().filter(|it| membership.is_voter(it.id)).count(),
        is_voter: reader.formation().is_some_and(|it| membership.is_voter(it.replica)),
        reader,
    })
}

/// A volume of an [`OfflineStore`], which must stay open. All methods may block.
#[derive(Debug)]
pub struct OfflineVolume {
    info: VolumeInfo,
    reader: ShardReader,
    /// The damaged bytes that reads have found, in any order.
    damaged: Mutex<Vec<Range<u64>>>,
}

impl OfflineVolume {
    /// The name, size and other metadata.
    #[must_use]
    pub const fn info(&self) -> &VolumeInfo {
        &self.info
    }

    /// The extents from `offset` on: at least one, covering at most `len` bytes.
    ///
    /// # Errors
    /// As [`crate::StoredShard::block_status`].
    pub fn extents(&self, offset: u64, len: u64) -> Result<Vec<Extent>, ReadError> {
        self.reader.stored().block_status(self.info.id, offset, len, EXTENTS_MAX)
    }

    /// Fills `buf`, and verifies all checksums. Damaged blocks read as zeroes, and are recorded for
    /// [`damaged`](Self::damaged). Returns whether all blocks were intact.
    ///
    /// # Errors
    /// As [`ShardReader::resolve`], the disk or the database fails, or the volume has more than
    /// [`DAMAGED_RANGES_MAX`] damaged ranges.
    pub fn read(&self, offset: u64, buf: &mut [u8]) -> Result<bool, ReadError> {
        let (volume, end) = (self.info.id, offset + buf.len() as u64);
        let blocks = self.reader.resolve(volume, offset, buf.len() as u64)?.read_undamaged(buf)?;
        let mut damaged = self.damaged.lock();
        for &DamagedBlock { block, place, crc } in &blocks {
            let range = (block * BLOCK_BYTES).max(offset)..((block + 1) * BLOCK_BYTES).min(end);
            buf[to_usize(range.start - offset)..to_usize(range.end - offset)].fill(0);
            if damaged.len() >= DAMAGED_RANGES_MAX {
                return Err(ReadError::Corrupt { volume, block, place, crc });
            }
            push_merged(&mut damaged, range);
        }
        Ok(blocks.is_empty())
    }

    /// Reads all data, so that [`damaged`](Self::damaged) is complete.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub fn scan(&self) -> Result<(), ReadError> {
        let (mut at, mut buf) = (0, vec![0; to_usize(MUTATION_BYTES_MAX)]);
        while at < self.info.size {
            for extent in self.extents(at, self.info.size - at)? {
                let end = at + extent.len;
                while !extent.status.zero && at < end {
                    let len = (end - at).min(MUTATION_BYTES_MAX);
                    self.read(at, &mut buf[..to_usize(len)])?;
                    at += len;
                }
                at = end;
            }
        }
        Ok(())
    }

    /// The damaged byte ranges that reads have found so far, sorted and merged.
    #[must_use]
    pub fn damaged(&self) -> Vec<Range<u64>> {
        let mut found = self.damaged.lock().clone();
        found.sort_unstable_by_key(|range| range.start);
        let mut merged = Vec::new();
        found.into_iter().for_each(|range| push_merged(&mut merged, range));
        merged
    }
}

/// Appends `range`, or extends the last range if `range` begins within it or at its end.
fn push_merged(ranges: &mut Vec<Range<u64>>, range: Range<u64>) {
    match ranges.last_mut() {
        Some(last) if (last.start..=last.end).contains(&range.start) => {
            last.end = last.end.max(range.end);
        }
        _ => ranges.push(range),
    }
}
