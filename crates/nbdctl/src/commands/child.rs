//! `nbdctl run-child`: executes a program that is killed when its parent exits.
//!
//! With `PR_SET_PDEATHSIG`, the kernel sends SIGKILL to a process when its parent exits, even if
//! the process is stopped. A process can set this option only for itself. The option survives exec,
//! so the program needs no code for it.

use std::ffi::OsString;
use std::os::unix::process::{CommandExt as _, parent_id};
use std::path::PathBuf;
use std::process::Command;

use anyhow::Context;
use nbd_service::Failure;
use rustix::process::{Signal, set_parent_process_death_signal};

/// Flags of `nbdctl run-child`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The expected parent process. A mismatch means that the parent has already exited.
    #[arg(long, value_name = "PID")]
    parent: u32,

    /// The program to execute.
    program: PathBuf,

    /// The arguments of the program.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// Returns only if the program cannot be started.
pub(crate) fn run(args: Args) -> Result<(), Failure> {
    exit_with_parent(args.parent)?;
    let error = Command::new(&args.program).args(&args.arguments).exec();
    Err(error).with_context(|| format!("cannot start {}", args.program.display()))?
}

/// Asks the kernel to kill this process when the process `parent` exits.
pub(crate) fn exit_with_parent(parent: u32) -> Result<(), Failure> {
    set_parent_process_death_signal(Some(Signal::KILL)).context("set the parent death signal")?;
    // The parent may have exited before the signal was set.
    if parent_id() != parent {
        return Err(anyhow::anyhow!("the parent process has exited").into());
    }
    Ok(())
}
