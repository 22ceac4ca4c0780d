//! Throttles client writes on the leader, so that the resync of another replica can finish.
//!
//! This is the last resort. Usually the backlog takes all writes during one pass, and the replica
//! then replays them faster than clients add more. `replay` limits writes if it does not.
//!
//! Each pass of a resync copies the chunks that changed during the previous pass. If the passes do
//! not shrink, clients change data faster than the replica copies it. Writes are then limited to
//! half the copy rate. Each further pass that does not shrink halves the limit again, because even
//! a small write forces the copy of a whole chunk.
//!
//! Scattered small writes would cause several full passes before this limit is low enough. Each
//! large pass therefore also has a budget for them; see `budget`.
//!
//! An optional resync, which only balances the nodes, slows no write. It is marked as outpaced
//! instead, so that the planner cancels it.
//!
//! The limit is lifted when the replica has caught up, stops responding or has a full disk. Each
//! throttled write waits in its own task, so that reads are not delayed.

mod budget;
mod replay;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use nbd_consensus::limits::VOTER_LAG_MAX;
use nbd_consensus::{RaftStatus, Role};
use nbd_front::finder::send_changed;
use nbd_model::{LogIndex, ReplicaId, ShardId, VolumeId};
use nbd_shard::resync::Pass;
use nbd_store::Backlog;
use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::info;

use self::budget::{ChangedChunks, PassBudget};
use self::replay::{PeerReplay, ReplaySample};

/// Unused rate accumulates for this long. Otherwise the timer's steps of 1 ms would limit small
/// writes to 1,000 a second.
const BURST: Duration = Duration::from_millis(20);

/// Delay of each write while a budget is exceeded. Timers add about 1 ms, so writes of 4 KiB
/// continue at about [`LIMIT_MIN`], even if the copy stalls.
const OVER_BUDGET_PAUSE: Duration = Duration::from_millis(3);

/// Writes that a replica may replay, as a multiple of the final pass's limit: half of the log. The
/// other half takes the writes that arrive while the replica compares and replays.
const REPLAY_FACTOR: u64 = 8;

/// A first pass that has sent more than this multiple of its size counts with what it has sent.
const ESTIMATE_ERROR_MAX: u64 = 4;

/// The lowest write limit, in bytes per second.
const LIMIT_MIN: u64 = 1 << 20;

/// Time without chunk calls after which the limit is lifted. A replica may be busy with its own
/// disk for a while.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Time without heartbeat responses after which the limit is lifted. A busy machine sometimes
/// responds late. If each delay lifted the limit, the resync would never finish.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(3);

/// Time without chunk calls after which a resync is forgotten. The next pass then counts as the
/// first.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(60);

/// Tracks the resyncs that copy from this replica, and limits the shard's write rate for them.
#[derive(Debug)]
pub struct WriteThrottle {
    shard: ShardId,
    /// A pass up to this size causes no throttling, because the log can hold all writes during it.
    pass_bytes_max: u64,
    resyncs: Mutex<BTreeMap<ReplicaId, PeerResync>>,
    /// Locked after `resyncs`.
    replays: Mutex<BTreeMap<ReplicaId, PeerReplay>>,
    /// The bytes of all writes so far.
    written: AtomicU64,
    /// The backlog's capacity at the last tick.
    backlog_capacity: AtomicU64,
    /// The lowest write limit of all resyncs and replays, in bytes per second.
    limit: watch::Sender<Option<u64>>,
    /// The earliest start of the next write. Throttled writes queue on this lock.
    next_write: tokio::sync::Mutex<Instant>,
}

/// The resync of one peer, as its source sees it.
#[derive(Debug)]
struct PeerResync {
    pass: Pass,
    began: Instant,
    /// Bytes sent in this pass.
    sent: u64,
    /// Bytes per second of the fastest finished pass. Small passes underestimate the copy rate.
    rate: u64,
    last_call: Instant,
    /// When the peer last responded to heartbeats.
    last_active: Instant,
    limit: Option<u64>,
    /// The leader's last index when the peer installed the snapshot. `None` until then.
    log_end: Option<LogIndex>,
    budget: Option<PassBudget>,
    /// What the next pass must copy. Even a pass without a budget can take long.
    changed: ChangedChunks,
    /// A write has exceeded a budget, and this was logged.
    was_over_budget: bool,
    /// The leader's log had no entries up to this one at the last tick.
    compacted: LogIndex,
    /// A pass whose writes should fit the log has ended. If another pass follows, the log did not
    /// suffice. Relying on it again could repeat the resync without end.
    has_tried_log: bool,
    is_optional: bool,
    /// An optional resync had a pass that did not shrink.
    is_outpaced: bool,
}

