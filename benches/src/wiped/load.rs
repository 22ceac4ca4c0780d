//! Clients that write at full speed and verify the volume.
//!
//! Each client owns one region of the volume, divided into blocks of the write size. It writes the
//! region sequentially once, and then repeatedly in a scattered order. A block has at most one
//! write in flight, so it must hold its last write. Clients read a block now and then, and the
//! whole volume is read at the end.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use nbd_proto::Command;
use nbd_testkit::{NbdClient, ServerProcess};

/// In-flight writes of each client.
const DEPTH: usize = 8;

/// A client verifies one block after this many writes.
const WRITES_PER_READ: u64 = 64;

/// Size of the stamp that is repeated to fill a block. A stamp holds the block and write numbers.
const STAMP_BYTES: usize = 16;

/// Coprime to the number of blocks in a region, unless there are billions. Its multiples therefore
/// visit every block.
const SCATTER: u64 = 2_654_435_761;

/// State shared between the client threads and the [`Load`].
#[derive(Debug, Default)]
struct Shared {
    /// Whether the clients skip the sequential pass.
    is_prefilled: bool,
    stop: AtomicBool,
    /// Bytes that were acknowledged.
    written: AtomicU64,
    /// Number of clients that have written their whole region.
    full: AtomicU64,
    /// The first failure of any client.
    failure: Mutex<Option<String>>,
}

/// The running clients.
#[derive(Debug)]
pub(crate) struct Load {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<Region>>,
}

/// One client's region of the volume.
#[derive(Debug)]
struct Region {
    write_bytes: usize,
    blocks: Range<u64>,
    /// For each block, the number of its last write.
    last: Vec<u64>,
}

impl Load {
    /// Attaches the clients to a volume of `size` bytes, and lets them write.
    pub(super) fn start(
        server: &ServerProcess,
        volume: &str,
        size: u64,
        write_bytes: u64,
        clients: u64,
    ) -> Result<Self> {
        Self::spawn(Shared::default(), server, volume, size, write_bytes, clients)
    }

    /// Like [`Self::start`], for a volume that already has data. All writes are scattered. Drop the
    /// load to end it, because it does not know the other blocks.
    pub(crate) fn overwrite(
        server: &ServerProcess,
        volume: &str,
        size: u64,
        write_bytes: u64,
        clients: u64,
    ) -> Result<Self> {
        let shared = Shared { is_prefilled: true, ..Shared::default() };
        Self::spawn(shared, server, volume, size, write_bytes, clients)
    }

    fn spawn(
        shared: Shared,
        server: &ServerProcess,
        volume: &str,
        size: u64,
        write_bytes: u64,
        clients: u64,
    ) -> Result<Self> {
        let (shared, blocks) = (Arc::new(shared), size / write_bytes);
        let mut threads = Vec::new();
        for number in 0..clients {
            let mut client = server.connect(volume).context("attach a client")?;
            ensure!(client.size() >= size, "the volume has {} bytes", client.size());
            let blocks = blocks * number / clients..blocks * (number + 1) / clients;
            let mut region = Region::new(blocks, usize::try_from(write_bytes)?)?;
            let shared = Arc::clone(&shared);
            threads.push(thread::spawn(move || {
                if let Err(error) = region.write(&mut client, &shared) {
                    let failure = format!("client {number}: {error:#}");
                    lock(&shared.failure).get_or_insert(failure);
                }
                region
            }));
        }
        Ok(Self { shared, clients: threads })
    }

    /// Bytes that were acknowledged so far.
    ///
    /// # Errors
    /// If a client got an error reply or wrong data, or lost its connection.
    pub(crate) fn written(&self) -> Result<u64> {
        match &*lock(&self.shared.failure) {
            Some(failure) => bail!("{failure}"),
            None => Ok(self.shared.written.load(Ordering::Relaxed)),
        }
    }

