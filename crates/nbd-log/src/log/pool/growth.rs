//! Reserves the disk space by which the log may still grow.
//!
//! A node cannot know all other nodes on its file system, and each of them would keep back the same
//! free bytes for its log. The pool therefore allocates these bytes in a file without content. The
//! file shrinks whenever a segment is created.

use std::io;

use super::SegmentPool;
use crate::io::{DiskFile, OpenMode, is_out_of_space};

/// Earlier releases take this name for an unfinished segment, and delete the file.
pub(in crate::log) const GROWTH_FILE: &str = "log/000000000000.new";

/// The bytes that the file reserves. A copy of the directory may have holes there, which reserve
/// nothing.
pub(in crate::log) fn reserved_in(file: &dyn DiskFile) -> io::Result<u64> {
    let len = file.len()?;
    Ok(if file.allocated_bytes()? < len { 0 } else { len })
}

impl SegmentPool {
    /// The bytes of the disk's free space that the log may still take.
    #[must_use]
    pub fn unreserved_bytes(&self) -> u64 {
        let state = self.state.lock();
        let taken = state.files * self.options.segment_bytes + state.reserved_bytes;
        self.options.log_bytes_max.saturating_sub(taken)
    }

    /// Allocates the space of all missing segments, as far as `kept_free` bytes of the disk remain.
    /// The space stays allocated over a restart.
    pub fn reserve_growth(&self, kept_free: u64) -> io::Result<()> {
        let size = self.options.segment_bytes;
        loop {
            let _creating = self.creating.lock();
            if self.unreserved_bytes() < size
                || self.disk.space_available()? < kept_free.saturating_add(size)
            {
                return Ok(());
            }
            let reserved = self.state.lock().reserved_bytes;
            let file = self.disk.open(GROWTH_FILE, OpenMode::CreateOrOpen)?;
            match file.allocate(reserved, size) {
                // Some file systems cannot allocate space ahead, and only extend the file.
                Ok(()) if file.allocated_bytes()? < reserved + size => {
                    return file.set_len(reserved);
                }
                Ok(()) => self.state.lock().reserved_bytes += size,
                // Another program was faster. The file may have got a part of the space.
                Err(error) if is_out_of_space(&error) => return file.set_len(reserved),
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns `bytes` of the reserved space, and all that no missing segment needs. The caller
    /// must hold `creating`.
    pub(super) fn release_growth(&self, bytes: u64) -> io::Result<()> {
        let reserved = self.state.lock().reserved_bytes;
        let missing = self.options.log_bytes_max.saturating_sub(self.file_bytes());
        let kept = reserved.saturating_sub(bytes).min(missing);
        if kept < reserved {
            let file = self.disk.open(GROWTH_FILE, OpenMode::CreateOrOpen)?;
            file.set_len(kept)?;
            self.state.lock().reserved_bytes = kept;
            // A journaling file system reuses the space only after a commit.
            file.sync()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::{Disk as _, FileDisk};

    #[test]
    fn a_file_with_holes_reserves_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let file =
            FileDisk::open(directory.path()).unwrap().open("f", OpenMode::CreateNew).unwrap();
        file.allocate(0, 1 << 20).unwrap();
        assert_eq!(reserved_in(&*file).unwrap(), 1 << 20);
        file.set_len(2 << 20).unwrap();
        assert_eq!(reserved_in(&*file).unwrap(), 0);
    }
}
