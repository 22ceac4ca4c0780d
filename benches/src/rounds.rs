//! Runs one workload on several systems in turn, for several rounds.
//!
//! A system may defer work, such as a checkpoint, until its client has stopped. That work belongs
//! to the run that caused it, and must not slow the next system down. So each run ends with
//! [`Rounds::settle`].

mod interleave;

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use crate::counters::{Counters, Disk, bytes_written_by};
use crate::fio::{Job, LOG, REPEAT, Running, Target, Transferred};
use crate::server::VOLUME_BYTES;
use crate::spread::Spread;
use crate::system::{Client, System};
use crate::workload::{LARGE_VOLUME_BYTES, Volume, Workload};

/// Servers that write less than this in one [`POLL_INTERVAL`] are idle. Idle Ceph writes a little.
const IDLE_BYTES_MAX: u64 = 256 << 10;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Timeout for background work. It is enough to copy a full log on a slow disk.
const SETTLE_MAX: Duration = Duration::from_secs(120);

/// A run of cached reads gets a warning if the disk delivers more than this part of its bytes.
const MISSES_MAX: f64 = 0.05;

/// How the workloads run.
pub(crate) struct Rounds {
    pub(crate) count: u32,
    pub(crate) disk: Disk,
    /// The bytes on which the jobs with [`Volume::Filled`] or [`Volume::Cached`] run.
    pub(crate) filled_bytes: u64,
    /// The longest run of each system after the first.
    pub(crate) reference_seconds: Option<u32>,
    /// Whether the systems take short turns within a round. See [`interleave`].
    pub(crate) interleaves: bool,
}

/// The flag for [`Rounds::filled_bytes`].
#[derive(Debug, clap::Args)]
pub(crate) struct FilledSize {
    /// MiB that overwrites and cached reads use. Choose less on tmpfs, or on a machine that evicts
    /// unused pages early.
    #[arg(long, alias = "cached-mib", default_value_t = VOLUME_BYTES >> 20)]
    #[arg(value_parser = clap::value_parser!(u64).range(8..=VOLUME_BYTES >> 20))]
    filled_mib: u64,
}

impl FilledSize {
    pub(crate) const fn bytes(&self) -> u64 {
        self.filled_mib << 20
    }
}

/// The runs of one workload.
pub(crate) struct Outcome {
    pub(crate) workload: Workload,
    /// One for each system that supports the workload, in the order of the systems.
    pub(crate) series: Vec<Series>,
}

/// The runs of one workload on one system, by round.
pub(crate) struct Series {
    pub(crate) system: String,
    pub(crate) runs: Vec<Run>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Run {
    pub(crate) job: Job,
    pub(crate) client: Transferred,
    /// What the run and the background work after it have used.
    pub(crate) used: Counters,
    /// The checkpoints that ended while the client ran.
    pub(crate) checkpoints: Option<f64>,
    pub(crate) had_election: bool,
}

/// One figure of a run. `None` if the system or the machine does not report it.
pub(crate) type Figure = fn(&Run) -> Option<f64>;

impl Rounds {
    pub(crate) fn run(&self, workload: &Workload, systems: &mut [System]) -> Result<Outcome> {
        let mut systems: Vec<_> = systems.iter_mut().filter(|it| it.supports(workload)).collect();
        self.prepare(workload.volume, &mut systems)?;
        let allocation: u64 = systems.iter().map(|it| it.servers.bytes_per_allocation()).sum();
        // Each write to an empty volume takes new space. A third of the free space stays free.
        let writes_max = (self.disk.free_bytes()? / 3 * 2 / allocation.max(1)).max(1);
        let series = |system: &&mut System| Series { system: system.name.clone(), runs: vec![] };
        let mut series: Vec<Series> = systems.iter().map(series).collect();
        for round in 0..self.count {
            if self.interleaves {
                let runs = self.run_interleaved(workload, &systems, writes_max)?;
                series.iter_mut().zip(runs).for_each(|(series, run)| series.runs.push(run));
                continue;
            }
            for index in order(round, systems.len()) {
                let system = &*systems[index];
                let run = self.run_once(&self.workload_of(index, workload), system, writes_max);
                let run = run.with_context(|| format!("{} on {}", workload.job.name, system.name));
                series[index].runs.push(run?);
            }
        }
        Ok(Outcome { workload: *workload, series })
    }

    /// The workload as the system with this index runs it.
    pub(crate) fn workload_of(&self, index: usize, workload: &Workload) -> Workload {
        let limit = self.reference_seconds.filter(|_| index > 0).unwrap_or(u32::MAX);
        Workload {
            job: Job { seconds: workload.job.seconds.min(limit), ..workload.job },
            ..*workload
        }
    }

    /// Does what all rounds of a workload need once.
    fn prepare(&self, volume: Volume, systems: &mut [&mut System]) -> Result<()> {
        for system in systems {
            let Client::Fio(target) = &system.client else { continue };
            if matches!(volume, Volume::Filled | Volume::Cached) && !system.is_filled {
                target.fill(self.filled_bytes)?;
                self.settle(system)?;
            }
            system.is_filled = volume != Volume::Empty;
        }
        Ok(())
    }

