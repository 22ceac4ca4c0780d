//! Measures what must not grow with the stored data, at several sizes.
//!
//! Write-zeroes with `NO_HOLE` gives each chunk a row and a slot, but writes no data. On XFS in a
//! sparse image, 500 GiB thus take about 2 GiB of real disk.

mod small_writes;

use std::ops::Range;
use std::panic::resume_unwind;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nbd_service::ByteSize;
use nbd_testkit::process::cpu_time;
use nbd_testkit::{Cluster, ConnectOptions, NbdClient, Snapshots, wait_until};

use crate::Paths;
use crate::bounds::Bound;
use crate::counters::{Counters, Disk, bytes_written_by};
use crate::programs::Programs;
use crate::server::CLUSTER;
use crate::side_by_side::{SideBySide, in_turn};

const GIB: u64 = 1 << 30;

/// A log this small fills within seconds if a checkpoint takes long.
const NODE_FLAGS: [&str; 3] =
    ["--log-bytes-max=32MiB", "--log-segment-bytes=4MiB", "--checkpoint-log-bytes=8MiB"];

/// The other shard's client writes twice the log, at 8 MiB/s.
const BYSTANDER_BYTES: u64 = 64 << 20;
const BYSTANDER_WRITE: &[u8] = &[1; 64 << 10];
const BYSTANDER_INTERVAL: Duration = Duration::from_millis(8);

const PAUSE_MAX: Duration = Duration::from_secs(3600);

/// An idle node needs less CPU time than this in 2 s.
const IDLE_CPU_MS: f64 = 50.0;

const CHANGED_BLOCKS: u64 = 100;

/// The kernel counts CPU time in steps of 10 ms, so one comparison is too short.
const COMPARISONS: u32 = 5;

/// Trims of this much unwritten space cause about 30 checkpoints, which have no data to flush.
const EMPTY_BYTES: u64 = 512 * GIB;

const ROWS: [(&str, Option<Bound>); 13] = [
    ("longest pause in another shard, trim of half the data, s", Some(Bound::AtMost(0.5))),
    ("the same, flatten of a clone, s", Some(Bound::AtMost(0.5))),
    ("the same, deletion of a snapshot that preserves half, s", Some(Bound::AtMost(0.5))),
    ("the same, deletion of the other half, s", Some(Bound::AtMost(0.5))),
    ("the same, rollback, s", Some(Bound::AtMost(0.5))),
    ("time until the node is idle after the rollback, s", None),
    ("CPU time of a comparison with 100 changed blocks, ms", None),
    ("CPU time before the first chunk of a resync, ms", None),
    ("CPU time of a start after a kill, ms", None),
    ("memory of the node before the kill, MiB", None),
    ("the same after the start, MiB", None),
    ("written by a checkpoint without data, KiB", None),
    ("written by the idle node in 10 s, KiB", Some(Bound::AtMost(0.0))),
];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    programs: Programs,
    /// The sizes of the volume, in whole GiB and with commas between them.
    #[arg(long, value_delimiter = ',', default_value = "50GiB,500GiB", value_name = "SIZES")]
    sizes: Vec<ByteSize>,
    /// Measures only small writes after a snapshot, in a volume with this much real data.
    #[arg(long, value_name = "SIZE", conflicts_with = "sizes")]
    small_writes: Option<ByteSize>,
    /// Number of rounds. Each run has a new cluster.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
}

/// Prints a table for each size. A missed bound is no error.
pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    let programs = args.programs.list(paths)?;
    if let Some(data) = args.small_writes {
        return small_writes::run(data, args.rounds, &programs);
    }
    // A snapshot and a clone need space besides the volume.
    let free = Disk::of(&paths.dir)?.free_bytes()? / 2;
    for size in &args.sizes {
        ensure!(size.bytes() > 0 && size.bytes().is_multiple_of(GIB), "{size} is no whole GiB");
        ensure!(size.bytes() < free, "{size} does not fit: put --dir on XFS in a sparse image");
    }
    for size in &args.sizes {
        let table = SideBySide::begin(&size.to_string(), programs.iter().map(|it| it.name));
        let figures = in_turn(args.rounds, &programs, |it| measure(size.bytes(), &it.paths))?;
        for ((what, bound), values) in ROWS.into_iter().zip(figures) {
            table.print(what, &values, bound);
        }
    }
    Ok(())
}

