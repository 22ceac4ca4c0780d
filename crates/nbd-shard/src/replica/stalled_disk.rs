//! When a leader hands leadership over because of its own disk.
//!
//! A replica applies an entry only after its own disk has stored it. A leader whose disk hangs
//! therefore answers no write, even while the other replicas store every entry. Such a leader still
//! sends heartbeats, so nobody else stands for election.
//!
//! The leader times its own log writes, and compares its disk with the others: an entry that is
//! committed before this disk has it was stored by a majority without this disk. The first two
//! rules follow. None applies to a cluster in which all disks are slow.
//!
//! - **The disk hangs.** One write waits for [`STALL_TICKS`]. Meanwhile the leader proposes an
//!   empty entry, and a majority stores it promptly. Without that entry, a hanging disk under all
//!   replicas would look the same: the others may have stored the waiting write just before the
//!   disk hung. A checkpoint can keep a busy disk from storing log writes for seconds, on one
//!   replica after the other. So after each hand-over by this rule, the replica waits twice as long
//!   the next time. An hour without one ends that.
//! - **The disk is much slower.** Of the writes in [`WINDOW_TICKS`], three quarters were slow by
//!   the rule in [`Write::is_slow`]. Only leaders answer reads, so leading itself can make a disk
//!   slow, and the next leader's disk after it. Leadership must not go round for that reason: after
//!   a hand-over by this rule, a replica follows the rule again only after [`REST_TICKS_MIN`], and
//!   after twice as long each time.
//! - **Reads hang.** Clients' reads wait for this disk, and none has ended for [`STALL_TICKS`]. The
//!   leader's writes may work, or there may be none. Only leaders answer reads, so nobody knows
//!   whether the reads of another replica would hang as well. So the leader proposes an empty entry
//!   as in the first rule, and waits longer each time.
//!
//! Time is counted in ticks. A process that was stopped, or that gets no processor, has few ticks,
//! and does not mistake its own pause for that of its disk.

use bytes::Bytes;
use nbd_consensus::{Input, PeerStatus, Proposal, Timestamp};
use nbd_model::LogIndex;
use nbd_planted::{Fault, is_planted};

use super::ShardReplica;
use crate::event::Actions;
use crate::limits::{
    ASK_TICKS, CALM_TICKS, PROMPT_TICKS, REST_TICKS_MAX, REST_TICKS_MIN, SLOW_FACTOR, SLOW_TICKS,
    STALL_TICKS, STALL_TICKS_MAX, WINDOW_TICKS, WINDOW_WRITES_MIN,
};

/// What a leader should do because of its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Advice {
    /// Propose an empty entry, to see whether the other disks store it.
    AskOthers,
    /// Hand leadership over.
    HandOver(Reason),
}

/// What is wrong with the leader's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reason {
    Hangs,
    Slow,
    ReadsHang,
}

/// The empty entry that shows whether the other disks work.
#[derive(Debug)]
struct Question {
    /// Ticks of the wait at which the entry was proposed.
    since: u32,
    /// The entry, once it is in the log. A leader that hands over refuses proposals.
    entry: Option<LogIndex>,
    /// Whether a majority stored the entry within [`PROMPT_TICKS`].
    answered: bool,
}

/// Something that waits for this disk.
#[derive(Debug)]
struct Wait {
    ticks: u32,
    question: Option<Question>,
    /// Ticks after which leadership is handed over.
    patience: u32,
    /// Whether leadership was to be handed over because of this.
    gave_up: bool,
}

impl Wait {
    const fn new(patience: u32) -> Self {
        Self { ticks: 0, question: None, patience, gave_up: false }
    }

    /// Notes an entry that is handed to the log.
    fn logged(&mut self, last: LogIndex) {
        if let Some(question) = &mut self.question {
            question.entry.get_or_insert(last);
        }
    }

