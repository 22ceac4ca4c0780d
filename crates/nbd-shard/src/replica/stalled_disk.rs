//! Transfers leadership away from a leader whose disk is hung or slow.
//!
//! A replica applies an entry only after its own disk has stored it. A leader with a hung disk
//! therefore answers no write, even if the other replicas store every entry. It still sends
//! heartbeats, so no election starts.
//!
//! The leader times its log writes and compares its disk with the others. If an entry commits
//! before it is durable locally, a majority has stored it without this disk. There are three rules.
//! None applies if all disks are slow.
//!
//! # The disk hangs
//!
//! A write has waited for [`STALL_TICKS`], and meanwhile a majority has promptly stored an empty
//! *probe* entry. The probe rules out that all disks hung just after the others stored the write.
//!
//! Checkpoints can stall a busy disk for seconds, on one replica after another. Each transfer
//! therefore doubles the replica's stall timeout. An hour without a transfer resets the timeout.
//!
//! # The disk is much slower
//!
//! Three quarters of the writes in [`WINDOW_TICKS`] were slow according to [`TimedWrite::is_slow`].
//!
//! Leaders serve most reads, so leading can itself make a disk slow. To keep leadership from
//! rotating, each transfer disables this rule for a cooldown. The cooldown starts at
//! [`COOLDOWN_TICKS_MIN`] and doubles each time.
//!
//! # Reads hang
//!
//! Client reads are waiting, and none has completed for [`STALL_TICKS`]. Writes may still work.
//! The leader does not know whether reads would hang at the followers too. It therefore uses the
//! probe and the growing timeout of the first rule.
//!
//! # Time
//!
//! All times are counted in ticks. A stopped or starved process gets few ticks, so it does not
//! mistake its own pause for a disk stall.

use bytes::Bytes;
use nbd_consensus::{Input, PeerStatus, Proposal, Timestamp};
use nbd_model::LogIndex;
use nbd_planted::{Fault, is_planted};

use super::ShardReplica;
use super::read_leases::Request;
use crate::event::Actions;
use crate::limits::{
    COOLDOWN_TICKS_MAX, COOLDOWN_TICKS_MIN, PROBE_LEAD_TICKS, PROBE_TIMEOUT_TICKS, SLOW_FACTOR,
    SLOW_TICKS, STALL_RESET_TICKS, STALL_TICKS, STALL_TICKS_MAX, WINDOW_TICKS, WINDOW_WRITES_MIN,
};

/// What a leader should do because of its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DiskAction {
    /// Propose an empty entry, to see whether the other disks store it.
    ProbePeers,
    /// Transfer leadership to another voter.
    TransferLeadership(DiskProblem),
}

/// What is wrong with the leader's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DiskProblem {
    Hangs,
    Slow,
    ReadsHang,
}

/// The empty entry that shows whether the other disks work.
#[derive(Debug)]
struct Probe {
    /// The stall timer's tick count when the entry was proposed.
    since: u32,
    /// The entry's index, once it is logged. A leader rejects proposals during a transfer.
    entry: Option<LogIndex>,
    /// Whether a majority stored the entry within [`PROBE_TIMEOUT_TICKS`].
    succeeded: bool,
}

/// Times a write or reads that are waiting for this disk.
#[derive(Debug)]
struct StallTimer {
    ticks: u32,
    probe: Option<Probe>,
    /// Ticks after which leadership is transferred.
    stall_timeout: u32,
    /// Whether this stall has triggered a transfer attempt.
    triggered_transfer: bool,
}

impl StallTimer {
    const fn new(stall_timeout: u32) -> Self {
        Self { ticks: 0, probe: None, stall_timeout, triggered_transfer: false }
    }

    /// Records a new log write. The first write after the start of a probe contains the probe.
    fn logged(&mut self, last: LogIndex) {
        if let Some(probe) = &mut self.probe {
            probe.entry.get_or_insert(last);
        }
    }

    /// Starts a probe shortly before the timeout, and requests a transfer if the other disks work.
    fn evaluate(&mut self, committed: LogIndex, reason: DiskProblem) -> Option<DiskAction> {
        if self.ticks < self.stall_timeout - PROBE_LEAD_TICKS {
            return None;
        }
        let Some(probe) = &mut self.probe else {
            self.probe = Some(Probe { since: self.ticks, entry: None, succeeded: false });
            return Some(DiskAction::ProbePeers);
        };
        let elapsed = self.ticks - probe.since;
        if probe.succeeded {
            if elapsed < PROBE_LEAD_TICKS {
                return None;
            }
            // If the transfer fails, the next attempt starts with a new probe.
            self.probe = None;
            self.triggered_transfer = true;
            return Some(DiskAction::TransferLeadership(reason));
        }
        match probe.entry {
            Some(entry) if committed < entry => {}
            Some(_) if elapsed <= PROBE_TIMEOUT_TICKS => probe.succeeded = true,
            // The probe was late or rejected, so the next tick starts a new one.
            _ => self.probe = None,
        }
        None
    }
}

