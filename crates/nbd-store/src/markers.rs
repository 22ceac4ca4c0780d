//! Deletes the marker files of replicas that a data directory no longer has.

use std::io;

use nbd_log::io::Disk;
use nbd_model::ShardId;

use crate::{given_up, origin, superseded};

/// Deletes all markers of the selected shards. Durable on return.
pub(crate) fn remove(disk: &dyn Disk, is_gone: impl Fn(ShardId) -> bool) -> io::Result<()> {
    let mut names = disk.list("")?;
    names.retain(|name| shard_of(name).is_some_and(&is_gone));
    names.iter().try_for_each(|name| disk.remove(name))?;
    if names.is_empty() { Ok(()) } else { disk.sync_dir("") }
}

fn shard_of(name: &str) -> Option<ShardId> {
    let prefixes = [given_up::PREFIX, origin::PREFIX, superseded::PREFIX];
    let numbers = prefixes.into_iter().find_map(|prefix| name.strip_prefix(prefix))?;
    numbers.split('-').next()?.parse().ok().map(ShardId)
}
