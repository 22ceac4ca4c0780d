//! Opens the data directory of a node.
//!
//! ```text
//!   lock        held while the node runs
//!   identity    whose directory this is (see `identity`)
//!   log/        the node log (see nbd-log)
//!   backlog/    old entries for members that are away; each start empties it (see `backlog`)
//!   meta.redb   chunk locations, volumes, sessions (see `chunk::database`)
//!   data        chunks, in slots of 64 KiB
//!   spare       4 MiB that let a deletion finish on a full disk (see `checkpoint::spare`)
//!   scrub       how far the running pass of the scrub has come (see `scrub_file`)
//!   given-up-N  a replica of shard N that joins under a new id (see `given_up`)
//!   superseded-N-R  shard N continues without replica R (see `superseded`)
//!   map         the newest cluster map that the node has seen (see `map_file`)
//!   origin-N    shows whether the directory was copied (see `origin`)
//!   cluster-id  the cluster ID of a restored copy (see `assigned_id`)
//!   restored    a restored copy that has not started yet (see `assigned_id`)
//!   shards      a second copy of the list of shards (see `shard_list`)
//!   history     events and samples for operators (see nbd-replica)
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use nbd_log::io::{Disk, DiskLock, OpenMode};
use nbd_log::log::{
    HardState, Log, LogOpenError, LogOptions, LogPosition, LogReadError, LogReader, LogWriter,
    ScannedRecord, SegmentPool,
};
use nbd_model::limits::{CHUNK_BYTES, to_usize};
use nbd_model::{
    ClusterName, FormatLevel, LogIndex, MembershipChange, NodeName, ShardId, UnsupportedLevel,
    VolumeId,
};
use nbd_planted::{Fault, is_planted};
use parking_lot::RwLock;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::assigned_id::AssignedIdFile;
use crate::checkpoint::{CheckpointError, Checkpointer, CheckpointerParts};
use crate::chunk::Base;
use crate::chunk::database::snapshots::ReclaimProgress;
use crate::chunk::database::{self, Database, MetadataError};
use crate::chunk::history::BranchEnd;
use crate::chunk::record::ShardRecord;
use crate::chunk::slots::SlotMap;
use crate::dirty::DirtyLog;
use crate::given_up::RejoinMarkers;
use crate::identity::{Identity, IdentityError, LOCK_FILE};
use crate::overlay::Overlay;
use crate::recovery::{MissingEntries, RecoveredShard, ReplayError, ShardScan};
use crate::scrub_file::ScrubFile;
use crate::shard::change_map::ChangeMap;
use crate::shard::pins::{Pin, PinGate};
use crate::shard::reader::ShardReader;
use crate::shard::state::{Metadata, ShardState};
use crate::shard::unknown::UnknownEntry;
use crate::shard::{Shard, ShardWriter};
use crate::space::SpaceGauge;

pub(crate) use nbd_log::log::slots::DATA_FILE;

/// The settings of a node's store.
#[derive(Debug, Clone)]
pub struct StoreOptions {
    /// The cluster. Fixed for the life of a data directory.
    pub cluster: ClusterName,
    /// The node. Fixed for the life of a data directory.
    pub node: NodeName,
    /// The shards that the node hosts, or with which a new directory begins.
    pub shards: Vec<ShardId>,
    /// Size of a log segment. Fixed for the life of a data directory.
    pub segment_bytes: u64,
    /// Maximum total size of the log segments, in bytes.
    pub log_bytes_max: u64,
    /// Memory for recent log entries, in bytes.
    pub log_cache_bytes: usize,
    /// Bytes of log after which a checkpoint is due. Keep this well below `log_bytes_max`, so that
    /// the log does not fill during a checkpoint.
    pub checkpoint_log_bytes: u64,
    /// Size of the chunk metadata cache, in bytes. Each 64 KiB chunk needs about 200. Reads of
    /// snapshots use a second cache of this size.
    pub meta_cache_bytes: usize,
    /// Bytes of disk space that new chunks never use. Values below 4 MiB count as 4 MiB.
    pub space_reserve_bytes: u64,
    /// The highest format level that the program supports.
    pub level_max: FormatLevel,
    /// Decodes a membership entry during replay. Returns `None` if the entry changes nothing.
    pub decode_change: fn(&[u8]) -> Option<MembershipChange>,
    /// The seed for the directory id and the nonces of log segments. Take it from the operating
    /// system.
    pub rng_seed: [u8; 32],
}