/// A log write that is being timed.
#[derive(Debug)]
struct TimedWrite {
    /// The last entry of the write.
    last: LogIndex,
    /// Started when the write was submitted to the log, unless `is_timed_late` is set.
    timer: StallTimer,
    /// Ticks until a majority had stored the write without this disk.
    majority_ticks: Option<u32>,
    /// Whether the timer started after the write. The two times are then not comparable.
    is_timed_late: bool,
}

impl TimedWrite {
    fn tick(&mut self, committed: LogIndex) -> Option<DiskAction> {
        self.timer.ticks = self.timer.ticks.saturating_add(1);
        if self.majority_ticks.is_none() && committed >= self.last {
            self.majority_ticks = Some(self.timer.ticks);
        }
        self.majority_ticks?;
        self.timer.evaluate(committed, DiskProblem::Hangs)
    }

    /// Whether this disk took long, and much longer than the others.
    fn is_slow(&self) -> bool {
        let ticks = self.timer.ticks;
        let much_slower = |majority_ticks: u32| ticks >= SLOW_FACTOR.saturating_mul(majority_ticks);
        ticks >= SLOW_TICKS && self.majority_ticks.is_some_and(much_slower)
    }
}

/// Statistics of the writes since the last evaluation.
#[derive(Debug, Default)]
struct WriteStats {
    ticks: u32,
    writes: u32,
    slow: u32,
    /// The total duration of the slow writes. A single stall counts only in part.
    slow_ticks: u32,
}

/// Compares the disk of a leader with those of the others.
#[derive(Debug)]
pub(super) struct DiskMonitor {
    /// Only one write is timed at a time.
    write: Option<TimedWrite>,
    /// The last entry of the newest write that began behind the timed one, until it is stored.
    untimed: Option<LogIndex>,
    /// The time since a read last completed, while reads are waiting.
    reads: Option<StallTimer>,
    /// Whether reads are waiting and none has completed since the last tick.
    reads_stalled: bool,
    window: WriteStats,
    /// The stall timeout for the next timer, in ticks.
    stall_timeout: u32,
    ticks_since_stall: u32,
    /// Remaining ticks during which a slow disk triggers no transfer.
    cooldown: u32,
    next_cooldown: u32,
    /// The number of transfer attempts, used to rotate through the targets.
    attempts: usize,
}

impl DiskMonitor {
    pub(super) fn new() -> Self {
        Self {
            write: None,
            untimed: None,
            reads: None,
            reads_stalled: false,
            window: WriteStats::default(),
            stall_timeout: STALL_TICKS,
            ticks_since_stall: 0,
            cooldown: 0,
            next_cooldown: COOLDOWN_TICKS_MIN,
            attempts: 0,
        }
    }

    /// Records that the leader submitted entries up to `last` to its log.
    pub(super) fn write_started(&mut self, last: LogIndex) {
        if let Some(reads) = &mut self.reads {
            reads.logged(last);
        }
        // A late timer gives way to this write, so that a slow disk is still measured. It stays
        // during a probe, because this write may be the probe.
        self.write.take_if(|write| write.is_timed_late && write.timer.probe.is_none());
        if let Some(write) = &mut self.write {
            write.timer.logged(last);
            self.untimed = Some(last);
        } else {
            self.time_write(last, false);
        }
    }

    /// Times the write of the entries up to `last`. This covers all earlier writes, too.
    const fn time_write(&mut self, last: LogIndex, is_timed_late: bool) {
        let timer = self.start_timer();
        self.write = Some(TimedWrite { last, timer, majority_ticks: None, is_timed_late });
        self.untimed = None;
    }

    /// Records that client reads are waiting and none has completed since the last tick.
    pub(super) const fn reads_stalled(&mut self) {
        self.reads_stalled = true;
    }

    const fn start_timer(&mut self) -> StallTimer {
        if self.ticks_since_stall >= STALL_RESET_TICKS {
            self.stall_timeout = STALL_TICKS;
        }
        StallTimer::new(self.stall_timeout)
    }

    /// Records that the disk stored entries up to `last`.
    pub(super) fn write_completed(&mut self, last: LogIndex) {
        self.untimed.take_if(|untimed| *untimed <= last);
        if let Some(write) = self.write.take_if(|write| write.last <= last) {
            if !write.is_timed_late {
                self.window.writes += 1;
                if write.is_slow() {
                    self.window.slow += 1;
                    self.window.slow_ticks += write.timer.ticks.min(STALL_TICKS);
                }
            }
            self.finish_timer(&write.timer);
        }
    }

    /// Doubles the stall timeout if the finished timer triggered a transfer attempt.
    fn finish_timer(&mut self, timer: &StallTimer) {
        if timer.triggered_transfer {
            self.stall_timeout = (self.stall_timeout * 2).min(STALL_TICKS_MAX);
            self.ticks_since_stall = 0;
        }
    }

    const fn advance_counters(&mut self) {
        self.cooldown = self.cooldown.saturating_sub(1);
        self.ticks_since_stall = self.ticks_since_stall.saturating_add(1);
    }

