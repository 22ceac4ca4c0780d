//! Compares the I/O of two `nbdctl` programs, such as the builds of two commits.
//!
//! Each program runs three replicas and a load balancer, and fio attaches to the load balancer.
//! Both clusters run at the same time, and the jobs alternate between them. The CPU time per
//! request varies less than the rate, so it shows smaller differences.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use nbd_testkit::process::cpu_time;
use nbd_testkit::{Cluster, ServerProcess};

use crate::fio::Job;
use crate::server::{EXPORT, cluster};
use crate::{Paths, jobs, median};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The `nbdctl` that serves as the reference.
    old: PathBuf,
    /// The `nbdctl` to compare with it.
    new: PathBuf,
    /// Number of rounds. Each round runs a job once with each program.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Seconds of each run.
    #[arg(long, default_value_t = 2)]
    seconds: u32,
    /// Runs only the jobs whose name contains this.
    #[arg(long, default_value = "")]
    only: String,
}

pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    let mut sides = [Side::start("old", &args.old, paths)?, Side::start("new", &args.new, paths)?];
    println!(
        "{:<18} {:>8} {:>8} {:<5} {:>7} {:>17} {:>8} {:>7}",
        "job", "old", "new", "", "new/old", "CPU µs: old", "new", "new/old"
    );
    for job in jobs(args.seconds).iter().filter(|job| job.name.contains(&args.only)) {
        for side in &sides {
            job.prepare(&side.balancer.uri(EXPORT))?;
        }
        let (mut rates, mut cpu) = (Paired::default(), Paired::default());
        for round in 0..args.rounds.max(1) {
            // Alternate the order, so that neither side always inherits a busy disk.
            for index in [round % 2, 1 - round % 2] {
                let (rate, cpu_us) = sides[index].measure(job)?;
                rates.0[index].push(rate);
                cpu.0[index].push(cpu_us);
            }
        }
        let ([old, new, ratio], [old_cpu, new_cpu, cpu_ratio]) = (rates.medians(), cpu.medians());
        let (name, unit) = (job.name, job.unit());
        println!(
            "{name:<18} {old:>8.0} {new:>8.0} {unit:<5} {ratio:>7.2} {old_cpu:>17.1} \
             {new_cpu:>8.1} {cpu_ratio:>7.2}"
        );
    }
    Ok(())
}

/// The services of one program.
struct Side {
    balancer: ServerProcess,
    cluster: Cluster,
}

impl Side {
    fn start(name: &str, nbdctl: &Path, paths: &Paths) -> Result<Self> {
        let nbdctl = nbdctl.canonicalize().with_context(|| format!("find {}", nbdctl.display()))?;
        // `nbdctl` runs as a service when it is started under the service's name.
        let links = std::path::absolute(paths.dir.join(format!("programs-{name}")))?;
        fs::create_dir_all(&links).with_context(|| format!("create {}", links.display()))?;
        for service in ["nbd-replica", "nbd-lb"] {
            let link = links.join(service);
            // An earlier run may have left the link.
            let _ = fs::remove_file(&link);
            symlink(&nbdctl, &link).with_context(|| format!("create {}", link.display()))?;
        }
        let cluster = cluster(3, &paths.dir, &links.join("nbd-replica"));
        Ok(Self { balancer: cluster.balancer(), cluster })
    }

    /// Returns the rate in the job's unit, and the services' CPU microseconds for each request.
    fn measure(&mut self, job: &Job) -> Result<(f64, f64)> {
        let before = self.cpu_seconds();
        let moved = job.run_counted(&self.balancer.uri(EXPORT))?;
        let request_bytes = f64::from(job.block_kib) * 1024.0;
        let unit_bytes = if job.unit() == "IOPS" { request_bytes } else { f64::from(1 << 20) };
        let cpu_us = (self.cpu_seconds() - before) * 1e6 / (moved.bytes / request_bytes);
        Ok((moved.bytes_per_second / unit_bytes, cpu_us))
    }

    fn cpu_seconds(&mut self) -> f64 {
        let services = self.cluster.nodes().iter().map(|node| node.pid());
        services.chain([self.balancer.pid()]).map(|pid| cpu_time(pid).as_secs_f64()).sum()
    }
}

/// One figure of the old and of the new program, for each round.
#[derive(Default)]
struct Paired([Vec<f64>; 2]);

impl Paired {
    /// The medians of the old figures, the new figures, and the ratios of the rounds.
    fn medians(self) -> [f64; 3] {
        let [mut old, mut new] = self.0;
        let mut ratios: Vec<f64> = old.iter().zip(&new).map(|(old, new)| new / old).collect();
        [median(&mut old), median(&mut new), median(&mut ratios)]
    }
}
