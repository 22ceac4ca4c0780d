//! Formats a volume only if that can destroy no data.
//!
//! A missing superblock proves nothing, so the cluster must report the whole volume as a hole. The
//! first write is then a marker, which stays until `mkfs` is complete. Any machine may format a
//! volume with the marker again, because nobody has mounted it.
//!
//! The device is the volume's single writer. If another writer intervenes, its next write fails.

use std::process::Command;

use tracing::info;

use crate::disk::{Block, Disk};
use crate::file_system::{Background, Superblock};
use crate::limits::{BLOCK_BYTES, HEADER_BYTES, TAIL_BYTES};
use crate::luks::Writes;
use crate::{Error, FileSystem};

/// The start of the marker's block; zeroes follow. Later releases must recognize it.
const MARKER: &[u8] = b"Cinderblock: this volume is being formatted, and has no data.\n";

/// Its text differs, so that no release finishes this format in plain text.
const ENCRYPTION_MARKER: &[u8] = b"Cinderblock: this volume is being encrypted, and has no data.\n";

/// The offsets and first bytes of the two copies of a LUKS2 header. One copy suffices.
const LUKS_MAGICS: [(u64, &[u8]); 2] = [(0, b"LUKS\xba\xbe"), (16 << 10, b"SKUL\xba\xbe")];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Content {
    FileSystem(FileSystem),
    /// A format was interrupted.
    Unfinished,
    Encrypted,
    /// A format with encryption was interrupted.
    UnfinishedEncrypted,
    Unknown,
}

/// Makes sure that the disk has the file system `wanted`.
pub(crate) fn ensure(
    disk: &Disk,
    wanted: FileSystem,
    read_only: bool,
    is_blank: impl FnOnce() -> Result<bool, Error>,
) -> Result<(), Error> {
    match content(disk)? {
        Content::FileSystem(found) if found == wanted => return Ok(()),
        Content::FileSystem(found) => return Err(Error::OtherFileSystem { found, wanted }),
        Content::Encrypted | Content::UnfinishedEncrypted => return Err(Error::NoKey),
        _ if read_only => return Err(Error::ReadOnly),
        _ if disk.size < wanted.size_min() => return Err(Error::TooSmall(wanted)),
        Content::Unfinished => {
            let length = format!("--length={}", disk.usable());
            disk.run(Command::new("blkdiscard").arg(length).arg(&disk.path))?;
        }
        Content::Unknown => {
            if !is_blank()? {
                return Err(Error::UnknownData);
            }
            disk.write(disk.usable(), &marker(MARKER))?;
        }
    }
    info!(device = %disk.path.display(), file_system = %wanted, "formatting");
    wanted.make(disk, Background::Zeroes)?;
    disk.write(disk.usable(), &[0; BLOCK_BYTES])
}

/// Makes sure that the disk is encrypted, and returns whether `make` had to format it.
pub(crate) fn ensure_header(
    disk: &Disk,
    writes: Writes,
    is_blank: impl FnOnce() -> Result<bool, Error>,
    make: impl FnOnce(Option<FileSystem>) -> Result<(), Error>,
) -> Result<bool, Error> {
    let has_no_data = match content(disk)? {
        Content::Encrypted => return Ok(false),
        Content::UnfinishedEncrypted => true,
        Content::Unknown => is_blank()?,
        Content::FileSystem(_) | Content::Unfinished => false,
    };
    if !has_no_data {
        return Err(Error::NotEncrypted);
    }
    let Writes::KeysAndFormat(file_system) = writes else { return Err(Error::NoHeader) };
    // The header must not overwrite the marker.
    let size_min = HEADER_BYTES + file_system.map_or(TAIL_BYTES, FileSystem::size_min);
    let (size, block_size) = (disk.size, BLOCK_BYTES as u64);
    if size < size_min {
        return Err(Error::TooSmallToEncrypt(size_min));
    }
    if file_system.is_some() && !size.is_multiple_of(block_size) {
        return Err(nbd_attach::Error::BlockSize { size, block_size }.into());
    }
    disk.write(disk.usable(), &marker(ENCRYPTION_MARKER))?;
    info!(device = %disk.path.display(), "formatting with encryption");
    make(file_system)?;
    disk.write(disk.usable(), &[0; BLOCK_BYTES])?;
    Ok(true)
}

