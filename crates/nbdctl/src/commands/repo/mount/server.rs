//! The process that serves a mounted backup, and holds its lease.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::path::Path;
use std::process::{self, Command, Stdio};
use std::{env, thread};

use anyhow::Context as _;
use nbd_attach::{Device, LocalDevice};
use nbd_backup::Leases;
use nbd_backup::serve::serve_device;
use nbd_copy::{At, BackupChoice};
use nbd_service::shutdown::StopSignals;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::api::ApiFlags;
use crate::commands::attach;
use crate::commands::mount::wait_briefly;
use crate::commands::repo::Target;
use crate::copying::ProgressDisplay;
use crate::copying::named::Answer;
use crate::failure::{FAILED, Failure};

/// Gives the server the secrets of a repository of the cluster. All users can read its arguments.
const ACCESS_VARIABLE: &str = "NBDCTL_REPOSITORY_ACCESS";

/// The flags that choose the backup.
#[derive(Debug, clap::Args)]
pub(crate) struct Source {
    #[command(flatten)]
    repository: Target,

    /// The name of the volume.
    pub(super) volume: String,

    /// Use the backup with this ID, or the newest one up to this time: 2026-12-18 (the end of that
    /// day), 2026-12-18T04:30 or 2026-12-18T04:30+01:00. The default zone is UTC.
    #[arg(long, value_name = "TIME|ID", value_parser = At::parse)]
    at: Option<At>,
}

/// What a server prints when it is ready. The kernel keeps it as the label of the device.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Server {
    pid: u32,
    pub(super) backup: String,
    pub(super) time: String,
    pub(super) size: u64,
}

impl Source {
    fn command(&self) -> io::Result<Command> {
        let Target { path, flags } = &self.repository;
        let mut command = Command::new(env::current_exe()?);
        command.arg("serve-backup");
        for (flag, file) in [("--key-file", &flags.key_file), ("--ca-file", &flags.ca_file)] {
            if let Some(file) = file {
                command.arg(flag).arg(std::path::absolute(file)?);
            }
        }
        command.args(self.at.map(|at| match at {
            At::Time(time) => format!("--at={time:.9}"),
            At::Id(id) => format!("--at={id}"),
        }));
        // The server leaves the working directory.
        let path = if path.exists() { std::path::absolute(path)? } else { path.clone() };
        command.arg("--").arg(path).arg(&self.volume);
        Ok(command)
    }
}

impl Server {
    /// Starts a server on `socket`, and waits until it is ready.
    pub(super) fn start(
        source: &Source,
        socket: UnixStream,
        api_flags: &ApiFlags,
    ) -> Result<Self, Failure> {
        let Target { path, flags } = &source.repository;
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        let access = match runtime.context("start threads")?.block_on(flags.ask(path, api_flags))? {
            Answer::Known(access) => json!(access).to_string(),
            Answer::Unknown | Answer::Missing(_) => String::new(),
        };
        // With this command's own output, the server would keep a script waiting for its end.
        let spawned = source.command().and_then(|mut command| {
            command.env(ACCESS_VARIABLE, access).stdin(OwnedFd::from(socket));
            command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()
        });
        let mut child = spawned.context("start the server")?;
        let (output, errors) =
            child.stdout.take().zip(child.stderr.take()).expect("both are pipes");
        let messages = thread::spawn(move || {
            let lines = BufReader::new(errors).lines().map_while(Result::ok);
            lines.for_each(|line| nbd_service::stderr::print_line(&line));
        });
        if let Some(Ok(line)) = BufReader::new(output).lines().next() {
            return Ok(serde_json::from_str::<Self>(&line).context("read the server's answer")?);
        }
        let status = child.wait().context("wait for the server")?;
        let _ = messages.join();
        Err(match status.code().map(u8::try_from) {
            Some(Ok(code @ 1..)) => Failure::silent(code),
            _ => Failure::new(FAILED, format!("the server of the backup has ended: {status}")),
        })
    }

    /// `None` unless the device has a backup.
    pub(crate) fn of(device: Device) -> Option<Self> {
        serde_json::from_str(&LocalDevice::label(device)?).ok()
    }

    pub(super) fn label(&self) -> String {
        json!(self).to_string()
    }

    /// A process that has ended has no program, even before its parent has noticed.
    pub(super) fn runs(&self) -> bool {
        Path::new(&format!("/proc/{}/exe", self.pid)).exists()
    }

    /// Gives a disconnected server time to remove its lease, which the next prune would obey.
    pub(crate) fn wait_for_end(&self) {
        wait_briefly(|| !self.runs());
    }
}

/// The server's own process.
pub(crate) fn run(source: &Source) -> Result<(), Failure> {
    let runtime = tokio::runtime::Runtime::new().context("start threads")?;
    let result = runtime.block_on(async {
        let mut signals = StopSignals::install().context("watch for signals")?;
        let leases = Leases::default();
        let result = tokio::select! {
            result = serve(source, &leases) => result,
            _ = signals.next() => Ok(()),
        };
        leases.end().await;
        result
    });
    // A read from a lost network share may never return.
    runtime.shutdown_background();
    result
}

async fn serve(source: &Source, leases: &Leases) -> Result<(), Failure> {
    let (Target { path, flags }, progress) = (&source.repository, ProgressDisplay::new(true));
    let access = env::var(ACCESS_VARIABLE).ok().and_then(|json| serde_json::from_str(&json).ok());
    let repository = flags.open_after(path, access.map_or(Answer::Unknown, Answer::Known)).await?;
    let choice = BackupChoice { at: source.at, zero_damaged: false };
    let backup = choice.require(&repository, &[source.volume.as_str()], &progress).await?.remove(0);
    let lease = leases.take(&repository, &backup).await?;
    if lease.is_none() {
        attach::warn("cannot write a lease into the repository, so a prune can delete this backup");
    }
    let socket = leave_terminal().context("move the server into the background")?;
    let (time, size) = (format!("{:.0}", backup.snapshot.created), backup.snapshot.size);
    let server = Server { pid: process::id(), backup: backup.id.to_string(), time, size };
    writeln!(io::stdout(), "{}", server.label())?;
    match serve_device(socket, &repository, &backup, warn).await {
        // A command that mounts nothing just closes the socket.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
        served => Ok(served.context("serve the backup")?),
    }
}

/// The server must outlast the user's shell, and keep no directory busy. Returns its socket.
fn leave_terminal() -> io::Result<tokio::net::UnixStream> {
    rustix::process::setsid()?;
    env::set_current_dir("/")?;
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    socket.set_nonblocking(true)?;
    tokio::net::UnixStream::from_std(socket)
}

/// Also writes to the system's log, because nobody reads standard error after the mount.
fn warn(text: &str) {
    attach::warn(text);
    let _ = UnixDatagram::unbound().and_then(|log| {
        log.set_nonblocking(true)?;
        // The number means a warning of a daemon.
        log.send_to(format!("<28>nbdctl: {text}").as_bytes(), "/dev/log")
    });
}
