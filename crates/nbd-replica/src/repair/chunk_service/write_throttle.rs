//! Replicas that copy a shard from this one, and how fast clients may write meanwhile.
//!
//! A copy takes several passes, each over what clients changed during the one before. If passes get
//! no shorter, clients change more than the replica copies, and the copy would never end. They then
//! write at most half as fast as the replica copies. Each pass that is no shorter halves that
//! again: small writes change few bytes of chunks that are copied whole.
//!
//! The limit ends with the copy, or when the replica falls silent. Only writes wait for it, each in
//! a task of its own, so that reads pass them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use nbd_consensus::{RaftStatus, Role};
use nbd_front::finder::send_changed;
use nbd_model::{LogIndex, ReplicaId, ShardId};
use nbd_shard::resync::is_shorter;
use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::info;

/// The slowest that clients write, in bytes a second.
const LIMIT_MIN: u64 = 1 << 20;

/// Silence after which a replica is taken to copy no more. It may spend a while with its own disk.
const SILENT_MAX: Duration = Duration::from_secs(10);

/// Time without heartbeats after which clients need not wait for a replica. A busy machine answers
/// late now and then; if the limit ended each time, the copy could never catch up.
const ABSENT_MAX: Duration = Duration::from_secs(3);

/// Silence after which a copy is forgotten: the next one begins with a first pass.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(60);

/// A pass that begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Pass {
    /// It covers what changed behind this entry, ...
    pub(crate) since: LogIndex,
    /// ... up to this one.
    pub(crate) upto: LogIndex,
    /// Bytes in the chunks that it covers.
    pub(crate) bytes: u64,
}

/// The replicas that copy one shard.
#[derive(Debug)]
pub(crate) struct Copies {
    shard: ShardId,
    /// After a pass over no more than this, the log holds what clients write meanwhile.
    pass_bytes_max: u64,
    copies: Mutex<BTreeMap<ReplicaId, Copier>>,
    /// Bytes a second that clients may write, if there is a limit.
    limit: watch::Sender<Option<u64>>,
    /// From when on the next write may go. Writes wait here one behind the other.
    turn: tokio::sync::Mutex<Instant>,
}

/// A replica that copies the shard.
#[derive(Debug)]
struct Copier {
    pass: Pass,
    began: Instant,
    /// Bytes sent in this pass.
    sent: u64,
    /// Bytes a second of the fastest pass before. Those that copy little say little.
    rate: u64,
    heard: Instant,
    /// When it last answered heartbeats.
    active: Instant,
    limit: Option<u64>,
    /// Once the snapshot is installed: the end of the log at that time.
    log_end: Option<LogIndex>,
}

impl Copier {
    const fn new(now: Instant, pass: Pass) -> Self {
        let (sent, rate, limit, log_end) = (0, 0, None, None);
        Self { pass, began: now, sent, rate, heard: now, active: now, limit, log_end }
    }

    /// Another pass begins.
    fn begin(&mut self, now: Instant, pass: Pass) {
        let millis = now.duration_since(self.began).as_millis().max(1);
        let rate = u128::from(self.sent) * 1000 / millis;
        self.rate = self.rate.max(u64::try_from(rate).unwrap_or(u64::MAX));
        (self.pass, self.began, self.sent) = (pass, now, 0);
        (self.heard, self.active, self.log_end) = (now, now, None);
    }

    /// Clients are to write half as fast as the replica copies, or as they did.
    fn slow_down(&mut self) {
        if self.rate == 0 {
            return;
        }
        let most = self.limit.map_or(self.rate, |limit| limit.min(self.rate));
        self.limit = Some((most / 2).max(LIMIT_MIN));
    }

    /// Why clients need not wait for this copy any more.
    fn is_over(
        &mut self,
        now: Instant,
        peer: ReplicaId,
        leader: &RaftStatus,
    ) -> Option<&'static str> {
        let Some(peer) = leader.peers.iter().find(|member| member.replica == peer) else {
            return Some("this replica does not lead, or the other is no member");
        };
        if peer.active {
            self.active = now;
        }
        if now.duration_since(self.active) >= ABSENT_MAX
            || now.duration_since(self.heard) >= SILENT_MAX
        {
            return Some("the replica is silent");
        }
        if peer.matched < self.pass.upto || peer.matched < leader.compacted {
            return None;
        }
        let log_end = *self.log_end.get_or_insert(leader.last);
        (peer.matched >= log_end).then_some("the replica has caught up")
    }
}

