//! The formats in which one table points to all blocks of data.

use std::path::Path;

use anyhow::{Result, bail};

use super::{LocalFile, READ_BYTES_MAX, SECTOR, Scan, be, differencing, le, le_sectors};
use crate::format::vhd_footer_len;

/// The disk types in a VHD footer.
const VHD_FIXED: u64 = 2;
const VHD_DYNAMIC: u64 = 3;
const VHD_DIFFERENCING: u64 = 4;

/// The table entry of an unallocated block in VHD, VDI and Bochs.
const UNALLOCATED: u64 = 0xffff_ffff;

/// The disk type and the disk size in a VHD footer.
fn vhd_disk(footer: &[u8]) -> (u64, u64) {
    (be(&footer[60..64]), be(&footer[48..56]))
}

pub(super) fn vhd(scan: &mut Scan<'_>, head: &[u8], tail: &[u8]) -> Result<()> {
    // All types but the fixed one start with a copy of the footer.
    let footer = match vhd_footer_len(tail) {
        _ if head.starts_with(b"conectix") => head,
        Some(len) => &tail[tail.len() - len..],
        None => bail!(scan.incomplete("it has no VHD footer")),
    };
    match vhd_disk(footer) {
        (VHD_DIFFERENCING, _) => bail!(scan.differencing()),
        (VHD_FIXED, size) => return scan.require(size, SECTOR - 1),
        _ => {}
    }
    let header = scan.read(be(&footer[16..24]), 36)?;
    let (table_at, blocks, block) = (be(&header[16..24]), be(&header[28..32]), be(&header[32..]));
    // Each block starts with one bit for each of its sectors.
    let bitmap = (block / SECTOR / 8).next_multiple_of(SECTOR);
    scan.table(table_at, blocks, 4, |scan, _, entry| match be(entry) {
        UNALLOCATED => Ok(()),
        sector => scan.require(sector * SECTOR + bitmap, block),
    })
}

/// Fails if a VHD `footer` contradicts that the `len` bytes before it are the whole disk.
pub(crate) fn check_vhd_stream(footer: &[u8], len: u64) -> Result<()> {
    match vhd_disk(footer) {
        (VHD_DIFFERENCING, _) => bail!(differencing("standard input")),
        (kind, size) if kind == VHD_DYNAMIC || (kind == VHD_FIXED && size != len) => bail!(
            "standard input is incomplete, or no VHD image: its VHD footer does not match the \
             {len} bytes before it; --format raw copies it unchanged"
        ),
        _ => Ok(()),
    }
}

pub(super) fn vhdx(scan: &mut Scan<'_>) -> Result<()> {
    const MIB: u64 = 1 << 20;
    const REGION_TABLE_AT: u64 = 192 << 10;
    // The first four bytes of the GUIDs of regions and metadata items.
    const BLOCK_TABLE: u64 = 0x2dc2_7766;
    const METADATA: u64 = 0x8b7c_a206;
    const FILE_PARAMETERS: u64 = 0xcaa1_6737;
    const DISK_SIZE: u64 = 0x2fa5_4224;
    const HAS_PARENT: u64 = 2;
    const FULLY_PRESENT: u64 = 6;

    let (mut table_at, mut table_bytes, mut metadata_at) = (0, 0, 0);
    let regions = le(&scan.read(REGION_TABLE_AT + 8, 4)?);
    scan.table(REGION_TABLE_AT + 16, regions, 32, |scan, _, entry| {
        let (at, len) = (le(&entry[16..24]), le(&entry[24..28]));
        match le(&entry[..4]) {
            BLOCK_TABLE => (table_at, table_bytes) = (at, len),
            METADATA => metadata_at = at,
            _ => {}
        }
        scan.account_for(at, len);
        Ok(())
    })?;
    let (mut block, mut flags, mut size) = (0, 0, 0);
    let items = le(&scan.read(metadata_at, 12)?[10..]);
    scan.table(metadata_at + 32, items, 32, |scan, _, entry| {
        let at = metadata_at + le(&entry[16..20]);
        match le(&entry[..4]) {
            FILE_PARAMETERS => {
                (block, flags) = (le(&scan.read(at, 4)?), le(&scan.read(at + 4, 4)?))
            }
            DISK_SIZE => size = le(&scan.read(at, 8)?),
            _ => {}
        }
        Ok(())
    })?;
    if flags & HAS_PARENT != 0 {
        bail!(scan.differencing());
    }
    // Writers reserve space that the table does not list: qemu 8 MiB, or all of a fixed image.
    let reserved = if flags == 0 { 0 } else { size };
    scan.account_for(scan.layout.len.saturating_add(8 * MIB), reserved);
    scan.disk_size = size;
    scan.table(table_at, table_bytes / 8, 8, |scan, index, entry| {
        let (at, state) = (le(entry) / MIB * MIB, le(entry) % 8);
        scan.account_for(at, block);
        if state != FULLY_PRESENT {
            return Ok(());
        }
        // Entries for bitmaps make `index` too large, so this may require too little of the last
        // blocks. qemu checks their exact length.
        scan.require_block(index, at, block)
    })
}