    /// Waits until the whole volume was written.
    ///
    /// # Errors
    /// As [`written`](Self::written).
    pub(super) fn wait_until_full(&self) -> Result<()> {
        while self.shared.full.load(Ordering::Relaxed) < self.clients.len() as u64 {
            self.written()?;
            thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }

    /// Stops the clients, and verifies the whole volume. Call [`Self::wait_until_full`] first.
    ///
    /// # Errors
    /// As [`written`](Self::written).
    pub(super) fn finish(mut self, server: &ServerProcess, volume: &str) -> Result<()> {
        self.shared.stop.store(true, Ordering::Relaxed);
        let regions = self.clients.drain(..).map(JoinHandle::join).collect::<Result<Vec<_>, _>>();
        let regions = regions.map_err(|_| anyhow!("a client panicked"))?;
        self.written()?;
        let mut client = server.connect(volume).context("attach to verify the volume")?;
        for region in regions {
            for block in region.blocks.clone() {
                region.check(&mut client, block)?;
            }
        }
        Ok(())
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        // The threads are not joined. They exit when their connections close, at the latest.
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

impl Region {
    fn new(blocks: Range<u64>, write_bytes: usize) -> Result<Self> {
        ensure!(!blocks.is_empty(), "there are more clients than blocks to write");
        let last = vec![0; usize::try_from(blocks.end - blocks.start)?];
        Ok(Self { write_bytes, blocks, last })
    }

    /// Writes until the load stops, and waits for all replies.
    fn write(&mut self, client: &mut NbdClient, shared: &Shared) -> Result<()> {
        let count = self.blocks.end - self.blocks.start;
        // The block of each in-flight write, by cookie.
        let mut in_flight: HashMap<u64, u64> = HashMap::new();
        let mut number = if shared.is_prefilled { count } else { 0 };
        while !shared.stop.load(Ordering::Relaxed) {
            let scattered = number >= count;
            let nth = if scattered { number.wrapping_mul(SCATTER) % count } else { number };
            let block = self.blocks.start + nth;
            while in_flight.len() == DEPTH || in_flight.values().any(|busy| *busy == block) {
                self.receive_reply(client, &mut in_flight, shared)?;
            }
            number += 1;
            if number == count {
                while !in_flight.is_empty() {
                    self.receive_reply(client, &mut in_flight, shared)?;
                }
                shared.full.fetch_add(1, Ordering::Relaxed);
            }
            self.last[usize::try_from(nth)?] = number;
            let (offset, len) = (self.offset(block), self.write_bytes as u64);
            let content = content(block, number, self.write_bytes);
            in_flight.insert(client.send(&Command::Write { offset, len }, &content)?, block);
            if scattered && number.is_multiple_of(WRITES_PER_READ) {
                while in_flight.values().any(|busy| *busy == block) {
                    self.receive_reply(client, &mut in_flight, shared)?;
                }
                self.check(client, block)?;
            }
        }
        while !in_flight.is_empty() {
            self.receive_reply(client, &mut in_flight, shared)?;
        }
        Ok(())
    }

    fn receive_reply(
        &self,
        client: &mut NbdClient,
        in_flight: &mut HashMap<u64, u64>,
        shared: &Shared,
    ) -> Result<()> {
        let (cookie, outcome) = client.receive()?;
        in_flight.remove(&cookie).context("a reply has an unknown cookie")?;
        outcome.context("write")?;
        shared.written.fetch_add(self.write_bytes as u64, Ordering::Relaxed);
        Ok(())
    }

    const fn offset(&self, block: u64) -> u64 {
        block * self.write_bytes as u64
    }

    /// Verifies a block that has no write in flight.
    fn check(&self, client: &mut NbdClient, block: u64) -> Result<()> {
        let found = client.read(self.offset(block), self.write_bytes).context("read")?;
        let number = self.last[usize::try_from(block - self.blocks.start)?];
        if found == content(block, number, self.write_bytes) {
            return Ok(());
        }
        let shown: String = found[..STAMP_BYTES].iter().map(|b| format!("{b:02x}")).collect();
        bail!("wrong bytes at {}: {shown}..., not write {number}", self.offset(block))
    }
}

/// The data of a write: its stamp, repeated.
fn content(block: u64, number: u64, len: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(len);
    bytes.extend_from_slice(&block.to_le_bytes());
    bytes.extend_from_slice(&number.to_le_bytes());
    // Double the buffer each time, because a loop over stamps would take CPU time from the servers.
    while bytes.len() < len {
        bytes.extend_from_within(..bytes.len().min(len - bytes.len()));
    }
    bytes
}

/// Ignores poisoning, because a panic cannot leave the protected state inconsistent.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
