//! Decides which entries move from the node's log to the replica's [`Backlog`].
//!
//! ```text
//!   compacted                                                applied
//!       ├──────────────── backlog ────────┬──── node's log ─────┤
//!       ▲ the slowest member              ▲ the retention ends
//! ```
//!
//! Raft sees one long log. The leader's heartbeats name the oldest needed entry, and the followers
//! keep it too. Any of them can thus serve an absent member after an election.

use std::collections::BTreeMap;
use std::sync::Arc;

use nbd_consensus::{PeerStatus, RaftStatus, Timestamp};
use nbd_model::{LogIndex, ReplicaId};
use nbd_store::Backlog;

use super::ShardReplica;
use crate::event::Actions;
use crate::limits::{COPY_SILENT_MAX, KEPT_ENTRIES_MAX, SAVE_BYTES_MAX};

/// A backlog, and the members for which the replica keeps it.
#[derive(Debug)]
pub(super) struct BacklogState {
    files: Arc<Backlog>,
    /// Some member needs all entries above this one. `None` if the backlog serves no member.
    pub(super) needed_above: Option<LogIndex>,
    /// The last applied entry when `needed_above` was computed.
    computed_at: LogIndex,
    /// The backlog does not serve members whose log ends before this entry.
    floor: LogIndex,
    /// What a new leader assumes of the members that have not answered yet.
    inherited: LogIndex,
    /// The first entry of the running save.
    saving: Option<LogIndex>,
    /// The size of a complete resync.
    data_bytes: u64,
    /// Until this time, a silent member may only have paused its replay.
    replay_expires: Timestamp,
    /// The smallest and the largest `data_bytes` since all members had the last checkpoint.
    data_range: (u64, u64),
    /// The bytes that each member has last reported as free for new data of this shard.
    free_bytes: BTreeMap<ReplicaId, u64>,
}

impl BacklogState {
    pub(super) fn new(files: Backlog, compacted: LogIndex) -> Self {
        Self {
            files: Arc::new(files),
            needed_above: None,
            computed_at: LogIndex::ZERO,
            floor: compacted,
            inherited: compacted,
            saving: None,
            data_bytes: u64::MAX,
            replay_expires: Timestamp::default(),
            data_range: (u64::MAX, 0),
            free_bytes: BTreeMap::new(),
        }
    }

    /// The entry above which the node's log must serve a member that has all up to `index`.
    pub(super) fn saved_through(&self, index: LogIndex) -> LogIndex {
        let span = self.files.span().filter(|span| span.contains(&index.next()));
        span.map_or(index, |span| *span.end())
    }

    /// The entry above which Raft's log is complete and needed, if the node's log has all entries
    /// above `logged_above`.
    pub(super) fn kept_above(&self, logged_above: LogIndex) -> LogIndex {
        match (self.needed_above, self.files.span()) {
            (Some(needed), Some(span)) if *span.end() >= logged_above => {
                needed.max(LogIndex(span.start().0 - 1)).min(logged_above)
            }
            _ => logged_above,
        }
    }

    /// Releases the entries that are compacted, or that no member needs.
    pub(super) fn compact(&mut self, compacted: LogIndex) {
        self.floor = self.floor.max(compacted);
        let unneeded = self.needed_above.unwrap_or(LogIndex(u64::MAX));
        self.files.release_through(unneeded.max(compacted));
    }

    /// Sets [`PeerStatus::replaying`].
    pub(super) fn mark_replays(&self, mut status: RaftStatus) -> RaftStatus {
        let oldest = status.compacted.max(LogIndex(1));
        for peer in status.peers.iter_mut().filter(|peer| peer.active && peer.matched >= oldest) {
            peer.replaying = self.saved_through(peer.matched) > peer.matched;
        }
        status
    }

    /// Whether the member's disk can take a replay.
    fn has_space(&self, peer: ReplicaId) -> bool {
        // A resync can free space first. A replay needs it even for data that was deleted later.
        let growth = self.data_range.1.saturating_sub(self.data_range.0);
        self.free_bytes.get(&peer).is_none_or(|free| *free > growth)
    }

    /// The entry above which the backlog should serve this follower.
    fn need_of(&mut self, now: Timestamp, peer: &PeerStatus) -> Option<LogIndex> {
        let matched = if peer.matched == LogIndex::ZERO { self.inherited } else { peer.matched };
        if peer.replaying && !peer.stalled {
            self.replay_expires = now.after(COPY_SILENT_MAX);
        }
        let is_away = (!peer.active || peer.stalled) && now >= self.replay_expires;
        if is_away && self.files.bytes_above(matched) > self.data_bytes {
            // Even a copy of all data is smaller than the missed writes.
            self.floor = self.floor.max(matched.next());
        }
        let fits = self.has_space(peer.replica);
        if !fits && self.saved_through(peer.matched) > peer.matched {
            // Raft would also send it the entries that are kept for another member.
            self.floor = self.floor.max(peer.matched.next());
        }
        (fits && !peer.snapshot).then_some(matched)
    }

