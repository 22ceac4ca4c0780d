//! A node's log thread and checkpoint thread.

use std::time::Duration;

use bytes::BytesMut;
use nbd_consensus::Entry;
use nbd_log::log::{LogWriter, Record};
use nbd_model::ShardId;
use nbd_model::checksum::crc32c;
use nbd_planted::{Fault, is_planted};
use nbd_shard::limits::APPENDS_OUTSTANDING_MAX;
use nbd_shard::log_write::{AppendFn, take_copies, take_urgent, write_prefix};
use nbd_shard::{
    Checkpointed, FetchPlan, LogWrite, Persisted, ReplicaEvent, from_backlog, raft_kind,
};
use nbd_store::{CheckpointError, CheckpointReport, EntryLocation, Speed};
use rand::RngExt;

use super::{ScheduledEvent, World};
use crate::failure::FailureKind;
use crate::random::Draw;
use crate::time::{MILLISECOND, Nanos};

/// Retry delay when the log is full.
const FULL_WAIT: Nanos = 5 * MILLISECOND;

/// The most log writes of one replica that may wait. The step that reaches the replica's limit can
/// add several.
const QUEUED_WRITES_MAX: usize = APPENDS_OUTSTANDING_MAX + 4;

/// The shortest write to a log that other shards keep busy: longer than a heartbeat interval.
const BUSY_WRITE_MIN: Nanos = 60 * MILLISECOND;

/// The log records of a batch, in order.
fn records(batch: &[(ShardId, LogWrite)]) -> Vec<Record<'_>> {
    batch.iter().flat_map(|(shard, write)| write.records(*shard)).collect()
}

impl World {
    pub(super) fn queue_writes(&mut self, n: usize, shard: ShardId, writes: Vec<LogWrite>) {
        if writes.is_empty() {
            return;
        }
        let Some(running) = &mut self.nodes[n].running else { return };
        running.queue.extend(writes.into_iter().map(|write| (shard, write)));
        let waiting = running.queue.iter().chain(&running.writing);
        let writes = waiting.filter(|(of, _)| *of == shard).count();
        if writes > QUEUED_WRITES_MAX {
            self.fail(FailureKind::LogQueueTooLong { node: n, writes });
        }
        self.start_log(n);
    }

    /// Starts writing all queued log writes as one batch, unless a write is in progress.
    fn start_log(&mut self, n: usize) {
        let incarnation = self.nodes[n].incarnation;
        let Some(running) = &mut self.nodes[n].running else { return };
        if !running.writing.is_empty() || running.queue.is_empty() {
            return;
        }
        running.writing = running.queue.drain(..).collect();
        let empty = running.writing.iter().all(|(_, write)| write.is_empty());
        let wait = if self.nemesis.busy == Some(n) {
            // Every batch holds writes of the other shards too.
            self.rng.span(BUSY_WRITE_MIN, 2 * BUSY_WRITE_MIN)
        } else if empty {
            1_000
        } else {
            self.write_delay() + self.slow_disk_delay(n)
        };
        self.schedule.after(wait, ScheduledEvent::LogDone { node: n, incarnation });
    }

    /// The remaining time for which a node's disk hangs, if any.
    pub(super) fn hangs_for(&self, n: usize) -> Option<Nanos> {
        let left = self.nodes[n].hangs_until.0.saturating_sub(self.schedule.now().0);
        (left > 0).then_some(left)
    }

    pub(super) fn write_delay(&mut self) -> Nanos {
        let disk = &self.profile.disk;
        if self.rng.chance(disk.stall_ppm) {
            self.rng.span(disk.write_max, disk.stall_max)
        } else {
            self.rng.span(disk.write_min, disk.write_max)
        }
    }

    pub(super) fn read_delay(&mut self) -> Nanos {
        self.rng.span(10_000, self.profile.disk.read_max)
    }

    pub(super) fn on_log_done(&mut self, n: usize, incarnation: u32) {
        if self.nodes[n].incarnation != incarnation {
            return;
        }
        if let Some(wait) = self.hangs_for(n) {
            self.schedule.after(wait, ScheduledEvent::LogDone { node: n, incarnation });
            return;
        }
        self.cache_log_write(n);
        self.lend_slots(n);
        let Some(running) = &mut self.nodes[n].running else { return };
        let batch = std::mem::take(&mut running.writing);
        match self.write_log(n, incarnation, batch, LogWriter::append_ordinary) {
            None => {}
            Some((_, left)) if left.is_empty() => self.start_log(n),
            Some((_, left)) => self.wait_for_space(n, incarnation, left),
        }
    }

