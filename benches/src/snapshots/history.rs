//! A volume with many snapshots: reads, writes during deletions, and the space that remains.

use std::collections::HashMap;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use nbd_proto::Command;
use nbd_testkit::NbdClient;

use super::{Args, PASS_SECONDS_MAX, POLL_INTERVAL, SETTLE_MAX, Servers, float, interleaved};
use crate::Paths;
use crate::bounds::{Bound, Report, print_ratios, print_values};
use crate::fio::{Job, REPEAT};

const BLOCK_BYTES: u64 = 4096;

/// A preserved version occupies a whole chunk.
const CHUNK_BYTES: u64 = 64 << 10;

/// The chunks that change between two snapshots.
const CHANGES_PER_SNAPSHOT: u64 = 16;

/// Requests in flight while the latency of writes is measured.
const WRITE_DEPTH: usize = 16;

/// The allowed difference between the allocated space and the model.
const SPACE_TOLERANCE: f64 = 0.01;

/// A snapshot, and the chunks that changed between it and the next one.
struct Generation {
    id: String,
    changed: Vec<u64>,
}

pub(super) fn run(args: &Args, paths: &Paths, report: &Report) -> Result<()> {
    let (servers, bytes) = (Servers::with_scaled_checkpoints(args, paths), args.region.bytes());
    servers.create_filled("plain", bytes)?;
    servers.create_filled("history", bytes)?;
    let mut writer = Writer { client: servers.balancer.connect("history")?, writes: 0 };
    let mut generations = Vec::new();
    for number in 0..args.snapshots {
        let id = servers.api.create("history", &number.to_string());
        let changed = (0..CHANGES_PER_SNAPSHOT).map(|_| writer.change_chunk());
        generations.push(Generation { id, changed: changed.collect::<Result<_>>()? });
    }
    servers.settle()?;

    let (count, newest) = (args.snapshots, args.snapshots - 1);
    let mut subjects = vec![
        ("history", format!("a volume with {count} snapshots"), 0.98),
        ("history@0", format!("the oldest of {count} snapshots"), 0.7),
    ];
    report.attempt("clone", || {
        servers.api.clone_volume(&format!("history@{newest}"), "clone");
        subjects.push(("clone", "a clone".to_owned(), 0.9));
        Ok(())
    });
    report.attempt("cached reads", || cached_reads(args, &servers, &subjects));

    // No run may pay for the first change of a chunk after the newest snapshot.
    let chunks = bytes / CHUNK_BYTES;
    for chunk in 0..chunks {
        writer.client.write(chunk * CHUNK_BYTES, &[1; 4096])?;
    }
    generations.last_mut().context("take a snapshot")?.changed = (0..chunks).collect();
    // The newest snapshot stays, because it is the parent of the clone.
    let is_kept = |number: usize| (newest as usize - number).is_multiple_of(2);
    let doomed = generations.iter().enumerate().filter(|(number, _)| !is_kept(*number));
    let doomed: Vec<&str> = doomed.map(|(_, generation)| generation.id.as_str()).collect();
    writes_during_deletions(args, &servers, &mut writer, &doomed)?;
    space(&servers, 2 * bytes, preserved_versions(&generations, is_kept) * CHUNK_BYTES)
}

/// Compares each export with a plain volume. A subject is an export, its title and its bound.
fn cached_reads(args: &Args, servers: &Servers, subjects: &[(&str, String, f64)]) -> Result<()> {
    let warm =
        Job { name: "warm", rw: "read", block_kib: 1024, depth: 8, seconds: PASS_SECONDS_MAX };
    let job = Job { name: "read", rw: "randread", block_kib: 4, depth: 32, seconds: args.seconds };
    let exports = ["plain"].into_iter().chain(subjects.iter().map(|(export, ..)| *export));
    let targets: Vec<_> = exports.map(|export| servers.target(export)).collect();
    let bytes = args.region.bytes();
    for target in &targets {
        target.run(&warm, bytes, &["--loops=2"])?;
    }
    let mut rates = vec![Vec::new(); targets.len()];
    for round in 0..args.rounds {
        for subject in crate::rounds::order(round, targets.len()) {
            rates[subject].push(job.rate(&targets[subject].run(&job, bytes, &REPEAT)?));
        }
    }
    for ((_, title, min), of_subject) in subjects.iter().zip(&rates[1..]) {
        let what = format!("cached 4 KiB reads of {title} against a plain volume");
        print_ratios(&what, of_subject, &rates[0], "IOPS", Bound::AtLeast(*min));
    }
    Ok(())
}

