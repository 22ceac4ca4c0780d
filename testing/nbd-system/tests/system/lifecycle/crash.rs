//! Acknowledged writes survive repeated `kill -9` at any moment.
//!
//! In each round, several clients write versioned data until the node is killed at a random time.
//! After the restart, every sector must hold the last acknowledged version or one that was in
//! flight. A sector never reverts to a version older than one already read.

mod model;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nbd_testkit::{Cluster, seed};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::lifecycle::crash::model::Writer;

/// Number of kills. All data is verified after each one.
const ROUNDS: u32 = 50;

/// Clients that write at the same time, each to a volume of its own.
const WRITERS: u64 = 3;

/// Longest time that a load runs before the kill.
const LOAD_MAX: Duration = Duration::from_millis(250);

/// Maximum start-up time after a crash.
const START_MAX: Duration = Duration::from_secs(5);

/// Runs the rounds against a node with these flags.
fn run_crash_rounds(flags: &[&str], rounds: u32) {
    let mut rng = StdRng::seed_from_u64(seed());
    let mut builder = Cluster::builder().default_size(&format!("{}B", model::VOLUME_BYTES));
    for flag in flags {
        builder = builder.argument(flag);
    }
    let mut cluster = builder.start();
    let mut writers: Vec<_> =
        (0..WRITERS).map(|number| Writer::new(number, rng.random())).collect();
    let mut acknowledged = 0;
    let mut slowest_start = Duration::ZERO;
    for round in 0..rounds {
        let stop = Arc::new(AtomicBool::new(false));
        let threads: Vec<_> = writers
            .into_iter()
            .map(|mut writer| {
                let client = cluster.node().connect(&writer.volume()).expect("attach");
                let stop = Arc::clone(&stop);
                thread::spawn(move || {
                    let acknowledged = writer.run(client, &stop);
                    (writer, acknowledged)
                })
            })
            .collect();
        thread::sleep(rng.random_range(Duration::from_millis(5)..LOAD_MAX));
        cluster.node_mut().kill_9();
        stop.store(true, Ordering::Relaxed);
        writers = threads
            .into_iter()
            .map(|thread| {
                let (writer, count) = thread.join().expect("a writer panicked");
                acknowledged += count;
                writer
            })
            .collect();
        let started = Instant::now();
        cluster.node_mut().start();
        slowest_start = slowest_start.max(started.elapsed());
        for writer in &mut writers {
            let mut client = cluster.node().connect(&writer.volume()).expect("attach");
            writer.verify(&mut client, &format!("round {round}"));
        }
    }
    println!(
        "{rounds} kills, {acknowledged} acknowledged mutations, slowest start {slowest_start:?}"
    );
    assert!(acknowledged > u64::from(rounds) * 10, "too few mutations were acknowledged");
    assert!(slowest_start < START_MAX, "a start after a crash took {slowest_start:?}");
    assert!(cluster.node_mut().terminate().success(), "a graceful stop exits with 0");
    cluster.node_mut().start();
    for writer in &mut writers {
        let mut client = cluster.node().connect(&writer.volume()).expect("attach");
        writer.verify(&mut client, "after a graceful restart");
    }
}

mod timed {
    use super::*;

    #[test]
    fn acknowledged_writes_survive_kill_9_with_default_sizes() {
        run_crash_rounds(&[], ROUNDS / 5);
    }

    mod long {
        use super::*;

        #[test]
        fn acknowledged_writes_survive_kill_9() {
            // Small log and frequent checkpoints: kills land in checkpoints, rotations and
            // recycling too.
            let flags = [
                "--log-segment-bytes=4MiB",
                "--log-bytes-max=16MiB",
                "--checkpoint-log-bytes=2MiB",
                "--log-cache-bytes=1MiB",
            ];
            run_crash_rounds(&flags, ROUNDS);
        }
    }
}