    /// Handles a batch that does not fit into the log: writes the urgent part, runs a checkpoint,
    /// and schedules a retry.
    fn wait_for_space(&mut self, n: usize, incarnation: u32, mut batch: Vec<(ShardId, LogWrite)>) {
        self.count("log writes without space");
        let Some(running) = &mut self.nodes[n].running else { return };
        batch.extend(running.queue.drain(..));
        let urgent = take_urgent(&mut batch, &running.segments);
        running.writing = batch;
        let Some((wrote, left)) = self.write_log(n, incarnation, urgent, LogWriter::append) else {
            return;
        };
        let Some(running) = &mut self.nodes[n].running else { return };
        running.writing.splice(..0, left);
        let copies = if wrote {
            Ok(Vec::new())
        } else {
            take_copies(&mut running.log, &mut running.writing)
        };
        let Ok(copies) = copies else { return self.fail_node(n) };
        for (shard, _) in copies {
            self.step(n, shard, ReplicaEvent::Persisted(Persisted::relocation_dropped()));
        }
        self.checkpoint(n);
        self.schedule.after(FULL_WAIT, ScheduledEvent::LogDone { node: n, incarnation });
    }

    /// Writes the longest prefix of a batch that fits. Returns whether anything was written, and
    /// the remainder. Returns `None` if the node has stopped.
    fn write_log(
        &mut self,
        n: usize,
        incarnation: u32,
        mut batch: Vec<(ShardId, LogWrite)>,
        append: AppendFn,
    ) -> Option<(bool, Vec<(ShardId, LogWrite)>)> {
        let running = self.nodes[n].running.as_mut()?;
        let Ok(written) = write_prefix(&mut running.log, append, &mut batch) else {
            self.fail_node(n);
            return None;
        };
        let wrote = !written.is_empty();
        for ((shard, write), persisted) in written {
            if self.nodes[n].incarnation != incarnation {
                return None;
            }
            let running = self.nodes[n].running.as_mut()?;
            if let Some(ready) = persisted.ready
                && let Some(group) = running.groups.get_mut(&shard)
            {
                group.mirror.persisted(ready.0);
            }
            for ack in write.acks {
                self.send_raft(n, shard, &ack);
            }
            self.step(n, shard, ReplicaEvent::Persisted(persisted));
        }
        (self.nodes[n].incarnation == incarnation).then_some((wrote, batch))
    }

    /// Planted fault: the disk acknowledges log writes that are still in its volatile cache.
    fn cache_log_write(&mut self, n: usize) {
        if !is_planted(Fault::PersistedWithoutPayload) {
            return;
        }
        let node = &mut self.nodes[n];
        if node.cached_since.is_none() || self.disks.chance(200_000) {
            let style = nbd_log::io::CrashStyle::Clean;
            node.cached_since = Some(node.disk.after_crash_as(style, 0));
        }
    }

    pub(super) fn on_checkpoint(&mut self, n: usize, incarnation: u32) {
        if self.nodes[n].incarnation != incarnation || self.nodes[n].running.is_none() {
            return;
        }
        if self.hangs_for(n).is_none() {
            self.checkpoint(n);
            self.maybe_recall_slots(n);
        }
        let interval = self.profile.checkpoint_interval;
        let wait = self.rng.span(interval / 2, interval * 3 / 2);
        self.schedule.after(wait, ScheduledEvent::Checkpoint { node: n, incarnation });
    }

    pub(super) fn checkpoint(&mut self, n: usize) {
        // A checkpoint's sync also flushes the earlier writes from the disk's cache.
        self.nodes[n].cached_since = None;
        let Some(running) = &mut self.nodes[n].running else { return };
        let _ = running.segments.prepare_spare();
        let _ = running.space.limit_backlogs();
        let _ = running.space.refresh();
        // A simulated checkpoint takes no time, so only the decisions of its plan are checked.
        let plan = running.checkpointer.pace_plan();
        let slows_writers =
            running.segments.live_bytes() > running.segments.ordinary_bytes_max() / 5 * 4;
        let step_rows = self.profile.step_rows().unwrap_or(usize::MAX);
        let mut is_paced = false;
        let mut step =
            |progress| is_paced |= plan.speed(progress, Duration::ZERO) != Some(Speed::Full);
        match running.checkpointer.run_paced(&mut step) {
            Ok(_) if is_paced && slows_writers => {
                self.fail(FailureKind::PacedWithFullLog { node: n })
            }
            Ok(report) if report.ended_chunks_max > step_rows => {
                self.fail(FailureKind::CheckpointTooLong {
                    node: n,
                    rows: report.ended_chunks_max,
                });
            }
            Ok(report) => {
                self.count("checkpoints");
                self.checkpointed(n, &report);
                self.return_space(n);
            }
            Err(CheckpointError::NoSpace) => self.count("checkpoints without space"),
            Err(_) => {
                self.finish_log_write(n);
                self.fail_node(n);
            }
        }
    }