impl Copies {
    pub(crate) fn new(shard: ShardId, pass_bytes_max: u64) -> Self {
        Self {
            shard,
            pass_bytes_max,
            copies: Mutex::default(),
            limit: watch::Sender::new(None),
            turn: tokio::sync::Mutex::new(Instant::now()),
        }
    }

    /// A replica begins a pass.
    pub(crate) fn begin_pass(&self, now: Instant, peer: ReplicaId, pass: Pass) {
        let mut copies = self.copies.lock();
        match copies.get_mut(&peer) {
            Some(copy) => {
                // A copy that was begun anew finds again what it has stored.
                let in_vain = pass.since >= copy.pass.upto
                    && pass.bytes > self.pass_bytes_max
                    && !is_shorter(pass.bytes, copy.pass.bytes);
                let before = copy.limit;
                copy.begin(now, pass);
                if in_vain {
                    copy.slow_down();
                }
                if let Some(bytes_per_second) = copy.limit.filter(|_| copy.limit != before) {
                    info!(
                        shard = %self.shard, replica = %peer, bytes_per_second,
                        "clients write slower until the replica has copied the shard"
                    );
                }
            }
            None => _ = copies.insert(peer, Copier::new(now, pass)),
        }
        self.apply(&copies);
    }

    /// A replica asks something.
    pub(crate) fn heard(&self, now: Instant, peer: ReplicaId) {
        if let Some(copy) = self.copies.lock().get_mut(&peer) {
            copy.heard = copy.heard.max(now);
        }
    }

    /// A replica has taken so many bytes.
    pub(crate) fn sent(&self, now: Instant, peer: ReplicaId, bytes: u64) {
        if let Some(copy) = self.copies.lock().get_mut(&peer) {
            copy.heard = now;
            copy.sent += bytes;
        }
    }

    /// Ends limits that have no reason any more. Meant to be called often.
    pub(crate) fn review(&self, now: Instant, leader: impl FnOnce() -> RaftStatus) {
        let mut copies = self.copies.lock();
        if copies.is_empty() {
            return;
        }
        let leader = leader();
        copies.retain(|&peer, copy| {
            let Some(reason) = copy.is_over(now, peer, &leader) else { return true };
            if copy.limit.take().is_some() {
                info!(shard = %self.shard, replica = %peer, reason, "clients write at full speed");
            }
            let is_silent = leader.role == Role::Leader && copy.log_end.is_none();
            is_silent && now.duration_since(copy.heard) < FORGOTTEN_AFTER
        });
        self.apply(&copies);
    }

    /// The group has ended.
    pub(crate) fn end(&self) {
        let mut copies = self.copies.lock();
        copies.clear();
        self.apply(&copies);
    }

    fn apply(&self, copies: &BTreeMap<ReplicaId, Copier>) {
        let limit = copies.values().filter_map(|copy| copy.limit).min();
        send_changed(&self.limit, limit);
    }

    /// Whether writes have to wait for their turn.
    pub(crate) fn limits_writes(&self) -> bool {
        self.limit.borrow().is_some()
    }

    /// Waits until a write of so many bytes may go. The next one pays for it.
    pub(crate) async fn turn(&self, bytes: u64) {
        let mut limit = self.limit.subscribe();
        let mut turn = self.turn.lock().await;
        loop {
            let Some(bytes_per_second) = *limit.borrow_and_update() else { return };
            tokio::select! {
                () = tokio::time::sleep_until((*turn).into()) => {
                    let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(bytes_per_second);
                    let cost = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
                    *turn = Instant::now().max(*turn) + cost;
                    return;
                }
                // The sender is here.
                _ = limit.changed() => {}
            }
        }
    }
}

#[cfg(test)]
mod tests;
