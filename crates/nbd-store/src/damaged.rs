//! Recognises a damaged data directory, and discards its contents or its log.
//!
//! Both changes begin by renaming the file `identity`. From then on, no release can start with the
//! old contents. [`NodeStore::open`] finishes the change, also after a crash.
//!
//! | new name | steps that follow |
//! | --- | --- |
//! | `discard-all` | delete all contents, write an identity with a new id, delete `discard-all` |
//! | `discard-log` | reset each shard to its checkpoint, delete the log, restore the old name |

mod rewind;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use nbd_log::io::{Disk, DiskLock, is_unreadable};
use nbd_log::log::pool::LOG_DIR;
use nbd_log::log::recovery::is_segment_file;
use nbd_log::log::{HardState, LogOpenError, LogPosition, LogReadError, RecoveryFinding};
use nbd_model::{FormatLevel, LogIndex, MembershipChange, NodeName, ReplicaId, ShardId, Term};
use rand::{Rng, RngExt};

use crate::chunk::database::{self, DATABASE_FILE, Database, DatabaseContents, MetadataError};
use crate::given_up::RejoinMarkers;
use crate::identity::{DISCARD_ALL_FILE, DISCARD_LOG_FILE, IDENTITY_FILE, Identity, IdentityError};
use crate::limits::TERMS_SKIPPED;
use crate::node::{
    DATA_FILE, NodeStore, OpenError, ShardChoice, StoreOptions, io_error, take_lock,
};
use crate::shard_list::{self, SHARDS_FILE};

/// The damaged part of a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Damage {
    /// The log. The last checkpoint is intact.
    Log,
    /// The metadata database, or the length of the data file. No checkpoint is left.
    Metadata,
}

/// A locked data directory that failed to open because of [`Damage`].
#[derive(Debug)]
pub struct DamagedStore {
    disk: Arc<dyn Disk>,
    identity: Identity,
    shards: BTreeSet<ShardId>,
    unformed: BTreeSet<ShardId>,
    checkpoints: Vec<ShardRollback>,
    _lock: Box<dyn DiskLock>,
}

/// The last checkpoint of a shard, to which [`discard_log`] resets it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardRollback {
    /// The shard.
    pub shard: ShardId,
    /// The last entry that the replica still has.
    pub applied: LogIndex,
    /// The newest term that the checkpoint knows.
    pub term: Term,
    /// The voters and their nodes, as of this entry.
    pub voters: Vec<(ReplicaId, NodeName)>,
    /// An unfinished checkpoint may have overwritten blocks. These blocks fail their checksums.
    pub has_unfinished_checkpoint: bool,
}

/// Why [`discard_log`] failed.
#[derive(Debug, thiserror::Error)]
pub enum DiscardLogError {
    /// The directory has no store.
    #[error("the directory holds no data of a node")]
    Empty,
    /// The store opens.
    #[error("the log is not damaged, and was kept: start the node")]
    Intact,
    /// The store fails for another reason than a damaged log, or the disk fails.
    #[error(transparent)]
    Open(#[from] OpenError),
}

impl OpenError {
    /// Where stored bytes are lost, wrong or unreadable. Returns `None` for all other errors,
    /// because the data may then be intact, and must not be discarded.
    #[must_use]
    pub fn damage(&self) -> Option<Damage> {
        let (part, is_damaged) = match self {
            Self::Log(error) => (Damage::Log, is_log_damage(error)),
            Self::LogRead(error) => {
                let is_wrong = matches!(error, LogReadError::Damaged { .. });
                (Damage::Log, is_wrong || error.is_unreadable())
            }
            Self::Missing(_) => (Damage::Log, true),
            Self::Metadata(error) => (Damage::Metadata, is_metadata_damage(error)),
            Self::MetadataLost => (Damage::Metadata, true),
            _ => return None,
        };
        is_damaged.then_some(part)
    }