/// Each round deletes its share of `doomed` in the first half of a run. The checkpoints in the
/// second half reclaim the space.
fn writes_during_deletions(
    args: &Args,
    servers: &Servers,
    writer: &mut Writer,
    doomed: &[&str],
) -> Result<()> {
    let time = Duration::from_secs(args.seconds.into());
    let mut shares = doomed.chunks(doomed.len().div_ceil(args.rounds as usize));
    let rounds = u32::try_from(shares.len())?;
    let [undisturbed, deleting] = interleaved(rounds, |subject| {
        let share = if subject == 1 { shares.next().unwrap_or_default() } else { &[] };
        let pause = time / 2 / u32::try_from(share.len().max(1))?;
        thread::scope(|scope| {
            let writing = scope.spawn(|| writer.p99_ms(time));
            for id in share {
                servers.api.delete(id);
                sleep(pause);
            }
            writing.join().map_err(|_| anyhow!("the writer has panicked"))?
        })
    })?;
    let what = format!("p99 of writes while {} snapshots are deleted", doomed.len());
    print_ratios(&what, &deleting, &undisturbed, "ms", Bound::AtMost(2.0));
    Ok(())
}

/// Waits until the snapshots occupy the `expected` bytes, and prints the ratio.
fn space(servers: &Servers, of_volumes: u64, expected: u64) -> Result<()> {
    let started = Instant::now();
    loop {
        let allocated = servers.api.get("/shards/0")["allocated"].as_u64();
        let preserved = allocated.context("read the allocated bytes")?.saturating_sub(of_volumes);
        let ratio = float(preserved) / float(expected);
        if (ratio - 1.0).abs() <= SPACE_TOLERANCE || started.elapsed() > SETTLE_MAX {
            let seconds = started.elapsed().as_secs_f64();
            let details = format!("{preserved} against {expected} bytes, after {seconds:.1} s");
            let what = "space of the remaining snapshots against the model";
            print_values(what, vec![ratio], Bound::NearOne(SPACE_TOLERANCE), &details);
            return Ok(());
        }
        sleep(POLL_INTERVAL);
    }
}

/// The model of space: a version of a chunk stays if a kept snapshot was taken during its life.
fn preserved_versions(generations: &[Generation], is_kept: impl Fn(usize) -> bool) -> u64 {
    // For each chunk, the first snapshot that shows its current version.
    let mut since = HashMap::new();
    let mut versions = 0;
    for (number, generation) in generations.iter().enumerate() {
        for chunk in &generation.changed {
            let first = since.insert(chunk, number + 1).unwrap_or(0);
            versions += u64::from((first..=number).any(&is_kept));
        }
    }
    versions
}

/// Writes scattered blocks of a volume.
struct Writer {
    client: NbdClient,
    writes: u64,
}

impl Writer {
    fn next_offset(&mut self) -> u64 {
        self.writes += 1;
        // The high bits of this product are evenly spread.
        let scattered = self.writes.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        scattered % (self.client.size() / BLOCK_BYTES) * BLOCK_BYTES
    }

    /// Writes one block, and returns the number of its chunk.
    fn change_chunk(&mut self) -> Result<u64> {
        let offset = self.next_offset();
        self.client.write(offset, &[2; 4096])?;
        Ok(offset / CHUNK_BYTES)
    }

    /// Writes for `time`, and returns the 99th percentile of the latency.
    fn p99_ms(&mut self, time: Duration) -> Result<f64> {
        let (started, mut sent_at, mut latencies) = (Instant::now(), HashMap::new(), Vec::new());
        loop {
            while sent_at.len() < WRITE_DEPTH && started.elapsed() < time {
                let write = Command::Write { offset: self.next_offset(), len: BLOCK_BYTES };
                sent_at.insert(self.client.send(&write, &[3; 4096])?, Instant::now());
            }
            if sent_at.is_empty() {
                break;
            }
            let (cookie, result) = self.client.receive()?;
            result?;
            latencies.extend(sent_at.remove(&cookie).map(|at| at.elapsed()));
        }
        latencies.sort_unstable();
        let p99 = latencies.get(latencies.len() * 99 / 100).context("no write was answered")?;
        Ok(p99.as_secs_f64() * 1e3)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_versions_that_a_kept_snapshot_shows_remain() {
        let generations = [vec![7, 7], vec![8], vec![7], vec![7, 8]]
            .map(|changed| Generation { id: String::new(), changed });
        assert_eq!(preserved_versions(&generations, |_| true), 5);
        assert_eq!(preserved_versions(&generations, |number| number % 2 == 1), 4);
        assert_eq!(preserved_versions(&generations, |number| number == 3), 2);
    }
}
