//! Runs each service in its own process, so that users can kill one to test failover.
//!
//! The processes always exit with `nbdctl` ([`crate::commands::child`]). Each has its own process
//! group, so Ctrl-C reaches only `nbdctl`, which stops them in order. `nbdctl` forwards their logs
//! to its standard error, and adds the name of the service.

use std::env;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use nbd_net::Connector;
use nbd_service::{Failure, LogFormat};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStderr, Command};
use tokio::time::{Instant, sleep, timeout};

use super::machine::MachineService;
use super::plan::Plan;
use super::supervisor::{Phase, READY_POLL, ServiceEvent, ServiceHandle, Supervisor};
use crate::shell;

/// The running executable, even if its file has been replaced.
const CURRENT_EXE: &str = "/proc/self/exe";

/// The default log filter of a machine. Unlike a trial, it must record each change.
const MACHINE_LOG_FILTER: &str = "warn,audit=info";

/// Timeout for one request to `/readyz`.
const READY_DEADLINE: Duration = Duration::from_secs(2);

/// A process is killed if it exceeds its shutdown deadline by this much.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The initial restart delay. Doubles each time the process exits soon after its start.
const RESTART_MIN: Duration = Duration::from_secs(1);

/// The maximum restart delay.
const RESTART_MAX: Duration = Duration::from_secs(30);

/// How long to wait for the remaining output of an exited process.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);

/// How to run one service.
#[derive(Debug)]
struct ProcessConfig {
    name: String,
    /// The path of `nbdctl`, for the command that a user runs to restart the service.
    nbdctl: PathBuf,
    /// The argument of `nbdctl service`.
    service: &'static str,
    flags: Vec<String>,
    launch: Launch,
    /// The address that serves `/readyz`, as host:port.
    http: Option<String>,
    log_format: LogFormat,
    /// The time that the service has to finish in-flight requests.
    shutdown_deadline: Duration,
    restart: bool,
}

/// Where a process gets its program and its settings.
#[derive(Debug)]
enum Launch {
    /// The running program, with flags alone.
    Running,
    /// The program that is installed now, with these further variables.
    Installed(Vec<(String, String)>),
}

/// Starts all services. With `restart`, a service that exits is restarted.
///
/// Must be called and polled on the main thread, because the processes are killed when the spawning
/// thread exits.
///
/// # Errors
/// The path of `nbdctl` is unknown.
pub(super) fn start(plan: &Plan, restart: bool) -> Result<Supervisor, Failure> {
    let nbdctl = env::current_exe().context("locate the nbdctl executable")?;
    let nodes = plan.cluster.nodes().iter().map(|node| &node.listen.http);
    let http = [&plan.http, &plan.api].into_iter().chain(nodes);
    let setups =
        plan.commands().into_iter().zip(http).map(|((name, service, flags), http)| ProcessConfig {
            name,
            nbdctl: nbdctl.clone(),
            service,
            flags,
            launch: Launch::Running,
            http: Some(http.to_string()),
            log_format: plan.log_format,
            shutdown_deadline: plan.tuning.shutdown_deadline.get(),
            restart,
        });
    Ok(supervise_all(setups.collect()))
}

/// Like [`start`], for one service of a machine. Each start runs the file `nbdctl` anew.
pub(super) fn start_installed(
    nbdctl: &Path,
    service: &MachineService,
    shutdown_deadline: Duration,
    handle: ServiceHandle,
) {
    let setup = ProcessConfig {
        name: service.name.clone(),
        nbdctl: nbdctl.to_owned(),
        service: service.program,
        flags: Vec::new(),
        launch: Launch::Installed(service.variables.clone()),
        http: service.http.clone(),
        // A line in JSON stays JSON, and a line of text still gets its prefix.
        log_format: LogFormat::Json,
        shutdown_deadline,
        restart: true,
    };
    tokio::spawn(supervise(setup, handle));
}

fn supervise_all(setups: Vec<ProcessConfig>) -> Supervisor {
    let (supervisor, handles) = Supervisor::new(setups.len());
    for (setup, handle) in setups.into_iter().zip(handles) {
        tokio::spawn(supervise(setup, handle));
    }
    supervisor
}

/// Runs a service, and restarts it if configured, until the supervisor stops it.
async fn supervise(setup: ProcessConfig, mut handle: ServiceHandle) {
    let mut wait = RESTART_MIN;
    loop {
        let started_at = Instant::now();
        let result = run_once(&setup, &mut handle).await;
        let stopping = handle.is_stopping();
        if started_at.elapsed() >= RESTART_MAX {
            wait = RESTART_MIN;
        }
        let result = result.map_err(|reason| setup.explain(&reason, wait, stopping));
        handle.report(ServiceEvent::Exited(result)).await;
        if stopping || !setup.restart {
            return;
        }
        tokio::select! {
            biased;
            () = handle.wait_for_phase(Phase::Drain) => return,
            () = sleep(wait) => wait = (wait * 2).min(RESTART_MAX),
        }
    }
}