    /// Returns the space of slots that stayed unused since the last checkpoint to the file system.
    fn return_space(&mut self, n: usize) {
        let Some(running) = &mut self.nodes[n].running else { return };
        let unused = running.checkpointer.unused_slots();
        match running.checkpointer.return_space(unused) {
            Ok(0) => {}
            Ok(_) => self.count("times that disk space was given back"),
            Err(error) if !error.is_fatal() => {}
            Err(_) => {
                self.finish_log_write(n);
                self.fail_node(n);
            }
        }
    }

    /// Completes the current log write, as the log thread does before it notices that the node has
    /// failed. No replica is notified of this write.
    fn finish_log_write(&mut self, n: usize) {
        let Some(running) = &mut self.nodes[n].running else { return };
        if !running.writing.is_empty() {
            let _ = running.log.append(&records(&running.writing));
        }
    }

    fn checkpointed(&mut self, n: usize, report: &CheckpointReport) {
        for (&shard, &applied) in &report.applied {
            let Some(running) = &self.nodes[n].running else { return };
            let first_kept = running.segments.first_kept(shard).unwrap_or_else(|| applied.next());
            // The product relocates entries for their slots only during a recall, which is rarer.
            let holds_up_log = running.segments.is_blocked_by(shard)
                || running.segments.slots_need_relocation(shard);
            let term = self.ledger.term(shard, applied);
            let checkpoint = Checkpointed { applied, term, first_kept, blocks_log: holds_up_log };
            self.step(n, shard, ReplicaEvent::Checkpointed(checkpoint));
        }
        self.repair(n, &report.damaged);
    }

    pub(super) fn on_fetched(
        &mut self,
        n: usize,
        incarnation: u32,
        shard: ShardId,
        plan: &FetchPlan,
    ) {
        if self.nodes[n].incarnation != incarnation {
            return;
        }
        self.check_entries(n, &plan.locations);
        self.damage_first(n, shard, plan);
        let mut entries = self.read_entries(n, &plan.locations);
        if let Some(group) = self.nodes[n].group(shard).filter(|_| entries.is_empty()) {
            entries = from_backlog(group.replica.backlog().read(plan.first).unwrap_or_default());
            if !entries.is_empty() {
                self.count("batches read from backlogs");
            }
        }
        self.count("entries fetched from the log");
        self.step(n, shard, ReplicaEvent::Fetched { first: plan.first, entries });
    }

    pub(super) fn on_save(
        &mut self,
        n: usize,
        incarnation: u32,
        shard: ShardId,
        entries: &[EntryLocation],
    ) {
        let node = &self.nodes[n];
        let Some(group) = node.group(shard).filter(|_| node.incarnation == incarnation) else {
            return;
        };
        let is_ok = group.replica.backlog().save(entries).is_ok();
        self.count(if is_ok { "saves to backlogs" } else { "failed saves to backlogs" });
        self.step(n, shard, ReplicaEvent::Saved { is_ok });
    }

    pub(super) fn on_read_back(
        &mut self,
        n: usize,
        incarnation: u32,
        shard: ShardId,
        locations: &[EntryLocation],
    ) {
        if self.nodes[n].incarnation != incarnation {
            return;
        }
        let entries = self.read_entries(n, locations);
        self.count("entries moved to the end of the log");
        self.step(n, shard, ReplicaEvent::ReadBack(entries));
    }

    /// Reads the entries at these locations, up to the first unreadable one.
    fn read_entries(&self, n: usize, locations: &[EntryLocation]) -> Vec<Entry> {
        let Some(running) = &self.nodes[n].running else { return Vec::new() };
        let mut entries = Vec::with_capacity(locations.len());
        for location in locations {
            let mut data = BytesMut::zeroed(location.len);
            let read = running.log_reader.read(location.position, &mut data);
            let is_damaged = self.nodes[n].damaged.contains(&location.position);
            if is_damaged || read.is_err() || crc32c(&data) != location.crc {
                break;
            }
            let (index, term, kind) = (location.index, location.term, raft_kind(location.kind));
            entries.push(Entry { index, term, kind, data: data.freeze() });
        }
        entries
    }

    /// Simulates a power failure, which may tear the current log write.
    pub(super) fn tear_log_write(&mut self, n: usize) {
        let torn = self.disks.random_bool(0.5);
        // A direct write has two syncs.
        let completed = u64::from(self.profile.has_direct_writes() && self.disks.random());
        let node = &mut self.nodes[n];
        let Some(running) = &mut node.running else { return };
        if torn && !running.writing.is_empty() {
            let disk = &node.disk;
            disk.crash_at(disk.sync_points() + completed + 1);
            // The append fails by design. Recovery finds whichever part reached the disk.
            let _ = running.log.append(&records(&running.writing));
        }
    }
}