    /// Whether an earlier transfer still makes the rules slower to react.
    const fn is_suspect(&self) -> bool {
        let has_stalled =
            self.stall_timeout > STALL_TICKS && self.ticks_since_stall < STALL_RESET_TICKS;
        has_stalled || self.cooldown > 0
    }

    /// A tick passed while this replica does not lead.
    fn tick_idle(&mut self) {
        self.advance_counters();
        self.reads_stalled = false;
        self.untimed = None;
        let (write, reads) = (self.write.take().map(|write| write.timer), self.reads.take());
        // Both timers may stem from the same stall, so double the timeout only once.
        if let Some(timer) =
            write.into_iter().chain(reads).max_by_key(|timer| timer.triggered_transfer)
        {
            self.finish_timer(&timer);
        }
        self.window = WriteStats::default();
    }

    /// A tick passed while this replica leads.
    fn tick(&mut self, committed: LogIndex) -> Option<DiskAction> {
        self.advance_counters();
        self.window.ticks = self.window.ticks.saturating_add(1);
        if let (None, Some(last)) = (&self.write, self.untimed) {
            // If all clients wait for this write, no later one starts a timer.
            self.time_write(last, true);
        }
        if let Some(action) = self.write.as_mut().and_then(|write| write.tick(committed)) {
            return Some(action);
        }
        if let Some(action) = self.tick_reads(committed) {
            return Some(action);
        }
        let has_enough =
            self.window.writes >= WINDOW_WRITES_MIN || self.window.slow_ticks >= WINDOW_TICKS;
        if self.window.ticks < WINDOW_TICKS || !has_enough {
            return None;
        }
        let WriteStats { writes, slow, .. } = std::mem::take(&mut self.window);
        if u64::from(slow) * 4 < u64::from(writes) * 3 || self.cooldown > 0 {
            return None;
        }
        self.cooldown = self.next_cooldown;
        self.next_cooldown = (self.next_cooldown * 2).min(COOLDOWN_TICKS_MAX);
        Some(DiskAction::TransferLeadership(DiskProblem::Slow))
    }

    fn tick_reads(&mut self, committed: LogIndex) -> Option<DiskAction> {
        if !std::mem::take(&mut self.reads_stalled) {
            if let Some(timer) = self.reads.take() {
                self.finish_timer(&timer);
            }
            return None;
        }
        let mut timer = self.reads.take().unwrap_or_else(|| self.start_timer());
        timer.ticks = timer.ticks.saturating_add(1);
        self.reads.insert(timer).evaluate(committed, DiskProblem::ReadsHang)
    }
}

impl<R> ShardReplica<R> {
    /// Whether this replica recently gave up leadership because of its disk. If it led again, it
    /// would tolerate the same problem for longer.
    #[must_use]
    pub const fn is_disk_suspect(&self) -> bool {
        self.disk.is_suspect()
    }

    /// Handles a tick, and transfers leadership if only this replica's disk delays clients.
    pub(super) fn monitor_disk(&mut self, now: Timestamp, actions: &mut Actions<R>) {
        if !self.leads() || is_planted(Fault::HungLeaderStays) {
            self.disk.tick_idle();
            return;
        }
        match self.disk.tick(self.group.summary().committed) {
            None => {}
            // A single member has no other disks to probe.
            Some(DiskAction::ProbePeers) if self.group.status().membership.is_alone() => {}
            // The term's second entry must be its opening.
            Some(DiskAction::ProbePeers) if self.unopened_term().is_some() => {}
            Some(DiskAction::ProbePeers) => {
                let proposal = Proposal { ticket: self.ticket(), data: Bytes::new() };
                self.step_group(now, Input::Propose(vec![proposal]), actions);
            }
            Some(DiskAction::TransferLeadership(reason)) => self.transfer_leadership(reason),
        }
    }

    /// Transfers leadership to a voter with all committed entries. Attempts rotate through them.
    fn transfer_leadership(&mut self, reason: DiskProblem) {
        let status = self.group.status();
        let eligible =
            |peer: &&PeerStatus| peer.active && !peer.learner && peer.matched >= status.committed;
        let eligible: Vec<_> =
            status.peers.iter().filter(eligible).map(|peer| peer.replica).collect();
        let Some(target) = self.disk.attempts.checked_rem(eligible.len()) else { return };
        self.disk.attempts += 1;
        let (shard, to) = (self.shard, eligible[target]);
        match reason {
            DiskProblem::Hangs => tracing::warn!(
                %shard, %to, "transferring leadership: the leader's disk hangs, the others work"
            ),
            DiskProblem::Slow => tracing::warn!(
                %shard, %to,
                "transferring leadership: the leader's disk is much slower than the others"
            ),
            DiskProblem::ReadsHang => tracing::warn!(
                %shard, %to, "transferring leadership: reads from the leader's disk hang"
            ),
        }
        self.leases.delay(Request::Transfer(to));
    }
}

#[cfg(test)]
mod tests;
