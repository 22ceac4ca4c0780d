//! One client writes 4 KiB blocks sequentially through a surviving replica. The stall lasts from
//! just before the leader fails until the first later write is acknowledged.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nbd_testkit::{Cluster, ConnectOptions, NbdClient};

use super::logs::Logs;
use super::{Failover, LeaderFault};
use crate::server::{EXPORT, VOLUME_BYTES};

const BLOCK_BYTES: usize = 4096;

/// Writes acknowledged before the leader is lost.
const WRITES_BEFORE: usize = 100;

/// The measurement fails if a write takes longer than this.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// Fails the leader `times` times.
pub(super) fn run(
    cluster: &mut Cluster,
    fault: &LeaderFault,
    times: usize,
    rest: Duration,
) -> Result<Vec<Failover>> {
    let (mut logs, mut failovers) = (Logs::default(), Vec::new());
    for _ in 0..times {
        thread::sleep(rest);
        let (began, pause) = fail_leader(cluster, fault)?;
        cluster.wait_until_serving();
        failovers.push(Failover { began, pause, log: logs.take(cluster, None) });
    }
    Ok(failovers)
}

/// Fails the leader once, and returns the start and the length of the stall.
fn fail_leader(cluster: &mut Cluster, fault: &LeaderFault) -> Result<(Instant, Duration)> {
    let leader = cluster.wait_leader();
    let survivor = cluster.followers()[0];
    let options = ConnectOptions {
        export: EXPORT.to_owned(),
        timeout: WRITE_TIMEOUT,
        ..ConnectOptions::default()
    };
    let address = cluster.at(survivor).nbd_address();
    let client = NbdClient::connect_with(address, &options).context("attach to a follower")?;
    let stop = Arc::new(AtomicBool::new(false));
    let (writer, writes) = start_writer(client, Arc::clone(&stop));
    for _ in 0..WRITES_BEFORE {
        writes.recv_timeout(WRITE_TIMEOUT).context("write before the leader is lost")?;
    }
    let lost = Instant::now();
    (fault.inject)(cluster.at_mut(leader));
    let stall = first_after(&writes, lost);
    stop.store(true, Ordering::Relaxed);
    (fault.restore)(cluster.at_mut(leader));
    let _ = writer.join();
    Ok((lost, stall?))
}

/// The time from `lost` until the first write sent after `lost` is acknowledged.
fn first_after(writes: &Receiver<(Instant, Instant)>, lost: Instant) -> Result<Duration> {
    loop {
        let (sent, done) =
            writes.recv_timeout(WRITE_TIMEOUT).context("write after the leader is lost")?;
        if sent >= lost {
            return Ok(done - lost);
        }
    }
}

/// Starts a thread that writes until `stop` is set. It reports the send and completion time of each
/// write.
fn start_writer(
    mut client: NbdClient,
    stop: Arc<AtomicBool>,
) -> (thread::JoinHandle<()>, Receiver<(Instant, Instant)>) {
    let (sender, writes) = channel();
    let writer = thread::spawn(move || {
        let block = [0x5a; BLOCK_BYTES];
        let mut offset = 0;
        while !stop.load(Ordering::Relaxed) {
            let sent = Instant::now();
            if client.write(offset, &block).is_err() || sender.send((sent, Instant::now())).is_err()
            {
                return;
            }
            offset = (offset + BLOCK_BYTES as u64) % VOLUME_BYTES;
        }
    });
    (writer, writes)
}