    /// What to do after a tick if only this disk is to blame.
    fn judge(&mut self, committed: LogIndex, reason: Reason) -> Option<Advice> {
        if self.ticks < self.patience - ASK_TICKS {
            return None;
        }
        let Some(question) = &mut self.question else {
            self.question = Some(Question { since: self.ticks, entry: None, answered: false });
            return Some(Advice::AskOthers);
        };
        let elapsed = self.ticks - question.since;
        if question.answered {
            if elapsed < ASK_TICKS {
                return None;
            }
            // If nobody takes over, the next attempt begins with the next question.
            self.question = None;
            self.gave_up = true;
            return Some(Advice::HandOver(reason));
        }
        match question.entry {
            Some(entry) if committed < entry => {}
            Some(_) if elapsed <= PROMPT_TICKS => question.answered = true,
            // Answered late, or refused: the next tick asks again.
            _ => self.question = None,
        }
        None
    }
}

/// A log write that is being timed.
#[derive(Debug)]
struct Write {
    /// Its last entry.
    last: LogIndex,
    /// From when the write was handed to the log.
    wait: Wait,
    /// Ticks until a majority had stored the write without this disk.
    others: Option<u32>,
}

impl Write {
    fn tick(&mut self, committed: LogIndex) -> Option<Advice> {
        self.wait.ticks = self.wait.ticks.saturating_add(1);
        if self.others.is_none() && committed >= self.last {
            self.others = Some(self.wait.ticks);
        }
        self.others?;
        self.wait.judge(committed, Reason::Hangs)
    }

    /// Whether this disk took long, and much longer than the others.
    fn is_slow(&self) -> bool {
        let ticks = self.wait.ticks;
        let much_slower = |others: u32| ticks >= SLOW_FACTOR.saturating_mul(others);
        ticks >= SLOW_TICKS && self.others.is_some_and(much_slower)
    }
}

/// Timed writes since the last verdict.
#[derive(Debug, Default)]
struct Window {
    ticks: u32,
    writes: u32,
    slow: u32,
}

/// Compares the disk of a leader with those of the others.
#[derive(Debug)]
pub(super) struct DiskWatch {
    /// One write at a time. The next one is timed once this one is stored.
    write: Option<Write>,
    /// From when the last read ended, if any waits.
    reads: Option<Wait>,
    /// Whether reads waited since the last tick, and none ended.
    reads_stand_still: bool,
    window: Window,
    /// Ticks for which the next write may wait, and ticks since that time was last doubled.
    patience: u32,
    calm: u32,
    /// Ticks for which a slow disk is no reason to hand over, and the next such time.
    rest: u32,
    next_rest: u32,
    /// Attempts to hand over, so that each one asks another replica.
    attempts: usize,
}

impl DiskWatch {
    pub(super) fn new() -> Self {
        Self {
            write: None,
            reads: None,
            reads_stand_still: false,
            window: Window::default(),
            patience: STALL_TICKS,
            calm: 0,
            rest: 0,
            next_rest: REST_TICKS_MIN,
            attempts: 0,
        }
    }

    /// A leader handed entries up to `last` to its log.
    pub(super) fn began(&mut self, last: LogIndex) {
        if let Some(reads) = &mut self.reads {
            reads.logged(last);
        }
        if let Some(write) = &mut self.write {
            write.wait.logged(last);
        } else {
            let wait = self.begin_wait();
            self.write = Some(Write { last, wait, others: None });
        }
    }

    /// Clients' reads wait for the disk, and none has ended since the last tick.
    pub(super) const fn reads_stand_still(&mut self) {
        self.reads_stand_still = true;
    }

    const fn begin_wait(&mut self) -> Wait {
        if self.calm >= CALM_TICKS {
            self.patience = STALL_TICKS;
        }
        Wait::new(self.patience)
    }

    /// The disk stored entries up to `last`.
    pub(super) fn stored(&mut self, last: LogIndex) {
        if let Some(write) = self.write.take_if(|write| write.last <= last) {
            self.window.writes += 1;
            self.window.slow += u32::from(write.is_slow());
            self.ended(&write.wait);
        }
    }

    /// Something no longer waits, or is timed no longer.
    fn ended(&mut self, wait: &Wait) {
        if wait.gave_up {
            self.patience = (self.patience * 2).min(STALL_TICKS_MAX);
            self.calm = 0;
        }
    }

