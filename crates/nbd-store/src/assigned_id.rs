//! The file `cluster-id`, which gives a restored copy another cluster ID than its original.
//!
//! The file overrides the ID in the logs of all shards. So neither a replay nor a snapshot can
//! bring the old ID back, and replicas at different log positions keep equal states.
//!
//! The file has the ID as one line of text. It needs no checksum, because the node compares it with
//! its configuration.
//!
//! The empty file `restored` exists until the copy's first start. A copy may lack writes that its
//! clients remember, so that start makes the next leader end all sessions.

use std::io;
use std::sync::Arc;

use nbd_log::io::{Disk, OpenMode};
use nbd_model::{ClusterId, FormatLevel};
use parking_lot::Mutex;

use crate::chunk::database::Database;
use crate::node::{OpenError, io_error, take_lock};
use crate::origin;

const FILE: &str = "cluster-id";
/// The name of the file while it is being written.
const UNFINISHED_FILE: &str = "cluster-id.new";
const NEW_COPY_FILE: &str = "restored";
const FILE_BYTES: usize = 33;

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
            self.mark_as_new().map_err(io_error("write the file restored"))?;
        }
        origin::approve_all(&*self.disk).map_err(io_error("delete the files origin-N"))?;
        self.write(id).map_err(io_error("write the file cluster-id"))
    }

    /// Whether the directory has got its ID since its last start.
    pub(crate) fn is_new(&self) -> io::Result<bool> {
        Ok(self.disk.exists(NEW_COPY_FILE)? && self.disk.exists(FILE)?)
    }

    /// Makes [`Self::is_new`] false. Durable on return.
    pub(crate) fn note_start(&self) -> io::Result<()> {
        if self.disk.exists(NEW_COPY_FILE)? {
            self.disk.remove(NEW_COPY_FILE)?;
        }
        self.disk.sync_dir("")
    }

    fn mark_as_new(&self) -> io::Result<()> {
        if !self.disk.exists(NEW_COPY_FILE)? {
            self.disk.open(NEW_COPY_FILE, OpenMode::CreateNew)?.sync()?;
        }
        self.disk.sync_dir("")
    }
}
