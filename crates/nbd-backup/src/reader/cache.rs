//! The pieces that readers have asked for. Callers that want the same piece share its download.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::fmt;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::unconstrained;

use crate::error::catch_damage;
use crate::limits::{
    CACHE_BYTES_MAX, CACHE_ENTRY_BYTES, CACHE_TABLES_MAX, SPAN_BYTES_MAX, SPAN_COST_MIN, SPANS_MAX,
    STREAMS_MAX, WINDOW_BYTES_MAX,
};
use crate::map::{Index, Table, decode_page};
use crate::pack::{Fetched, Span};
use crate::piece::{Compressed, Piece, Role, blocking, joined};
use crate::repository::VolumeStore;
use crate::{Damage, Result};

/// The IDs of packs are random, so one cache serves all volumes.
pub(crate) struct Cache {
    pieces: Mutex<Pieces>,
    /// Damage stays here too, or each read below a damaged index would download it again.
    tables: quick_cache::sync::Cache<Piece, Result<Arc<Table>, Damage>>,
    /// The bytes that may be in transit.
    transit: Arc<Semaphore>,
    /// The streams of the latest windows.
    streams: Mutex<VecDeque<u64>>,
}

/// A claim to one piece of a download. It stays valid when the cache drops the piece.
#[derive(Clone)]
pub(super) struct Ticket {
    download: Shared<BoxFuture<'static, Result<Arc<Fetched>>>>,
    position: usize,
}

/// The oldest download leaves first. A policy that prefers used pieces would drop the read-ahead.
#[derive(Default)]
struct Pieces {
    tickets: HashMap<Piece, Ticket>,
    downloads: VecDeque<Vec<Piece>>,
    weight: u64,
}

impl Cache {
    pub(crate) fn new() -> Self {
        Self {
            pieces: Mutex::default(),
            tables: quick_cache::sync::Cache::new(CACHE_TABLES_MAX),
            transit: Arc::new(Semaphore::new(SPANS_MAX * SPAN_BYTES_MAX as usize)),
            streams: Mutex::default(),
        }
    }

    /// Starts to download the pieces that are absent or have failed. Returns a ticket for each.
    pub(super) fn request(&self, volume: &VolumeStore, wanted: &[Piece]) -> Vec<Ticket> {
        let mut pieces = self.pieces.lock();
        let absent = wanted.iter().filter(|it| pieces.tickets.get(it).is_none_or(Ticket::failed));
        let mut spans = Span::merge(absent.copied().collect());
        // Readers wait for the lowest chunks first.
        spans.sort_by_key(|span| span.pieces[0].role);
        for span in spans {
            let (members, volume, transit) =
                (span.pieces.clone(), volume.clone(), self.transit.clone());
            let download = async move {
                let _permit = transit.acquire_many(span.place.length.max(SPAN_COST_MIN)).await;
                span.fetch(volume).await.map(Arc::new)
            };
            // The task owns the download, so it fails when the runtime of its call ends.
            let download = unconstrained(tokio::spawn(download)).map(joined).boxed().shared();
            for (position, piece) in members.iter().enumerate() {
                pieces.tickets.insert(*piece, Ticket { download: download.clone(), position });
                pieces.weight += weight(piece);
            }
            pieces.downloads.push_back(members);
        }
        let tickets = wanted.iter().map(|piece| pieces.tickets[piece].clone()).collect();
        pieces.shrink();
        tickets
    }

    /// Decodes the index or page `pieces[0]`. If that needs a download, the others join it.
    pub(super) async fn table(
        &self,
        volume: &VolumeStore,
        pieces: &[Piece],
    ) -> Result<Result<Arc<Table>, Damage>> {
        let piece = pieces[0];
        let load = async {
            let known = self.pieces.lock().tickets.contains_key(&piece);
            let wanted = if known { &pieces[..1] } else { pieces };
            let stored = self.request(volume, wanted).swap_remove(0).content().await?;
            let malformed = volume.damage(piece, Damage::MALFORMED);
            blocking(move || {
                let table = match piece.role {
                    Role::Index(_) => Index::decode(piece, &stored).map(|index| index.pages),
                    role => decode_page(role, &stored),
                };
                Ok(Arc::new(table.ok_or(malformed)?))
            })
            .await
        };
        self.tables.get_or_insert_async(&piece, load.map(catch_damage)).await
    }

    /// The largest window for `stream`. Concurrent streams must not displace each other's windows.
    pub(super) fn window_share(&self, stream: u64) -> u64 {
        let mut streams = self.streams.lock();
        streams.push_front(stream);
        streams.truncate(STREAMS_MAX);
        WINDOW_BYTES_MAX / streams.iter().collect::<BTreeSet<_>>().len() as u64
    }
}

impl fmt::Debug for Cache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cache").finish_non_exhaustive()
    }
}

impl Ticket {
    pub(super) async fn content(self) -> Result<Compressed> {
        Ok(self.download.await?[self.position].1.clone()?)
    }

    fn failed(&self) -> bool {
        match self.download.clone().now_or_never() {
            Some(Ok(fetched)) => fetched[self.position].1.is_err(),
            Some(Err(_)) => true,
            None => false,
        }
    }
}

impl Pieces {
    fn shrink(&mut self) {
        while self.weight > CACHE_BYTES_MAX
            && let Some(oldest) = self.downloads.pop_front()
        {
            for piece in oldest {
                self.tickets.remove(&piece);
                self.weight -= weight(&piece);
            }
        }
    }
}

/// The memory that a piece takes in the cache.
pub(super) fn weight(piece: &Piece) -> u64 {
    u64::from(piece.place.length) + CACHE_ENTRY_BYTES
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::testing::{CHUNK, Fault, World};

    fn in_new_runtime<T>(work: impl Future<Output = T>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let limited = async { tokio::time::timeout(Duration::from_mins(1), work).await };
        runtime.block_on(limited).unwrap()
    }

    #[test]
    fn a_download_is_repeated_after_its_runtime_has_ended() {
        let world = in_new_runtime(World::new(CHUNK));
        world.volume.write(0, b"data");
        let backup = in_new_runtime(world.backup()).unwrap().backup;
        // The first request opens the repository. The second never gets an answer.
        let process = world.process(Fault::Delay, 1);
        let reader = in_new_runtime(process.open()).reader(&backup);
        assert!(in_new_runtime(process.gate.run_to_fault(reader.read(0, vec![0; 4]))));
        assert_eq!(in_new_runtime(reader.read(0, vec![0; 4])).unwrap(), b"data");
    }
}
