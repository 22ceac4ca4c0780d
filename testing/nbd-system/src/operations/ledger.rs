//! A client that writes numbered sectors in order, so that lost writes can be counted.

use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use super::machine::Machine;
use super::site::attach;

const SECTOR: usize = 512;

/// With [`PAUSE`], the sectors last longer than all waits of a scenario.
const SECTORS: usize = 16 << 10;

const PAUSE: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(super) struct Ledger {
    volume: String,
    acknowledged: Arc<AtomicU64>,
    stream: TcpStream,
    writer: Option<JoinHandle<()>>,
}

impl Ledger {
    /// Creates the volume through `machine`, and writes to it at `address` until a write fails.
    pub(super) fn start(machine: &Machine, address: &str, volume: String) -> Self {
        machine.run(&format!("nbdctl volume create {volume} --size {}", SECTORS * SECTOR));
        let mut client = attach(address, &volume);
        let stream = client.stream().try_clone().expect("clone a socket");
        let acknowledged = Arc::new(AtomicU64::new(0));
        let count = Arc::clone(&acknowledged);
        let writer = thread::spawn(move || {
            for number in 0..SECTORS as u64 {
                if client.write(number * SECTOR as u64, &content(number)).is_err() {
                    return;
                }
                count.store(number + 1, Ordering::SeqCst);
                thread::sleep(PAUSE);
            }
        });
        Self { volume, acknowledged, stream, writer: Some(writer) }
    }

    pub(super) fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::SeqCst)
    }

    /// Waits for `count` more acknowledged writes.
    pub(super) fn wait_for_writes(&self, count: u64) {
        let goal = self.acknowledged() + count;
        super::wait_until(&format!("{} has {goal} writes", self.volume), || {
            let now = self.acknowledged();
            if now >= goal { Ok(()) } else { Err(format!("it has {now}")) }
        });
    }

    pub(super) fn stop(&mut self) {
        // The other end may have closed the connection.
        let _ = self.stream.shutdown(Shutdown::Both);
        self.writer.take().map(JoinHandle::join);
    }

    /// The number of writes that the volume holds. They must be the first ones, without a gap.
    pub(super) fn stored(&self, address: &str) -> u64 {
        let volume = attach(address, &self.volume).read(0, SECTORS * SECTOR).expect("read");
        let sectors = (0..).zip(volume.chunks(SECTOR));
        let stored = sectors.take_while(|(number, sector)| *sector == content(*number)).count();
        let is_rest_empty = volume[stored * SECTOR..].iter().all(|byte| *byte == 0);
        assert!(is_rest_empty, "{} has a gap or wrong bytes at sector {stored}", self.volume);
        stored as u64
    }
}

impl Drop for Ledger {
    fn drop(&mut self) {
        self.stop();
    }
}

fn content(number: u64) -> Vec<u8> {
    (number + 1).to_le_bytes().repeat(SECTOR / 8)
}
