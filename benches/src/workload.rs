//! The jobs of the comparisons, and the state of the volume that each job needs.

use anyhow::{Result, ensure};

use crate::fio::{Job, MIXED};

/// Size of the thin volume of each system. Only [`Volume::Empty`] uses more than its first GiB.
pub(crate) const LARGE_VOLUME_BYTES: u64 = 64 << 30;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Workload {
    pub(crate) job: Job,
    pub(crate) title: &'static str,
    pub(crate) volume: Volume,
    /// Whether a second client appends to a log beside the job, as a database does.
    pub(crate) has_log: bool,
}

/// The data on which a job runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Volume {
    /// 1 GiB that has been written before.
    Filled,
    /// 1 GiB that has been written and read before.
    Cached,
    /// 1 GiB that is written again before each run. The run reads each block at most once.
    JustWritten,
    /// [`LARGE_VOLUME_BYTES`] that are trimmed before each run.
    Empty,
}

/// The seconds of one run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Seconds {
    pub(crate) writes: u32,
    /// For the job that shows how checkpoints affect small writes.
    pub(crate) sustained: u32,
    pub(crate) reads: u32,
}

impl Seconds {
    /// Each run of writes is long enough to contain checkpoints.
    pub(crate) const FULL: Self = Self { writes: 60, sustained: 300, reads: 10 };
    pub(crate) const QUICK: Self = Self { writes: 3, sustained: 6, reads: 2 };

    pub(crate) const fn all(seconds: u32) -> Self {
        Self { writes: seconds, sustained: seconds, reads: seconds }
    }
}

/// The workloads that `only` selects, in the order in which they must run.
///
/// `only` is a list with commas. An item is the name of one job, or else a part of several names.
pub(crate) fn select(only: &str, seconds: Seconds) -> Result<Vec<Workload>> {
    let all = all(seconds);
    let names = all.map(|workload| workload.job.name);
    let selects = |item: &str, name: &str| {
        if names.contains(&item) { name == item } else { name.contains(item) }
    };
    for item in only.split(',') {
        let is_known = names.iter().any(|name| selects(item, name));
        ensure!(is_known, "no job matches {item:?}; the jobs are {}", names.join(", "));
    }
    let is_selected = |each: &Workload| only.split(',').any(|item| selects(item, each.job.name));
    Ok(all.into_iter().filter(is_selected).collect())
}

#[rustfmt::skip]
fn all(Seconds { writes, sustained, reads }: Seconds) -> [Workload; 14] {
    use Volume::{Cached, Empty, Filled, JustWritten};
    let row = |title, name, rw, block_kib, depth, seconds, volume| {
        let job = Job { name, rw, block_kib, depth, seconds };
        Workload { job, title, volume, has_log: false }
    };
    let with_log = |workload| Workload { has_log: true, ..workload };
    [
        row("4 KiB random writes, depth 1",
            "4k-randwrite-qd1", "randwrite", 4, 1, writes, Filled),
        row("4 KiB random writes, depth 16",
            "4k-randwrite-qd16", "randwrite", 4, 16, sustained, Filled),
        row("4 KiB random writes, depth 64",
            "4k-randwrite-qd64", "randwrite", 4, 64, writes, Filled),
        row("16 KiB random writes, depth 16",
            "16k-randwrite-qd16", "randwrite", 16, 16, writes, Filled),
        row("64 KiB sequential writes, depth 8",
            "64k-write-qd8", "write", 64, 8, writes, Filled),
        row("128 KiB sequential writes, depth 8",
            "128k-write-qd8", "write", 128, 8, writes, Filled),
        row("1 MiB sequential writes, depth 1",
            "1m-write-qd1", "write", 1024, 1, writes, Filled),
        row("1 MiB sequential writes, depth 8",
            "1m-write-qd8", "write", 1024, 8, writes, Filled),
        row("8 KiB, 70 % reads, depth 16",
            "8k-mix-qd16", MIXED, 8, 16, writes, Filled),
        with_log(row("8 KiB, 70 % reads, depth 16, beside a log",
            "8k-mix-with-log", MIXED, 8, 16, writes, Filled)),
        row("4 KiB random reads after writes, depth 32",
            "4k-read-after-write-qd32", "randread", 4, 32, reads, JustWritten),
        row("4 KiB random reads, cached, depth 32",
            "4k-randread-qd32", "randread", 4, 32, reads, Cached),
        row("1 MiB sequential reads, cached, depth 8",
            "1m-read-qd8", "read", 1024, 8, reads, Cached),
        // This job is last, because it discards the data of the others.
        row("4 KiB random writes over 64 GiB, depth 16",
            "4k-randwrite-qd16-64g", "randwrite", 4, 16, writes, Empty),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(only: &str) -> Vec<&'static str> {
        select(only, Seconds::FULL).unwrap().iter().map(|workload| workload.job.name).collect()
    }

    #[test]
    fn a_full_name_selects_one_job_and_a_part_selects_several() {
        assert_eq!(names("4k-randwrite-qd1"), ["4k-randwrite-qd1"]);
        let large = ["1m-write-qd1", "1m-write-qd8", "1m-read-qd8", "4k-randwrite-qd16-64g"];
        assert_eq!(names("64g,1m-"), large);
        assert_eq!(names("").len(), 14);
    }

    #[test]
    fn an_unknown_job_is_refused() {
        let error = select("1m-read,2m-read", Seconds::FULL).unwrap_err().to_string();
        assert!(error.starts_with("no job matches \"2m-read\"; the jobs are 4k-"), "{error}");
    }
}
