//! Runs the services of one machine in the foreground, in place of systemd.

use std::path::PathBuf;
use std::time::Duration;
use std::{env, fs};

use anyhow::Context as _;
use nbd_service::shutdown::{Hangup, StopSignals};
use tokio::sync::mpsc;

use super::supervisor::{ServiceEvent, Supervisor};
use super::{print_err, print_out, processes};
use crate::failure::{FAILED, Failure};

/// With the margin of the supervisor, this is the time that the unit of a node allows.
const SHUTDOWN_DEADLINE: Duration = Duration::from_secs(50);

/// A service that takes its settings from variables.
#[derive(Debug, Clone)]
pub(crate) struct MachineService {
    /// The prefix of its lines in the log.
    pub(crate) name: String,
    pub(crate) program: &'static str,
    /// The last value of a name counts.
    pub(crate) variables: Vec<(String, String)>,
    /// The address that serves `/readyz`, if the service has one.
    pub(crate) http: Option<String>,
}

/// Runs the load balancer, the control API and then the others, until a signal arrives or
/// `welcome` fails. Nodes that come `further` start too. Must be polled on the main thread.
pub(crate) async fn run(
    services: &[MachineService],
    mut further: mpsc::Receiver<MachineService>,
    welcome: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    let mut signals = StopSignals::install().context("watch for signals")?;
    let mut hangup = Hangup::install().context("watch for signals")?;
    let (nbdctl, (mut supervisor, handles)) = (installed_path()?, Supervisor::new(services.len()));
    for (service, handle) in services.iter().zip(handles) {
        processes::start_installed(&nbdctl, service, SHUTDOWN_DEADLINE, handle);
    }
    let mut names = Vec::from_iter(services.iter().map(|service| service.name.clone()));
    let report_exits = async {
        loop {
            tokio::select! {
                Some(node) = further.recv() => {
                    processes::start_installed(&nbdctl, &node, SHUTDOWN_DEADLINE, supervisor.add());
                    names.push(node.name);
                }
                (index, event) = supervisor.next() => {
                    if let ServiceEvent::Exited(Err(reason)) = event {
                        print_err(&format!("{}: {reason}", names[index]));
                    }
                }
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
    let reasons = Vec::from_iter(failures.iter().map(|(at, why)| format!("{}: {why}", names[*at])));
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
