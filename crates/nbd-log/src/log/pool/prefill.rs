//! Creates segment files, and fills them with zeroes in steps.
//!
//! Allocating a file is not enough: the first write to each block would also update metadata, which
//! doubles its latency. The rename comes last, so a file with the final name is always complete.

use std::io;
use std::sync::Arc;

use nbd_model::limits::to_usize;

use super::{LOG_DIR, SegmentPool, SpareSegment};
use crate::io::{AlignedBuf, DiskFile, OpenMode};
use crate::limits::{BLOCK_BYTES, SCAN_BYTES};

/// The result of [`SegmentPool::prefill`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Prefilled {
    /// No segment is needed.
    Nothing,
    /// A new segment is filled up to this offset.
    Partly(u64),
    /// A new spare is ready.
    Spare,
}

/// A new segment file that is not yet filled with zeroes. It counts as one of the pool's files.
pub(super) struct UnfinishedSegment {
    number: u64,
    /// `None` until the file is created.
    file: Option<Arc<dyn DiskFile>>,
    filled: u64,
    zeroes: AlignedBuf,
}

impl UnfinishedSegment {
    fn name(&self, extension: &str) -> String {
        format!("{LOG_DIR}/{:06}.{extension}", self.number)
    }
}

impl SegmentPool {
    /// Prefills a spare segment if there is none and the log is below its maximum size. Returns
    /// true if it created a spare. Also removes surplus files after the maximum size was lowered.
    ///
    /// First frees the covered segments that no shard retains. After opening the log, call
    /// [`SegmentPool::retain`] for each shard before this function.
    ///
    /// Call this regularly from a background thread, because it may write a whole segment. An error
    /// leaves the log unchanged. Only `StorageFull` is worth a retry.
    pub fn prepare_spare(&self) -> io::Result<bool> {
        Ok(self.prefill(u64::MAX)? == Prefilled::Spare)
    }

    /// One step of [`SegmentPool::prepare_spare`], which writes at most `bytes`, rounded up to
    /// whole blocks. If the writer needs the segment earlier, the writer fills the rest.
    pub fn prefill(&self, bytes: u64) -> io::Result<Prefilled> {
        let mut creating = self.creating.lock();
        // A shard ends its retention only after the checkpoint that covers the entries.
        self.state.lock().free_unneeded();
        self.remove_surplus()?;
        self.release_growth(0)?;
        if creating.is_none() {
            let state = self.state.lock();
            if !state.spares.is_empty() || state.files >= self.files_max() {
                return Ok(Prefilled::Nothing);
            }
        }
        self.create_spare(&mut creating, bytes).map_err(|(_, source)| source)
    }

    /// Begins or continues a spare. The caller has checked the size limit.
    pub(super) fn create_spare(
        &self,
        creating: &mut Option<UnfinishedSegment>,
        bytes: u64,
    ) -> Result<Prefilled, (String, io::Error)> {
        let mut segment = creating.take().unwrap_or_else(|| {
            let zeroes = AlignedBuf::zeroed(SCAN_BYTES);
            let mut state = self.state.lock();
            state.files += 1;
            state.next_file += 1;
            UnfinishedSegment { number: state.next_file - 1, file: None, filled: 0, zeroes }
        });
        match self.fill(&mut segment, bytes) {
            Ok(None) => Ok(Prefilled::Partly(creating.insert(segment).filled)),
            Ok(Some(file)) => {
                let spare = SpareSegment { name: segment.name("seg").into(), file, last_seq: None };
                self.state.lock().spares.push(spare);
                Ok(Prefilled::Spare)
            }
            Err(error) => {
                // If the removal fails, the next recovery removes or reuses the file.
                for extension in ["new", "seg"] {
                    _ = self.disk.remove(&segment.name(extension));
                }
                self.state.lock().files -= 1;
                Err((segment.name("seg"), error))
            }
        }
    }

    /// Writes up to `bytes` of zeroes, and returns the file once it is complete.
    fn fill(
        &self,
        segment: &mut UnfinishedSegment,
        bytes: u64,
    ) -> io::Result<Option<Arc<dyn DiskFile>>> {
        let size = self.options.segment_bytes;
        let file = if let Some(file) = segment.file.take() {
            file
        } else {
            let file = self.disk.open(&segment.name("new"), OpenMode::CreateNew)?;
            self.release_growth(size)?;
            file.allocate(0, size)?;
            file
        };
        let end = size.min(segment.filled + bytes.min(size).next_multiple_of(BLOCK_BYTES as u64));
        while segment.filled < end {
            let len = SCAN_BYTES.min(to_usize(end - segment.filled));
            file.write_many_at(&[(segment.filled, &segment.zeroes[..len])])?;
            segment.filled += len as u64;
        }
        if end < size {
            segment.file = Some(file);
            return Ok(None);
        }
        file.sync()?;
        self.disk.rename(&segment.name("new"), &segment.name("seg"))?;
        self.disk.sync_dir(LOG_DIR)?;
        Ok(Some(file))
    }
}
