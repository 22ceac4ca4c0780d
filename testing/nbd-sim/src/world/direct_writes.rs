//! Direct writes: large requests, and the slots that a node lends to its log for them.

use std::ops::Range;
use std::sync::Arc;

use nbd_log::io::CrashStyle;
use nbd_log::log::LogReadError;
use nbd_model::FormatLevel;
use nbd_model::limits::{CHUNK_BYTES, MUTATION_BYTES_MAX};
use nbd_store::{NodeStore, StoreOptions};
use rand::RngExt;

use super::World;
use crate::failure::FailureKind;
use crate::history::SECTOR_BYTES;
use crate::random::Draw;

const CHUNK_SECTORS: u64 = CHUNK_BYTES / SECTOR_BYTES;

/// Front ends split longer writes.
const WRITE_SECTORS_MAX: u64 = MUTATION_BYTES_MAX / SECTOR_BYTES;

/// The share of checkpoints after which a node recalls the slots of its log, in parts per million.
const RECALLS_PPM: u32 = 50_000;

impl World {
    /// Extends some writes to whole chunks. Half of these writes keep an unaligned start and end.
    pub(super) fn maybe_enlarge(&mut self, range: &mut Range<u64>) {
        if self.is_throttled() {
            return;
        }
        let rng = &mut self.workload.rng;
        if !self.profile.has_direct_writes() || !rng.chance(self.profile.large_writes_ppm) {
            return;
        }
        let longest = if rng.chance(100_000) { self.profile.large_write_chunks_max } else { 2 };
        if rng.random() {
            range.start -= range.start % CHUNK_SECTORS;
            range.end = range.start;
        }
        let end = range.end + rng.random_range(1..=longest) * CHUNK_SECTORS;
        range.end = end.min(self.profile.sectors).min(range.start + WRITE_SECTORS_MAX);
        if range.end - range.start == WRITE_SECTORS_MAX {
            self.count("writes of 1 MiB");
        }
    }

    /// Refills the slots and spares of a node's log, as the checkpoint thread does between writes.
    pub(super) fn lend_slots(&mut self, n: usize) {
        let running = self.nodes[n].running.as_mut().filter(|_| self.profile.has_direct_writes());
        let Some(running) = running else { return };
        running.segments.slots().set_threshold(CHUNK_BYTES);
        let _ = running.segments.prepare_spare();
        let store = &mut running.checkpointer;
        let lent_before = store.lent_slots();
        if store.lend_slots().is_err_and(|error| error.is_fatal()) {
            return self.fail_node(n);
        }
        // Only new loans are checked, because a crash can take the free slots of older ones.
        let (lent, free) = (store.lent_slots(), store.slots_set_aside());
        if lent > lent_before && free < lent {
            self.fail(FailureKind::TooManySlotsLent { node: n, lent, free });
        } else if lent_before == 0 && lent > 0 && self.opens_without_direct_writes(n) {
            self.fail(FailureKind::SlotsLentUnprepared { node: n });
        }
    }

    /// Whether a release without direct writes would open a node's directory after a power failure.
    fn opens_without_direct_writes(&self, n: usize) -> bool {
        let node = &self.nodes[n];
        let level_max = FormatLevel::SNAPSHOTS;
        let options = StoreOptions { level_max, ..node.options(&self.profile) };
        NodeStore::open(Arc::new(node.disk.after_crash_as(CrashStyle::Clean, 0)), options).is_ok()
    }

    /// Takes one step of a recall: always if space is short, and otherwise at random.
    pub(super) fn maybe_recall_slots(&mut self, n: usize) {
        let Some(running) = &mut self.nodes[n].running else { return };
        if running.checkpointer.lent_slots() == 0 {
            return;
        }
        // Under steady load, a resync needs the retained log, and the product would keep it.
        let is_idle = !self.profile.steady_load && self.disks.chance(RECALLS_PPM);
        if is_idle || running.checkpointer.is_short_of_space() {
            running.checkpointer.recall_slots();
            if running.writing.is_empty() && running.log.release_slots().is_err() {
                self.fail_node(n);
            }
            self.count("recalls of the log's slots");
        }
    }

    /// Whether a node's log may refer to this byte of its data file. Damage there is damage of the
    /// log, after which a node may have to rebuild its replicas.
    pub(super) fn may_belong_to_log(&self, n: usize, offset: u64) -> bool {
        let (running, slot) = (self.nodes[n].running.as_ref(), offset / CHUNK_BYTES);
        self.profile.has_direct_writes()
            && running.is_none_or(|running| running.segments.slots().in_use().contains(&slot))
    }

    /// Checks that the log still returns these entries as they were written, unless they are freed.
    pub(super) fn check_entries(&mut self, n: usize, locations: &[nbd_store::EntryLocation]) {
        let running = self.nodes[n].running.as_ref().filter(|_| self.profile.has_direct_writes());
        let Some(running) = running else { return };
        let damage = locations.iter().find_map(|entry| {
            let read =
                running.log_reader.read_checked(entry.position, &mut vec![0; entry.len], entry.crc);
            read.err().filter(|error| matches!(error, LogReadError::Damaged { .. }))
        });
        if let Some(damage) = damage {
            self.check_damage_is_expected(n, &damage);
        }
    }
}