    const fn count(&mut self) {
        self.rest = self.rest.saturating_sub(1);
        self.calm = self.calm.saturating_add(1);
    }

    /// A tick passed while this replica does not lead.
    fn tick_idle(&mut self) {
        self.count();
        self.reads_stand_still = false;
        let (write, reads) = (self.write.take().map(|write| write.wait), self.reads.take());
        // Both may wait for the same disk.
        if let Some(wait) = write.into_iter().chain(reads).max_by_key(|wait| wait.gave_up) {
            self.ended(&wait);
        }
        self.window = Window::default();
    }

    /// A tick passed while this replica leads.
    fn tick(&mut self, committed: LogIndex) -> Option<Advice> {
        self.count();
        self.window.ticks = self.window.ticks.saturating_add(1);
        if let Some(advice) = self.write.as_mut().and_then(|write| write.tick(committed)) {
            return Some(advice);
        }
        if let Some(advice) = self.tick_reads(committed) {
            return Some(advice);
        }
        if self.window.ticks < WINDOW_TICKS || self.window.writes < WINDOW_WRITES_MIN {
            return None;
        }
        let Window { writes, slow, .. } = std::mem::take(&mut self.window);
        if u64::from(slow) * 4 < u64::from(writes) * 3 || self.rest > 0 {
            return None;
        }
        self.rest = self.next_rest;
        self.next_rest = (self.next_rest * 2).min(REST_TICKS_MAX);
        Some(Advice::HandOver(Reason::Slow))
    }

    fn tick_reads(&mut self, committed: LogIndex) -> Option<Advice> {
        if !std::mem::take(&mut self.reads_stand_still) {
            if let Some(wait) = self.reads.take() {
                self.ended(&wait);
            }
            return None;
        }
        let mut wait = self.reads.take().unwrap_or_else(|| self.begin_wait());
        wait.ticks = wait.ticks.saturating_add(1);
        self.reads.insert(wait).judge(committed, Reason::ReadsHang)
    }
}

impl<R> ShardReplica<R> {
    /// Notes a tick, and hands leadership over if clients wait for this disk only.
    pub(super) fn watch_disk(&mut self, now: Timestamp, actions: &mut Actions<R>) {
        if !self.leads() || is_planted(Fault::HungLeaderStays) {
            self.disk.tick_idle();
            return;
        }
        match self.disk.tick(self.group.brief().committed) {
            None => {}
            // There is nobody to ask.
            Some(Advice::AskOthers) if self.group.status().membership.is_alone() => {}
            Some(Advice::AskOthers) => {
                let proposal = Proposal { ticket: self.ticket(), data: Bytes::new() };
                self.step_group(now, Input::Propose(vec![proposal]), actions);
            }
            Some(Advice::HandOver(reason)) => self.hand_over(now, reason, actions),
        }
    }

    /// Asks a voter to lead that has every committed entry, another one at each attempt.
    fn hand_over(&mut self, now: Timestamp, reason: Reason, actions: &mut Actions<R>) {
        let status = self.group.status();
        let able =
            |peer: &&PeerStatus| peer.active && !peer.learner && peer.matched >= status.committed;
        let able: Vec<_> = status.peers.iter().filter(able).map(|peer| peer.replica).collect();
        let Some(turn) = self.disk.attempts.checked_rem(able.len()) else { return };
        self.disk.attempts += 1;
        let (shard, to) = (self.shard, able[turn]);
        match reason {
            Reason::Hangs => tracing::warn!(
                %shard, %to, "leadership is handed over: the leader's disk hangs, the others work"
            ),
            Reason::Slow => tracing::warn!(
                %shard, %to,
                "leadership is handed over: the leader's disk is much slower than the others"
            ),
            Reason::ReadsHang => tracing::warn!(
                %shard, %to, "leadership is handed over: reads from the leader's disk hang"
            ),
        }
        self.step_group(now, Input::TransferLeader(to), actions);
    }
}

#[cfg(test)]
mod tests;