/// Starts the process and waits for its exit.
async fn run_once(setup: &ProcessConfig, handle: &mut ServiceHandle) -> Result<(), String> {
    let mut child =
        setup.command().spawn().map_err(|error| format!("cannot start the process: {error}"))?;
    let pid = child.id();
    handle.report(ServiceEvent::Started(pid)).await;
    let stderr = child.stderr.take().expect("stderr is piped");
    let forwarder = tokio::spawn(forward_stderr(stderr, setup.name.clone(), setup.log_format));
    let ready = async {
        while let Some(http) = &setup.http
            && !is_ready(http).await
        {
            sleep(READY_POLL).await;
        }
        handle.report(ServiceEvent::Ready).await;
        std::future::pending().await
    };
    let mut stopping = handle.clone();
    let status = tokio::select! {
        status = child.wait() => status,
        () = stopping.wait_for_phase(Phase::Drain) => {
            terminate(&mut child, setup.shutdown_deadline).await
        }
        status = ready => status,
    };
    let status = status.map_err(|error| format!("cannot wait for the process: {error}"))?;
    // Print the remaining output before reporting the exit.
    let last =
        timeout(OUTPUT_TIMEOUT, forwarder).await.ok().and_then(Result::ok).unwrap_or_default();
    // A process that has only just started has no handler for the signal, and nothing to finish.
    let is_terminated = status.signal() == Some(Signal::TERM.as_raw());
    if stopping.is_stopping() && (status.success() || is_terminated) {
        return Ok(());
    }
    let pid = pid.unwrap_or_default();
    // A failing process prints its error as the last line.
    let last = if status.code().is_some_and(|code| code != 0) { last } else { String::new() };
    let colon = if last.is_empty() { "" } else { ": " };
    Err(format!("process {pid} exited ({status}){colon}{last}"))
}

/// Sends SIGTERM, and SIGKILL if the process does not exit in time.
async fn terminate(child: &mut Child, finish: Duration) -> std::io::Result<ExitStatus> {
    if let Some(pid) = child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw) {
        // The child is not reaped yet, so its pid is still valid. SIGCONT wakes a stopped process.
        for signal in [Signal::TERM, Signal::CONT] {
            let _ = kill_process(pid, signal);
        }
    }
    match timeout(finish + EXIT_TIMEOUT, child.wait()).await {
        Ok(status) => status,
        Err(_) => {
            child.kill().await?;
            child.wait().await
        }
    }
}

impl ProcessConfig {
    fn command(&self) -> Command {
        let mut command = Command::new(match self.launch {
            Launch::Running => Path::new(CURRENT_EXE),
            Launch::Installed(_) => self.nbdctl.as_path(),
        });
        command.arg0("nbdctl").arg("service").arg(format!("--parent={}", std::process::id()));
        command.arg(self.service).args(&self.flags);
        if env::var_os("RUST_LOG").is_none_or(|filter| filter.is_empty()) {
            let filter = match self.launch {
                Launch::Running => super::LOG_FILTER,
                Launch::Installed(_) => MACHINE_LOG_FILTER,
            };
            command.env("RUST_LOG", filter);
        }
        if let Launch::Installed(variables) = &self.launch {
            command.envs(variables.iter().cloned());
        } else {
            // The flags already include the settings from these variables.
            for (name, _) in env::vars_os() {
                if name.as_encoded_bytes().starts_with(b"NBD_") {
                    command.env_remove(name);
                }
            }
        }
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        command.process_group(0).kill_on_drop(true);
        command
    }

    /// Adds to the reason for an unexpected exit when or how the process is restarted.
    fn explain(&self, reason: &str, wait: Duration, stopping: bool) -> String {
        if stopping {
            reason.to_owned()
        } else if self.restart {
            format!("{reason}. Restarting in {} s", wait.as_secs())
        } else {
            let words = [self.nbdctl.display().to_string(), "service".into(), self.service.into()];
            let words = words.iter().chain(&self.flags).map(|word| shell::word(word));
            let command = words.collect::<Vec<_>>().join(" ");
            format!("{reason}. To restart it, run this in another terminal:\n  {command}")
        }
    }
}

/// Forwards each line of `stderr` with the name of the service. Returns the last line.
async fn forward_stderr(stderr: ChildStderr, name: String, format: LogFormat) -> String {
    let (mut lines, mut line, mut last) = (BufReader::new(stderr), Vec::new(), String::new());
    while lines.read_until(b'\n', &mut line).await.is_ok_and(|count| count > 0) {
        last = String::from_utf8_lossy(&line).trim_end().to_owned();
        super::print_err(&named(&last, &name, format));
        line.clear();
    }
    last.strip_prefix("error: ").unwrap_or(&last).to_owned()
}

/// Adds the name of the service to a log line: as `threadName` in JSON, otherwise as a prefix.
fn named(line: &str, name: &str, format: LogFormat) -> String {
    match line.strip_prefix('{') {
        Some(rest) if format == LogFormat::Json => format!("{{\"threadName\":\"{name}\",{rest}"),
        _ => format!("{name}: {line}"),
    }
}

/// Whether `/readyz` returns status 200.
pub(crate) async fn is_ready(http: &str) -> bool {
    let ask = async {
        let mut stream = Connector::default().connect(http).await.ok()?;
        stream.write_all(b"GET /readyz HTTP/1.0\r\nhost: nbdctl\r\n\r\n").await.ok()?;
        let mut status = [0; b"HTTP/1.0 200".len()];
        stream.read_exact(&mut status).await.ok()?;
        Some(status.ends_with(b" 200"))
    };
    timeout(READY_DEADLINE, ask).await.ok().flatten().unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_get_the_name_of_their_service() {
        assert_eq!(named("hello", "nbd-1-2", LogFormat::Text), "nbd-1-2: hello");
        let json = named(r#"{"level":"WARN"}"#, "nbd-1-2", LogFormat::Json);
        assert_eq!(json, r#"{"threadName":"nbd-1-2","level":"WARN"}"#);
        assert_eq!(named("error: no", "nbd-lb", LogFormat::Json), "nbd-lb: error: no");
    }
}