/// Returns the figures in the order of [`ROWS`].
fn measure(size: u64, paths: &Paths) -> Result<[f64; ROWS.len()]> {
    let mut node = Node::start(paths);
    let (first, mut client) = node.allocate("first", size)?;
    let trim = node.longest_pause_during(move || {
        Ok((0..size / 2).step_by(1 << 29).try_for_each(|offset| client.trim(offset, 1 << 29))?)
    })?;
    let base = node.api.create(&first, "base");
    let flatten = node.longest_pause_of_flatten(&format!("{first}@base"))?;
    node.overwrite(&first, size / 2..size)?;
    node.api.delete(&base);
    let snapshot_deletion = node.longest_pause()?;
    node.wait_until_idle();
    node.api.delete_volume(&first);
    let deletion = node.longest_pause()?;
    node.wait_until_idle();

    let (second, mut client) = node.allocate("second", size)?;
    let old = node.api.create(&second, "old");
    for block in 0..CHANGED_BLOCKS {
        client.write(size / 4096 / CHANGED_BLOCKS * block * 4096, &[1; 4096])?;
    }
    drop(client);
    let new = node.api.create(&second, "new");
    node.longest_pause()?;
    let before = node.cpu_ms();
    (0..COMPARISONS).try_for_each(|_| node.compare(&new, &old))?;
    let comparison = (node.cpu_ms() - before) / f64::from(COMPARISONS);

    let checkpoint = node.kib_of_empty_checkpoint(&Disk::of(&paths.dir)?)?;
    let idle = node.kib_while_idle()?;
    let memory = node.memory_mib();
    node.cluster.node_mut().kill_9();
    node.cluster.node_mut().start();
    node.cluster.wait_until_serving();
    let (start, memory_at_start) = (node.cpu_ms(), node.memory_mib());

    wait_until("the control API to reach the node", || {
        node.api.control().get(&format!("/api/v1/volumes/{second}")).status == 200
    });
    node.api.roll_back(&second, "old");
    let rolled_back_at = Instant::now();
    let rollback = node.longest_pause()?;
    node.wait_until_idle();
    let busy = rolled_back_at.elapsed().as_secs_f64();

    let before = node.cpu_ms();
    let joined = node.cluster.join("joined", &NODE_FLAGS);
    wait_until("the first chunk of the resync", || {
        node.cluster.at(joined).metric("resync_chunks_total") > Some(0.0)
    });
    let resync = node.cpu_ms() - before;
    Ok([
        trim,
        flatten,
        snapshot_deletion,
        deletion,
        rollback,
        busy,
        comparison,
        resync,
        start,
        memory,
        memory_at_start,
        checkpoint,
        idle,
    ])
}

/// One node with two shards. The large volumes are in shard 0.
struct Node {
    api: Snapshots,
    cluster: Cluster,
    bystander: String,
}

impl Node {
    fn start(paths: &Paths) -> Self {
        let builder = Cluster::builder().name(CLUSTER).shards(&[&["n1"], &["n1"]]);
        let builder = NODE_FLAGS.iter().fold(builder, |builder, flag| builder.argument(flag));
        let mut cluster = builder.program(&paths.replica).under(&paths.dir).start();
        cluster.wait_until_serving();
        let api = Snapshots::of(&cluster);
        let bystander = create_in_shard(&api, 1, "bystander", BYSTANDER_BYTES);
        Self { api, cluster, bystander }
    }

    /// Creates a volume whose chunks are all stored. Returns its name and a client.
    fn allocate(&self, prefix: &str, size: u64) -> Result<(String, NbdClient)> {
        let name = create_in_shard(&self.api, 0, prefix, size);
        let client = self.overwrite(&name, 0..size)?;
        Ok((name, client))
    }

    /// Stores a new version of each chunk in `range`, and returns the client.
    fn overwrite(&self, volume: &str, range: Range<u64>) -> Result<NbdClient> {
        let mut client = self.cluster.at(0).connect(volume)?;
        for offset in range.clone().step_by(1 << 30) {
            client.write_zeroes(offset, GIB.min(range.end - offset), true)?;
        }
        self.longest_pause()?;
        Ok(client)
    }

    /// Covers the count and the first steps. A whole flatten would fill the real disk.
    fn longest_pause_of_flatten(&self, snapshot: &str) -> Result<f64> {
        self.api.clone_volume(snapshot, "clone");
        let response = self.api.control().send("POST", "/api/v1/volumes/clone/flatten", &[], "{}");
        ensure!(response.status == 202, "the flatten was refused: {}", response.body);
        let longest = self.longest_pause()?.max(self.longest_pause()?);
        self.api.delete_volume("clone");
        Ok(longest)
    }

