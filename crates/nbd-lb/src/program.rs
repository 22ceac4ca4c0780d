//! The entry point of `nbd-lb`. `nbdctl` also runs it when invoked under that name.

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use nbd_map::restart;
use nbd_rpc::OwnRole;
use nbd_service::exit::{parse_args, report};
use nbd_service::shutdown::StopSignals;
use nbd_service::telemetry::PrometheusHandle;
use nbd_service::{ClusterConfig, Failure, Reloader, program};

use crate::{Args, Config, LoadBalancer};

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
                join.find_or_saved(args.state_dir.as_deref(), tls, OwnRole::Balancer).await?;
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
    Ok(write!(io::stdout(), "{config}").context("print the configuration")?)
}

/// Runs until a signal arrives, a successor has taken over, or the machine restarts. The first
/// signal starts a drain. A second signal exits immediately.
async fn serve(
    config: Config,
    file: Option<PathBuf>,
    metrics: PrometheusHandle,
) -> Result<(), Failure> {
    let reloader = Reloader::install(config.live.clone(), file)?;
    reloader.spawn();
    let mut signals = StopSignals::install().context("watch for signals")?;
    let live = config.live.clone();
    let balancer = tokio::select! {
        started = LoadBalancer::start(config, metrics) => started?,
        _ = signals.next() => return Ok(()),
    };
    let mut signalled = false;
    tokio::select! {
        signal = signals.next() => {
            signalled = true;
            tracing::info!(?signal, "stopping");
        }
        () = balancer.replaced() => {}
        // Clients do not leave by themselves, so a drain would only keep the port closed.
        () = restart::accepted(&live, |order| order.balancer == balancer.instance) => {}
    }
    let drains = signalled;
    let end = async {
        if drains {
            balancer.drain().await;
        }
        balancer.stop().await;
    };
    tokio::pin!(end);
    loop {
        tokio::select! {
            () = &mut end => return Ok(()),
            signal = signals.next() => {
                if signalled {
                    tracing::warn!(?signal, "second signal: exiting immediately");
                    return Ok(());
                }
                signalled = true;
            }
        }
    }
}
