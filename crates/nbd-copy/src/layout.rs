//! Reads the headers and tables of an image file, to learn its length and the files that it names.
//!
//! qemu cannot answer these questions. It reads zeroes past the end of a file, so a missing table
//! looks like a hole. `qemu-img map` has no offsets for compressed data. Even `qemu-img info` opens
//! some of the named files.
//!
//! - `qcow`: qcow, qcow2 and QED, which have two levels of tables.
//! - `vmdk`: descriptors and their extents.
//! - `one_table`: VHD, VHDX, VDI, Parallels, Bochs and cloop.

mod one_table;
mod qcow;
mod vmdk;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

use anyhow::{Result, bail};

pub(super) use self::one_table::check_vhd_stream;
use super::failure::Failure;
use super::failure::FailureKind::Other;
use super::file::LocalFile;
use super::format::{self, HEAD, ImageKind};

const SECTOR: u64 = 512;

/// Tables are read in parts of this size. It is also qemu's limit for a VMDK descriptor.
const READ_BYTES_MAX: u64 = 1 << 20;

/// What the metadata of a complete image file says.
#[derive(Debug, Default)]
pub(super) struct Layout {
    /// How much of the file the image accounts for.
    pub(super) len: u64,
    /// The backing file, and its format if the image records it.
    pub(super) backing: Option<(PathBuf, Option<String>)>,
    /// The external data file of a qcow2 image, or the extents of a VMDK descriptor.
    pub(super) parts: Vec<(PathBuf, Part)>,
    /// Whether the file is a VMDK extent, which may be one of several.
    pub(super) is_extent: bool,
    /// A sign of damage that is no proof. The text follows the name of the file.
    pub(super) warning: Option<&'static str>,
}

/// A further file that holds data of an image.
#[derive(Debug, Clone, Copy)]
pub(super) enum Part {
    /// Plain data, with at least this length.
    Flat(u64),
    /// A VMDK extent with its own tables.
    Sparse,
}

impl Layout {
    /// # Errors
    /// The file is incomplete or damaged, or qemu would read only a part of the disk.
    pub(super) fn read(file: &LocalFile, format: &str) -> Result<Self> {
        let mut scan = Scan::new(file);
        let (mut head, tail) = file.head_and_tail()?;
        let has_magic =
            matches!(format::recognise(&head, &[]), Some(ImageKind::Disk(it)) if it == format);
        head.resize(HEAD, 0);
        match format {
            "vmdk" => vmdk::image(&mut scan, &head)?,
            "vpc" => one_table::vhd(&mut scan, &head, &tail)?,
            "qcow" if has_magic => qcow::qcow(&mut scan)?,
            "qcow2" if has_magic => qcow::qcow2(&mut scan)?,
            "qed" if has_magic => qcow::qed(&mut scan)?,
            "vhdx" if has_magic => one_table::vhdx(&mut scan)?,
            "vdi" if has_magic => one_table::vdi(&mut scan)?,
            "parallels" if has_magic => one_table::parallels(&mut scan)?,
            "bochs" if has_magic => one_table::bochs(&mut scan)?,
            "cloop" if has_magic => one_table::cloop(&mut scan)?,
            // qemu refuses a wrong magic number, and a DMG image that has lost its footer.
            _ => scan.account_for(0, file.size()),
        }
        Ok(scan.layout)
    }
}

impl Part {
    /// Fails if `file` is incomplete or damaged.
    pub(super) fn check(self, file: &LocalFile) -> Result<()> {
        match self {
            Self::Flat(len) => Scan::new(file).require(0, len),
            Self::Sparse => vmdk::extent(&mut Scan::new(file)),
        }
    }
}

/// One pass over the metadata of a file. No number from the file is trusted.
struct Scan<'a> {
    file: &'a LocalFile,
    layout: Layout,
    /// The size of the virtual disk. A file may end where the disk ends, within its last block.
    disk_size: u64,
    /// Tables do not overlap, so the file's size limits their sum, and the duration of the scan.
    table_bytes: u64,
}

impl<'a> Scan<'a> {
    fn new(file: &'a LocalFile) -> Self {
        Self { file, layout: Layout::default(), disk_size: u64::MAX, table_bytes: 0 }
    }

    /// Notes a range that belongs to the image, but that an import does not need.
    fn account_for(&mut self, offset: u64, len: u64) {
        self.layout.len = self.layout.len.max(offset.saturating_add(len));
    }

