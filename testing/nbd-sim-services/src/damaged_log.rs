//! Damages the log of a stopped node, so that the node must rejoin its groups by itself.

use nbd_log::io::{Disk as _, MemoryDisk, OpenMode};
use nbd_log::log::format::{BatchHeader, ParsedSegmentHeader, SegmentHeader};
use rand::RngExt as _;
use rand::rngs::StdRng;

const BLOCK_BYTES: u64 = 4096;

/// Flips a bit in the first batch of the newest segment, or makes that batch unreadable.
pub(crate) fn damage(disk: &MemoryDisk, rng: &mut StdRng) {
    let names = disk.list("log").unwrap_or_default().into_iter();
    let segments = names.map(|name| format!("log/{name}")).filter_map(|name| {
        match SegmentHeader::parse(&block(disk, &name, 0)?) {
            ParsedSegmentHeader::Valid(header) => Some((header, name)),
            _ => None,
        }
    });
    let Some((segment, name)) = segments.max_by_key(|(header, _)| header.seq) else { return };
    let batch_at = |offset| {
        BatchHeader::parse(&block(disk, &name, offset)?).filter(|it| it.nonce == segment.nonce)
    };
    let second = batch_at(BLOCK_BYTES).and_then(|first| batch_at(BLOCK_BYTES + first.len() as u64));
    // A flipped bit in the last batch passes for a torn write, which no promise covers.
    if second.is_some() && rng.random() {
        disk.flip_bit(&name, BLOCK_BYTES + rng.random_range(0..64));
    } else {
        disk.fail_reads(&name, BLOCK_BYTES..2 * BLOCK_BYTES);
    }
}

/// The bytes of the file `identity`. They change when the node discards its data.
pub(crate) fn identity(disk: &MemoryDisk) -> Option<Vec<u8>> {
    let file = disk.open("identity", OpenMode::Existing).ok()?;
    let mut bytes = vec![0; usize::try_from(file.len().ok()?).ok()?];
    file.read_exact_at(&mut bytes, 0).ok().map(|()| bytes)
}

fn block(disk: &MemoryDisk, name: &str, offset: u64) -> Option<[u8; 4096]> {
    let mut block = [0; 4096];
    disk.open(name, OpenMode::Existing).ok()?.read_exact_at(&mut block, offset).ok()?;
    Some(block)
}
