//! fio verifies its writes during every kind of failover.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nbd_testkit::{Cluster, require_tools};
use serde_json::Value;

use crate::balancer::failovers::leaders::{FailoverKind, trigger_failover};
use crate::balancer::failovers::{MIB, SetOnDrop, cluster};
use crate::support::command::tool;

/// Duration of the failovers. The test runs longer if needed to cover each kind once.
const DURATION: Duration = Duration::from_secs(30);

/// Maximum request latency per election; a split vote needs another election. This is far above the
/// target for release builds, because tests run debug builds on busy machines.
const LATENCY_MAX: Duration = Duration::from_secs(5);

/// Bytes that each run of fio writes and verifies.
const RUN_BYTES: u64 = 2 * (8 * MIB);

#[derive(Debug, Default)]
struct FioTotals {
    runs: u32,
    written: u64,
    verified: u64,
    latency_max: Duration,
}

impl FioTotals {
    /// Adds a run's report.
    fn add(&mut self, report: &Value) {
        let job = &report["jobs"][0];
        assert_eq!(job["error"], 0, "{job}");
        let bytes = |direction: &str| job[direction]["io_bytes"].as_u64().unwrap();
        self.runs += 1;
        self.written += bytes("write");
        self.verified += bytes("read");
        for direction in ["write", "read"] {
            let longest = job[direction]["lat_ns"]["max"].as_u64().unwrap();
            self.latency_max = self.latency_max.max(Duration::from_nanos(longest));
        }
    }
}

/// Writes randomly to two regions on separate connections, and verifies each block shortly
/// afterwards. The run is throttled so that it spans several failovers. Panics on an I/O error, a
/// disconnect or a verification failure.
fn run_fio(uri: &str, directory: &Path) -> Value {
    let output = tool("fio")
        .directory(directory)
        .args(["--name=verify", "--ioengine=nbd", "--rw=randwrite", "--iodepth=16"])
        .args(["--bsrange=512-64k", "--blockalign=512", "--randrepeat=0"])
        .args(["--numjobs=2", "--size=8m", "--offset_increment=8m"])
        .args(["--thinktime=200ms", "--thinktime_blocks=16"])
        .args(["--verify=crc32c", "--verify_fatal=1", "--verify_backlog=64"])
        .args(["--verify_state_save=0", "--group_reporting", "--output-format=json"])
        .arg(format!("--uri={uri}"))
        .run();
    // Skip any warnings before the JSON.
    serde_json::from_str(&output[output.find('{').unwrap()..]).unwrap()
}

/// The highest term that any replica reports.
fn term(cluster: &Cluster) -> f64 {
    let terms = (0..3).filter_map(|at| cluster.at(at).metric("raft_term{shard=\"0\"}"));
    terms.fold(0.0, f64::max)
}

mod timed {
    use super::*;

    mod long {
        use super::*;

        #[test]
        fn writes_during_failovers_verify() {
            require_tools!["fio"];
            let mut cluster = cluster();
            let (uri, directory) = (cluster.front().uri("volume"), cluster.directory().to_owned());
            let (stop, mut lost) = (AtomicBool::new(false), 0);
            // Track the largest number of terms that one failover needed.
            let (mut before, mut terms) = (term(&cluster), 1.0_f64);
            let totals = thread::scope(|scope| {
                let fio = scope.spawn(|| {
                    let mut totals = FioTotals::default();
                    while !stop.load(Ordering::Relaxed) {
                        totals.add(&run_fio(&uri, &directory));
                    }
                    totals
                });
                let (stop, started) = (SetOnDrop(&stop), Instant::now());
                for kind in FailoverKind::ALL.into_iter().cycle() {
                    if fio.is_finished()
                        || (lost >= FailoverKind::ALL.len() && started.elapsed() > DURATION)
                    {
                        break;
                    }
                    trigger_failover(&mut cluster, kind);
                    lost += 1;
                    let now = term(&cluster);
                    terms = terms.max(now - before);
                    before = now;
                }
                drop(stop);
                fio.join().unwrap()
            });
            terms = terms.max(term(&cluster) - before);
            println!("{lost} leaders lost, in up to {terms} terms each: {totals:?}");
            assert!(lost >= FailoverKind::ALL.len());
            assert_eq!(totals.written, RUN_BYTES * u64::from(totals.runs));
            assert_eq!(totals.verified, totals.written);
            assert!(totals.latency_max < LATENCY_MAX.mul_f64(terms), "{totals:?} in {terms} terms");
            cluster.wait_until_equal();
        }
    }
}