    /// Fails unless the file has this range.
    fn require(&mut self, offset: u64, len: u64) -> Result<()> {
        let (end, size) = (offset.saturating_add(len), self.file.size());
        if len > 0 && end > size {
            bail!(self.incomplete(&format!("it has {size} bytes, but needs at least {end}")));
        }
        self.account_for(offset, len);
        Ok(())
    }

    /// The length of the disk's block with this `index`, if whole blocks have `len` bytes.
    fn block_len(&self, index: u64, len: u64) -> u64 {
        len.min(self.disk_size.saturating_sub(index.saturating_mul(len)))
    }

    /// Fails unless the file has the disk's block with this `index` at `offset`.
    fn require_block(&mut self, index: u64, offset: u64, len: u64) -> Result<()> {
        self.account_for(offset, len);
        self.require(offset, self.block_len(index, len))
    }

    fn read(&mut self, offset: u64, len: u64) -> Result<Vec<u8>> {
        self.check(len <= READ_BYTES_MAX, "a header field is too long")?;
        self.require(offset, len)?;
        self.file.read_blocking(offset, usize::try_from(len)?)
    }

    /// Calls `each` with the index and the bytes of `count` entries, which have `width` bytes.
    fn table(
        &mut self,
        offset: u64,
        count: u64,
        width: u8,
        mut each: impl FnMut(&mut Self, u64, &[u8]) -> Result<()>,
    ) -> Result<()> {
        let len = count.saturating_mul(width.into());
        self.require(offset, len)?;
        self.table_bytes += len;
        self.check(self.table_bytes <= self.file.size(), "its tables overlap")?;
        for at in (0..len).step_by(usize::try_from(READ_BYTES_MAX)?) {
            let bytes = self.read(offset + at, (len - at).min(READ_BYTES_MAX))?;
            for (index, entry) in (at / u64::from(width)..).zip(bytes.chunks_exact(width.into())) {
                each(self, index, entry)?;
            }
        }
        Ok(())
    }

    fn check(&self, is_valid: bool, damage: &str) -> Result<()> {
        if is_valid { Ok(()) } else { bail!(self.refusal(&format!("is damaged: {damage}"))) }
    }

    fn incomplete(&self, why: &str) -> Failure {
        self.refusal(&format!("is incomplete: {why}")).hint("download or copy the file again")
    }

    fn differencing(&self) -> Failure {
        differencing(&self.file.path().display().to_string())
    }

    fn refusal(&self, predicate: &str) -> Failure {
        Failure::new(Other, format!("{} {predicate}", self.file.path().display()))
    }
}

/// The error for an image whose parent qemu cannot read.
fn differencing(image: &str) -> Failure {
    let message = format!("{image} is a differencing image: it has only the changes to its parent");
    Failure::new(Other, message)
        .hint("merge the checkpoint first, with the program that made it; Hyper-V has Merge-VHD")
}

/// Decodes a big-endian number.
fn be(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |number, byte| (number << 8) | u64::from(*byte))
}

/// Decodes a little-endian number.
fn le(bytes: &[u8]) -> u64 {
    bytes.iter().rfold(0, |number, byte| (number << 8) | u64::from(*byte))
}

/// Decodes a little-endian number of sectors, and returns it in bytes.
fn le_sectors(bytes: &[u8]) -> u64 {
    le(bytes).saturating_mul(SECTOR)
}

fn c_string(bytes: &[u8]) -> &[u8] {
    bytes.split(|byte| *byte == 0).next().unwrap_or_default()
}

fn file_name(bytes: &[u8]) -> Option<PathBuf> {
    Some(OsStr::from_bytes(c_string(bytes))).filter(|name| !name.is_empty()).map(PathBuf::from)
}

/// The size that a disk needs for the partition table in `head`, or 0 if there is none. A raw image
/// has no other record of its length.
pub(super) fn partitioned_size(head: &[u8]) -> u64 {
    let Some(head) = head.first_chunk::<HEAD>() else { return 0 };
    if head[512..].starts_with(b"EFI PART") {
        // The backup of a GPT header is in the last sector.
        return le_sectors(&head[544..552]).saturating_add(SECTOR);
    }
    let entries = head[446..510].chunks_exact(16);
    let is_mbr =
        head[510..512] == [0x55, 0xaa] && entries.clone().all(|it| matches!(it[0], 0 | 0x80));
    // The types are those of an unused entry, and of the protective entry of a GPT.
    let used = entries.filter(|entry| is_mbr && !matches!(entry[4], 0 | 0xee));
    used.map(|entry| le_sectors(&entry[8..12]) + le_sectors(&entry[12..])).max().unwrap_or(0)
}
