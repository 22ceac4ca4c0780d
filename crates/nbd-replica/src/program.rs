//! The program `nbd-replica`, which serves the replicas of one node. This crate's binary runs it,
//! and so does `nbdctl` when invoked under that name.

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use nbd_service::exit::{parse_args, report};
use nbd_service::telemetry::PrometheusHandle;
use nbd_service::{ClusterConfig, Failure, Reloader, program, shutdown};

use crate::app::last_resort;
use crate::{Args, Config, Replica};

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
    if args.discard_damaged_log {
        let report = last_resort::discard_log(&args.data_dir, &args.node)?;
        write!(io::stdout(), "{report}")
            .context("the log was discarded, but the report is lost")?;
        return Ok(());
    }
    let cluster = ClusterConfig::from_file_or_env(args.cluster.as_deref())?;
    let file = args.cluster.clone();
    let config = Config::new(cluster, args.node, args.data_dir, args.tuning)
        .and_then(|config| config.with_isolation_exit(args.isolation_exit))
        .map_err(Failure::usage)?
        .with_tls(args.tls.open().map_err(Failure::usage)?);
    if args.check_config {
        config.check_traces().map_err(Failure::usage)?;
        write!(io::stdout(), "{config}").context("print the configuration")?;
        return Ok(());
    }
    program::run(args.log_format, |metrics| serve(config, file, metrics))
}

/// Runs the node until a signal arrives, or the node fails or is isolated.
async fn serve(
    config: Config,
    file: Option<PathBuf>,
    metrics: PrometheusHandle,
) -> Result<(), Failure> {
    let reloader = Reloader::install(config.live.clone(), file)?;
    let signal = shutdown::wait_for_signal();
    tokio::pin!(signal);
    let replica = tokio::select! {
        started = Replica::start(config, metrics) => started?,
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
        reason = replica.isolated() => {
            // Stop gracefully, so that all data is flushed before the next process starts.
            replica.stop().await.map_err(|reason| anyhow::anyhow!(reason))?;
            Err(Failure::restart(anyhow::anyhow!(reason)))
        }
        reason = replica.failed() => {
            replica.abandon();
            Err(anyhow::anyhow!(reason).into())
        }
    }
}
