//! Benchmarks. Without a subcommand, [`compare`] measures Cinderblock and other storage systems in
//! one run on one disk. `docs/internals/BENCHMARKS.md` explains the method.
//!
//! Start with [`rounds`], which runs one [`workload`] on each [`system`] in turn. The speed of a
//! machine drifts, so the ratio within a round is more reliable than a rate.
//!
//! These benchmarks have no reference server: [`failover`], [`idle`], [`memory`], [`wiped`],
//! [`control`] and [`tracing`]. [`carrying`] compares the two modes of the load balancer.
//!
//! [`versus`] compares the I/O of two programs, and [`first_build`] the build time of two commits.
//! [`tls`] compares encrypted connections with plain ones. [`snapshots`] checks the bounds of
//! snapshots, clones and rollback. [`restart`] compares the replay of a log with the raw disk.
//! [`shares`] checks the bounds of limits and fair shares, and [`backup`] those of backups.
//! [`growth`] measures a join and a repair, and [`scale`] what more nodes gain.
//! [`pgbench`] runs a database through a real kernel, and [`encryption`] encrypted claims.
//! [`terabytes`] measures what must not grow with the stored data.
//! [`groups`] checks the bounds of snapshot groups.
//! [`migration`] checks the bounds of a live migration, and [`socket`] those of the local socket.
//! [`network`] and [`catch_up`] put each node on its own host, in a network namespace.

mod backup;
mod bounds;
mod carrying;
mod catch_up;
mod cgroup;
mod compare;
mod console;
mod control;
mod counters;
mod encryption;
mod failover;
mod fio;
mod first_build;
mod groups;
mod growth;
mod guest;
mod hosts;
mod idle;
mod memory;
mod migration;
mod network;
mod pgbench;
mod programs;
mod restart;
mod rounds;
mod scale;
mod secured;
mod server;
mod shares;
mod side_by_side;
mod snapshots;
mod socket;
mod spread;
mod sweeper;
mod system;
mod table;
mod terabytes;
mod tls;
mod tracing;
mod versus;
mod wiped;
mod workload;
mod writes;

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::{Parser, Subcommand};

use crate::spread::median;

/// Runs benchmarks and prints the results. Without a subcommand, compares Cinderblock with other
/// storage systems.
#[derive(Debug, Parser)]
struct Args {
    #[command(flatten)]
    compare: compare::Args,
    #[command(flatten)]
    paths: Paths,
    #[command(subcommand)]
    measurement: Option<Measurement>,
}

