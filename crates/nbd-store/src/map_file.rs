//! The file `map`, with which a node starts while shard 0 is down.
//!
//! The file has the encoded map, sealed as in `chunk::record`.

use std::io;
use std::sync::Arc;

use nbd_log::io::{Disk, OpenMode};
use nbd_model::ClusterMap;
use nbd_model::cluster_map::MAP_BYTES_MAX;
use nbd_model::limits::to_usize;

use crate::chunk::record::{seal, unseal};

const FILE: &str = "map";
/// The name of the file while it is being written.
const UNFINISHED_FILE: &str = "map.new";
const FILE_BYTES_MAX: usize = MAP_BYTES_MAX + size_of::<u32>();

/// The file `map` of a data directory. All methods may block.
#[derive(Debug, Clone)]
pub struct MapFile {
    disk: Arc<dyn Disk>,
}

impl MapFile {
    /// The name of the file in a data directory.
    pub const NAME: &str = FILE;

    /// The file on `disk`, which need not exist.
    #[must_use]
    pub const fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk }
    }

    /// Returns `None` if there is no file. A restored copy has the map of its original at first.
    ///
    /// # Errors
    /// An I/O error, or the file is damaged.
    pub fn read(&self) -> io::Result<Option<ClusterMap>> {
        if !self.disk.exists(FILE)? {
            return Ok(None);
        }
        let file = self.disk.open(FILE, OpenMode::Existing)?;
        let mut bytes = vec![0; to_usize(file.len()?).min(FILE_BYTES_MAX)];
        file.read_exact_at(&mut bytes, 0)?;
        let map = unseal(FILE.as_bytes(), &bytes).and_then(ClusterMap::decode);
        map.map(Some).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    /// Replaces the file. Durable on return. The caller must hold the lock of the directory.
    ///
    /// # Errors
    /// An I/O error, or the map exceeds a limit.
    pub fn write(&self, map: &ClusterMap) -> io::Result<()> {
        let bytes = seal(FILE.as_bytes(), map.encode().ok_or(io::ErrorKind::InvalidInput)?);
        let file = self.disk.open(UNFINISHED_FILE, OpenMode::CreateOrOpen)?;
        file.set_len(0)?;
        file.write_at(&bytes, 0)?;
        file.sync()?;
        self.disk.rename(UNFINISHED_FILE, FILE)?;
        self.disk.sync_dir("")
    }
}