impl PeerResync {
    fn new(now: Instant, pass: Pass) -> Self {
        let (sent, rate, limit, log_end) = (0, 0, None, None);
        Self {
            pass,
            began: now,
            sent,
            rate,
            last_call: now,
            last_active: now,
            limit,
            log_end,
            budget: None,
            changed: ChangedChunks::default(),
            was_over_budget: false,
            compacted: LogIndex::ZERO,
            has_tried_log: false,
            is_optional: false,
            is_outpaced: false,
        }
    }

    /// The part of the backlog's `capacity` on which this pass can rely.
    fn backlog_bytes(&self, capacity: u64) -> u64 {
        if self.has_tried_log || self.compacted > self.pass.upto { 0 } else { capacity }
    }

    fn is_over_budget(&self, backlog_capacity: u64) -> bool {
        let backlog_bytes = self.backlog_bytes(backlog_capacity);
        !self.is_optional
            && self.budget.as_ref().is_some_and(|it| it.is_exceeded(self.sent, backlog_bytes))
    }

    /// Updates the copy rate from the finished pass, and starts to measure `pass`.
    fn begin(&mut self, now: Instant, pass: Pass) {
        let millis = now.duration_since(self.began).as_millis().max(1);
        let rate = u128::from(self.sent) * 1000 / millis;
        self.rate = self.rate.max(u64::try_from(rate).unwrap_or(u64::MAX));
        (self.pass, self.began, self.sent) = (pass, now, 0);
        self.changed = ChangedChunks::default();
        (self.last_call, self.last_active, self.log_end) = (now, now, None);
    }

    /// Sets the limit to half the copy rate or half the current limit, whichever is lower.
    fn slow_down(&mut self) {
        if self.rate == 0 {
            return;
        }
        let current = self.limit.map_or(self.rate, |limit| limit.min(self.rate));
        self.limit = Some((current / 2).max(LIMIT_MIN));
    }

    /// Updates the peer's state from `leader`, and returns the reason to lift its limit, if any.
    fn reason_to_lift(
        &mut self,
        now: Instant,
        peer: ReplicaId,
        leader: &RaftStatus,
    ) -> Option<&'static str> {
        let Some(peer) = leader.peers.iter().find(|member| member.replica == peer) else {
            return Some("leadership was lost, or the replica was removed");
        };
        if peer.active {
            self.last_active = now;
        }
        if peer.replaying && !peer.stalled {
            // A replay needs no chunk calls, and its end moves.
            (self.last_call, self.log_end) = (now, None);
            return None;
        }
        if now.duration_since(self.last_active) >= HEARTBEAT_TIMEOUT
            || now.duration_since(self.last_call) >= IDLE_TIMEOUT
        {
            return Some("the replica stopped responding");
        }
        if peer.matched < self.pass.upto || peer.matched < leader.compacted {
            return None;
        }
        let log_end = *self.log_end.get_or_insert(leader.last);
        (peer.matched >= log_end).then_some("the replica has caught up")
    }
}

impl WriteThrottle {
    pub(crate) fn new(shard: ShardId, pass_bytes_max: u64) -> Self {
        Self {
            shard,
            pass_bytes_max,
            resyncs: Mutex::default(),
            replays: Mutex::default(),
            written: AtomicU64::new(0),
            backlog_capacity: AtomicU64::new(0),
            limit: watch::Sender::new(None),
            next_write: tokio::sync::Mutex::new(Instant::now()),
        }
    }

    /// Records the start of a pass. Lowers the write limit if the passes do not shrink.
    pub fn begin_pass(&self, now: Instant, peer: ReplicaId, pass: Pass, is_optional: bool) {
        let mut resyncs = self.resyncs.lock();
        match resyncs.get_mut(&peer) {
            Some(resync) => {
                // A restart gets no budget, because a replica with a full disk keeps restarting.
                let is_restart = pass.is_restart_of(resync.pass);
                resync.budget = self.budget_for(pass, resync.has_tried_log).filter(|_| !is_restart);
                // The size of a first pass is extrapolated, and misses changes that lie together.
                let is_first = resync.rate == 0;
                if is_first && resync.sent / ESTIMATE_ERROR_MAX > resync.pass.bytes {
                    resync.pass.bytes = resync.sent;
                }
                let is_stagnant = pass.stagnates_after(resync.pass, self.pass_bytes_max);
                let before = resync.limit;
                resync.begin(now, pass);
                resync.is_optional = is_optional;
                if is_optional {
                    resync.is_outpaced |= is_stagnant;
                } else if is_stagnant {
                    resync.slow_down();
                }
                if let Some(bytes_per_second) = resync.limit.filter(|_| resync.limit != before) {
                    info!(
                        shard = %self.shard, replica = %peer, bytes_per_second,
                        "writes throttled for a resync"
                    );
                }
            }
            None => {
                let budget = self.budget_for(pass, false);
                resyncs
                    .insert(peer, PeerResync { budget, is_optional, ..PeerResync::new(now, pass) });
            }
        }
        self.publish_limit(&resyncs);
    }

