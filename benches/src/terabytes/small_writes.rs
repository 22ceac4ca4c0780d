//! Small writes as production has them: after the snapshot of a backup, and without cached data.

use std::fs::File;

use anyhow::{Result, ensure};
use nbd_service::ByteSize;
use nbd_testkit::Snapshots;
use rustix::fs::{Advice, fadvise};

use crate::Paths;
use crate::bounds::Bound;
use crate::fio::{Job, Target};
use crate::programs::Program;
use crate::server::{EXPORT, cluster_with_volumes_of};
use crate::side_by_side::{SideBySide, in_turn};

const WRITES: Job = Job { name: "writes", rw: "randwrite", block_kib: 4, depth: 32, seconds: 0 };

/// The share of the volume that a run writes. Most writes are then the first to their chunk.
const WRITTEN_SHARE: u64 = 24;

pub(super) fn run(data: ByteSize, rounds: u32, programs: &[Program]) -> Result<()> {
    ensure!(data.bytes() >= 1 << 30, "--small-writes must be at least 1GiB");
    let table = SideBySide::begin(&format!("{data} of data"), programs.iter().map(|it| it.name));
    let [plain, preserved, ratio] =
        in_turn(rounds, programs, |it| measure(data.bytes(), &it.paths))?;
    table.print("writes a second without a snapshot", &plain, None);
    table.print("writes a second after a snapshot", &preserved, None);
    table.print("share of the rate that remains", &ratio, Some(Bound::AtLeast(0.5)));
    Ok(())
}

fn measure(bytes: u64, paths: &Paths) -> Result<[f64; 3]> {
    // The writes are eight times the log, so checkpoints decide their rate.
    let log_mib = ((bytes / WRITTEN_SHARE / 8) >> 20).next_multiple_of(16);
    let flags = [
        format!("--log-bytes-max={log_mib}MiB"),
        format!("--checkpoint-log-bytes={}MiB", log_mib / 4),
        "--log-segment-bytes=4MiB".to_owned(),
    ];
    let flags = flags.each_ref().map(String::as_str);
    let cluster = cluster_with_volumes_of(bytes, 1, &paths.dir, &paths.replica, &flags);
    let (api, target) = (Snapshots::of(&cluster), Target::Nbd(cluster.node().uri(EXPORT)));
    target.fill(bytes)?;
    let rate = || -> Result<f64> {
        let data = File::open(cluster.node().data_directory().join("data"))?;
        fadvise(data, 0, None, Advice::DontNeed)?;
        let written = format!("--io_size={}", bytes / WRITTEN_SHARE);
        Ok(WRITES.rate(&target.run(&WRITES, bytes, &[&written])?))
    };
    let plain = rate()?;
    api.create(EXPORT, "backup");
    let preserved = rate()?;
    Ok([plain, preserved, preserved / plain])
}
