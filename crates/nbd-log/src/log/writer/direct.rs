//! Direct writes: stores the whole chunks of a batch in slots of the data file.
//!
//! The slots are durable before their batch is written. Recovery thus never finds a batch without
//! its payload, and never mistakes a damaged slot for a torn write.

use std::io;

use nbd_model::checksum::crc32c;
use nbd_model::limits::{CHUNK_BYTES, to_usize};
use nbd_planted::{Fault, is_planted};

use super::{BLOCK, LogWriter};
use crate::io::is_out_of_space;
use crate::log::error::AppendError;
use crate::log::record::{LogPosition, Record};
use crate::log::references::{CHUNK, Place, Reference, checksum, whole_chunks};
use crate::log::slots::DATA_FILE;

impl LogWriter {
    /// Lets a log give up its slots without further appends. Seals the active segment if it refers
    /// to slots, and records on disk which segments are freed.
    ///
    /// # Errors
    /// As [`LogWriter::append`]. A full log or disk is no error: a later call does the work.
    pub fn release_slots(&mut self) -> Result<(), AppendError> {
        if self.failed {
            return Err(AppendError::Failed);
        }
        let Some(active) = self.active.as_ref().filter(|_| self.pool.slots_need_writer()) else {
            return Ok(());
        };
        let has_slots = self.pool.segments_with_slots().is_some_and(|(_, seq)| seq == active.seq);
        // The last block is kept for a closing batch.
        let is_full = self.rotating || active.end + 2 * BLOCK > self.pool.segment_bytes();
        let written = if has_slots || is_full {
            self.take_spares(1, self.pool.reserve()).and_then(|()| self.rotate())
        } else {
            self.write_empty_batch()
        };
        match written {
            Err(AppendError::Full | AppendError::NoSpace) => Ok(()),
            written => written,
        }
    }

    /// Runs `append` without direct writes.
    pub fn without_slots<T>(&mut self, append: impl FnOnce(&mut Self) -> T) -> T {
        self.avoids_slots = true;
        let appended = append(self);
        self.avoids_slots = false;
        appended
    }

    /// The CRC32C of the entry with this `data`, which was appended at `position`. Reuses the
    /// checksums of its chunks in slots, which saves a pass over the payload.
    #[must_use]
    pub fn entry_checksum(&self, position: LogPosition, data: &[u8]) -> u32 {
        if data.len() < CHUNK {
            return crc32c(data);
        }
        let extents = self.pool.slots().locate(position, data.len());
        let chunks = extents.iter().filter_map(|extent| match extent.place {
            Place::DataFile { crc, .. } => Some((to_usize(extent.position - position.0), crc)),
            Place::Segment(_) => None,
        });
        checksum(data, chunks)
    }

    /// Stores the whole chunks of the records durably in slots. Returns no reference if the batch
    /// must hold them itself.
    pub(super) fn write_chunks(
        &mut self,
        records: &[Record<'_>],
    ) -> Result<Vec<Reference>, AppendError> {
        // On a full disk, each retry would otherwise use up more slots.
        if self.has_refused_batch || self.avoids_slots {
            return Ok(Vec::new());
        }
        let chunks = whole_chunks(records);
        let slots = self.pool.slots().take(chunks.len());
        if slots.is_empty() {
            return Ok(Vec::new());
        }
        self.staging.clear();
        let mut references = Vec::with_capacity(slots.len());
        for ((offset, chunk), &slot) in chunks.into_iter().zip(&slots) {
            self.staging.extend_from_slice(chunk);
            references.push(Reference { offset, crc: crc32c(chunk), slot });
        }
        match self.store_staged(&slots) {
            Ok(()) => Ok(references),
            Err(error) if is_out_of_space(&error) => {
                self.pool.slots().lend(slots);
                Ok(Vec::new())
            }
            Err(error) => Err(self.fail(DATA_FILE, error)),
        }
    }

    /// Writes the staging buffer durably to `slots`, which ascend.
    fn store_staged(&self, slots: &[u64]) -> io::Result<()> {
        let file = self.pool.slots().file()?;
        let (mut writes, mut rest) = (Vec::new(), &*self.staging);
        for run in slots.chunk_by(|slot, next| slot + 1 == *next) {
            let (bytes, after) = rest.split_at(run.len() * CHUNK);
            writes.push((run[0] * CHUNK_BYTES, bytes));
            rest = after;
        }
        if is_planted(Fault::DataNotSynced) || is_planted(Fault::BatchBeforePayload) {
            return file.write_many_at(&writes);
        }
        if let [(offset, bytes)] = writes[..] {
            return file.write_durable_at(bytes, offset);
        }
        file.write_many_at(&writes)?;
        file.sync()
    }
}