    /// The number of chunks that clients have written since `peer` began its pass for the snapshot
    /// at `upto`. `None` if that was not its last pass here.
    pub fn chunks_written_after(&self, peer: ReplicaId, upto: LogIndex) -> Option<u64> {
        let resyncs = self.resyncs.lock();
        resyncs.get(&peer).filter(|it| it.pass.upto == upto).map(|it| it.changed.count)
    }

    fn budget_for(&self, pass: Pass, has_tried_log: bool) -> Option<PassBudget> {
        let factor = if has_tried_log { 0 } else { REPLAY_FACTOR };
        let replay_bytes_max = self.pass_bytes_max.saturating_mul(factor);
        (pass.bytes > self.pass_bytes_max).then(|| PassBudget::new(pass.bytes, replay_bytes_max))
    }

    /// Records the end of the pass for the snapshot at `upto`. Returns whether `peer` should replay
    /// the log instead of copying more chunks. A wrong answer only leads to another pass.
    pub fn end_pass(&self, peer: ReplicaId, upto: LogIndex) -> bool {
        let mut resyncs = self.resyncs.lock();
        let Some(resync) = resyncs.get_mut(&peer) else { return false };
        let budget = resync.budget.as_ref();
        let uses_backlog = resync.backlog_bytes(self.backlog_capacity()) > 0
            && budget.is_none_or(PassBudget::is_worth_replaying);
        if resync.pass.upto != upto || !(uses_backlog || budget.is_some_and(PassBudget::fits_log)) {
            return false;
        }
        resync.has_tried_log = true;
        // Other shards share the log, and may have displaced the entries.
        let log_suffices = resync.compacted <= upto;
        if log_suffices {
            resync.budget = None;
        }
        log_suffices
    }

    /// Charges a write to the budgets. Returns whether the write must call [`Self::acquire`].
    pub(crate) fn record_write(&self, volume: VolumeId, offset: u64, bytes: u64) -> bool {
        self.written.fetch_add(bytes, Ordering::Relaxed);
        let mut must_wait = self.limits_writes();
        for (peer, resync) in &mut *self.resyncs.lock() {
            resync.changed.record_write(volume, offset, bytes);
            let Some(budget) = &mut resync.budget else { continue };
            budget.record_write(volume, offset, bytes);
            if resync.is_over_budget(self.backlog_capacity()) {
                must_wait = true;
                if !std::mem::replace(&mut resync.was_over_budget, true) {
                    info!(shard = %self.shard, replica = %peer, "writes throttled for a resync");
                }
            }
        }
        must_wait
    }

    /// Records a chunk call from `peer`.
    pub fn record_call(&self, now: Instant, peer: ReplicaId) {
        if let Some(resync) = self.resyncs.lock().get_mut(&peer) {
            resync.last_call = resync.last_call.max(now);
        }
    }

    /// Records that `bytes` of chunks were sent to `peer`.
    pub fn record_sent(&self, now: Instant, peer: ReplicaId, bytes: u64) {
        if let Some(resync) = self.resyncs.lock().get_mut(&peer) {
            resync.last_call = now;
            resync.sent += bytes;
        }
    }

    fn backlog_capacity(&self) -> u64 {
        self.backlog_capacity.load(Ordering::Relaxed)
    }

    /// Measures the backlog and its replays. The group task calls this at every tick.
    pub(crate) fn watch_backlog(
        &self,
        now: Instant,
        backlog: &Backlog,
        leader: impl FnOnce() -> RaftStatus,
    ) {
        self.backlog_capacity.store(backlog.capacity(), Ordering::Relaxed);
        if backlog.span().is_some() || !self.replays.lock().is_empty() {
            self.watch_replays(now, &leader(), |matched| backlog.bytes_above(matched));
        }
    }