    /// Does what each run needs.
    fn prepare_run(&self, volume: Volume, system: &System) -> Result<()> {
        if let (Client::Fio(target), Volume::JustWritten | Volume::Empty) = (&system.client, volume)
        {
            if volume == Volume::Empty {
                target.trim(LARGE_VOLUME_BYTES)
            } else {
                target.fill(VOLUME_BYTES)
            }?;
            self.settle(system)?;
        }
        self.disk.sync()?;
        if let (Client::Fio(target), Volume::Cached) = (&system.client, volume) {
            // Some machines evict pages within seconds, while the other systems have their turn.
            target.warm(self.filled_bytes)?;
        }
        Ok(())
    }

    fn start_client(
        &self,
        workload: &Workload,
        target: &Target,
        writes_max: u64,
    ) -> Result<Running> {
        let Workload { job, volume, has_log, .. } = *workload;
        match volume {
            Volume::Filled | Volume::Cached => {
                let log: &[&str] = if has_log { &LOG } else { &[] };
                target.start(&job, self.filled_bytes, &[&REPEAT, log].concat())
            }
            Volume::JustWritten => target.start(&job, VOLUME_BYTES, &[]),
            Volume::Empty => {
                let limit = format!("--io_size={}k", writes_max * u64::from(job.block_kib));
                target.start(&job, LARGE_VOLUME_BYTES, &["--norandommap", &limit])
            }
        }
    }

    fn run_once(&self, workload: &Workload, system: &System, writes_max: u64) -> Result<Run> {
        self.prepare_run(workload.volume, system)?;
        let (job, servers) = (workload.job, &system.servers);
        let (term, checkpoints) = (servers.term(), servers.checkpoints());
        let before = Counters::read(&self.disk, &servers.pids())?;
        let client = match &system.client {
            Client::Etcd(members) => members.run(&job),
            Client::Fio(target) => self.start_client(workload, target, writes_max)?.finish(&job),
        }?;
        let checkpoints = servers.checkpoints().zip(checkpoints).map(|(now, then)| now - then);
        let after = if job.reads() {
            Counters::read(&self.disk, &servers.pids())?
        } else {
            self.settle(system)?
        };
        let had_election = servers.term() != term;
        Ok(Run { job, client, used: after.since(&before), checkpoints, had_election })
    }

    /// Waits until the servers have stopped writing. Returns the counters after their last writes.
    fn settle(&self, system: &System) -> Result<Counters> {
        system.servers.start_deferred_work();
        let pids = system.servers.pids();
        let mut counters = Counters::read(&self.disk, &pids)?;
        let mut written = bytes_written_by(&pids)?;
        let started = Instant::now();
        let mut last_busy = started;
        while last_busy.elapsed() < system.servers.quiet_time() {
            if started.elapsed() > SETTLE_MAX {
                eprintln!("{} still writes after {SETTLE_MAX:?}, and slows others", system.name);
                break;
            }
            sleep(POLL_INTERVAL);
            let before = std::mem::replace(&mut written, bytes_written_by(&pids)?);
            if written - before > IDLE_BYTES_MAX {
                (last_busy, counters) = (Instant::now(), Counters::read(&self.disk, &pids)?);
            }
        }
        Ok(counters)
    }
}

/// Every second round is reversed, so that a drift of the machine favours no system.
pub(crate) fn order(round: u32, systems: usize) -> Vec<usize> {
    if round.is_multiple_of(2) { (0..systems).collect() } else { (0..systems).rev().collect() }
}

impl Series {
    pub(crate) fn values(&self, figure: Figure) -> Vec<f64> {
        self.runs.iter().filter_map(figure).collect()
    }

    pub(crate) fn spread(&self, figure: Figure) -> Option<Spread> {
        Spread::of(self.values(figure))
    }

    /// For each round, this system's figure divided by that of `other`.
    pub(crate) fn ratios(&self, other: &Self, figure: Figure) -> Vec<f64> {
        let ratio = |(own, other)| Some(figure(own)? / figure(other)?);
        self.runs.iter().zip(&other.runs).filter_map(ratio).filter(|it| it.is_finite()).collect()
    }
}

impl Outcome {
    /// The planned length of the runs, for a title.
    pub(crate) fn durations(&self) -> String {
        let full = self.workload.job.seconds;
        match self.series.last().and_then(|series| series.runs.first()) {
            Some(run) if run.job.seconds < full => {
                format!("{full} s, others {} s", run.job.seconds)
            }
            _ => format!("{full} s"),
        }
    }

