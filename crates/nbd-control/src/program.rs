//! The entry point of `nbd-control`. `nbdctl` also runs it when invoked under that name.

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use nbd_map::restart;
use nbd_rpc::OwnRole;
use nbd_service::exit::{parse_args, report};
use nbd_service::shutdown::StopSignals;
use nbd_service::telemetry::PrometheusHandle;
use nbd_service::{ClusterConfig, Failure, Reloader, program};

use crate::service::sealing::Sealer;
use crate::{Args, Config, ControlApi, StartError};

/// Parses the command line, serves until stopped, and returns the exit code.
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
    let (log_format, check_config) = (args.log_format, args.check_config);
    if let Some(join) = args.join.parse().map_err(Failure::usage)? {
        let tls = args.tls.open().map_err(Failure::usage)?;
        return program::run(log_format, |metrics| async move {
            let found =
                join.find_or_saved(args.state_dir.as_deref(), tls, OwnRole::Control).await?;
            let config = Config::new(found.config, args).map_err(Failure::usage)?;
            config.live.offer(found.map.into());
            config.live.set_seeds(join.addresses);
            if check_config { check(&config) } else { serve(config, None, metrics).await }
        });
    }
    let cluster = ClusterConfig::of_service(args.cluster.as_deref())?;
    let file = args.cluster.clone();
    let config = Config::new(cluster, args).map_err(Failure::usage)?;
    if check_config {
        return check(&config);
    }
    program::run(log_format, |metrics| serve(config, file, metrics))
}

/// Implements `--check-config`.
fn check(config: &Config) -> Result<(), Failure> {
    config.check_traces().map_err(Failure::usage)?;
    config.check_tokens().map_err(Failure::usage)?;
    config.sealing_key.as_deref().map(Sealer::read).transpose().map_err(Failure::usage)?;
    Ok(write!(io::stdout(), "{config}").context("print the configuration")?)
}

/// The first signal starts a graceful shutdown. A second signal exits immediately.
async fn serve(
    config: Config,
    file: Option<PathBuf>,
    metrics: PrometheusHandle,
) -> Result<(), Failure> {
    let reloader = Reloader::install(config.live.clone(), file)?;
    reloader.spawn();
    let mut signals = StopSignals::install().context("watch for signals")?;
    let live = config.live.clone();
    let started = tokio::select! {
        started = ControlApi::start(config, metrics) => started,
        // Binding can wait a long time for the address, so a signal must interrupt it.
        _ = signals.next() => return Ok(()),
    };
    let control = match started {
        Ok(control) => control,
        Err(error @ (StartError::Tokens(_) | StartError::SealingKey(_))) => {
            return Err(Failure::usage(error));
        }
        Err(error) => return Err(error.into()),
    };
    tokio::select! {
        signal = signals.next() => tracing::info!(?signal, "stopping"),
        () = restart::accepted(&live, |order| order.control == restart::process_instance()) => {}
    }
    tokio::select! {
        () = control.stop() => {}
        signal = signals.next() => tracing::warn!(?signal, "second signal: exiting immediately"),
    }
    Ok(())
}
