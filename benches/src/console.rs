//! Measures the pages of the console with many volumes, and what the history costs small writes.
//!
//! Two clusters take turns. One keeps a history and has a page open, and the other has neither.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use nbd_testkit::process::cpu_time;
use nbd_testkit::{Cluster, ServerProcess};

use crate::control::{create_volumes, quantile, timed};
use crate::fio::Job;
use crate::server::{EXPORT, VOLUME_BYTES};
use crate::{Paths, median};

const PAGES: [&str; 13] = [
    "",
    "/volumes",
    "/volumes?contains=9999",
    "/volumes?sort=-allocated",
    "/volumes/show?name=volume-000007",
    "/volumes/deleted",
    "/clients",
    "/shards",
    "/nodes",
    "/nodes/show?node=nbd-1-1",
    "/capacity",
    "/history",
    "/events",
];

/// A browser asks for the open page this often.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of volumes in each cluster.
    #[arg(long, default_value_t = 10_000)]
    volumes: usize,
    /// Number of rounds. Each round writes to both clusters once.
    #[arg(long, default_value_t = 9)]
    rounds: usize,
    /// Seconds of each run. A sample is taken every 10 s.
    #[arg(long, default_value_t = 10)]
    seconds: u32,
}

struct Site {
    cluster: Cluster,
    control: ServerProcess,
    has_history: bool,
}

impl Site {
    fn start(has_history: bool, volumes: usize, job: &Job, paths: &Paths) -> Result<Self> {
        let builder = Cluster::builder().replicas(3).program(&paths.replica).under(&paths.dir);
        let builder = builder.name("bench").default_size(&format!("{VOLUME_BYTES}B"));
        let mut cluster = builder.argument(&format!("--history={has_history}")).start();
        cluster.wait_for_map();
        cluster.put_balancer_in_front();
        let control = cluster.control_with(&["--allowed-host=test"]);
        create_volumes(&control, volumes)?;
        job.prepare(&cluster.front().uri(EXPORT))?;
        Ok(Self { cluster, control, has_history })
    }

    fn cpu_us(&mut self) -> f64 {
        let others = [self.control.pid(), self.cluster.front().pid()];
        let pids = self.cluster.nodes().iter().map(|node| node.pid()).chain(others);
        pids.map(cpu_time).sum::<Duration>().as_secs_f64() * 1e6
    }

    /// Returns the writes a second, and the CPU time of all servers for each write.
    fn write(&mut self, job: &Job) -> Result<[f64; 2]> {
        let (before, is_done) = (self.cpu_us(), AtomicBool::new(!self.has_history));
        let written = thread::scope(|scope| {
            let control = &self.control;
            let browser = scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    load(control, "")?;
                    thread::sleep(REFRESH_INTERVAL);
                }
                anyhow::Ok(())
            });
            let written = job.run_counted(&self.cluster.front().uri(EXPORT));
            is_done.store(true, Ordering::Relaxed);
            browser.join().map_err(|_| anyhow!("the browser panicked"))?.and(written)
        })?;
        let block = f64::from(job.block_kib << 10);
        Ok([written.bytes_per_second / block, (self.cpu_us() - before) * block / written.bytes])
    }
}

fn load(control: &ServerProcess, page: &str) -> Result<()> {
    let status = control.get(&format!("/console{page}")).status;
    ensure!(status == 200, "the page {page} has the status {status}");
    Ok(())
}

pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    let seconds = args.seconds;
    let job = Job { name: "4k-randwrite-qd16", rw: "randwrite", block_kib: 4, depth: 16, seconds };
    let start = |has_history| Site::start(has_history, args.volumes, &job, paths);
    let (mut sites, mut runs) = ([start(false)?, start(true)?], [Vec::new(), Vec::new()]);
    for round in 0..args.rounds {
        for at in [round % 2, 1 - round % 2] {
            runs[at].push(sites[at].write(&job)?);
        }
    }
    for (at, what) in ["4 KiB writes a second", "CPU us a write"].into_iter().enumerate() {
        let [mut without, mut with] =
            runs.each_ref().map(|of| Vec::from_iter(of.iter().map(|it| it[at])));
        let mut ratios =
            Vec::from_iter(with.iter().zip(&without).map(|(with, without)| with / without));
        let [least, ratio, most] = [0.0, 0.5, 1.0].map(|share| quantile(&mut ratios, share));
        println!(
            "{what}: {:.0} without, {:.0} with history and console, ratio {ratio:.3} \
             ({least:.2} to {most:.2})",
            median(&mut without),
            median(&mut with),
        );
    }
    for page in PAGES {
        let times = (0..21).map(|_| timed(|| load(&sites[1].control, page)));
        let mut times = times.collect::<Result<Vec<_>>>()?;
        let [p50, max] = [0.5, 1.0].map(|share| quantile(&mut times, share));
        println!("/console{page}: p50 {p50:.1} ms, at most {max:.1} ms");
    }
    Ok(())
}
