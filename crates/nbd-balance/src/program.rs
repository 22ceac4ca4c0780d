//! The entry point of `nbdctl balance`.

use std::io::{self, Write as _};

use anyhow::Context as _;
use nbd_service::shutdown::StopSignals;
use nbd_service::telemetry::PrometheusHandle;
use nbd_service::{Failure, program};

use crate::{Args, Balancer, Config};

/// Runs until SIGTERM or SIGINT.
///
/// # Errors
/// The settings are invalid, or an address cannot be bound.
pub fn run(args: Args) -> Result<(), Failure> {
    let (log_format, check_config) = (args.log_format, args.check_config);
    let config = Config::new(args).map_err(Failure::usage)?;
    if check_config {
        write!(io::stdout(), "{config}").context("print the configuration")?;
        return Ok(());
    }
    program::run(log_format, |metrics| serve(config, metrics))
}

/// The first signal starts a drain. A second signal exits immediately.
async fn serve(config: Config, metrics: PrometheusHandle) -> Result<(), Failure> {
    let mut signals = StopSignals::install().context("watch for signals")?;
    let balancer = tokio::select! {
        started = Balancer::start(config, metrics) => started?,
        // Binding can wait a long time for an address, so a signal must interrupt it.
        _ = signals.next() => return Ok(()),
    };
    let signal = signals.next().await;
    tracing::info!(?signal, "stopping");
    let end = async {
        balancer.drain().await;
        balancer.stop().await;
    };
    tokio::select! {
        () = end => {}
        signal = signals.next() => tracing::warn!(?signal, "second signal: exiting immediately"),
    }
    Ok(())
}
