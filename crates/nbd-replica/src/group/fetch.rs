//! Entries read back from the node's log: for followers that lag further than memory reaches, and
//! to be written once more.

use bytes::BytesMut;
use nbd_consensus::Entry;
use nbd_front::GroupStopped;
use nbd_log::checksum::crc32c;
use nbd_log::log::{LogReadError, LogReader};
use nbd_service::workers::spawn_blocking;
use nbd_shard::{FetchPlan, raft_kind};
use nbd_store::EntryLocation;
use tracing::{debug, error};

use crate::group::handle::GroupHandle;

/// Reads plans on the blocking pool and hands the entries to the group that asked.
#[derive(Debug, Clone)]
pub(crate) struct LogFetcher {
    log: LogReader,
}

impl LogFetcher {
    pub(crate) const fn new(log: LogReader) -> Self {
        Self { log }
    }

    /// Begins to read. The group gets an answer in any case, without entries if the first one
    /// cannot be read.
    pub(crate) fn fetch(&self, plan: FetchPlan, group: GroupHandle) {
        let FetchPlan { first, places } = plan;
        self.begin(places, move |entries| async move { group.fetched(first, entries).await });
    }

    /// As [`Self::fetch`], for entries to be written once more.
    pub(crate) fn read_back(&self, places: Vec<EntryLocation>, group: GroupHandle) {
        self.begin(places, move |entries| async move { group.read_back(entries).await });
    }

    fn begin<T, F>(&self, places: Vec<EntryLocation>, tell: T)
    where
        T: FnOnce(Vec<Entry>) -> F + Send + 'static,
        F: Future<Output = Result<(), GroupStopped>> + Send,
    {
        let log = self.log.clone();
        tokio::spawn(async move {
            let entries = spawn_blocking(move || read(&log, &places)).await;
            // A group that has stopped needs no entries.
            let _ = tell(entries.unwrap_or_default()).await;
        });
    }
}

/// The entries at these places, up to the first one that cannot be read.
fn read(log: &LogReader, places: &[EntryLocation]) -> Vec<Entry> {
    // Neither freed nor overwritten while it is read.
    let _pin = log.pin();
    let mut entries = Vec::with_capacity(places.len());
    for place in places {
        let mut data = BytesMut::zeroed(place.len);
        let (index, position) = (place.index, place.position);
        match log.read(position, &mut data) {
            Ok(()) if crc32c(&data) == place.crc => {}
            Ok(()) => {
                error!(%index, %position, "an entry in the log is damaged");
                break;
            }
            Err(LogReadError::Freed { .. }) => {
                debug!(%index, %position, "an entry is not in the log any more");
                break;
            }
            Err(error) => {
                let error = nbd_rpc::reason(&error);
                error!(%index, %position, error, "cannot read an entry from the log");
                break;
            }
        }
        entries.push(Entry {
            index: place.index,
            term: place.term,
            kind: raft_kind(place.kind),
            data: data.freeze(),
        });
    }
    entries
}
