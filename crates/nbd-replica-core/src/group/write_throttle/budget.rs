//! How much clients may write during one pass of a resync.
//!
//! A write of 4 KiB makes the next pass copy a chunk of 64 KiB. The difference is the *excess*.
//! Writes are within the budget while one of two conditions holds:
//!
//! - At their pace, the log or the backlog can hold all writes of the pass. No further pass is then
//!   needed.
//! - Their excess is at most a quarter of what the pass has sent. All passes together then copy at
//!   most 4/3 of the data plus the writes.

use std::collections::HashSet;

use nbd_model::VolumeId;
use nbd_model::limits::CHUNK_BYTES;

/// Changed chunks to remember, in about 2 MiB of memory. A forgotten chunk is counted again.
const REMEMBERED_CHUNKS_MAX: usize = 65_536;

/// A backlog is replayed up to this multiple of the changed chunks. Clients that write more keep
/// overwriting the same data, which another pass copies only once.
const OVERWRITES_MAX: u64 = 8;

/// The writes during one pass.
#[derive(Debug, Default)]
pub(super) struct PassBudget {
    pass_bytes: u64,
    /// Bytes of writes that the replica may replay from the log after this pass.
    replay_bytes_max: u64,
    written_bytes: u64,
    changed: ChangedChunks,
}

/// Counts the chunks that writes have changed.
#[derive(Debug, Default)]
pub(super) struct ChangedChunks {
    pub(super) count: u64,
    remembered: HashSet<(VolumeId, u64)>,
}

impl ChangedChunks {
    pub(super) fn record_write(&mut self, volume: VolumeId, offset: u64, bytes: u64) {
        for chunk in offset / CHUNK_BYTES..offset.saturating_add(bytes).div_ceil(CHUNK_BYTES) {
            if self.remembered.len() == REMEMBERED_CHUNKS_MAX {
                self.remembered.clear();
            }
            self.count += u64::from(self.remembered.insert((volume, chunk)));
        }
    }

    const fn bytes(&self) -> u64 {
        self.count * CHUNK_BYTES
    }
}

impl PassBudget {
    pub(super) fn new(pass_bytes: u64, replay_bytes_max: u64) -> Self {
        Self { pass_bytes, replay_bytes_max, ..Self::default() }
    }

    pub(super) fn record_write(&mut self, volume: VolumeId, offset: u64, bytes: u64) {
        self.written_bytes += bytes;
        self.changed.record_write(volume, offset, bytes);
    }

    /// Whether the writes are ahead of a pass that has sent `sent` bytes. The backlog can take
    /// `backlog_bytes`.
    pub(super) fn is_exceeded(&self, sent: u64, backlog_bytes: u64) -> bool {
        if self.written_bytes < backlog_bytes / 8 {
            // The start of a pass says little about its pace.
            return false;
        }
        // The last quarter is a margin, because writes beyond the budget are only slowed down.
        let planned = self.replay_bytes_max.max(backlog_bytes) / 4 * 3;
        let outruns_log = u128::from(self.written_bytes) * u128::from(self.pass_bytes)
            > u128::from(planned) * u128::from(sent.min(self.pass_bytes));
        outruns_log && self.changed.bytes().saturating_sub(self.written_bytes) > sent / 4
    }

    pub(super) const fn is_worth_replaying(&self) -> bool {
        self.written_bytes / OVERWRITES_MAX <= self.changed.bytes()
    }

    pub(super) const fn fits_log(&self) -> bool {
        self.written_bytes < self.replay_bytes_max
    }
}
