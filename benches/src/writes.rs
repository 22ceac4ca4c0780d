//! Clients that write while the cluster changes, and what they notice.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::Instant;

use anyhow::Result;
use nbd_testkit::{NbdClient, noise};

/// The time from a request to its answer.
pub(crate) type Span = Range<Instant>;

/// What the clients have seen since the last [`Writes::during`].
#[derive(Default)]
pub(crate) struct Writes {
    count: AtomicU64,
    longest_ms: AtomicU64,
    is_over: AtomicBool,
}

/// Ends the clients also if the measurement panics.
struct StopOnDrop<'a>(&'a Writes);

impl Writes {
    /// Lets each client write while `measure` runs.
    ///
    /// # Errors
    /// If a client gets an error, or loses its connection.
    pub(crate) fn beside<T>(
        clients: Vec<NbdClient>,
        measure: impl FnOnce(&Self) -> T,
    ) -> Result<T> {
        Ok(Self::timed(clients, measure)?.0)
    }

    /// Like [`Self::beside`], and also returns the writes of each client.
    pub(crate) fn timed<T>(
        clients: Vec<NbdClient>,
        measure: impl FnOnce(&Self) -> T,
    ) -> Result<(T, Vec<Vec<Span>>)> {
        let writes = &Self::default();
        thread::scope(|scope| {
            let stop = StopOnDrop(writes);
            let spawn = |client| scope.spawn(move || writes.run(client));
            let writers: Vec<_> = clients.into_iter().map(spawn).collect();
            let measured = measure(writes);
            drop(stop);
            let spans = writers.into_iter().map(|it| it.join().expect("a client has panicked"));
            Ok((measured, spans.collect::<Result<_>>()?))
        })
    }

    /// Writes scattered blocks of 4 KiB, one at a time.
    fn run(&self, mut client: NbdClient) -> Result<Vec<Span>> {
        let mut spans = Vec::new();
        let (data, blocks, mut block) = (noise(2, 4096), client.size() / 4096, 0);
        while !self.is_over.load(Relaxed) {
            block = (block + 2_654_435_761) % blocks;
            let sent = Instant::now();
            client.write(block * 4096, &data)?;
            spans.push(sent..Instant::now());
            self.longest_ms.fetch_max(sent.elapsed().as_millis().try_into()?, Relaxed);
            self.count.fetch_add(1, Relaxed);
        }
        Ok(spans)
    }

    /// Returns the number of writes while `wait` runs, and the longest one in milliseconds.
    pub(crate) fn during(&self, wait: impl FnOnce()) -> (u64, u64) {
        let take = || (self.count.swap(0, Relaxed), self.longest_ms.swap(0, Relaxed));
        take();
        wait();
        take()
    }
}

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.is_over.store(true, Relaxed);
    }
}
