//! Runs the services of one machine in the foreground, in place of systemd.

use std::path::PathBuf;
use std::time::Duration;
use std::{env, fs};

use anyhow::Context as _;
use nbd_service::shutdown::{Hangup, StopSignals};

use super::supervisor::ServiceEvent;
use super::{print_err, print_out, processes};
use crate::failure::{FAILED, Failure};

/// With the margin of the supervisor, this is the time that the unit of a node allows.
const SHUTDOWN_DEADLINE: Duration = Duration::from_secs(50);

/// A service that takes its settings from variables.
#[derive(Debug)]
pub(crate) struct MachineService {
    pub(crate) program: &'static str,
    /// The last value of a name counts.
    pub(crate) variables: Vec<(String, String)>,
    /// The address that serves `/readyz`.
    pub(crate) http: String,
}

/// Runs the load balancer, the control API and the node, until a signal arrives or `welcome` fails.
/// Must be polled on the main thread.
pub(crate) async fn run(
    services: &[MachineService; 3],
    welcome: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    let mut signals = StopSignals::install().context("watch for signals")?;
    let mut hangup = Hangup::install().context("watch for signals")?;
    let mut supervisor =
        processes::start_installed(&installed_path()?, services, SHUTDOWN_DEADLINE);
    let describe = |index: usize, reason: &str| format!("{}: {reason}", services[index].program);
    let report_exits = async {
        loop {
            if let (index, ServiceEvent::Exited(Err(reason))) = supervisor.next().await {
                print_err(&describe(index, &reason));
            }
        }
    };
    let result = tokio::select! {
        _ = signals.next() => Ok(()),
        () = hangup.wait() => Ok(()),
        Err(failure) = welcome => Err(failure),
        never = report_exits => never,
    };
    print_out("\nStopping.\n");
    let failures = tokio::select! {
        failures = supervisor.stop() => failures,
        // A second signal exits immediately. No acknowledged write is lost.
        _ = signals.next() => Vec::new(),
    };
    result?;
    let reasons: Vec<_> = failures.iter().map(|(index, why)| describe(*index, why)).collect();
    if reasons.is_empty() { Ok(()) } else { Err(Failure::new(FAILED, reasons.join("; "))) }
}

/// The path by which the user has called this program. An upgrade may change a link in that path.
fn installed_path() -> anyhow::Result<PathBuf> {
    let running = env::current_exe().context("locate the nbdctl executable")?;
    let called = PathBuf::from(env::args_os().next().unwrap_or_default());
    let search_path = env::var_os("PATH").unwrap_or_default();
    let found = env::split_paths(&search_path)
        .chain(env::current_dir().ok())
        .map(|directory| directory.join(&called))
        .find(|path| fs::canonicalize(path).is_ok_and(|target| target == running));
    Ok(found.unwrap_or(running))
}