pub(super) fn vdi(scan: &mut Scan<'_>) -> Result<()> {
    const UNDO: u64 = 3;
    const DIFFERENCING: u64 = 4;
    const DISCARDED: u64 = 0xffff_fffe;
    let header = scan.read(0, SECTOR)?;
    let [kind, table_at, data_at, block, blocks] =
        [0x4c, 0x154, 0x158, 0x178, 0x180].map(|at| le(&header[at..at + 4]));
    if matches!(kind, UNDO | DIFFERENCING) {
        bail!(scan.differencing());
    }
    scan.disk_size = le(&header[0x170..0x178]);
    scan.account_for(0, data_at);
    scan.table(table_at, blocks, 4, |scan, index, entry| match le(entry) {
        UNALLOCATED | DISCARDED => Ok(()),
        slot => scan.require_block(index, data_at + slot * block, block),
    })
}

pub(super) fn parallels(scan: &mut Scan<'_>) -> Result<()> {
    if has_parallels_snapshots(scan.file.path()) {
        bail!(scan.differencing());
    }
    let header = scan.read(0, 64)?;
    let (block, blocks) = (le_sectors(&header[28..32]), le(&header[32..36]));
    let unit = if header.starts_with(b"WithoutFreeSpace") { SECTOR } else { block };
    scan.disk_size = le_sectors(&header[36..44]);
    scan.account_for(0, le_sectors(&header[48..52]));
    scan.table(64, blocks, 4, |scan, index, entry| match le(entry) {
        0 => Ok(()),
        slot => scan.require_block(index, slot.saturating_mul(unit), block),
    })
}

/// Whether the descriptor beside a Parallels image lists it as one of several snapshots. The image
/// itself does not record a parent.
fn has_parallels_snapshots(image: &Path) -> bool {
    let descriptor = image.with_file_name("DiskDescriptor.xml");
    // Opening a FIFO would wait for a writer.
    if !descriptor.is_file() {
        return false;
    }
    let text = LocalFile::open(&descriptor)
        .and_then(|file| file.read_blocking(0, usize::try_from(file.size().min(READ_BYTES_MAX))?))
        .unwrap_or_default();
    let (text, name) = (String::from_utf8_lossy(&text), image.file_name().unwrap_or_default());
    text.matches("<Shot>").count() > 1 && text.contains(&format!("{}</File>", name.display()))
}

pub(super) fn bochs(scan: &mut Scan<'_>) -> Result<()> {
    let header = scan.read(0, 84)?;
    if !header[48..].starts_with(b"Growing") {
        bail!(scan.differencing());
    }
    let [table_at, blocks, bitmap_bytes, block] =
        [68, 72, 76, 80].map(|at| le(&header[at..at + 4]));
    let bitmap = bitmap_bytes.next_multiple_of(SECTOR);
    scan.table(table_at, blocks, 4, |scan, _, entry| match le(entry) {
        UNALLOCATED => Ok(()),
        slot => scan.require(table_at + 4 * blocks, (slot + 1).saturating_mul(bitmap + block)),
    })
}

pub(super) fn cloop(scan: &mut Scan<'_>) -> Result<()> {
    let blocks = be(&scan.read(132, 4)?);
    // The table has one more entry, for the end of the last block.
    let end = be(&scan.read(136 + 8 * blocks, 8)?);
    scan.require(0, end)
}