/// The disk and the program under test.
#[derive(Debug, Clone, clap::Args)]
struct Paths {
    /// Directory for the servers' data. Put it on the disk that you want to measure.
    #[arg(long, global = true, default_value = "target/bench-data")]
    dir: PathBuf,
    /// The `nbd-replica` binary to measure. `nbd-lb` must be in the same directory.
    #[arg(long, global = true, default_value = "target/release/nbd-replica")]
    replica: PathBuf,
    /// The `nbdctl` to measure, instead of `--replica`. It runs as each of the services.
    #[arg(long, global = true, conflicts_with = "replica")]
    nbdctl: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum Measurement {
    /// PostgreSQL on ext4 in a Linux guest, against qemu-nbd.
    Pgbench(pgbench::Args),
    /// Encrypted claims in a Linux guest, against their bounds.
    Encryption(encryption::Args),
    /// Round trips, rates and waits on a network with delay, a limited rate and loss. Needs root.
    Network(network::Args),
    /// What a returning node receives, and the clients' rate meanwhile. Needs root.
    CatchUp(catch_up::Args),
    /// Client stalls when the leader fails.
    Failover(failover::Args),
    /// Time that a killed replica needs to replay a full log.
    Restart(restart::Args),
    /// CPU and memory use of idle servers.
    Idle(idle::Args),
    /// Memory that servers retain after clients disconnect.
    Memory(memory::Args),
    /// Time and data that a wiped replica needs to become a voter under full load.
    Wiped(wiped::Args),
    /// The cost of a join and of a repair, against their bounds.
    Growth(growth::Args),
    /// The total rate of a cluster that grows from 3 nodes to 9, and the pause of a split.
    Scale(scale::Args),
    /// CPU use and throughput of a load balancer in each mode.
    Carrying(carrying::Args),
    /// Latency of the control API, and its effect on I/O.
    Control(control::Args),
    /// The pages of the console with many volumes, and what the history costs small writes.
    Console(console::Args),
    /// Overhead of tracing on small writes.
    Tracing(tracing::Args),
    /// Overhead of TLS: rates, memory and failover.
    Tls(tls::Args),
    /// Rates through the local socket, against a client that uses TLS itself.
    Socket(socket::Args),
    /// The cost of snapshots, clones and rollback, against their bounds.
    Snapshots(snapshots::Args),
    /// Pauses, comparisons, resyncs and starts with hundreds of GiB, and small writes.
    Terabytes(terabytes::Args),
    /// Snapshots of several busy volumes at one instant, against their bounds.
    Groups(groups::Args),
    /// Limits of volumes and fair shares, against their bounds.
    Shares(shares::Args),
    /// Backups and standby copies, against their bounds.
    Backup(backup::Args),
    /// The live migration of a virtual machine, against its bounds.
    Migration(migration::Args),
    /// I/O rates and CPU use of two `nbdctl` programs, side by side.
    Versus(versus::Args),
    /// Wall time and CPU time of the first build of two commits.
    FirstBuild(first_build::Args),
}

impl Measurement {
    /// Whether the benchmark creates only files, and processes of its own process group.
    const fn can_be_swept(&self) -> bool {
        matches!(
            self,
            Self::Network(_)
                | Self::CatchUp(_)
                | Self::Failover(_)
                | Self::Socket(_)
                | Self::Tls(_)
                | Self::Versus(_)
        )
    }
}

fn main() -> Result<()> {
    let Args { compare, mut paths, measurement } = Args::parse();
    std::fs::create_dir_all(&paths.dir).context("create the data directory")?;
    if measurement.as_ref().is_some_and(Measurement::can_be_swept) {
        paths.dir = sweeper::continue_in_child(&paths.dir)?;
    }
    // The links to `nbdctl` must exist until the measurement ends.
    let services = paths.nbdctl.as_ref().map(|nbdctl| server::Services::link(nbdctl, &paths.dir));
    let services = services.transpose()?;
    if let Some(services) = &services {
        paths.replica = services.replica();
    }
    match measurement {
        None => compare::run(&compare, &paths),
        Some(Measurement::Pgbench(args)) => pgbench::run(&args, &paths),
        Some(Measurement::Encryption(args)) => encryption::run(&args, &paths),
        Some(Measurement::Network(args)) => network::run(&args, &paths),
        Some(Measurement::CatchUp(args)) => catch_up::run(&args, &paths),
        Some(Measurement::Failover(args)) => failover::run(&args, &paths),
        Some(Measurement::Restart(args)) => restart::run(&args, &paths),
        Some(Measurement::Idle(args)) => idle::run(&args, &paths),
        Some(Measurement::Memory(args)) => memory::run(&args, &paths),
        Some(Measurement::Wiped(args)) => wiped::run(&args, &paths),
        Some(Measurement::Growth(args)) => growth::run(&args, &paths),
        Some(Measurement::Scale(args)) => scale::run(&args, &paths),
        Some(Measurement::Carrying(args)) => carrying::run(&args, &paths),
        Some(Measurement::Control(args)) => control::run(&args, &paths),
        Some(Measurement::Console(args)) => console::run(&args, &paths),
        Some(Measurement::Tracing(args)) => tracing::run(&args, &paths),
        Some(Measurement::Tls(args)) => tls::run(&args, &paths),
        Some(Measurement::Socket(args)) => socket::run(&args, &paths),
        Some(Measurement::Snapshots(args)) => snapshots::run(&args, &paths),
        Some(Measurement::Terabytes(args)) => terabytes::run(&args, &paths),
        Some(Measurement::Groups(args)) => groups::run(&args, &paths),
        Some(Measurement::Shares(args)) => shares::run(&args, &paths),
        Some(Measurement::Backup(args)) => backup::run(&args, &paths),
        Some(Measurement::Migration(args)) => migration::run(&args, &paths),
        Some(Measurement::Versus(args)) => versus::run(&args, &paths),
        Some(Measurement::FirstBuild(args)) => first_build::run(&args, &paths),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise a renamed flag would show only in the middle of a release build.
    #[test]
    fn the_training_of_the_shipped_program_has_valid_arguments() {
        for line in include_str!("../training.txt").lines().filter(|line| !line.starts_with('#')) {
            let parsed = Args::try_parse_from(["bench"].into_iter().chain(line.split(' ')));
            assert_eq!(parsed.err().map(|error| error.to_string()), None, "{line}");
        }
    }
}
