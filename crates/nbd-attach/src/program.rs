//! The entry point of the service `nbd-attach`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use nbd_service::shutdown::{Hangup, StopSignals};
use nbd_service::{Failure, HumanDuration, LogFormat, io_flusher, open_files, panics, telemetry};
use rustix::mm::{MlockAllFlags, mlockall};
use rustix::thread::CapabilitySet;
use tracing::{info, warn};

use crate::limits::STALL_TIMEOUT;
use crate::machine::Machine;
use crate::manager::{self, Settings};
use crate::record::STATE_DIRECTORY;
use crate::{device_files, direct_read, refresher, risks};

/// Threads that encrypt. Every stack is locked in memory, so large machines get no more.
const WORKER_THREADS_MAX: usize = 4;

/// Threads that wait for the kernel or for name lookups.
const BLOCKING_THREADS_MAX: usize = 32;

/// The device manager of Cinderblock: reconnects the block devices of `nbdctl attach`.
///
/// Needs root and the kernel's nbd module. Devices without TLS keep working while it restarts.
#[derive(Debug, clap::Parser)]
#[command(name = "nbd-attach", version)]
pub struct Args {
    /// The directory in which `nbdctl attach` records the devices.
    #[arg(long, env = "NBD_ATTACH_STATE_DIR", default_value = STATE_DIRECTORY, value_name = "DIR")]
    state_dir: PathBuf,

    /// Replace a connection that answers no request for this long. The time doubles while the
    /// stall lasts.
    #[arg(long, env = "NBD_ATTACH_STALL_TIMEOUT", value_name = "TIME")]
    #[arg(default_value_t = HumanDuration::new(STALL_TIMEOUT), value_parser = stall_timeout)]
    stall_timeout: HumanDuration,

    /// How often to ask whether a volume has grown. With 0s, only `nbdctl attach --grow` grows a
    /// device. Recent kernels can hang until a reboot if a connection breaks during the growth.
    #[arg(long, env = "NBD_ATTACH_GROW_INTERVAL", default_value = "0s", value_name = "TIME")]
    grow_interval: HumanDuration,

    /// Mount a devtmpfs at /dev if that is only a copy. Use it only in a container.
    #[arg(long, env = "NBD_ATTACH_MOUNT_DEV")]
    mount_dev: bool,

    /// Log lines as text or as JSON.
    #[arg(long, env = "NBD_LOG_FORMAT", default_value = "text", value_name = "text|json")]
    log_format: LogFormat,

    /// Only read the first block of each device that standard input names.
    #[arg(long, hide = true)]
    read_blocks: bool,
}

/// Runs until SIGTERM or SIGINT.
///
/// # Errors
/// The nbd module is not loaded, or the state directory is not usable or has a device manager.
pub fn run(args: Args) -> Result<(), Failure> {
    if args.read_blocks {
        return Ok(direct_read::serve().context("read idle devices")?);
    }
    panics::install();
    telemetry::init_logging(args.log_format, None)?;
    if args.mount_dev {
        device_files::mount();
    }
    open_files::raise_limit();
    // Must run before other threads start, so that they inherit the state.
    io_flusher::enable();
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut runtime = nbd_service::program::runtime();
    runtime.worker_threads(cores.min(WORKER_THREADS_MAX));
    let runtime = runtime.max_blocking_threads(BLOCKING_THREADS_MAX).build()?;
    lock_memory();
    for warning in risks::warnings(Path::new(risks::PROC)) {
        warn!("{warning}");
    }
    let ended = runtime.block_on(serve(args));
    runtime.shutdown_background();
    ended
}

async fn serve(args: Args) -> Result<(), Failure> {
    let mut signals = StopSignals::install().context("watch for signals")?;
    // There is nothing to reload, and a closed terminal must not stop the devices.
    let _ignored = Hangup::install().context("watch for signals")?;
    let settings = Settings {
        stall_timeout: args.stall_timeout.get(),
        probe_interval: crate::limits::PROBE_INTERVAL,
        grow_interval: Some(args.grow_interval.get()).filter(|interval| !interval.is_zero()),
    };
    let machine = Machine::new(args.state_dir);
    let state = machine.directory.clone();
    refresher::start(move || refresher::directories(&state)).context("start a thread")?;
    let stop = async {
        let signal = signals.next().await;
        info!(?signal, "stopping");
        // A container ends only with its last process, and has no successor before that. So its
        // first process must keep reconnecting until the reads of its child have ended.
        if std::process::id() == 1 {
            std::mem::forget(direct_read::drain().await);
        }
    };
    tokio::select! {
        Err(error) = manager::run(machine, settings) => {
            Err(anyhow::Error::from(error).into())
        }
        () = stop => Ok(()),
    }
}

/// Memory is shortest while dirty pages wait for a reconnect, so its code must stay in memory.
fn lock_memory() {
    // Under a limit, locking future memory would make later allocations fail.
    let capabilities = rustix::thread::capabilities(None);
    if !capabilities.is_ok_and(|sets| sets.effective.contains(CapabilitySet::IPC_LOCK)) {
        return warn!("memory is not locked: the process lacks CAP_IPC_LOCK");
    }
    if let Err(error) = mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE) {
        warn!(%error, "memory is not locked");
    }
}

/// Parses the value of `--stall-timeout`.
///
/// # Errors
/// The text is no time from 1s to 1h.
pub fn stall_timeout(text: &str) -> Result<HumanDuration, String> {
    let timeout = text.parse::<HumanDuration>().map_err(|error| error.to_string())?;
    let is_valid = (Duration::from_secs(1)..=Duration::from_secs(3600)).contains(&timeout.get());
    is_valid.then_some(timeout).ok_or_else(|| "use a time from 1s to 1h".to_owned())
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[test]
    fn devices_grow_only_on_request_by_default() {
        assert_eq!(Args::parse_from(["nbd-attach"]).grow_interval.get(), Duration::ZERO);
    }
}