    fn watch_replays(&self, now: Instant, leader: &RaftStatus, lacks: impl Fn(LogIndex) -> u64) {
        let (shard, written) = (self.shard, self.written.load(Ordering::Relaxed));
        let sample = |matched| ReplaySample { at: now, written, remaining: lacks(matched) };
        let (mut resyncs, mut replays) = (self.resyncs.lock(), self.replays.lock());
        for peer in leader.peers.iter().filter(|peer| peer.replaying && !peer.stalled) {
            replays.entry(peer.replica).or_insert_with(|| {
                let start = sample(peer.matched);
                info!(%shard, replica = %peer.replica, bytes = start.remaining, "replay started");
                PeerReplay::new(start)
            });
        }
        replays.retain(|&replica, replay| {
            let peer = leader.peers.iter().find(|peer| peer.replica == replica && !peer.snapshot);
            let peer =
                peer.filter(|it| it.replaying || it.matched.0 + VOTER_LAG_MAX < leader.last.0);
            if peer.is_some_and(|peer| peer.active && !peer.stalled) {
                replay.last_active = now;
            }
            let is_alive = now.duration_since(replay.last_active) < HEARTBEAT_TIMEOUT;
            let was_throttled = replay.limit.is_some();
            let Some(peer) = peer.filter(|_| is_alive) else {
                info!(%shard, %replica, was_throttled, "replay ended");
                return false;
            };
            replay.measure(sample(peer.matched));
            if let Some(resync) = resyncs.get_mut(&replica).filter(|resync| resync.is_optional) {
                resync.is_outpaced |= replay.limit.take().is_some();
            }
            if let Some(bytes_per_second) = replay.limit.filter(|_| !was_throttled) {
                info!(%shard, %replica, bytes_per_second, "writes throttled for a replay");
            }
            true
        });
        drop(replays);
        self.publish_limit(&resyncs);
    }

    /// Lifts the limits that are no longer needed. The group task calls this at every tick.
    pub(crate) fn tick(&self, now: Instant, leader: impl FnOnce() -> RaftStatus) {
        let mut resyncs = self.resyncs.lock();
        if resyncs.is_empty() {
            return;
        }
        let leader = leader();
        resyncs.retain(|&peer, resync| {
            resync.compacted = leader.compacted;
            let Some(reason) = resync.reason_to_lift(now, peer, &leader) else { return true };
            resync.budget = None;
            let was_over_budget = std::mem::take(&mut resync.was_over_budget);
            if resync.limit.take().is_some() || was_over_budget {
                info!(shard = %self.shard, replica = %peer, reason, "write throttle lifted");
            }
            let may_resume = leader.role == Role::Leader && resync.log_end.is_none();
            may_resume && now.duration_since(resync.last_call) < FORGOTTEN_AFTER
        });
        self.publish_limit(&resyncs);
    }

    /// Lifts the limits for `peer` until its next pass begins.
    pub(crate) fn forget(&self, peer: ReplicaId) {
        let mut resyncs = self.resyncs.lock();
        if resyncs.remove(&peer).is_some() {
            self.publish_limit(&resyncs);
        }
    }

    /// Records that a peer waits for a checkpoint of trims. Slower writes cannot help its replay.
    pub(crate) fn excuse_replay(&self, peer: ReplicaId) {
        if let Some(replay) = self.replays.lock().get_mut(&peer) {
            replay.is_excused = true;
        }
    }

    /// Lifts all limits. Call this when the group stops.
    pub(crate) fn clear(&self) {
        let mut resyncs = self.resyncs.lock();
        resyncs.clear();
        self.replays.lock().clear();
        self.publish_limit(&resyncs);
    }

    fn publish_limit(&self, resyncs: &BTreeMap<ReplicaId, PeerResync>) {
        let of_replays = self.replays.lock().values().filter_map(|replay| replay.limit).min();
        let limit = resyncs.values().filter_map(|resync| resync.limit).chain(of_replays).min();
        send_changed(&self.limit, limit);
    }

    /// Whether a replica is resyncing from this one, or did so a moment ago.
    pub fn has_resync(&self) -> bool {
        !self.resyncs.lock().is_empty()
    }

    /// Whether clients write faster than the optional resync of `peer` copies.
    pub fn is_outpaced(&self, peer: ReplicaId) -> bool {
        self.resyncs.lock().get(&peer).is_some_and(|resync| resync.is_outpaced)
    }

    fn limits_writes(&self) -> bool {
        self.limit.borrow().is_some()
    }

    /// Waits until a write may start. Its `bytes` delay the next write, not this one.
    pub(crate) async fn acquire(&self, bytes: u64) {
        let mut limit = self.limit.subscribe();
        let mut next_write = self.next_write.lock().await;
        let capacity = self.backlog_capacity();
        let is_over_budget = self.resyncs.lock().values().any(|it| it.is_over_budget(capacity));
        if is_over_budget {
            tokio::time::sleep(OVER_BUDGET_PAUSE).await;
        }
        loop {
            let Some(bytes_per_second) = *limit.borrow_and_update() else { return };
            tokio::select! {
                () = tokio::time::sleep_until((*next_write).into()) => {
                    let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(bytes_per_second);
                    let cost = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
                    let earliest = Instant::now().checked_sub(BURST).unwrap_or(*next_write);
                    *next_write = earliest.max(*next_write) + cost;
                    return;
                }
                // Cannot fail, because `self` owns the sender.
                _ = limit.changed() => {}
            }
        }
    }
}

#[cfg(test)]
mod tests;
