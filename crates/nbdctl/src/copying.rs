//! What the commands that copy have in common: flags, threads and signals.
//!
//! - `display`: shows the progress.
//! - `named`: finds a repository by its name in the cluster.
//! - `repository`: the flags that open a repository with its `key_file`, and choose a backup.

mod display;
pub(crate) mod key_file;
pub(crate) mod named;
mod repository;

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use nbd_copy::{CopyOptions, ManagedCluster, Progress, RateLimit};
use nbd_service::{HumanDuration, shutdown};
use serde_json::Value;

pub(crate) use self::display::ProgressDisplay;
pub(crate) use self::repository::{ChoiceFlags, KeepFlags, RepositoryFlags, parse_keep_deleted};
use crate::api::{ApiFlags, Client, Settings};
use crate::failure::{FAILED, Failure};
use crate::nbd_address::{self, NbdServer};
use crate::output::CommandContext;
use crate::user_dirs::state_directory;

/// The message for an interrupted copy that can be resumed.
pub(crate) const RESUME_MESSAGE: &str = "interrupted; repeat the command to resume";

/// Number of worker threads. The kernel does most of the work, so more threads would only wait.
const THREADS: usize = 4;

/// How long an interrupted copy may clean up. Kubernetes kills a process 30 s after its signal.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(25);

/// Flags that all copies share.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct CopyFlags {
    /// The NBD addresses of load balancers or replicas, separated by commas. With nbds://HOST or
    /// --tls, the copy uses TLS. Default: `nbd` of the configuration file, else 127.0.0.1:10809,
    /// else the load balancers that --server knows.
    #[arg(long = "nbd", env = "NBDCTL_NBD", value_name = "ADDR")]
    #[arg(value_parser = NbdServer::parse, value_delimiter = ',')]
    pub(crate) chosen_nbd: Option<Vec<NbdServer>>,

    /// Read all data back after the copy, and compare it.
    #[arg(long)]
    pub(crate) verify: bool,

    /// Start over instead of resuming an interrupted copy.
    #[arg(long)]
    pub(crate) restart: bool,

    /// How long to keep reconnecting after the connection is lost.
    #[arg(long, default_value = "60s", value_name = "TIME")]
    retry_for: HumanDuration,

    /// Print only warnings and errors.
    #[arg(long, short)]
    pub(crate) quiet: bool,
}

impl CopyFlags {
    /// The list is never empty.
    pub(crate) fn servers(&self, api_flags: &ApiFlags) -> Result<Vec<NbdServer>, Failure> {
        self.chosen_nbd.clone().map_or_else(|| NbdServer::for_copy(api_flags), Ok)
    }

    /// Finds the servers and their certificates.
    pub(crate) fn cluster(
        &self,
        api_flags: &ApiFlags,
        read_limit: Option<RateLimit>,
        progress: &Arc<Progress>,
    ) -> Result<ManagedCluster, Failure> {
        let nbd = self.servers(api_flags)?;
        let settings = Settings::load(&NbdServer::complete(&nbd, api_flags)?)?;
        let options = CopyOptions {
            nbd: NbdServer::all(&nbd, settings.tls.as_deref())?,
            certificates: nbd_address::certificates(&settings)?,
            read_limit,
            verify: self.verify,
            restart: self.restart,
            retry_for: self.retry_for.get(),
            state_directory: state_directory().map_err(|error| error.to_string()),
        };
        Ok(ManagedCluster::new(Arc::new(Client::new(settings)), options, Arc::clone(progress)))
    }
}

/// Runs a copy and shows its progress, until the copy finishes or a signal arrives.
pub(crate) fn run<T, E>(
    progress: &ProgressDisplay,
    interrupted: &str,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, Failure>
where
    E: Into<Failure>,
{
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(THREADS).enable_all().build().context("start threads")?;
    let result = runtime.block_on(async {
        tokio::select! {
            result = progress.cancellable(async { work.await.map_err(E::into) }) => match result {
                Err(_) if progress.is_cancelled() => Err(Failure::new(FAILED, interrupted)),
                result => result,
            },
            () = progress.show() => unreachable!("the progress display never returns"),
            signal = wait_for_interrupt(progress) => {
                signal.context("watch for signals")?;
                Err(Failure::new(FAILED, interrupted))
            }
        }
    });
    progress.clear();
    // A read of standard input may never return.
    runtime.shutdown_background();
    result
}

/// Cancels the copy at a signal, and gives it time to clean up. A second signal ends that time.
async fn wait_for_interrupt(progress: &Progress) -> std::io::Result<()> {
    shutdown::wait_for_signal().await?;
    progress.cancel();
    tokio::select! {
        () = tokio::time::sleep(CLEANUP_TIMEOUT) => Ok(()),
        signal = shutdown::wait_for_signal() => signal.map(drop),
    }
}

/// Prints the result of a command, if the user asks for JSON.
pub(crate) fn print_json(
    api_flags: &ApiFlags,
    progress: &ProgressDisplay,
    result: &Value,
) -> Result<(), Failure> {
    let mut out = CommandContext::new(api_flags)?.out;
    progress.clear();
    if out.is_json() { out.print(&format!("{result:#}\n")) } else { Ok(()) }
}

/// Starts `program` so that the kernel kills it when the calling thread exits.
pub(crate) fn launch_child(program: &Path) -> Result<Command, nbd_copy::Failure> {
    let nbdctl = std::env::current_exe().context("locate the nbdctl executable")?;
    let mut command = Command::new(nbdctl);
    command.args(["run-child", &format!("--parent={}", std::process::id()), "--"]).arg(program);
    Ok(command)
}

/// Whether a path stands for standard input or output.
pub(crate) fn is_stream(path: &Path) -> bool {
    path == "-"
}
