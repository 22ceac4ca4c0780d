//! The cost of a snapshot, a clone and a rollback, which must not grow with the data.

use anyhow::{Result, ensure};
use nbd_service::ByteSize;

use super::{Args, MIB, Servers, float, interleaved, timed};
use crate::Paths;
use crate::bounds::{Bound, Report, print_ratios, print_values};
use crate::counters::Disk;
use crate::median;

/// The subjects: without data, with data, and without data but with other snapshots.
const VOLUMES: [&str; 3] = ["empty", "large", "crowded"];

/// With the measured snapshot, this is the limit of a volume.
const OTHER_SNAPSHOTS: u32 = 255;

/// A call takes about a millisecond, so the figure of a round is the median of this many.
const CALLS_PER_ROUND: usize = 21;

/// Disk space for the log and the metadata of one replica, and for its reserve.
const REPLICA_OVERHEAD_BYTES: u64 = 1536 * MIB;

pub(super) fn run(args: &Args, paths: &Paths, report: &Report) -> Result<()> {
    let bytes = data_that_fits(args, paths)?;
    let data = ByteSize::new(bytes);
    let servers = Servers::start(args, paths, &[]);
    let api = &servers.api;
    api.create_volume("empty", bytes);
    api.create_volume("crowded", bytes);
    (0..OTHER_SNAPSHOTS).for_each(|number| drop(api.create("crowded", &number.to_string())));
    servers.create_filled("large", bytes)?;
    servers.settle()?;

    report.attempt("disk writes of a snapshot", || disk_writes(args, &servers, data));
    report.attempt("time of a snapshot", || {
        let [empty, large, crowded] =
            interleaved(args.rounds, |subject| Ok(snapshot_ms(&servers, VOLUMES[subject])))?;
        let what = format!("time of a snapshot: {data} of data against none");
        print_ratios(&what, &large, &empty, "ms", Bound::AtMost(1.2));
        let what = format!("time of a snapshot: {OTHER_SNAPSHOTS} others against none");
        print_ratios(&what, &crowded, &empty, "ms", Bound::AtMost(1.2));
        Ok(())
    });
    api.create("large", "base");
    let time_of = |what: &str, call: &dyn Fn(u32)| {
        report.attempt(what, || {
            let times = (0..args.rounds).map(|round| timed(|| call(round)).0).collect();
            print_values(&format!("{what} of {data}, ms"), times, Bound::AtMost(50.0), "");
            Ok(())
        });
    };
    time_of("clone", &|round| api.clone_volume("large@base", &format!("clone-{round}")));
    time_of("rollback", &|_| api.roll_back("large", "base"));
    Ok(())
}

fn data_that_fits(args: &Args, paths: &Paths) -> Result<u64> {
    let for_each_replica = Disk::of(&paths.dir)?.free_bytes()? / u64::from(args.replicas);
    let fitting = for_each_replica.saturating_sub(REPLICA_OVERHEAD_BYTES) / MIB * MIB;
    ensure!(fitting > 0, "{} has too little free space", paths.dir.display());
    if fitting < args.data.bytes() {
        let (wanted, fitting) = (args.data, ByteSize::new(fitting));
        eprintln!("the disk has space for {fitting} of data, not {wanted}: try --replicas 1");
    }
    Ok(args.data.bytes().min(fitting))
}

/// The median time of a snapshot. Each snapshot is deleted before the next one.
fn snapshot_ms(servers: &Servers, volume: &str) -> f64 {
    median(&mut [(); CALLS_PER_ROUND].map(|()| {
        let (ms, id) = timed(|| servers.api.create(volume, "measured"));
        servers.api.delete(&id);
        ms
    }))
}

/// Counts the writes from the call to its reply. The median hides a checkpoint of earlier changes.
fn disk_writes(args: &Args, servers: &Servers, data: ByteSize) -> Result<()> {
    let [empty, large] = interleaved(args.rounds, |subject| {
        let before = servers.bytes_written()?;
        let id = servers.api.create(VOLUMES[subject], "counted");
        let written = servers.bytes_written()? - before;
        servers.api.delete(&id);
        Ok(float(written) / 1024.0)
    })?;
    for (kib, data) in [(empty, "no data".to_owned()), (large, format!("{data} of data"))] {
        let what = format!("disk writes of a snapshot with {data}, KiB for each replica");
        print_values(&what, kib, Bound::AtMost(64.0), "without the next regular checkpoint");
    }
    Ok(())
}
