//! The file `shards`, a second copy of the list of shards in the metadata database.
//!
//! A node with a damaged database must know all of its shards before it discards their data. The
//! file is one line of text. It is only compared with the expected text, so it needs no checksum.

use std::collections::BTreeSet;
use std::io;

use nbd_log::io::{Disk, OpenMode};
use nbd_model::ShardId;

use crate::identity::Identity;
use crate::node::NodeStore;

pub(crate) const SHARDS_FILE: &str = "shards";

impl NodeStore {
    /// Writes the file `shards` to `disk`, the disk of this store, unless the file is up to date.
    ///
    /// # Errors
    /// An I/O error. The store remains usable.
    pub fn record_shards(&self, disk: &dyn Disk) -> io::Result<()> {
        let shards = self.shards.iter().map(|it| it.shard).collect();
        if is_recorded(disk, &self.identity, &shards) {
            return Ok(());
        }
        let file = disk.open(SHARDS_FILE, OpenMode::CreateOrOpen)?;
        file.set_len(0)?;
        file.write_at(encode(&self.identity, &shards).as_bytes(), 0)?;
        file.sync()?;
        disk.sync_dir("")
    }
}

/// Whether the file proves that the directory holds exactly `shards`.
pub(crate) fn is_recorded(
    disk: &dyn Disk,
    identity: &Identity,
    shards: &BTreeSet<ShardId>,
) -> bool {
    let expected = encode(identity, shards).into_bytes();
    let mut found = vec![0; expected.len()];
    let file = disk.open(SHARDS_FILE, OpenMode::Existing);
    file.and_then(|file| file.read_exact_at(&mut found, 0)).is_ok() && found == expected
}

fn encode(identity: &Identity, shards: &BTreeSet<ShardId>) -> String {
    let shards: Vec<String> = shards.iter().map(|shard| shard.0.to_string()).collect();
    format!("{:032x} {}\n", identity.directory, shards.join(" "))
}
