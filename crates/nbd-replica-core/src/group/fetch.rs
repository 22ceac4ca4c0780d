//! Reads entries back from the node's log. Lagging followers need entries that are no longer in
//! memory, and relocation copies entries to the end of the log. Older entries move to the backlog.

use std::sync::Arc;

use bytes::BytesMut;
use metrics::{Counter, counter};
use nbd_consensus::{Entry, PeerStatus, RaftStatus};
use nbd_log::log::{LogReadError, LogReader};
use nbd_model::LogIndex;
use nbd_service::tasks;
use nbd_service::workers::spawn_blocking;
use nbd_shard::{FetchPlan, ShardReplica, from_backlog, raft_kind};
use nbd_store::{Backlog, EntryLocation};
use parking_lot::Mutex;
use tracing::{debug, error, info, warn};

use crate::group::handle::GroupHandle;
use crate::group::reply::Reply;
use crate::group::throttle::Throttle;

/// The largest burst of a replay beyond its rate.
const CREDIT_MAX: u64 = 64 << 20;

/// Reads entries on the blocking pool, and delivers them to their group.
#[derive(Debug, Clone)]
pub struct LogFetcher {
    log: LogReader,
    /// Limits the reads of the backlog that exceed `credit`.
    throttle: Arc<Throttle>,
    /// Bytes that need no throttle. Saves earn them, so that a replay outruns clients at any limit.
    credit: Arc<Mutex<u64>>,
    sent: Counter,
}

impl LogFetcher {
    pub fn new(log: LogReader) -> Self {
        let (throttle, sent) = (Arc::new(Throttle::new(0)), counter!("backlog_sent_bytes_total"));
        Self { log, throttle, credit: Arc::default(), sent }
    }

    /// Limits the rate of replays, so that they leave the disks and the network to clients.
    #[must_use]
    pub fn with_throttle(self, throttle: Arc<Throttle>) -> Self {
        Self { throttle, ..self }
    }

    /// Starts to read entries for a follower. The group always gets a reply, which is empty if the
    /// first entry is unreadable.
    pub(crate) fn fetch(&self, plan: FetchPlan, replica: &ShardReplica<Reply>, group: GroupHandle) {
        let FetchPlan { first, locations } = plan;
        let may_wait = locations.is_empty() && commits_without_replays(&replica.status());
        let (this, log, backlog) = (self.clone(), self.log.clone(), Arc::clone(replica.backlog()));
        tasks::spawn(async move {
            let mut entries = Vec::new();
            if !locations.is_empty() {
                entries = spawn_blocking(move || read(&log, &locations)).await.unwrap_or_default();
            }
            if entries.is_empty() {
                entries = this.replay(backlog, first, may_wait).await;
            }
            // A group that has stopped needs no entries.
            let _ = group.fetched(first, entries).await;
        });
    }

    async fn replay(&self, backlog: Arc<Backlog>, first: LogIndex, may_wait: bool) -> Vec<Entry> {
        let read = spawn_blocking(move || {
            backlog.read(first).map(from_backlog).unwrap_or_else(|error| {
                warn!(index = %first, %error, "cannot read an entry from the backlog");
                Vec::new()
            })
        });
        let entries = read.await.unwrap_or_default();
        let bytes: u64 = entries.iter().map(|entry| entry.data.len() as u64).sum();
        self.sent.increment(bytes);
        if may_wait && !self.try_spend(bytes) {
            self.throttle.take(bytes).await;
        }
        entries
    }

    fn try_spend(&self, bytes: u64) -> bool {
        let mut credit = self.credit.lock();
        let Some(left) = credit.checked_sub(bytes) else { return false };
        *credit = left;
        true
    }

    fn earn(&self, bytes: u64) {
        let mut credit = self.credit.lock();
        *credit = CREDIT_MAX.min(*credit + bytes);
    }

    /// Starts to copy entries from the log to the backlog. The group always gets a reply.
    pub(crate) fn save(
        &self,
        entries: Vec<EntryLocation>,
        backlog: Arc<Backlog>,
        group: GroupHandle,
    ) {
        self.earn(entries.iter().map(|entry| entry.len as u64).sum::<u64>() * 3 / 2);
        tasks::spawn(async move {
            let saved = spawn_blocking(move || backlog.save(&entries)).await;
            if let Ok(Err(error)) = &saved {
                info!(shard = %group.shard(), %error, "backlog dropped: a resync may follow");
            }
            let is_ok = matches!(saved, Ok(Ok(())));
            let _ = group.saved(is_ok).await;
        });
    }

    /// Like [`Self::fetch`], but for entries to relocate.
    pub(crate) fn read_back(&self, locations: Vec<EntryLocation>, group: GroupHandle) {
        let log = self.log.clone();
        tasks::spawn(async move {
            let entries = spawn_blocking(move || read(&log, &locations)).await;
            let _ = group.read_back(entries.unwrap_or_default()).await;
        });
    }
}

/// Whether the leader has a majority that waits for no replay.
pub(super) fn commits_without_replays(leader: &RaftStatus) -> bool {
    let follows =
        |it: &&PeerStatus| it.active && !(it.learner || it.snapshot || it.replaying || it.stalled);
    1 + leader.peers.iter().filter(follows).count() >= leader.membership.majority()
}

/// Reads entries in order, and stops at the first unreadable one.
fn read(log: &LogReader, locations: &[EntryLocation]) -> Vec<Entry> {
    // The pin keeps the segments from being freed or reused during the read.
    let _pin = log.pin();
    let mut entries = Vec::with_capacity(locations.len());
    for location in locations {
        let mut data = BytesMut::zeroed(location.len);
        let (index, position) = (location.index, location.position);
        match log.read_checked(position, &mut data, location.crc) {
            Ok(()) => {}
            Err(LogReadError::Damaged { .. }) => {
                error!(%index, %position, "an entry in the log is damaged");
                break;
            }
            Err(LogReadError::Freed { .. }) => {
                debug!(%index, %position, "log entry already freed");
                break;
            }
            Err(error) => {
                let error = nbd_rpc::reason(&error);
                error!(%index, %position, error, "cannot read an entry from the log");
                break;
            }
        }
        entries.push(Entry {
            index: location.index,
            term: location.term,
            kind: raft_kind(location.kind),
            data: data.freeze(),
        });
    }
    entries
}