    /// Events that make the figures less reliable.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let Workload { job, volume, .. } = self.workload;
        let mut warnings = Vec::new();
        for Series { system, runs } in &self.series {
            if runs.iter().any(|run| run.had_election) {
                warnings.push(format!("{}, {system}: the leader changed during a run", job.name));
            }
            let missed = runs.iter().filter(|run| run.read_per_byte() > Some(MISSES_MAX)).count();
            if volume == Volume::Cached && missed > 0 {
                warnings.push(format!("{}, {system}: {missed} runs read from the disk", job.name));
            }
            let shortest = runs.iter().filter_map(Run::seconds).fold(f64::INFINITY, f64::min);
            if volume == Volume::Empty && shortest < 0.95 * f64::from(runs[0].job.seconds) {
                warnings.push(format!(
                    "{}, {system}: a run ended after {shortest:.1} s, for lack of disk space",
                    job.name
                ));
            }
        }
        warnings
    }
}

/// The figures. Each of them is a [`Figure`].
impl Run {
    pub(crate) fn rate(&self) -> Option<f64> {
        Some(self.job.rate(&self.client))
    }

    pub(crate) fn seconds(&self) -> Option<f64> {
        Some(self.client.bytes / self.client.bytes_per_second)
    }

    pub(crate) fn p50_ms(&self) -> Option<f64> {
        Some(self.client.p50_ms)
    }

    pub(crate) fn p999_ms(&self) -> Option<f64> {
        Some(self.client.p999_ms)
    }

    pub(crate) fn written_per_byte(&self) -> Option<f64> {
        Some(self.used.disk?.bytes_written / self.client.bytes)
    }

    pub(crate) fn read_per_byte(&self) -> Option<f64> {
        Some(self.used.disk?.bytes_read / self.client.bytes)
    }

    pub(crate) fn flushes_per_request(&self) -> Option<f64> {
        Some(self.used.disk?.flushes / self.requests())
    }

    /// `None` for the raw disk, which has no server.
    pub(crate) fn server_cpu_us(&self) -> Option<f64> {
        let seconds = self.used.server_cpu_seconds;
        (seconds > 0.0).then(|| seconds * 1e6 / self.requests())
    }

    pub(crate) fn machine_cpu_us(&self) -> Option<f64> {
        Some(self.used.machine_cpu_seconds * 1e6 / self.requests())
    }

    pub(crate) fn checkpoints(&self) -> Option<f64> {
        self.checkpoints
    }

    fn requests(&self) -> f64 {
        self.client.bytes / self.job.request_bytes()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::counters::DiskIo;
    use crate::workload::{Seconds, select};

    /// Runs of 1 s with writes of 4 KiB. Each write costs 3 blocks, half a flush and 100 µs.
    pub(crate) fn outcome(rates: &[(&str, &[f64])]) -> Outcome {
        let workload = select("4k-randwrite-qd16", Seconds::all(1)).unwrap()[0];
        let run = |rate: &f64| {
            let bytes = rate * 4096.0;
            let disk = DiskIo { bytes_read: 0.0, bytes_written: 3.0 * bytes, flushes: rate / 2.0 };
            let (server_cpu_seconds, machine_cpu_seconds) = (rate / 1e4, rate / 5e3);
            Run {
                job: workload.job,
                client: Transferred {
                    bytes,
                    bytes_per_second: bytes,
                    p50_ms: 2.0,
                    p99_ms: 9.0,
                    p999_ms: 40.0,
                },
                used: Counters { disk: Some(disk), server_cpu_seconds, machine_cpu_seconds },
                checkpoints: None,
                had_election: false,
            }
        };
        let series = |(name, rates): &(&str, &[f64])| Series {
            system: (*name).to_owned(),
            runs: rates.iter().map(run).collect(),
        };
        Outcome { workload, series: rates.iter().map(series).collect() }
    }

    #[test]
    fn every_second_round_is_reversed() {
        assert_eq!([0, 1, 2].map(|round| order(round, 3)), [[0, 1, 2], [2, 1, 0], [0, 1, 2]]);
    }

    #[test]
    fn only_the_long_runs_of_references_are_shortened() {
        let disk = Disk::of(&std::env::temp_dir()).unwrap();
        let rounds = Rounds {
            count: 1,
            disk,
            filled_bytes: 0,
            reference_seconds: Some(20),
            interleaves: false,
        };
        let seconds = |index, job| {
            rounds.workload_of(index, &select(job, Seconds::FULL).unwrap()[0]).job.seconds
        };
        assert_eq!([seconds(0, "qd64"), seconds(1, "qd64"), seconds(1, "1m-read")], [60, 20, 10]);
    }

    #[test]
    fn a_ratio_compares_runs_of_the_same_round() {
        let outcome = outcome(&[("a", &[100.0, 400.0, 200.0]), ("b", &[50.0, 100.0, 400.0])]);
        assert_eq!(outcome.series[0].ratios(&outcome.series[1], Run::rate), [2.0, 4.0, 0.5]);
    }

    #[test]
    fn an_election_and_a_short_run_are_reported() {
        let mut outcome = outcome(&[("a", &[100.0])]);
        assert_eq!(outcome.warnings(), [""; 0]);
        outcome.series[0].runs[0].had_election = true;
        (outcome.workload.volume, outcome.series[0].runs[0].job.seconds) = (Volume::Empty, 60);
        assert_eq!(outcome.warnings().len(), 2);
    }
}