impl StoreOptions {
    /// Options for opening an existing store without appending to it. The limits then do not
    /// matter, and the store creates nothing that is random.
    pub(crate) fn for_inspection(
        identity: Identity,
        shards: Vec<ShardId>,
        level_max: FormatLevel,
        decode_change: fn(&[u8]) -> Option<MembershipChange>,
    ) -> Self {
        Self {
            cluster: identity.cluster,
            node: identity.node,
            shards,
            segment_bytes: identity.segment_bytes,
            log_bytes_max: 1 << 40,
            log_cache_bytes: 0,
            checkpoint_log_bytes: 1 << 30,
            meta_cache_bytes: 1 << 20,
            space_reserve_bytes: 0,
            level_max,
            decode_change,
            rng_seed: [0; 32],
        }
    }
}

/// Who decides which shards an existing data directory has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShardChoice {
    /// The directory must have exactly the shards that the caller names.
    Configured,
    /// The directory's own list counts.
    Stored,
}

/// An open data directory. The caller moves the fields to different threads.
#[derive(Debug)]
pub struct NodeStore {
    /// Appends to the log.
    pub log: LogWriter,
    /// Reads the log.
    pub log_reader: LogReader,
    /// The log's segments. The caller must prepare spare segments.
    pub segments: Arc<SegmentPool>,
    /// Flushes changes to the data file and frees log segments.
    pub checkpointer: Checkpointer,
    /// The shards, in ascending order.
    pub shards: Vec<RecoveredShard>,
    /// Tracks free and reserved disk space.
    pub space: Arc<SpaceGauge>,
    /// The position of the scrub.
    pub scrub_file: ScrubFile,
    /// The owner of the directory.
    pub identity: Identity,
    /// Markers for replicas that must rejoin under a new id.
    pub rejoin_markers: RejoinMarkers,
    /// The cluster ID of a restored copy.
    pub assigned_id: AssignedIdFile,
    /// Keeps other processes out. Hold the lock while any other field is in use.
    pub lock: Box<dyn DiskLock>,
}