    /// Whether a read failed with EIO. The bytes may be intact, and readable later.
    #[must_use]
    pub fn is_unreadable(&self) -> bool {
        match self {
            Self::Log(LogOpenError::Io { action: "read", source, .. }) => is_unreadable(source),
            Self::LogRead(error) => error.is_unreadable(),
            Self::Metadata(MetadataError::Database(error)) => {
                let redb::Error::Io(source) = &**error else { return false };
                // `chunk::backend` wraps the error of a read.
                source.get_ref().and_then(|it| it.downcast_ref()).is_some_and(is_unreadable)
            }
            _ => false,
        }
    }
}

impl DamagedStore {
    /// Locks a directory in which [`NodeStore::open`] has found `damage`. Changes no stored data.
    ///
    /// # Errors
    /// The directory is in use, or cannot be read. Its shards are unknown, or are not the
    /// configured `shards` although `choice` demands that.
    pub fn lock(
        disk: Arc<dyn Disk>,
        shards: &[ShardId],
        choice: ShardChoice,
        damage: Damage,
        level_max: FormatLevel,
    ) -> Result<Self, OpenError> {
        let lock = take_lock(&*disk)?;
        let identity = Identity::read(&*disk, IDENTITY_FILE)?;
        // Damage can end the opening before it compares the shards.
        let wanted: BTreeSet<ShardId> = shards.iter().copied().collect();
        let is_accepted = |found: &BTreeSet<_>| choice == ShardChoice::Stored || *found == wanted;
        let shards = match Database::shards(&*disk) {
            // The damage may be in this very list, so it counts only if another list confirms it.
            Ok(Some(found))
                if choice == ShardChoice::Stored && matches!(damage, Damage::Metadata) =>
            {
                shard_list::read(&*disk, identity.directory, &found)
                    .or_else(|| (found == wanted).then_some(found))
                    .ok_or(OpenError::ShardsUnknown)?
            }
            Ok(Some(found)) if is_accepted(&found) => found,
            Ok(Some(found)) => {
                let (expected, found) = (shards.to_vec(), found.into_iter().collect());
                return Err(OpenError::Shards { expected, found });
            }
            _ => shard_list::read(&*disk, identity.directory, &wanted)
                .filter(is_accepted)
                .ok_or(OpenError::ShardsUnknown)?,
        };
        let contents = match damage {
            Damage::Log => open_database(&*disk, level_max)?.contents(None)?,
            Damage::Metadata => DatabaseContents::default(),
        };
        let unformed = contents.shards.iter().filter(|(_, record)| record.replica.is_none());
        let unformed = unformed.map(|(shard, _)| *shard).collect();
        let mut checkpoints = checkpoints(&contents);
        checkpoints.retain(|it| shards.contains(&it.shard));
        Ok(Self { disk, identity, shards, unformed, checkpoints, _lock: lock })
    }

    /// The shards of which the directory may have data.
    #[must_use]
    pub const fn shards(&self) -> &BTreeSet<ShardId> {
        &self.shards
    }

    /// The last checkpoint of each shard. Empty if the metadata is damaged.
    #[must_use]
    pub fn checkpoints(&self) -> &[ShardRollback] {
        &self.checkpoints
    }

    /// The id of the data directory.
    #[must_use]
    pub const fn directory(&self) -> u128 {
        self.identity.directory
    }

    /// Whether the metadata proves that this node has never had a replica of the shard.
    #[must_use]
    pub fn is_unformed(&self, shard: ShardId) -> bool {
        self.unformed.contains(&shard)
    }

    /// Whether the replica has left its group in order to join under a new id. May block.
    #[must_use]
    pub fn has_given_up(&self, shard: ShardId) -> bool {
        matches!(RejoinMarkers::new(Arc::clone(&self.disk)).replica(shard), Ok(Some(_)))
    }

