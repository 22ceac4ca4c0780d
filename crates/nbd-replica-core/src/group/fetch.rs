//! Reads entries back from the node's log. Lagging followers need entries that are no longer in
//! memory, and relocation copies entries to the end of the log.

use bytes::BytesMut;
use nbd_consensus::Entry;
use nbd_front::GroupStopped;
use nbd_log::log::{LogReadError, LogReader};
use nbd_service::tasks;
use nbd_service::workers::spawn_blocking;
use nbd_shard::{FetchPlan, raft_kind};
use nbd_store::EntryLocation;
use tracing::{debug, error};

use crate::group::handle::GroupHandle;

/// Reads entries on the blocking pool, and delivers them to their group.
#[derive(Debug, Clone)]
pub struct LogFetcher {
    log: LogReader,
}

impl LogFetcher {
    pub const fn new(log: LogReader) -> Self {
        Self { log }
    }

    /// Starts to read entries for a follower. The group always gets a reply, which is empty if the
    /// first entry is unreadable.
    pub(crate) fn fetch(&self, plan: FetchPlan, group: GroupHandle) {
        let FetchPlan { first, locations } = plan;
        self.begin(locations, move |entries| async move { group.fetched(first, entries).await });
    }

    /// Like [`Self::fetch`], but for entries to relocate.
    pub(crate) fn read_back(&self, locations: Vec<EntryLocation>, group: GroupHandle) {
        self.begin(locations, move |entries| async move { group.read_back(entries).await });
    }

    fn begin<T, F>(&self, locations: Vec<EntryLocation>, deliver: T)
    where
        T: FnOnce(Vec<Entry>) -> F + Send + 'static,
        F: Future<Output = Result<(), GroupStopped>> + Send,
    {
        let log = self.log.clone();
        tasks::spawn(async move {
            let entries = spawn_blocking(move || read(&log, &locations)).await;
            // A group that has stopped needs no entries.
            let _ = deliver(entries.unwrap_or_default()).await;
        });
    }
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
