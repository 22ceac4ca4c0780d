//! A heavy write load that records acknowledgements, for verification after an interruption.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

use nbd_proto::Command;
use nbd_testkit::{ClientError, NbdClient, NodeProcess};

/// In-flight writes per client.
const DEPTH: usize = 16;

/// Clients that keep overwriting their own regions of a volume until stopped or disconnected.
pub(crate) struct Load {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<WriteHistory>>,
}

/// The write history of one client's blocks.
pub(crate) struct WriteHistory {
    /// Offset of the client's first block in the volume.
    start: u64,
    block_bytes: usize,
    /// By block: the highest round that was acknowledged, and the highest that was sent. Rounds
    /// count from 1; 0 is a block that was never written.
    rounds: Vec<(u32, u32)>,
}

impl Load {
    /// Starts `clients` connections to `export`. Each writes `blocks` blocks of `block_bytes`.
    pub(crate) fn start(
        node: &NodeProcess,
        export: &str,
        clients: u64,
        blocks: usize,
        block_bytes: usize,
    ) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let start = |number: u64| {
            let client = node.connect(export).expect("attach a client");
            let start = number * (blocks * block_bytes) as u64;
            let written = WriteHistory { start, block_bytes, rounds: vec![(0, 0); blocks] };
            let stop = Arc::clone(&stop);
            thread::spawn(move || written.write(client, &stop))
        };
        let threads = (0..clients).map(start).collect();
        Self { stop, threads }
    }

    /// Stops the clients and returns their write histories.
    pub(crate) fn stop(self) -> Vec<WriteHistory> {
        self.stop.store(true, Ordering::Relaxed);
        self.threads.into_iter().map(|t| t.join().expect("a client panicked")).collect()
    }
}

/// How many bytes were acknowledged.
pub(crate) fn acknowledged_bytes(all: &[WriteHistory]) -> u64 {
    let blocks = |written: &WriteHistory| {
        let rounds: u64 = written.rounds.iter().map(|(acked, _)| u64::from(*acked)).sum();
        rounds * written.block_bytes as u64
    };
    all.iter().map(blocks).sum()
}

/// Asserts that each block holds its last acknowledged write or a later one.
pub(crate) fn verify(node: &NodeProcess, export: &str, all: &[WriteHistory]) {
    let mut client = node.connect(export).expect("attach to check");
    for written in all {
        written.verify(&mut client);
    }
}

/// Fills a block with a repeated stamp of its location and round.
fn content(block: u64, round: u32, block_bytes: usize) -> Vec<u8> {
    let mut stamp = [0; 16];
    stamp[..8].copy_from_slice(&block.to_le_bytes());
    stamp[8..12].copy_from_slice(&round.to_le_bytes());
    stamp.repeat(block_bytes / stamp.len())
}

impl WriteHistory {
    fn write(mut self, mut client: NbdClient, stop: &AtomicBool) -> Self {
        // With more blocks than `DEPTH`, each block has at most one write in flight.
        assert!(self.rounds.len() > DEPTH);
        let mut next = 0;
        let mut in_flight = HashMap::new();
        let end = loop {
            let stopping = stop.load(Ordering::Relaxed);
            if in_flight.len() < DEPTH && !stopping {
                let block = next % self.rounds.len();
                next += 1;
                self.rounds[block].1 += 1;
                let (offset, len) = (self.offset(block), self.block_bytes as u64);
                let data = content(offset, self.rounds[block].1, self.block_bytes);
                match client.send(&Command::Write { offset, len }, &data) {
                    Ok(cookie) => in_flight.insert(cookie, block),
                    Err(error) => break error,
                };
            } else if in_flight.is_empty() {
                return self;
            } else {
                match client.receive() {
                    Ok((cookie, Ok(_))) => {
                        let block = in_flight.remove(&cookie).expect("an in-flight write");
                        self.rounds[block].0 = self.rounds[block].1;
                    }
                    Ok((_, Err(refused))) => panic!("a write was answered with {refused}"),
                    Err(error) => break error,
                }
            }
        };
        // The connection has ended. Writes without a reply have an unknown outcome.
        assert!(matches!(end, ClientError::Closed | ClientError::Io(_)), "{end}");
        self.drain_replies(&mut client, &in_flight);
        self
    }

    /// Reads the remaining replies, which may still be buffered after a send fails.
    fn drain_replies(&mut self, client: &mut NbdClient, in_flight: &HashMap<u64, usize>) {
        while let Ok((cookie, outcome)) = client.receive() {
            outcome.unwrap_or_else(|refused| panic!("a write was answered with {refused}"));
            let block = in_flight[&cookie];
            self.rounds[block].0 = self.rounds[block].1;
        }
    }

    fn offset(&self, block: usize) -> u64 {
        self.start + (block * self.block_bytes) as u64
    }

    fn verify(&self, client: &mut NbdClient) {
        for (block, &(acked, sent)) in self.rounds.iter().enumerate() {
            let offset = self.offset(block);
            let data = client.read(offset, self.block_bytes).expect("read a block");
            let intact = (acked..=sent).any(|round| match round {
                0 => data.iter().all(|byte| *byte == 0),
                round => data == content(offset, round, self.block_bytes),
            });
            assert!(intact, "block at {offset}: not what rounds {acked}..={sent} wrote");
        }
    }
}
