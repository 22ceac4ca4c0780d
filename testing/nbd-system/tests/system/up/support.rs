//! Runs `nbdctl up` and captures its output.

use std::io::{BufRead as _, BufReader, Read as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use nbd_testkit::http::{self, Response};
use nbd_testkit::process::GroupGuard;
use nbd_testkit::process::{Signal, send_signal};
use nbd_testkit::{DEADLINE, NbdClient, Target, free_port, free_ports_at, nbdctl, wait_until};

/// Flags that keep the replicas' logs small.
pub(crate) const SMALL_LOG: [&str; 3] =
    ["--log-segment-bytes=4MiB", "--log-bytes-max=32MiB", "--checkpoint-log-bytes=4MiB"];

/// The last line of the welcome message.
const LAST_LINE: &str = "Stop with Ctrl-C";

/// The warning of a replica that was starved of CPU time.
const STOOD_STILL: &str = "group task stalled: the CPUs are overloaded";

/// The warning of a leader that lost contact with its followers, which CPU starvation can cause.
const NO_MAJORITY: &str = "leader lost contact with the majority and stepped down";

/// A running `nbdctl up`. Killed on drop.
pub(crate) struct Up {
    pub(crate) child: Child,
    _guard: GroupGuard,
    lines: mpsc::Receiver<String>,
    errors: Arc<Mutex<String>>,
    error_reader: Option<thread::JoinHandle<()>>,
    /// The standard output up to the end of the welcome message.
    pub(crate) welcome: String,
    pub(crate) nbd: u16,
    pub(crate) http: u16,
}

/// A value for `--ports` at which the ports of 2 shards of 3 replicas are free.
pub(crate) fn replica_ports() -> u16 {
    let of_replica = |shard: u16, replica: u16| [1, 2, 3].map(|n| 100 * shard + 10 * replica + n);
    let offsets = [1, 2].map(|shard| [1, 2, 3].map(|replica| of_replica(shard, replica)));
    free_ports_at(offsets.as_flattened().as_flattened())
}

/// `nbdctl up` on these ports.
pub(crate) fn command(data: &Path, nbd: u16, http: u16) -> Command {
    let mut command = nbdctl();
    command.arg("up").arg(format!("--data-dir={}", data.display()));
    command.arg(format!("--nbd=127.0.0.1:{nbd}")).arg(format!("--http=127.0.0.1:{http}"));
    command.arg(format!("--api=127.0.0.1:{}", free_port()));
    command
}

impl Up {
    /// Starts a cluster with small logs in `data`. A new cluster gets free ports.
    pub(crate) fn start(data: &Path, arguments: &[&str]) -> Self {
        let ports = format!("--ports={}", replica_ports());
        let ports = (!data.join("cluster.toml").exists()).then_some(ports.as_str());
        let arguments: Vec<&str> =
            SMALL_LOG.iter().chain(arguments).copied().chain(ports).collect();
        Self::start_as_is(data, &arguments)
    }

    pub(crate) fn start_as_is(data: &Path, arguments: &[&str]) -> Self {
        let (nbd, http) = (free_port(), free_port());
        Self::spawn(command(data, nbd, http).args(arguments), nbd, http)
    }

    /// Runs an `nbdctl up` command whose load balancer has the ports `nbd` and `http`.
    pub(crate) fn spawn(command: &mut Command, nbd: u16, http: u16) -> Self {
        // Use a new process group, as a shell does, so that the test can imitate Ctrl-C.
        let mut child = command.process_group(0).spawn().unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || {
            // The thread ends when the process exits or the receiver is dropped.
            stdout.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        let stderr = BufReader::new(child.stderr.take().unwrap());
        let errors = Arc::new(Mutex::new(String::new()));
        let written = Arc::clone(&errors);
        let error_reader = thread::spawn(move || {
            for line in stderr.lines().map_while(Result::ok) {
                *written.lock().unwrap() += &format!("{line}\n");
            }
        });
        let (welcome, error_reader) = (String::new(), Some(error_reader));
        let mut up = Self {
            _guard: GroupGuard::new(&child),
            child,
            lines,
            errors,
            error_reader,
            welcome,
            nbd,
            http,
        };
        up.welcome = up.wait_line(LAST_LINE);
        up
    }

    /// Waits for a line that contains `text`, and returns the output up to and including that line.
    #[track_caller]
    pub(crate) fn wait_line(&mut self, text: &str) -> String {
        let (started_at, mut printed) = (Instant::now(), String::new());
        loop {
            let left = DEADLINE.saturating_sub(started_at.elapsed());
            match self.lines.recv_timeout(left) {
                Ok(line) => printed += &format!("{line}\n"),
                Err(error) => {
                    let _ = self.child.kill();
                    panic!("{error} instead of {text:?}: {printed}\n{}", self.all_errors())
                }
            }
            if printed.lines().last().is_some_and(|line| line.contains(text)) {
                return printed;
            }
        }
    }

    /// Waits until standard error contains `text`, and returns all of it.
    #[track_caller]
    pub(crate) fn wait_error(&self, text: &str) -> String {
        wait_until(text, || self.errors().contains(text));
        self.errors()
    }

    pub(crate) fn connect(&self, export: &str) -> NbdClient {
        NbdClient::connect(("127.0.0.1", self.nbd), export).unwrap()
    }

    pub(crate) fn target(&self) -> Target {
        Target::external("nbd-lb", self.nbd)
    }

    pub(crate) fn uri(&self, export: &str) -> String {
        format!("nbd://127.0.0.1:{}/{export}", self.nbd)
    }

    /// An `nbdctl` command that uses this cluster's control API.
    pub(crate) fn nbdctl(&self, arguments: &[&str]) -> Command {
        let mut command = nbdctl();
        command.arg(format!("--server={}", self.api_url())).args(arguments);
        command
    }

    pub(crate) fn api_url(&self) -> &str {
        let line = self.welcome.lines().find(|line| line.contains("/docs")).unwrap_or_default();
        line.trim().split("/docs").next().unwrap_or_default()
    }

    /// Sends a GET request to the load balancer.
    pub(crate) fn get(&self, path: &str) -> Response {
        http::get(("127.0.0.1", self.http), path).unwrap()
    }

    /// The line about `service` in the welcome message.
    #[track_caller]
    pub(crate) fn line(&self, service: &str) -> &str {
        let line = self.welcome.lines().find(|line| line.starts_with(service));
        line.unwrap_or_else(|| panic!("{service} is not in {}", self.welcome))
    }

    /// The process id of a service, from the welcome message.
    #[track_caller]
    pub(crate) fn pid(&self, service: &str) -> u32 {
        let mut words = self.line(service).split_whitespace().skip_while(|word| *word != "pid");
        words.nth(1).and_then(|pid| pid.parse().ok()).unwrap_or_else(|| panic!("{}", self.welcome))
    }

    /// The process ids of all services.
    pub(crate) fn pids(&self) -> Vec<u32> {
        let services = self.welcome.lines().filter(|line| line.contains(" pid "));
        let services: Vec<&str> = services.filter_map(|l| l.split_whitespace().next()).collect();
        services.into_iter().map(|service| self.pid(service)).collect()
    }

    /// The HTTP port of a node, from the welcome message.
    #[track_caller]
    pub(crate) fn http_of(&self, node: &str) -> u16 {
        port_after(self.line(node), "http://127.0.0.1:")
    }

    /// The leader of a shard, according to the load balancer.
    #[track_caller]
    pub(crate) fn leader(&self, shard: usize) -> String {
        let mut leader = None;
        wait_until("a leader", || {
            let health = self.get("/health").json();
            leader = health["shards"][shard]["leader"].as_str().map(str::to_owned);
            health["shards"][shard]["error"].is_null() && leader.is_some()
        });
        leader.unwrap()
    }

    /// The standard error so far.
    pub(crate) fn errors(&self) -> String {
        self.errors.lock().unwrap().clone()
    }

    /// The complete standard error. The process must have exited.
    fn all_errors(&mut self) -> String {
        self.error_reader.take().unwrap().join().unwrap();
        self.errors()
    }

    /// Sends `signal` to the process group, as a terminal does, and waits for the exit. Returns the
    /// status, the remaining standard output, and standard error.
    pub(crate) fn end(mut self, signal: Signal) -> (ExitStatus, String, String) {
        let group = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process_group(group, signal).unwrap();
        let status = wait(&mut self.child);
        let rest: Vec<String> = self.lines.iter().collect();
        let errors = self.all_errors();
        (status, rest.join("\n"), errors)
    }

    /// Like [`end`](Self::end), but requires a clean exit with no warnings except about overload.
    /// Returns the remaining standard output.
    #[track_caller]
    pub(crate) fn stop(self, signal: Signal) -> String {
        let (status, printed, errors) = self.end(signal);
        assert!(unexpected(&errors).is_empty(), "a clean run must log no warnings: {errors}");
        assert_eq!(status.code(), Some(0), "{signal:?}");
        printed
    }

    /// Simulates a crash.
    pub(crate) fn kill_9(mut self) {
        send_signal(self.child.id(), Signal::KILL);
        wait(&mut self.child);
    }
}

impl Drop for Up {
    fn drop(&mut self) {
        // In most tests, the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if thread::panicking() {
            eprintln!("nbdctl up wrote:\n{}", self.errors());
        }
    }
}

/// The lines on standard error that an overloaded machine does not explain.
fn unexpected(errors: &str) -> Vec<&str> {
    let overrun = errors.contains(STOOD_STILL);
    let is_excused =
        |line: &str| overrun && [STOOD_STILL, NO_MAJORITY].iter().any(|text| line.contains(text));
    errors.lines().filter(|line| !is_excused(line)).collect()
}

/// The port that follows `prefix` in `line`.
#[track_caller]
pub(crate) fn port_after(line: &str, prefix: &str) -> u16 {
    let rest = line.split(prefix).nth(1);
    let digits = rest.and_then(|rest| rest.split(|c: char| !c.is_ascii_digit()).next());
    digits.and_then(|port| port.parse().ok()).unwrap_or_else(|| panic!("{line}"))
}

pub(crate) fn wait(child: &mut Child) -> ExitStatus {
    let started_at = Instant::now();
    loop {
        if let Some(status) = child.try_wait().unwrap() {
            return status;
        }
        if started_at.elapsed() > DEADLINE {
            child.kill().unwrap();
            panic!("still runs after {DEADLINE:?}");
        }
        thread::sleep(Duration::from_millis(5));
    }
}

pub(crate) fn is_alive(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // A zombie does not count as alive.
    stat.rsplit_once(')').is_some_and(|(_, rest)| !rest.trim_start().starts_with('Z'))
}

/// Runs a command that must fail, and returns its exit code and standard error.
#[track_caller]
pub(crate) fn fails(command: &mut Command) -> (i32, String) {
    let mut child = command.spawn().unwrap();
    let status = wait(&mut child);
    let (mut out, mut err) = (String::new(), String::new());
    child.stdout.unwrap().read_to_string(&mut out).unwrap();
    child.stderr.unwrap().read_to_string(&mut err).unwrap();
    assert_eq!(out, "", "{err}");
    assert!(err.starts_with("error: "), "{err}");
    assert!(!err.contains("os error"), "{err}");
    (status.code().unwrap(), err)
}

/// Like [`fails`], but requires a single line that contains all `words`.
#[track_caller]
pub(crate) fn fails_in_one_line(command: &mut Command, code: i32, words: &[&str]) {
    let (found, err) = fails(command);
    assert_eq!(found, code, "{err}");
    assert_eq!(err.lines().count(), 1, "{err}");
    for word in words {
        assert!(err.contains(word), "{word:?} is not in {err}");
    }
}

/// Runs a command that must exit with `code`. Returns its standard output and standard error.
#[track_caller]
pub(crate) fn exits(command: &mut Command, code: i32) -> (Vec<u8>, String) {
    let output = command.output().unwrap();
    let errors = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(code), "{command:?}\n{errors}");
    (output.stdout, errors)
}