    /// Gives up all contents, durably. The next [`NodeStore::open`] deletes them, and returns an
    /// empty store with a new directory id.
    ///
    /// # Errors
    /// An I/O error.
    pub fn discard(self) -> Result<(), OpenError> {
        rename_durably(&*self.disk, IDENTITY_FILE, DISCARD_ALL_FILE)
    }
}

/// Deletes the damaged log of a stopped node. Each replica returns to its last checkpoint and keeps
/// its id, so it forgets entries that it has acknowledged. Only an operator may decide this.
///
/// # Errors
/// See [`DiscardLogError`]. A log that is not damaged is kept.
pub fn discard_log(
    disk: &Arc<dyn Disk>,
    node: &NodeName,
    level_max: FormatLevel,
    decode_change: fn(&[u8]) -> Option<MembershipChange>,
) -> Result<Vec<ShardRollback>, DiscardLogError> {
    let exists = |name| disk.exists(name).map_err(io_error("list the data directory"));
    if exists(DISCARD_LOG_FILE)? {
        let _lock = take_lock(&**disk)?;
        prepare_resuming(&**disk)?;
        return Ok(finish_discarding_log(&**disk, level_max)?);
    }
    if !exists(IDENTITY_FILE)? {
        return Err(DiscardLogError::Empty);
    }
    let identity = Identity::read(&**disk, IDENTITY_FILE).map_err(OpenError::from)?;
    let shards = crate::stored_shards(&**disk)?.ok_or(OpenError::MetadataLost)?;
    let shards = shards.into_iter().collect();
    let options = StoreOptions::for_inspection(identity, shards, level_max, decode_change);
    // The store must refuse the directory of another node than the operator has named.
    let options = StoreOptions { node: node.clone(), ..options };
    match NodeStore::open(Arc::clone(disk), options) {
        Ok(_) => return Err(DiscardLogError::Intact),
        Err(error) if error.damage() == Some(Damage::Log) => {}
        Err(error) => return Err(error.into()),
    }
    let _lock = take_lock(&**disk)?;
    rename_durably(&**disk, IDENTITY_FILE, DISCARD_LOG_FILE)?;
    Ok(finish_discarding_log(&**disk, level_max)?)
}

/// Finishes a change that has renamed the identity. The caller must hold the lock.
pub(crate) fn finish_discarding(
    disk: &dyn Disk,
    options: &StoreOptions,
    rng: &mut dyn Rng,
) -> Result<(), OpenError> {
    let exists = |name| disk.exists(name).map_err(io_error("list the data directory"));
    let old_identity = |name| -> Result<Identity, IdentityError> {
        Identity::read(disk, name)?.check(&options.cluster, &options.node, options.segment_bytes)
    };
    if exists(DISCARD_LOG_FILE)? {
        old_identity(DISCARD_LOG_FILE)?;
        prepare_resuming(disk)?;
        finish_discarding_log(disk, options.level_max)?;
    } else if exists(DISCARD_ALL_FILE)? {
        prepare_resuming(disk)?;
        // An identity beside this file is the new one, so the old contents are already gone.
        if !exists(IDENTITY_FILE)? {
            let old = old_identity(DISCARD_ALL_FILE)?;
            delete_contents(disk).map_err(io_error("delete the damaged data"))?;
            // Peers recognise the old replicas by the directory id, so it must change.
            let directory = old.directory ^ rng.random::<u128>().max(1);
            Identity { directory, ..old }.create(disk).map_err(IdentityError::Io)?;
        }
        let removed = disk.remove(DISCARD_ALL_FILE).and_then(|()| disk.sync_dir(""));
        removed.map_err(io_error("delete the old identity"))?;
    }
    Ok(())
}

/// Must precede the remaining steps of a change that another process has begun.
fn prepare_resuming(disk: &dyn Disk) -> Result<(), OpenError> {
    let exists = |name| disk.exists(name).map_err(io_error("list the data directory"));
    if exists(DISCARD_LOG_FILE)? && exists(IDENTITY_FILE)? {
        return Err(OpenError::TwoIdentities);
    }
    // The process may have died between a rename and its sync. A power loss could then undo the
    // rename, but keep the deletions that rely on it.
    disk.sync_dir("").map_err(io_error("sync the data directory"))
}

fn checkpoints(contents: &DatabaseContents) -> Vec<ShardRollback> {
    let mut checkpoints = Vec::new();
    for &(shard, record) in &contents.shards {
        let of_shard = contents.members.iter().filter(|(id, _)| *id == shard);
        let voters = of_shard.flat_map(|(_, members)| {
            members.replicas.values().filter(|info| members.membership.is_voter(info.id))
        });
        checkpoints.push(ShardRollback {
            shard,
            applied: record.applied,
            term: record.hard_state.term,
            voters: voters.map(|info| (info.id, info.node.clone())).collect(),
            has_unfinished_checkpoint: record.hard_state.commit > record.applied,
        });
    }
    checkpoints
}

fn finish_discarding_log(
    disk: &dyn Disk,
    level_max: FormatLevel,
) -> Result<Vec<ShardRollback>, OpenError> {
    let database = open_database(disk, level_max)?;
    let contents = database.contents(None)?;
    let (txn, mut rollbacks) = (database.write()?, checkpoints(&contents));
    let deleted = database.deleted_shards()?;
    rollbacks.retain(|it| !deleted.contains(&it.shard));
    rewind::rewind_chunks(disk, &database, &txn, &contents.shards)?;
    for (shard, mut record) in contents.shards {
        // The lost log had the newest votes. The replica must not act in their terms again.
        let skipped = if record.replica.is_some() { TERMS_SKIPPED } else { 0 };
        let term = Term(record.hard_state.term.0 + skipped);
        record.hard_state = HardState { term, vote: 0, commit: record.applied };
        // The positions of the new log start from the beginning.
        record.log_floor = LogPosition(0);
        database::put_shard(&txn, shard, &record)?;
        database::sources::remove_sources(&txn, shard)?;
    }
    txn.commit().map_err(MetadataError::from)?;
    delete_log(disk).map_err(io_error("delete the damaged log"))?;
    rename_durably(disk, DISCARD_LOG_FILE, IDENTITY_FILE)?;
    Ok(rollbacks)
}

/// Opens the metadata database, and never creates one.
fn open_database(disk: &dyn Disk, level_max: FormatLevel) -> Result<Database, OpenError> {
    if !disk.exists(DATABASE_FILE).map_err(MetadataError::from)? {
        return Err(OpenError::MetadataLost);
    }
    Ok(Database::open(disk, std::iter::empty(), level_max)?)
}

/// Deletes the files of the store. Other files are not the store's to delete.
fn delete_contents(disk: &dyn Disk) -> io::Result<()> {
    delete_log(disk)?;
    crate::markers::remove(disk, |_| true)?;
    for name in [DATA_FILE, DATABASE_FILE, SHARDS_FILE] {
        if disk.exists(name)? {
            disk.remove(name)?;
        }
    }
    disk.sync_dir("")
}

fn delete_log(disk: &dyn Disk) -> io::Result<()> {
    if !disk.exists(LOG_DIR)? {
        return Ok(());
    }
    segment_files(disk)?.iter().try_for_each(|name| disk.remove(name))?;
    disk.sync_dir(LOG_DIR)
}

/// The files that the log takes for its segments.
pub(crate) fn segment_files(disk: &dyn Disk) -> io::Result<Vec<String>> {
    if !disk.exists(LOG_DIR)? {
        return Ok(Vec::new());
    }
    let segments = disk.list(LOG_DIR)?.into_iter().filter(|entry| is_segment_file(entry));
    Ok(segments.map(|entry| format!("{LOG_DIR}/{entry}")).collect())
}

fn rename_durably(disk: &dyn Disk, from: &str, to: &str) -> Result<(), OpenError> {
    let renamed = disk.rename(from, to).and_then(|()| disk.sync_dir(""));
    renamed.map_err(io_error("rename the identity file"))
}

fn is_log_damage(error: &LogOpenError) -> bool {
    match error {
        // These records have a valid checksum, so a program wrote them, perhaps a newer one.
        LogOpenError::Damaged { expected: RecoveryFinding::Records(_), .. } => false,
        LogOpenError::Damaged { .. } => true,
        LogOpenError::Io { action: "read", source, .. } => is_unreadable(source),
        _ => false,
    }
}

fn is_metadata_damage(error: &MetadataError) -> bool {
    match error {
        MetadataError::Damaged { .. } => true,
        MetadataError::Database(error) => match &**error {
            // redb reports a newer version of its own file format as corruption.
            redb::Error::Corrupted(text) => !text.contains("file format version"),
            // A wrong magic number, a short file, or an unreadable sector (see `chunk::backend`).
            redb::Error::Io(source) => {
                matches!(source.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
            }
            // Every version of the database has this table, so the file was emptied.
            redb::Error::TableDoesNotExist(table) => table == "format",
            _ => false,
        },
        _ => false,
    }
}
