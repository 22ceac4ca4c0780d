//! Measures the overhead of tracing on writes. Compares three clusters: no collector, a collector
//! without sampling, and one request in a thousand sampled.
//!
//! The overhead is smaller than the run-to-run noise of a shared machine. The benchmark therefore
//! runs many short rounds over all clusters. It also compares the CPU time per write of load
//! balancer and replicas, which other programs affect less.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use nbd_testkit::process::cpu_time;
use nbd_testkit::{Cluster, ClusterBuilder, ServerProcess, SpanCollector};

use crate::fio::Job;
use crate::server::{EXPORT, VOLUME_BYTES};
use crate::{Paths, median};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of rounds. Each round writes to every cluster once.
    #[arg(long, default_value_t = 15)]
    rounds: usize,
    /// Seconds of each run.
    #[arg(long, default_value_t = 4)]
    seconds: u32,
    /// An `nbd-replica` built without tracing, to run as a fourth cluster and as the baseline.
    /// `nbd-lb` must be in the same directory.
    #[arg(long)]
    without: Option<PathBuf>,
}

/// One tracing configuration: a cluster, its load balancer, and the results so far.
struct TracedCluster {
    name: &'static str,
    cluster: Cluster,
    balancer: ServerProcess,
    rates: Vec<f64>,
    cpu_us: Vec<f64>,
}

impl TracedCluster {
    fn start(
        name: &'static str,
        replica: &Path,
        paths: &Paths,
        environment: &[(&str, &str)],
    ) -> Result<Self> {
        let builder = Cluster::builder().replicas(3).program(replica).under(&paths.dir);
        let builder = builder.name("bench").default_size(&format!("{VOLUME_BYTES}B"));
        let with = |builder: ClusterBuilder, (name, value): &(&str, &str)| {
            builder.environment(name, value)
        };
        let mut cluster = environment.iter().fold(builder, with).start();
        cluster.wait_until_serving();
        let balancer = cluster.balancer();
        JOB.prepare(&balancer.uri(EXPORT))?;
        Ok(Self { name, cluster, balancer, rates: Vec::new(), cpu_us: Vec::new() })
    }

    fn cpu_s(&mut self) -> f64 {
        let balancer = cpu_time(self.balancer.pid());
        let replicas = self.cluster.nodes().iter().map(|node| cpu_time(node.pid()));
        (balancer + replicas.sum::<Duration>()).as_secs_f64()
    }

    fn write(&mut self, seconds: u32) -> Result<()> {
        let before = self.cpu_s();
        let transferred = Job { seconds, ..JOB }.run_counted(&self.balancer.uri(EXPORT))?;
        let writes = transferred.bytes / f64::from(JOB.block_kib << 10);
        self.rates.push(transferred.bytes_per_second / f64::from(JOB.block_kib << 10));
        let took = self.cpu_s() - before;
        self.cpu_us.push(took * 1e6 / writes);
        Ok(())
    }
}

/// Small writes have the highest request rate, and so the highest overhead.
const JOB: Job =
    Job { name: "4k-randwrite-qd64", rw: "randwrite", block_kib: 4, depth: 64, seconds: 4 };

pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    let collector = SpanCollector::start();
    let endpoint = collector.endpoint();
    let export = ("OTEL_EXPORTER_OTLP_ENDPOINT", &*endpoint);
    let ratio =
        [export, ("OTEL_TRACES_SAMPLER", "traceidratio"), ("OTEL_TRACES_SAMPLER_ARG", "0.001")];
    let none = [export, ("OTEL_TRACES_SAMPLER", "always_off")];
    let mut clusters = Vec::new();
    if let Some(replica) = &args.without {
        clusters.push(TracedCluster::start("no tracing built in", replica, paths, &[])?);
    }
    clusters.push(TracedCluster::start("no collector", &paths.replica, paths, &[])?);
    clusters.push(TracedCluster::start("nothing sampled", &paths.replica, paths, &none)?);
    clusters.push(TracedCluster::start("1 in 1000 sampled", &paths.replica, paths, &ratio)?);
    for round in 0..args.rounds {
        // Rotate the order, so that after-effects of a run do not always hit the same cluster.
        for turn in 0..clusters.len() {
            let index = (round + turn) % clusters.len();
            clusters[index].write(args.seconds)?;
        }
    }
    println!("4 KiB writes at depth 64 through a load balancer, {} rounds", args.rounds);
    println!("                      IOPS   ratio   CPU us a write   ratio");
    let first = (clusters[0].rates.clone(), clusters[0].cpu_us.clone());
    let ratios = |own: &[f64], first: &[f64]| {
        median(&mut own.iter().zip(first).map(|(own, first)| own / first).collect::<Vec<_>>())
    };
    for TracedCluster { name, rates, cpu_us, .. } in &clusters {
        println!(
            "{name:<20} {:>6.0} {:>7.3} {:>16.1} {:>7.3}",
            median(&mut rates.clone()),
            ratios(rates, &first.0),
            median(&mut cpu_us.clone()),
            ratios(cpu_us, &first.1),
        );
    }
    println!("{} spans were collected", collector.received().len());
    Ok(())
}