/// Checks the file system in a mapping. Nothing can tell unwritten blocks from data there.
pub(crate) fn require(disk: &Disk, wanted: FileSystem) -> Result<(), Error> {
    let found = existing(disk)?.ok_or(Error::UnknownData)?;
    if found == wanted { Ok(()) } else { Err(Error::OtherFileSystem { found, wanted }) }
}

/// The complete file system of the disk, if it has one.
pub(crate) fn existing(disk: &Disk) -> Result<Option<FileSystem>, Error> {
    Ok(match content(disk)? {
        Content::FileSystem(found) => Some(found),
        Content::Unfinished | Content::Unknown => None,
        Content::Encrypted | Content::UnfinishedEncrypted => return Err(Error::NoKey),
    })
}

fn content(disk: &Disk) -> Result<Content, Error> {
    let superblock = Superblock::parse(&disk.read(0)?);
    // An imported file system can cover the marker's place, and a file can look like the marker.
    let is_covered = superblock.is_some_and(|found| found.bytes > disk.usable());
    if !is_covered {
        match disk.read(disk.usable())? {
            block if block == marker(MARKER) => return Ok(Content::Unfinished),
            block if block == marker(ENCRYPTION_MARKER) => return Ok(Content::UnfinishedEncrypted),
            _ => {}
        }
    }
    if let Some(found) = superblock {
        return Ok(Content::FileSystem(found.file_system));
    }
    for (offset, magic) in LUKS_MAGICS {
        if disk.size >= HEADER_BYTES && disk.read(offset)?.starts_with(magic) {
            return Ok(Content::Encrypted);
        }
    }
    Ok(Content::Unknown)
}

fn marker(text: &[u8]) -> Block {
    let mut block = [0; BLOCK_BYTES];
    block[..text.len()].copy_from_slice(text);
    block
}

#[cfg(test)]
mod tests {
    use tempfile::NamedTempFile;

    use super::*;

    fn new_disk() -> (NamedTempFile, Disk) {
        let file = NamedTempFile::new().unwrap();
        file.as_file().set_len(FileSystem::Ext4.size_min()).unwrap();
        let disk = Disk::lock(file.path()).unwrap();
        (file, disk)
    }

    #[test]
    fn only_the_cluster_can_declare_a_volume_empty() {
        let (file, disk) = new_disk();
        let with_data = ensure(&disk, FileSystem::Ext4, false, || Ok(false));
        assert!(matches!(with_data, Err(Error::UnknownData)));
        let outage = ensure(&disk, FileSystem::Ext4, false, || Err(Error::NotAttached));
        assert!(matches!(outage, Err(Error::NotAttached)));
        assert!(std::fs::read(file.path()).unwrap().iter().all(|byte| *byte == 0));
        file.as_file().set_len(0).unwrap();
        let unreadable = ensure(&disk, FileSystem::Ext4, false, || Ok(true));
        assert!(matches!(unreadable, Err(Error::File { .. })));
    }

    #[test]
    fn the_marker_counts_only_outside_the_file_system() {
        nbd_testkit::require_tools!["mkfs.ext4"];
        let (_file, disk) = new_disk();
        ensure(&disk, FileSystem::Ext4, false, || Ok(true)).unwrap();
        assert_eq!(Superblock::parse(&disk.read(0).unwrap()).unwrap().bytes, disk.usable());
        assert_eq!(content(&disk).unwrap(), Content::FileSystem(FileSystem::Ext4));
        disk.write(disk.usable(), &marker(MARKER)).unwrap();
        assert_eq!(content(&disk).unwrap(), Content::Unfinished);

        disk.run(Command::new("mkfs.ext4").arg("-F").arg(&disk.path)).unwrap();
        disk.write(disk.usable(), &marker(MARKER)).unwrap();
        assert_eq!(content(&disk).unwrap(), Content::FileSystem(FileSystem::Ext4));
    }
}