    /// Asks the disk, because the count of a process has the whole of each large page it dirties.
    fn kib_of_empty_checkpoint(&self, disk: &Disk) -> Result<f64> {
        let written_kib = || match Counters::read(disk, &[])?.disk {
            Some(io) => Ok(io.bytes_written / 1024.0),
            None => self.written_kib(),
        };
        let checkpoints = || self.cluster.at(0).metric("checkpoint_seconds_count").unwrap_or(0.0);
        let name = create_in_shard(&self.api, 1, "empty", EMPTY_BYTES);
        let mut client = self.cluster.at(0).connect(&name)?;
        self.wait_until_idle();
        disk.sync()?;
        let (count, written) = (checkpoints(), written_kib()?);
        (0..EMPTY_BYTES / GIB / 2).try_for_each(|at| client.trim(2 * at * GIB, 2 * GIB))?;
        self.wait_until_idle();
        Ok((written_kib()? - written) / (checkpoints() - count))
    }

    fn kib_while_idle(&self) -> Result<f64> {
        self.wait_until_idle();
        let before = self.written_kib()?;
        sleep(Duration::from_secs(10));
        Ok(self.written_kib()? - before)
    }

    /// The longest write of the other shard's client, in seconds. It writes more than the log
    /// holds, so a checkpoint has flushed all earlier work when this function returns.
    fn longest_pause(&self) -> Result<f64> {
        let export = self.bystander.clone();
        let options = ConnectOptions { export, timeout: PAUSE_MAX, ..ConnectOptions::default() };
        let mut client = NbdClient::connect_with(self.cluster.at(0).nbd_address(), &options)?;
        let mut longest = Duration::ZERO;
        for offset in (0..BYSTANDER_BYTES).step_by(BYSTANDER_WRITE.len()) {
            let began = Instant::now();
            client.write(offset, BYSTANDER_WRITE)?;
            longest = longest.max(began.elapsed());
            sleep(BYSTANDER_INTERVAL.saturating_sub(began.elapsed()));
        }
        Ok(longest.as_secs_f64())
    }

    /// Like [`Self::longest_pause`], from the start of `work` until after its end.
    fn longest_pause_during(&self, work: impl FnOnce() -> Result<()> + Send) -> Result<f64> {
        thread::scope(|scope| {
            let (work, mut longest) = (scope.spawn(work), 0.0_f64);
            while !work.is_finished() {
                longest = longest.max(self.longest_pause()?);
            }
            work.join().unwrap_or_else(|panic| resume_unwind(panic))?;
            Ok(longest.max(self.longest_pause()?))
        })
    }

    /// Waits for the end of reclaim, which would count in later figures.
    fn wait_until_idle(&self) {
        loop {
            let before = self.cpu_ms();
            sleep(Duration::from_secs(2));
            if self.cpu_ms() - before < IDLE_CPU_MS {
                return;
            }
        }
    }

    fn compare(&self, snapshot: &str, since: &str) -> Result<()> {
        let (mut found, mut next) = (0, Some(0));
        while let Some(from) = next {
            let page =
                self.api.get(&format!("/snapshots/{snapshot}/changes?since={since}&from={from}"));
            found += page["ranges"].as_array().context("a page has no ranges")?.len() as u64;
            next = page["next"].as_u64();
        }
        ensure!(found == CHANGED_BLOCKS, "the comparison has found {found} changed ranges");
        Ok(())
    }

    fn written_kib(&self) -> Result<f64> {
        Ok(bytes_written_by(&[self.cluster.at(0).pid()])? as f64 / 1024.0)
    }

    fn memory_mib(&self) -> f64 {
        self.cluster.at(0).rss_bytes() as f64 / f64::from(1 << 20)
    }

    fn cpu_ms(&self) -> f64 {
        cpu_time(self.cluster.at(0).pid()).as_secs_f64() * 1e3
    }
}

/// Creates empty volumes until one lands in `shard`, and returns its name.
fn create_in_shard(api: &Snapshots, shard: u32, prefix: &str, size: u64) -> String {
    let lands = |name: &String| {
        api.create_volume(name, size);
        api.get(&format!("/volumes/{name}"))["shard"] == shard
    };
    let mut names = (0..64).map(|number| format!("{prefix}{number}"));
    names.find(lands).expect("each shard gets half of the names")
}
