//! The file `cluster-id`, which gives a restored copy another cluster ID than its original.
//!
//! The file overrides the ID in the logs of all shards. So neither a replay nor a snapshot can
//! bring the old ID back, and replicas at different log positions keep equal states.
//!
//! The file has the ID as one line of text. It needs no checksum, because the node compares it with
//! its configuration.
//!
//! The file `restored` exists until the copy's first start. A copy may lack writes that its clients
//! remember, so that start makes the next leader end all sessions. The file has a line for each
//! shard: its number, and the index and the term of its checkpoint. It thus has no effect once the
//! replica has run, for example under an earlier release, which leaves the file.

use std::io;
use std::sync::Arc;

use nbd_log::io::{Disk, OpenMode};
use nbd_model::limits::{TERM_JUMP_MIN, to_usize};
use nbd_model::{ClusterId, FormatLevel, LogIndex, ShardId, Term};
use parking_lot::Mutex;

use crate::chunk::database::Database;
use crate::chunk::record::ShardRecord;
use crate::node::{OpenError, io_error, take_lock};
use crate::origin;

const FILE: &str = "cluster-id";
/// The name of the file while it is being written.
const UNFINISHED_FILE: &str = "cluster-id.new";
const NEW_COPY_FILE: &str = "restored";
/// Enough for 16,000 shards.
const NEW_COPY_BYTES_MAX: u64 = 1 << 20;
const FILE_BYTES: usize = 33;

/// A line of the file `restored`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RestoredShard {
    pub(crate) shard: ShardId,
    applied: LogIndex,
    term: Term,
}

impl RestoredShard {
    /// Whether the replica has neither run nor skipped its terms since. Its log may have a somewhat
    /// later term than its checkpoint had.
    pub(crate) fn is_untouched(&self, record: &ShardRecord) -> bool {
        let skipped = record.hard_state.term.0.saturating_sub(self.term.0);
        record.replica.is_some() && record.applied == self.applied && skipped < TERM_JUMP_MIN
    }

    fn parse(line: &str) -> Option<Self> {
        let mut words = line.split(' ');
        let shard = ShardId(words.next()?.parse().ok()?);
        let applied = LogIndex(words.next()?.parse().ok()?);
        Some(Self { shard, applied, term: Term(words.next()?.parse().ok()?) })
    }
}

/// The file `cluster-id` of a data directory. All methods may block.
#[derive(Debug, Clone)]
pub struct AssignedIdFile {
    disk: Arc<dyn Disk>,
    /// The shards of a new node join at the same time, and each writes the file.
    writing: Arc<Mutex<()>>,
}

impl AssignedIdFile {
    /// The file on `disk`, which need not exist.
    #[must_use]
    pub fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk, writing: Arc::default() }
    }

    /// Returns `None` if there is no file.
    ///
    /// # Errors
    /// An I/O error, or the file is malformed.
    pub fn read(&self) -> io::Result<Option<ClusterId>> {
        if !self.disk.exists(FILE)? {
            return Ok(None);
        }
        let mut line = [0; FILE_BYTES];
        self.disk.open(FILE, OpenMode::Existing)?.read_exact_at(&mut line, 0)?;
        let id = String::from_utf8_lossy(&line).trim_end().parse();
        id.map(Some).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }

    /// Replaces the file. Durable on return. The caller must hold the lock of the directory.
    ///
    /// # Errors
    /// An I/O error.
    pub fn write(&self, id: ClusterId) -> io::Result<()> {
        let _writing = self.writing.lock();
        let file = self.disk.open(UNFINISHED_FILE, OpenMode::CreateOrOpen)?;
        file.set_len(0)?;
        file.write_at(format!("{id}\n").as_bytes(), 0)?;
        file.sync()?;
        self.disk.rename(UNFINISHED_FILE, FILE)?;
        self.disk.sync_dir("")
    }

    /// Gives the directory of a stopped node the ID `id`. `None` returns to the ID in the log.
    ///
    /// # Errors
    /// [`OpenError::Locked`], or the metadata database or the disk fails.
    pub fn assign(&self, id: Option<ClusterId>, level_max: FormatLevel) -> Result<(), OpenError> {
        let _lock = take_lock(&*self.disk)?;
        let Some(id) = id else {
            let removed = self.note_start().and_then(|()| self.disk.remove(FILE));
            let removed = removed.and_then(|()| self.disk.sync_dir(""));
            return removed.map_err(io_error("delete the file cluster-id"));
        };
        // Earlier releases would ignore the file, and talk to the original cluster.
        let database = Database::open(&*self.disk, std::iter::empty(), level_max)?;
        database.prepare(FormatLevel::CLUSTER_ID)?;
        if self.read().ok() != Some(Some(id)) {
            let shards = database.contents(None)?.shards;
            self.mark_as_new(&shards).map_err(io_error("write the file restored"))?;
        }
        origin::approve_all(&*self.disk).map_err(io_error("delete the files origin-N"))?;
        self.write(id).map_err(io_error("write the file cluster-id"))
    }

    /// The checkpoints that the shards had when the directory got its ID. Empty after the first
    /// start.
    pub(crate) fn restored(&self) -> io::Result<Vec<RestoredShard>> {
        if !self.disk.exists(NEW_COPY_FILE)? || !self.disk.exists(FILE)? {
            return Ok(Vec::new());
        }
        let file = self.disk.open(NEW_COPY_FILE, OpenMode::Existing)?;
        let mut text = vec![0; to_usize(file.len()?.min(NEW_COPY_BYTES_MAX))];
        file.read_exact_at(&mut text, 0)?;
        Ok(String::from_utf8_lossy(&text).lines().filter_map(RestoredShard::parse).collect())
    }

    /// Makes [`Self::restored`] empty. Durable on return.
    pub(crate) fn note_start(&self) -> io::Result<()> {
        if self.disk.exists(NEW_COPY_FILE)? {
            self.disk.remove(NEW_COPY_FILE)?;
        }
        self.disk.sync_dir("")
    }

    fn mark_as_new(&self, shards: &[(ShardId, ShardRecord)]) -> io::Result<()> {
        let line = |(shard, record): &(ShardId, ShardRecord)| {
            format!("{shard} {} {}\n", record.applied, record.hard_state.term)
        };
        let file = self.disk.open(NEW_COPY_FILE, OpenMode::CreateOrOpen)?;
        file.set_len(0)?;
        file.write_at(shards.iter().map(line).collect::<String>().as_bytes(), 0)?;
        file.sync()?;
        self.disk.sync_dir("")
    }
}