/// Why a data directory could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process has the directory open.
    #[error("the data directory {path:?} is in use by another process")]
    Locked {
        /// The lock file.
        path: PathBuf,
    },
    /// The identity is invalid or does not match this node.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The shards in the directory differ from the configured ones.
    #[error("the data directory holds shards {found:?}, but this node must host {expected:?}")]
    Shards {
        /// The configured shards.
        expected: Vec<ShardId>,
        /// The shards in the directory.
        found: Vec<ShardId>,
    },
    /// The metadata database is damaged, and the file `shards` does not confirm the configuration.
    #[error("the data directory may hold other shards than the configuration lists")]
    ShardsUnknown,
    /// Files were copied into a directory whose log was being discarded.
    #[error(
        "the data directory has both the files identity and discard-log, so it mixes two states: \
         restore the copy into an empty directory"
    )]
    TwoIdentities,
    /// The list of shards has a duplicate.
    #[error("the list of shards has a duplicate")]
    ShardList,
    /// The metadata database failed or is damaged.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    /// The directory was in use, but has no metadata database.
    #[error("the metadata database meta.redb is missing")]
    MetadataLost,
    /// The log failed or is damaged.
    #[error(transparent)]
    Log(#[from] LogOpenError),
    /// The log could not be read during replay.
    #[error(transparent)]
    LogRead(#[from] LogReadError),
    /// The log has a record of a shard that this node does not host.
    #[error("the log has records of shard {shard}, which this node does not host")]
    ForeignShard {
        /// The unexpected shard.
        shard: ShardId,
    },
    /// Entries are missing.
    #[error(transparent)]
    Missing(#[from] MissingEntries),
    /// The log has a committed entry that only a later release understands.
    #[error(transparent)]
    UnknownEntry(#[from] UnknownEntry),
    /// The last checkpoint of a shard has a format level that only a later release supports.
    #[error("cannot open shard {shard}")]
    Level {
        /// The affected shard.
        shard: ShardId,
        /// The level of the shard, and the highest level of this program.
        source: UnsupportedLevel,
    },
    /// A crash has interrupted a forced recovery, and the disk is full or fails.
    #[error("cannot finish the interrupted `nbdctl recover`")]
    Recovery(#[source] CheckpointError),
    /// A restored copy starts for the first time, and the disk is full or fails.
    #[error("cannot prepare the restored copy for its first start")]
    NewCopy(#[source] CheckpointError),
    /// The disk failed.
    #[error("cannot {action}")]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The underlying I/O error.
        source: io::Error,
    },
}

impl From<ReplayError> for OpenError {
    fn from(error: ReplayError) -> Self {
        match error {
            ReplayError::Missing(missing) => Self::Missing(missing),
            ReplayError::Log(error) => Self::LogRead(error),
            ReplayError::Unknown(entry) => Self::UnknownEntry(entry),
        }
    }
}

pub(crate) fn io_error(action: &'static str) -> impl FnOnce(io::Error) -> OpenError {
    move |source| OpenError::Io { action, source }
}

impl NodeStore {
    /// Opens a data directory, or initialises an empty one. Reads the whole log, and replays the
    /// committed entries after the last checkpoint. Finishes an interrupted [`crate::forced`]
    /// recovery, and prepares a restored copy.
    ///
    /// # Errors
    /// See [`OpenError`]. Only [`OpenError::Locked`] is worth a retry.
    pub fn open(disk: Arc<dyn Disk>, options: StoreOptions) -> Result<Self, OpenError> {
        Self::open_with(disk, options, ShardChoice::Configured)
    }

    /// Like [`Self::open`], but `choice` says whether the shards must be those of `options`.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_with(
        disk: Arc<dyn Disk>,
        options: StoreOptions,
        choice: ShardChoice,
    ) -> Result<Self, OpenError> {
        let mut store = Self::open_as_is(Arc::clone(&disk), options.clone(), choice)?;
        let restored = store.assigned_id.restored().map_err(io_error("read the file restored"))?;
        if !store.checkpointer.unfinished_recoveries().is_empty() {
            store.checkpointer.finish_recoveries().map_err(OpenError::Recovery)?;
        } else if restored.is_empty() {
            return Ok(store);
        }
        if !restored.is_empty() {
            store.checkpointer.skip_terms(&restored).map_err(OpenError::NewCopy)?;
            store.assigned_id.note_start().map_err(io_error("delete the file restored"))?;
        }
        drop(store);
        Self::open_as_is(disk, options, choice)
    }

    /// Like [`Self::open`], but leaves a forced recovery unfinished. Raft must not use the result.
    pub(crate) fn open_as_is(
        disk: Arc<dyn Disk>,
        options: StoreOptions,
        choice: ShardChoice,
    ) -> Result<Self, OpenError> {
        let wanted: BTreeSet<ShardId> = options.shards.iter().copied().collect();
        if wanted.len() != options.shards.len() {
            return Err(OpenError::ShardList);
        }
        // Check before locking, so that no lock file is left in an unrelated directory.
        Identity::refuse_foreign(&*disk)?;
        let lock = take_lock(&*disk)?;
        let mut rng = StdRng::from_seed(options.rng_seed);
        crate::damaged::finish_discarding(&*disk, &options, &mut rng)?;
        let StoreOptions { cluster, node, segment_bytes, .. } = &options;
        let identity = Identity::open(&*disk, cluster, node, *segment_bytes, &mut rng)?;
        crate::backlog::delete_leftovers(&*disk);
        let mut checkpoint = LastCheckpoint::open(&disk, &wanted, choice, &options)?;
        let (log, mut scans) = open_log(&disk, &options, &identity, rng, &checkpoint.records)?;
        checkpoint.restore_loans(&log.segments)?;
        checkpoint.reconcile_with_log(&scans, &log.segments)?;

        let Log { writer: log, reader: log_reader, segments } = log;
        let space =
            SpaceGauge::new(Arc::clone(&disk), Arc::clone(&segments), options.space_reserve_bytes)
                .map_err(io_error("query the free disk space"))?;
        let (space, dirty) = (Arc::new(space), Arc::new(DirtyLog::default()));
        let replayed = scans.values().filter_map(ShardScan::first_position).min();
        dirty.start(replayed.unwrap_or_else(|| segments.next_position()));

        let LastCheckpoint { base, records, mut metadata, slots, reclaims, ended, deleted } =
            checkpoint;
        let members = metadata.iter().map(|(id, of)| (*id, Arc::clone(&of.members))).collect();
        let references = metadata.iter().map(|(id, of)| (*id, of.known_references())).collect();
        let gate = Arc::new(PinGate::default());
        let (mut shards, mut shared) = (Vec::new(), Vec::new());
        for &id in records.keys() {
            let metadata = metadata.remove(&id).expect("one for each shard");
            let state = ShardState {
                shard: id,
                replica: records[&id].replica,
                changes: Arc::new(ChangeMap::new(metadata.applied)),
                metadata,
                timeline: base.database().timeline(id, &records[&id])?,
                sources: base.database().sources(id)?,
                partly_flushed: records[&id].hard_state.commit,
                active: Overlay::default(),
                frozen: None,
                outgoing: Vec::new(),
                pin: Pin::new(&gate),
                level_max: options.level_max,
            };
            let shard = Arc::new(Shard {
                id,
                state: RwLock::new(state),
                base: Arc::clone(&base),
                log: log_reader.clone(),
                space: Arc::clone(&space),
                dirty: Arc::clone(&dirty),
            });
            let scan = scans.remove(&id).expect("one for each shard");
            let mut writer = ShardWriter::new(Arc::clone(&shard));
            let raft = scan.replay(&mut writer, &log_reader, options.decode_change)?;
            let reader = ShardReader::new(Arc::clone(&shard));
            let formation = reader.formation();
            shards.push(RecoveredShard { shard: id, formation, writer, reader, raft });
            shared.push(shard);
        }
        shards.retain(|it| !deleted.contains(&it.shard));
        let scrub_file = ScrubFile { disk: Arc::clone(&disk), space: Arc::clone(&space) };
        let rejoin_markers = RejoinMarkers::new(Arc::clone(&disk));
        let assigned_id = AssignedIdFile::new(Arc::clone(&disk));
        let checkpointer = Checkpointer::new(CheckpointerParts {
            disk,
            base,
            directory: identity.directory,
            shards: shared,
            deleted,
            records,
            members,
            references,
            reclaims,
            ended,
            slots,
            log: log_reader.clone(),
            segments: Arc::clone(&segments),
            gate,
            dirty,
            space: Arc::clone(&space),
            log_bytes: options.checkpoint_log_bytes,
            level_max: options.level_max,
        });
        Ok(Self {
            log,
            log_reader,
            segments,
            checkpointer,
            shards,
            space,
            identity,
            scrub_file,
            rejoin_markers,
            assigned_id,
            lock,
        })
    }
}

/// The shards that a data directory holds, `None` if a node has never opened the directory. The
/// directory must not be in use.
///
/// # Errors
/// [`OpenError::Locked`], [`OpenError::Metadata`], or the disk fails.
pub fn stored_shards(disk: &dyn Disk) -> Result<Option<BTreeSet<ShardId>>, OpenError> {
    let _lock = take_lock(disk)?;
    Ok(Database::shards(disk)?)
}

/// Lets programs of format level 1 open a stopped node's directory again, as a careless operator
/// might. Only for tests, which show that such a program still applies no unknown command.
///
/// # Errors
/// The metadata database cannot be opened or written.
#[doc(hidden)]
pub fn undo_preparation(disk: &dyn Disk) -> Result<(), MetadataError> {
    let database = Database::open(disk, std::iter::empty(), FormatLevel::TRIAL)?;
    database.overwrite_version(FormatLevel::FIRST)
}

pub(crate) fn take_lock(disk: &dyn Disk) -> Result<Box<dyn DiskLock>, OpenError> {
    disk.lock(LOCK_FILE).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => OpenError::Locked { path: disk.path(LOCK_FILE) },
        _ => OpenError::Io { action: "lock the data directory", source: error },
    })
}

/// The state that the last checkpoint stored.
struct LastCheckpoint {
    base: Arc<Base>,
    records: BTreeMap<ShardId, ShardRecord>,
    metadata: BTreeMap<ShardId, Metadata>,
    slots: SlotMap,
    deleted: BTreeSet<ShardId>,
    reclaims: BTreeMap<VolumeId, ReclaimProgress>,
    ended: BTreeMap<VolumeId, BranchEnd>,
}

impl LastCheckpoint {
    fn open(
        disk: &Arc<dyn Disk>,
        wanted: &BTreeSet<ShardId>,
        choice: ShardChoice,
        options: &StoreOptions,
    ) -> Result<Self, OpenError> {
        // The database is created before the data file and the log.
        let exists = |name| disk.exists(name).map_err(io_error("list the data directory"));
        let has_log = || crate::damaged::segment_files(&**disk).map(|files| !files.is_empty());
        if !exists(database::DATABASE_FILE)?
            && (exists(DATA_FILE)? || has_log().map_err(io_error("list the log"))?)
        {
            return Err(OpenError::MetadataLost);
        }
        let database = Database::open(&**disk, wanted.iter().copied(), options.level_max)?;
        let open_data = || {
            let data = disk.open(DATA_FILE, OpenMode::CreateOrOpen)?;
            data.wait_for_queued_writes()?;
            disk.sync_dir("")?;
            let (len, bytes_max) = (data.len()?, disk.file_bytes_max(DATA_FILE)?);
            if len > bytes_max {
                // Even overwrites would fail beyond the limit, after their acknowledgement.
                return Err(io::Error::other(format!(
                    "it has {len} bytes, but this process may write only {bytes_max}: raise \
                     `ulimit -f` or LimitFSIZE"
                )));
            }
            Ok((data, len / CHUNK_BYTES, bytes_max))
        };
        let (data, slots, bytes_max) = open_data().map_err(io_error("open the data file"))?;
        let mut slots = database.slot_map(slots)?;
        slots.limit_to(bytes_max / CHUNK_BYTES);
        let contents = database.contents(None)?;
        let found: BTreeSet<ShardId> = contents.shards.iter().map(|(id, _)| *id).collect();
        let deleted = database.deleted_shards()?;
        let found = &found - &deleted;
        if choice == ShardChoice::Configured && found != *wanted {
            let (expected, found) = (wanted.iter(), found.iter());
            let (expected, found) = (expected.copied().collect(), found.copied().collect());
            return Err(OpenError::Shards { expected, found });
        }
        for &(shard, ref members) in &contents.members {
            let supported = members.level.check(options.level_max);
            supported.map_err(|source| OpenError::Level { shard, source })?;
        }
        let (reclaims, ended) = (database.reclaims()?, database.ended_branches()?);
        let base = Arc::new(Base::new(database, data, options.meta_cache_bytes)?);
        base.database().started();
        let records = contents.shards.iter().copied().collect();
        let owners = base.database().owners();
        Ok(Self {
            base,
            records,
            metadata: Metadata::by_shard(contents, |id| owners.shard_of(id))?,
            slots,
            reclaims,
            ended,
            deleted,
        })
    }

    /// Keeps the allocator away from the slots to which the log refers.
    fn restore_loans(&mut self, segments: &SegmentPool) -> Result<(), LogReadError> {
        for slot in segments.slots().in_use() {
            if !is_planted(Fault::ReferencesForgotten) && !self.slots.restore_loan(slot) {
                let (offset, len) = (slot * CHUNK_BYTES, to_usize(CHUNK_BYTES));
                return Err(LogReadError::Damaged { file: DATA_FILE.to_owned(), offset, len });
            }
        }
        Ok(())
    }

    /// Stores the votes found in the log, and marks the checkpointed part of the log as freeable.
    /// Otherwise a log full of old entries would block appends, and nothing would trigger a
    /// checkpoint. Frees no segment yet, because followers may need the entries.
    fn reconcile_with_log(
        &mut self,
        scans: &BTreeMap<ShardId, ShardScan>,
        segments: &SegmentPool,
    ) -> Result<(), OpenError> {
        let txn = self.base.database().write()?;
        let mut any_changed = false;
        for (&shard, record) in &mut self.records {
            // Keep the stored commit index. It may cover only entries that were applied here.
            let HardState { term, vote, .. } = scans[&shard].hard_state()?;
            let known = record.hard_state;
            record.hard_state = HardState { term, vote, ..known };
            if record.hard_state != known {
                database::put_shard(&txn, shard, record)?;
                any_changed = true;
            }
        }
        if any_changed {
            txn.commit().map_err(MetadataError::from)?;
        } else {
            txn.abort().map_err(MetadataError::from)?;
        }
        let covered = self.records.iter().map(|(id, record)| (*id, record.applied)).collect();
        segments.cover(&covered, &segments.hard_states());
        Ok(())
    }
}

/// Opens and scans the log.
fn open_log(
    disk: &Arc<dyn Disk>,
    options: &StoreOptions,
    identity: &Identity,
    rng: StdRng,
    records: &BTreeMap<ShardId, ShardRecord>,
) -> Result<(Log, BTreeMap<ShardId, ShardScan>), OpenError> {
    let mut scans: BTreeMap<_, _> =
        records.iter().map(|(id, record)| (*id, ShardScan::new(*id, *record))).collect();
    let mut foreign = None;
    // For each shard, the index range of the entries that follow its log floor within the floor's
    // segment.
    let mut after_floor: BTreeMap<ShardId, (LogIndex, LogIndex)> = BTreeMap::new();
    let segment_of = |position: LogPosition| position.0 / options.segment_bytes;
    // The first segment has the sequence number 1.
    let mut end = LogPosition(options.segment_bytes);
    let mut visit = |record: ScannedRecord<'_>, position: LogPosition| {
        end = end.max(position);
        let (shard, scan) = match &record {
            ScannedRecord::HardState(shard, _) => (*shard, scans.get_mut(shard)),
            ScannedRecord::Entry(entry) => (entry.shard, scans.get_mut(&entry.shard)),
        };
        match (scan, record) {
            (None, _) => foreign = Some(shard),
            (Some(scan), ScannedRecord::HardState(_, hard_state)) => {
                // Up to the floor, the stored record has the term and vote that still count.
                if position > records[&shard].log_floor {
                    scan.record_hard_state(hard_state);
                }
            }
            (Some(scan), ScannedRecord::Entry(entry)) => {
                let floor = records[&shard].log_floor;
                if position > floor && segment_of(position) == segment_of(floor) {
                    let (lowest, highest) =
                        after_floor.entry(shard).or_insert((entry.index, entry.index));
                    *lowest = entry.index.min(*lowest);
                    *highest = entry.index.max(*highest);
                }
                scan.record_entry(&entry, position);
            }
        }
    };
    let log_options = LogOptions {
        segment_bytes: options.segment_bytes,
        log_bytes_max: options.log_bytes_max,
        cache_bytes_max: options.log_cache_bytes,
    };
    let (disk, identity) = (Arc::clone(disk), identity.fingerprint());
    let log = Log::open(disk, identity, log_options, Box::new(rng), &mut visit)?;
    match foreign {
        Some(shard) => Err(OpenError::ForeignShard { shard }),
        None => {
            for (shard, record) in records {
                log.segments.discard_before(
                    *shard,
                    record.log_floor,
                    after_floor.get(shard).copied(),
                );
                let first = scans.get(shard).and_then(ShardScan::tail_begins);
                log.segments.set_tail_start(*shard, record.applied, first.unwrap_or(end));
            }
            Ok((log, scans))
        }
    }
}
