//! What differs between ext4 and XFS: superblocks, programs and mount options.

use std::fmt;
use std::path::Path;
use std::process::Command;
use std::str::FromStr;

use crate::Error;
use crate::disk::{Block, Disk};
use crate::limits::TAIL_BYTES;

/// Saves ext4 from writing zeroes to its inode tables, which are a 64th of the volume.
const PREZEROED: &str = "assume_storage_prezeroed";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum FileSystem {
    #[default]
    Ext4,
    Xfs,
}

/// What the unwritten blocks of a disk read as.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Background {
    Zeroes,
    /// A mapping decrypts the zeroes of a hole.
    Noise,
}

/// What the first block of a volume says about its file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Superblock {
    pub(crate) file_system: FileSystem,
    /// The size. It can be too small while the latest growth is only in the journal.
    pub(crate) bytes: u64,
    block_bytes: u64,
}

impl FileSystem {
    /// The size of the smallest volume. Below it, ext4 has too little space beside its journal, and
    /// `mkfs.xfs` refuses.
    pub const fn size_min(self) -> u64 {
        match self {
            Self::Ext4 => 16 << 20,
            Self::Xfs => (300 << 20) + TAIL_BYTES,
        }
    }

    /// Formats a disk. A discard would erase the marker, so none is allowed.
    pub(crate) fn make(self, disk: &Disk, background: Background) -> Result<(), Error> {
        let size = format!("{}k", disk.usable() >> 10);
        if self == Self::Xfs {
            // With smaller sectors, a device with blocks of 4 KiB could not mount it.
            let flags = ["-q", "-f", "-K", "-s", "size=4096", "-d", &format!("size={size}")];
            return disk.run(Command::new("mkfs.xfs").args(flags).arg(&disk.path));
        }
        let make = |options: &str| {
            let flags = ["-q", "-F", "-b4096", "-m0", "-E", &format!("nodiscard,{options}")];
            disk.run(Command::new("mkfs.ext4").args(flags).arg(&disk.path).arg(&size))
        };
        if background == Background::Noise {
            // A repair would take noise in the tables for inodes.
            return make("lazy_itable_init=0,lazy_journal_init=0");
        }
        match make(&format!("{PREZEROED}=1")) {
            // The option needs e2fsprogs 1.47.
            Err(Error::Program { reason, .. }) if reason.contains(PREZEROED) => {
                make("lazy_journal_init=1")
            }
            made => made,
        }
    }

    /// Repairs what is safe to repair. XFS checks itself when it is mounted.
    pub(crate) fn check(self, disk: &Disk) -> Result<(), Error> {
        if self == Self::Xfs {
            return Ok(());
        }
        match disk.run(Command::new("e2fsck").arg("-p").arg(&disk.path)) {
            // These codes report successful repairs.
            Err(Error::Program { code: Some(1..=3), .. }) => Ok(()),
            checked => checked,
        }
    }

    pub(crate) const fn mount_option(self) -> &'static str {
        match self {
            Self::Ext4 => "errors=remount-ro",
            // A clone has the UUID of its source.
            Self::Xfs => "nouuid",
        }
    }
}

impl FromStr for FileSystem {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.to_ascii_lowercase().as_str() {
            "ext4" => Ok(Self::Ext4),
            "xfs" => Ok(Self::Xfs),
            _ => Err(format!("the file system {text:?} is not supported: use ext4 or xfs")),
        }
    }
}

impl fmt::Display for FileSystem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::Ext4 { "ext4" } else { "xfs" })
    }
}

impl Superblock {
    /// The offsets are those of the kernel's `xfs_dsb` and `ext4_super_block`.
    pub(crate) fn parse(block: &Block) -> Option<Self> {
        let word = |at: usize| [block[at], block[at + 1], block[at + 2], block[at + 3]];
        let xfs = |at| u64::from(u32::from_be_bytes(word(at)));
        let ext4 = |at: usize| u32::from_le_bytes(word(1024 + at));
        let (file_system, block_bytes, blocks) = if block.starts_with(b"XFSB") {
            (FileSystem::Xfs, xfs(4), xfs(8) << 32 | xfs(12))
        } else if ext4(0x38) & 0xffff == 0xef53 {
            let has_64_bits = ext4(0x60) & 0x80 != 0;
            let high = if has_64_bits { u64::from(ext4(0x150)) << 32 } else { 0 };
            (FileSystem::Ext4, 1024_u64.checked_shl(ext4(0x18))?, high | u64::from(ext4(4)))
        } else {
            return None;
        };
        let bytes = blocks.saturating_mul(block_bytes);
        (bytes > 0).then_some(Self { file_system, bytes, block_bytes })
    }

    /// Grows the file system, which is mounted for writing at `point`.
    pub(crate) fn grow(self, disk: &Disk, point: &Path) -> Result<(), Error> {
        let blocks = (disk.usable() / self.block_bytes).to_string();
        match self.file_system {
            _ if self.bytes >= disk.usable() => Ok(()),
            FileSystem::Ext4 => disk.run(Command::new("resize2fs").arg(&disk.path).arg(blocks)),
            FileSystem::Xfs => {
                disk.run(Command::new("xfs_growfs").args(["-D", &blocks]).arg(point))
            }
        }
    }
}