    /// Records the size of the shard at the checkpoint of the entries up to `applied`.
    pub(super) fn checkpointed(&mut self, applied: LogIndex, data_bytes: u64) {
        let (least, most) = self.data_range;
        self.data_bytes = data_bytes;
        self.data_range = if self.needed_above.is_some_and(|needed| needed < applied) {
            (least.min(data_bytes), most.max(data_bytes))
        } else {
            (data_bytes, data_bytes)
        };
    }
}

impl<R> ShardReplica<R> {
    /// The target of [`Actions::save`]. It has the entries that a [`crate::FetchPlan`] does not
    /// find in the log.
    #[must_use]
    pub const fn backlog(&self) -> &Arc<Backlog> {
        &self.backlog.files
    }

    /// Records how much space another member has for new data of this shard.
    pub fn set_free_bytes(&mut self, peer: ReplicaId, bytes: u64) {
        self.set_shared_free_bytes(peer, bytes, 1);
    }

    /// Records how much space another member has for new data of all its `shards`. They can replay
    /// at the same time, so each gets an equal part.
    pub fn set_shared_free_bytes(&mut self, peer: ReplicaId, bytes: u64, shards: u32) {
        // The margin is for the entries that no checkpoint has measured yet, in the shared log.
        let usable = bytes.saturating_sub(self.retention_bytes);
        self.backlog.free_bytes.insert(peer, usable / u64::from(shards.max(1)));
    }

    /// Handles a tick. The log can turn over between two updates of the retention.
    pub(super) fn tick_backlog(&mut self, now: Timestamp, actions: &mut Actions<R>) {
        if !self.leads() || self.backlog.computed_at != self.writer.applied() {
            self.update_need(now);
        }
        self.save_old_entries(actions);
    }

    pub(super) fn handle_saved(&mut self, now: Timestamp, is_ok: bool, actions: &mut Actions<R>) {
        if let Some(first) = self.backlog.saving.take().filter(|_| !is_ok) {
            self.backlog.floor = self.backlog.floor.max(first);
        }
        self.update_retention(now, actions);
        self.save_old_entries(actions);
    }

    /// Finds the oldest entry that a member needs, and that the backlog can still keep.
    pub(super) fn update_need(&mut self, now: Timestamp) {
        let is_enabled = self.retention_bytes > 0 && self.backlog.files.is_available();
        self.backlog.computed_at = self.writer.applied();
        // The log may still have evicted entries, but a second save would not fit either.
        self.backlog.floor = self.backlog.floor.max(self.backlog.files.evicted());
        if self.leads() {
            self.backlog.needed_above = if is_enabled { self.oldest_need(now) } else { None };
            self.group.announce_needed(self.backlog.needed_above);
        } else {
            let floor = self.backlog.floor;
            let needed = self.group.needed_above().filter(|index| is_enabled && *index >= floor);
            (self.backlog.needed_above, self.backlog.inherited) = (needed, needed.unwrap_or(floor));
        }
    }

    fn oldest_need(&mut self, now: Timestamp) -> Option<LogIndex> {
        let (status, backlog) = (self.status(), &mut self.backlog);
        backlog.free_bytes.retain(|peer, _| status.membership.contains(*peer));
        let followers = status.peers.iter().filter_map(|peer| backlog.need_of(now, peer));
        // This leader may be the next member that is away.
        let needs: Vec<_> = followers.chain([status.applied]).collect();
        // A member without space may replay no backlog, so its entries must stay in the log.
        let copies = self.resyncing.snapshots().filter(|(peer, _)| backlog.has_space(*peer));
        let needs = needs.into_iter().chain(copies.map(|(_, upto)| upto));
        needs.filter(|it| *it >= backlog.floor).min()
    }

    /// Requests a save if the next needed entry is about to leave the retention.
    fn save_old_entries(&mut self, actions: &mut Actions<R>) {
        let (backlog, applied) = (&mut self.backlog, self.writer.applied());
        let (Some(needed), None) = (backlog.needed_above, backlog.saving) else { return };
        let first = backlog.saved_through(needed).next();
        let Some(entry) = self.locations.get(first).filter(|_| first <= applied) else { return };
        if backlog.files.log_bytes_since(entry.position) > self.retention_bytes
            || applied.0 - first.0 > KEPT_ENTRIES_MAX as u64 / 2
        {
            backlog.saving = Some(first);
            actions.save = Some(self.locations.range(first, applied, SAVE_BYTES_MAX));
        }
    }
}
