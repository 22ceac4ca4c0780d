//! The program `nbd-replica`, which serves the replicas of one node. This crate's binary runs it,
//! and so does `nbdctl` when invoked under that name.

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use nbd_map::JoinFlags;
use nbd_service::exit::{parse_args, report};
use nbd_service::telemetry::PrometheusHandle;
use nbd_service::{ClusterConfig, Failure, HostPort, Reloader, program, shutdown};

use crate::app::last_resort;
use crate::app::missing_disk::refuse_old_copy;
use crate::map::machine;
use crate::{
    Args, Config, InvalidConfig, JoinSettings, MissingDisk, Replica, StartError, UnencryptedDisk,
};

/// Parses the command line, serves until shutdown, and returns the exit code.
pub fn main() -> ExitCode {
    match parse_args::<Args>() {
        Ok(args) => report(run(args)),
        Err(code) => code,
    }
}

/// Serves until stopped.
///
/// # Errors
/// The settings are invalid, or the service fails.
pub fn run(args: Args) -> Result<(), Failure> {
    let node = || args.node.clone().ok_or_else(|| Failure::usage(InvalidConfig::NoName));
    if args.discard_damaged_log {
        let report = last_resort::discard_log(&args.data_dir, &node()?)?;
        write!(io::stdout(), "{report}")
            .context("the log was discarded, but the report is lost")?;
        return Ok(());
    }
    if args.wait_for_data
        && !args.check_config
        && let Some(missing) = MissingDisk::detect(&args.data_dir, args.node.as_ref())
    {
        return program::run(args.log_format, |_| missing.wait());
    }
    refuse_old_copy(&args.data_dir)?;
    let requires_encrypted_disk = args.require_encrypted_disk;
    if requires_encrypted_disk && let Some(disk) = UnencryptedDisk::detect(&args.data_dir) {
        // The disk may be unlocked later in the boot.
        return Err(Failure::restart(anyhow::Error::new(disk)));
    }
    let zone = JoinFlags::value("--zone", args.zone.as_deref()).map_err(Failure::usage)?;
    let complete = |config: Config| {
        let config = Config { requires_encrypted_disk, ..config };
        config.with_zone(zone).with_isolation_exit(args.isolation_exit).map_err(Failure::usage)
    };
    let tls = || args.tls.open().map_err(Failure::usage);
    if let Some(join) = args.join.parse().map_err(Failure::usage)? {
        let advertise = args.advertise.filter(|host| !host.is_empty());
        let chooses_address = advertise.is_none();
        let ports = [args.nbd_port, args.grpc_port, args.http_port];
        let settings = JoinSettings { join, node: args.node, advertise, ports };
        let joining = Config::joining(settings, None, args.data_dir, args.tuning, tls()?);
        return program::run(args.log_format, |metrics| async move {
            let mut config = complete(joining.await.map_err(failure)?)?;
            if config.zone.is_none() {
                config.zone = machine::shared_zone(&config).await;
            }
            let chosen = chooses_address.then(|| config.addresses.grpc.clone());
            if args.check_config {
                check(&config)
            } else {
                serve(config, None, chosen, metrics).await
            }
        });
    }
    let cluster = ClusterConfig::of_service(args.cluster.as_deref())?;
    let config = Config::new(cluster, node()?, args.data_dir, args.tuning);
    let config = complete(config.map_err(Failure::usage)?)?.with_tls(tls()?);
    if args.check_config {
        return check(&config);
    }
    program::run(args.log_format, |metrics| serve(config, args.cluster, None, metrics))
}

/// Implements `--check-config`.
fn check(config: &Config) -> Result<(), Failure> {
    config.check_traces().map_err(Failure::usage)?;
    Ok(write!(io::stdout(), "{config}").context("print the configuration")?)
}

fn failure(error: StartError) -> Failure {
    match error {
        StartError::Config(invalid) => Failure::usage(invalid),
        error => error.into(),
    }
}

/// Runs the node until a signal arrives, or the node fails, is isolated, or accepts a restart.
async fn serve(
    config: Config,
    file: Option<PathBuf>,
    chosen_address: Option<HostPort>,
    metrics: PrometheusHandle,
) -> Result<(), Failure> {
    let reloader = Reloader::install(config.live.clone(), file)?;
    let signal = shutdown::wait_for_signal();
    tokio::pin!(signal);
    let replica = tokio::select! {
        started = Replica::start(config, metrics) => started.map_err(failure)?,
        signal = &mut signal => {
            signal.context("watch for signals")?;
            return Ok(());
        }
    };
    // A SIGHUP during the start takes effect now, when the node knows which shards are formed.
    let node = || Some(replica.running_node());
    tokio::select! {
        never = reloader.run(&node) => match never {},
        signal = signal => {
            let signal = signal.context("watch for signals")?;
            tracing::info!(?signal, "stopping");
            replica.stop().await.map_err(|reason| anyhow::anyhow!(reason).into())
        }
        () = replica.accepted_restart() => {
            tracing::info!("stopping for a restart");
            replica.stop().await.map_err(|reason| anyhow::anyhow!(reason).into())
        }
        reason = replica.isolated() => {
            // Stop gracefully, so that all data is flushed before the next process starts.
            replica.stop().await.map_err(|reason| anyhow::anyhow!(reason))?;
            Err(Failure::restart(anyhow::anyhow!(reason)))
        }
        address = machine::lost_address(chosen_address) => {
            replica.stop().await.map_err(|reason| anyhow::anyhow!(reason))?;
            Err(Failure::restart(anyhow::anyhow!(
                "the machine has lost the node's address {address}: start the node again, so that \
                 it registers another one, or set --advertise"
            )))
        }
        reason = replica.failed() => {
            replica.abandon();
            Err(anyhow::anyhow!(reason).into())
        }
    }
}
