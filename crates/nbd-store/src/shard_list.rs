//! The file `shards`, a second copy of the list of shards in the metadata database.
//!
//! A node with a damaged database must know all of its shards before it discards their data. The
//! first line has the directory id and the shards. From format level 6 on, a second line has the
//! CRC32C of the first. Without it, the file can only confirm an expected list.

use std::collections::BTreeSet;
use std::io;

use nbd_log::io::{Disk, OpenMode};
use nbd_model::ShardId;
use nbd_model::checksum::Crc32c;
use nbd_model::limits::to_usize;

use crate::checkpoint::CheckpointError;
use crate::node::NodeStore;

pub(crate) const SHARDS_FILE: &str = "shards";

const UNFINISHED_FILE: &str = "shards.new";

/// More than the list of all possible shards needs.
const FILE_BYTES_MAX: u64 = 1 << 20;

impl NodeStore {
    /// Writes the file `shards`, unless the file is up to date.
    ///
    /// # Errors
    /// The disk is full or fails. The store remains usable.
    pub fn record_shards(&self) -> Result<(), CheckpointError> {
        self.checkpointer.record_shards(&[])
    }
}

/// Replaces the file if it differs. Atomic, and durable on return.
pub(crate) fn write(
    disk: &dyn Disk,
    directory: u128,
    shards: &BTreeSet<ShardId>,
    has_checksum: bool,
) -> io::Result<()> {
    let text = encode(directory, shards, has_checksum);
    if read_text(disk).as_ref() == Some(&text) {
        return Ok(());
    }
    let file = disk.open(UNFINISHED_FILE, OpenMode::CreateOrOpen)?;
    file.set_len(0)?;
    file.write_at(text.as_bytes(), 0)?;
    file.sync()?;
    disk.rename(UNFINISHED_FILE, SHARDS_FILE)?;
    disk.sync_dir("")
}

/// The shards of the directory, if the checksum is right or the list equals `expected`.
pub(crate) fn read(
    disk: &dyn Disk,
    directory: u128,
    expected: &BTreeSet<ShardId>,
) -> Option<BTreeSet<ShardId>> {
    let text = read_text(disk)?;
    let numbers = text.lines().next()?.split_whitespace().skip(1);
    let shards = numbers.map(|number| number.parse().ok().map(ShardId)).collect::<Option<_>>()?;
    let is_proven =
        [encode(directory, &shards, true), encode(directory, expected, false)].contains(&text);
    is_proven.then_some(shards)
}

fn read_text(disk: &dyn Disk) -> Option<String> {
    let file = disk.open(SHARDS_FILE, OpenMode::Existing).ok()?;
    let mut bytes = vec![0; to_usize(file.len().ok()?.min(FILE_BYTES_MAX))];
    file.read_exact_at(&mut bytes, 0).ok()?;
    String::from_utf8(bytes).ok()
}

fn encode(directory: u128, shards: &BTreeSet<ShardId>, has_checksum: bool) -> String {
    let shards: Vec<String> = shards.iter().map(|shard| shard.0.to_string()).collect();
    let line = format!("{directory:032x} {}\n", shards.join(" "));
    let mut crc = Crc32c::new();
    crc.update(line.as_bytes());
    if has_checksum { format!("{line}{:08x}\n", crc.finish()) } else { line }
}
