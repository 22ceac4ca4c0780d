//! Measures a cluster on [`Hosts`] whose links have a delay, a rate, a queue and loss.
//!
//! All systems run on the same hosts, and take turns. [`requests`] compares them from each
//! [`Place`]. [`choice`] and [`congestion`] measure only Cinderblock.

mod choice;
mod congestion;
mod requests;

use std::time::Duration;

use anyhow::Result;
use clap::{ValueEnum, value_parser};

use crate::Paths;
use crate::hosts::{Hosts, Link, OUTSIDE, Shaper, Site};
use crate::programs::Programs;
use crate::side_by_side::SideBySide;
use crate::system::System;
use crate::workload::{Seconds, select};

/// Small enough for the caches, so that the network decides and not the disk.
const VOLUME_BYTES: u64 = 64 << 20;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    programs: Programs,
    /// Also measures Ceph RBD, in the parts `trips` and `rates`.
    #[arg(long)]
    ceph: bool,
    /// Encrypts all connections: Cinderblock uses TLS, and Ceph its secure mode.
    #[arg(long)]
    tls: bool,
    /// Runs only these parts, with commas between them.
    #[arg(long, value_delimiter = ',', default_value = "trips,rates,choice,stream,loss")]
    only: Vec<Part>,
    /// Where the clients run in the parts `trips`, `rates` and `stream`.
    #[arg(long, value_delimiter = ',', default_value = "leader,follower,outside")]
    places: Vec<Place>,
    /// The jobs of the part `rates`: names or parts of names, with commas between them.
    #[arg(long, default_value = "4k-randwrite-qd16,1m-write-qd8,4k-randread-qd32,1m-read-qd8")]
    jobs: String,
    /// Number of rounds of the parts `rates` and `stream`.
    #[arg(long, default_value_t = 2, value_parser = value_parser!(u32).range(1..))]
    rounds: u32,
    /// Seconds of each run. Default: 1 for `trips`, 3 for `rates`, 8 for `stream`, 30 for `loss`.
    #[arg(long, value_parser = value_parser!(u32).range(1..=3600))]
    seconds: Option<u32>,
    /// The round trip between two hosts. The part `trips` always uses 20 ms.
    #[arg(long, default_value_t = 2)]
    round_trip_ms: u16,
    /// The rate of each host's link in MB/s, for each direction.
    #[arg(long, default_value_t = 25, value_parser = value_parser!(u32).range(1..))]
    rate_mb: u32,
    /// A link drops each packet that would wait longer than this.
    #[arg(long, default_value_t = 20)]
    queue_ms: u16,
    /// The packets that are lost in the part `loss`.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u8).range(..=50))]
    loss_percent: u8,
    /// The in-flight writes of 1 MiB in the part `stream`.
    #[arg(long, default_value_t = 32, value_parser = value_parser!(u32).range(1..=64))]
    stream_depth: u32,
    /// TCP's congestion control between the hosts, such as cubic. Default: that of this machine.
    #[arg(long)]
    congestion: Option<String>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Part {
    /// The round trips of a read and of a write.
    Trips,
    /// The rates of the jobs.
    Rates,
    /// The server that a copy outside the cluster chooses.
    Choice,
    /// The waits of a small writer beside a stream that fills the link.
    Stream,
    /// Elections while packets are lost.
    Loss,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Place {
    /// On the leader's machine.
    Leader,
    /// On a follower's machine.
    Follower,
    /// Outside the cluster, at the load balancer of the leader's machine.
    Outside,
    /// Outside the cluster, at the load balancer of a follower's machine.
    OutsideFollower,
}

/// What all parts share.
struct Bench<'a> {
    args: &'a Args,
    hosts: &'a Hosts,
    shaper: &'a Shaper,
    /// One for each program.
    sites: Vec<Site>,
    ceph: Option<System>,
    table: SideBySide,
}

/// Prints the table. A missed bound is no error.
pub(crate) fn run(args: &Args, paths: &Paths) -> Result<()> {
    let workloads = select(&args.jobs, Seconds::all(args.seconds.unwrap_or(3)))?;
    let programs = args.programs.list(paths)?;
    let hosts = &Hosts::create_and_enter(args.congestion.as_deref())?;
    let shaper = &Shaper::start(hosts)?;
    let ceph = args.ceph.then(|| System::ceph_on(hosts, args.tls, &paths.dir)).transpose()?;
    let sites =
        programs.iter().map(|it| Site::start(hosts, &it.paths, VOLUME_BYTES, args.tls, &[]));
    let sites = sites.collect::<Result<_>>()?;
    let security = if args.tls { "encrypted" } else { "plain" };
    let title = format!("{security}, {} MB/s, round trip {} ms", args.rate_mb, args.round_trip_ms);
    let names = programs.iter().map(|it| it.name).chain(args.ceph.then_some("Ceph"));
    let bench = Bench { args, hosts, shaper, sites, ceph, table: SideBySide::begin(&title, names) };
    bench.fill()?;
    for part in &args.only {
        shaper.set(args.link());
        match part {
            Part::Trips => bench.round_trips(),
            Part::Rates => workloads.iter().try_for_each(|workload| bench.rates(&workload.job)),
            Part::Choice => bench.choice(),
            Part::Stream => args.places.iter().try_for_each(|place| bench.stream(*place)),
            Part::Loss => bench.loss(),
        }?;
    }
    Ok(())
}

impl Args {
    fn link(&self) -> Link {
        Link {
            round_trip: Duration::from_millis(self.round_trip_ms.into()),
            bytes_per_second: f64::from(self.rate_mb) * 1e6,
            queue: Duration::from_millis(self.queue_ms.into()),
            loss: 0.0,
        }
    }
}

impl Place {
    /// The hosts of the client and of its load balancer.
    const fn hosts(self, leader: usize) -> (usize, usize) {
        let follower = (leader + 1) % OUTSIDE;
        match self {
            Self::Leader => (leader, leader),
            Self::Follower => (follower, follower),
            Self::Outside => (OUTSIDE, leader),
            Self::OutsideFollower => (OUTSIDE, follower),
        }
    }

    const fn describe(self) -> &'static str {
        match self {
            Self::Leader => "leader's machine",
            Self::Follower => "follower's machine",
            Self::Outside => "outside",
            Self::OutsideFollower => "outside, via a follower",
        }
    }
}
