//! A server process: an `nbd-replica`, an `nbd-lb` or an `nbd-control`.

use std::fs::{self, File, OpenOptions};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nbd_tls::Tls;

use crate::client::{ClientError, ConnectOptions, NbdClient};
use crate::http::{self, Response};
use crate::process::{self, Signal};

/// Timeout for a process to become ready, or to exit after SIGTERM. Generous even on a loaded
/// machine, because it only has to catch a hung process.
const DEADLINE: Duration = Duration::from_secs(60);

/// Timeout for probing a process that may be stalled on purpose. Longer than the default deadline
/// of `/health`.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// Lines of a process's standard error that go into a panic's message.
const TAIL_LINES: usize = 60;

/// A server of a [`Cluster`](crate::Cluster), running or stopped. Its NBD and HTTP ports stay the
/// same across restarts. Dropping this value kills the process.
///
/// A load balancer needs nothing else. [`NodeProcess`] adds the state of a node.
///
/// [`NodeProcess`]: crate::NodeProcess
#[derive(Debug)]
pub struct ServerProcess {
    name: String,
    host: &'static str,
    nbd: u16,
    http: u16,
    program: PathBuf,
    arguments: Vec<String>,
    environment: Vec<(String, String)>,
    stderr: PathBuf,
    child: Option<Child>,
    /// True between SIGSTOP and SIGCONT.
    paused: bool,
    stop_count: Arc<AtomicU64>,
    client_tls: Option<Tls>,
}

/// How to start a server.
#[derive(Debug)]
pub struct ServerSetup {
    pub name: String,
    /// The NBD port on 127.0.0.1. Must match the arguments or the cluster file.
    pub nbd: u16,
    /// The HTTP port on 127.0.0.1. Must match the arguments or the cluster file.
    pub http: u16,
    pub program: PathBuf,
    pub arguments: Vec<String>,
    pub environment: Vec<(String, String)>,
    /// Directory for the captured output. Created if missing.
    pub directory: PathBuf,
}

/// A server that a load attaches to. Counts deliberate stops, so that the load can distinguish
/// expected from unexpected disconnects.
#[derive(Debug, Clone)]
pub struct Target {
    name: String,
    host: &'static str,
    port: u16,
    stop_count: Arc<AtomicU64>,
    tls: Option<Tls>,
}

impl Target {
    /// A target for an NBD server on 127.0.0.1 that is not a [`ServerProcess`]. Any lost connection
    /// is a failure, unless [`expect_stop`](Self::expect_stop) was called first.
    pub fn external(name: &str, port: u16) -> Self {
        Self::remote(name, "127.0.0.1", port)
    }

    /// Like [`external`](Self::external), for a server in another network namespace.
    pub fn remote(name: &str, host: &'static str, port: u16) -> Self {
        Self { name: name.to_owned(), host, port, stop_count: Arc::default(), tls: None }
    }

    /// Makes clients of this target use TLS, with the client directory `tls`.
    #[must_use]
    pub fn with_tls(self, tls: Tls) -> Self {
        Self { tls: Some(tls), ..self }
    }

    /// The default options for a client of `export` at this target.
    pub fn options(&self, export: &str) -> ConnectOptions {
        ConnectOptions { export: export.to_owned(), tls: self.tls.clone(), ..Default::default() }
    }

    /// Attaches a client to a volume at this target.
    ///
    /// # Errors
    /// As [`NbdClient::connect`].
    pub fn connect(&self, export: &str) -> Result<NbdClient, ClientError> {
        NbdClient::connect_with(self.address(), &self.options(export))
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// The server's NBD address.
    pub fn address(&self) -> (&'static str, u16) {
        (self.host, self.port)
    }

    /// Records that the server is about to be stopped on purpose.
    pub fn expect_stop(&self) {
        self.stop_count.fetch_add(1, Ordering::SeqCst);
    }

    /// Number of deliberate stops. Incremented before each stop.
    pub fn stop_count(&self) -> u64 {
        self.stop_count.load(Ordering::SeqCst)
    }
}

impl ServerProcess {
    /// Creates the server without starting it.
    pub fn new(setup: ServerSetup) -> Self {
        let ServerSetup { name, nbd, http, program, arguments, environment, directory } = setup;
        fs::create_dir_all(&directory).expect("create a directory for a process's output");
        let stderr = directory.join("stderr");
        let (child, paused, stop_count) = (None, false, Arc::default());
        Self {
            name,
            host: "127.0.0.1",
            nbd,
            http,
            program,
            arguments,
            environment,
            stderr,
            child,
            paused,
            stop_count,
            client_tls: None,
        }
    }

    /// Makes [`connect`](Self::connect) and [`target`](Self::target) use TLS, with the client
    /// directory `tls`.
    pub fn set_client_tls(&mut self, tls: Tls) {
        self.client_tls = Some(tls);
    }

    /// Changes the IP address at which clients reach the server. The caller must change the
    /// arguments to match.
    pub const fn set_host(&mut self, host: &'static str) {
        self.host = host;
    }

    /// Changes the ports for the next start. The caller must change the arguments to match.
    pub(crate) fn set_ports(&mut self, nbd: u16, http: u16) {
        assert!(self.child.is_none(), "{} is still running", self.name);
        (self.nbd, self.http) = (nbd, http);
    }

    /// Changes the program for the next start.
    pub fn set_program(&mut self, program: PathBuf) {
        self.program = program;
    }

    /// Starts the process and waits until `/readyz` succeeds.
    ///
    /// # Panics
    /// If the process is already running, exits, or is not ready in time.
    pub fn start(&mut self) {
        self.spawn();
        self.wait_ready();
    }

    /// Starts the process without waiting for anything.
    ///
    /// # Panics
    /// If the process is already running, or cannot be started.
    pub fn spawn(&mut self) {
        assert!(self.child.is_none(), "{} is already running", self.name);
        let log = OpenOptions::new().create(true).append(true).open(&self.stderr);
        let log: File = log.unwrap_or_else(|e| panic!("open {}: {e}", self.stderr.display()));
        let mut command = Command::new(&self.program);
        command.args(&self.arguments);
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        command.stdin(Stdio::null());
        command.stdout(log.try_clone().expect("duplicate a descriptor")).stderr(log);
        self.paused = false;
        let child = command.spawn();
        self.child =
            Some(child.unwrap_or_else(|e| panic!("start {}: {e}", self.program.display())));
    }

    /// Waits until `/readyz` succeeds.
    ///
    /// # Panics
    /// If the process exits, or is not ready in time.
    pub fn wait_ready(&mut self) {
        let started = Instant::now();
        while !self.is_ready() {
            if let Some(status) = self.try_wait() {
                self.child = None;
                self.fail(&format!("ended before it was ready: {status}"));
            }
            if started.elapsed() > DEADLINE {
                self.fail(&format!("is not ready after {DEADLINE:?}"));
            }
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Whether `/readyz` succeeds.
    pub fn is_ready(&self) -> bool {
        self.try_get("/readyz").is_some_and(|answer| answer.status == 200)
    }

    /// Kills the process with SIGKILL, to simulate a crash.
    ///
    /// # Panics
    /// If the process is not running.
    pub fn kill_9(&mut self) {
        self.stop_count.fetch_add(1, Ordering::SeqCst);
        let mut child = self.take_child();
        child.kill().and_then(|()| child.wait()).expect("kill a child");
    }

    /// Sends SIGTERM and waits until the process exits.
    ///
    /// # Panics
    /// If the process is not running, or does not exit in time.
    pub fn terminate(&mut self) -> ExitStatus {
        self.stop_count.fetch_add(1, Ordering::SeqCst);
        self.signal(Signal::TERM);
        self.wait_exit()
    }

    /// Waits until the process exits, without sending a signal.
    ///
    /// # Panics
    /// If the process is not running, or does not exit in time.
    pub fn wait_exit(&mut self) -> ExitStatus {
        let started = Instant::now();
        loop {
            if let Some(status) = self.try_wait() {
                self.child = None;
                return status;
            }
            if started.elapsed() > DEADLINE {
                self.fail(&format!("still runs after {DEADLINE:?}"));
            }
            thread::sleep(Duration::from_millis(5));
        }
    }

    /// Terminates the process if it runs, and starts it again with the same data and ports.
    ///
    /// # Panics
    /// As [`terminate`](Self::terminate) and [`start`](Self::start), or on a nonzero exit status.
    pub fn restart(&mut self) {
        if self.child.is_some() {
            let status = self.terminate();
            if !status.success() {
                self.fail(&format!("ended with {status} after SIGTERM"));
            }
        }
        self.start();
    }

    /// Pauses the process with SIGSTOP until [`resume`](Self::resume) is called.
    ///
    /// # Panics
    /// If the process is not running.
    pub fn pause(&mut self) {
        process::stop(self.pid());
        self.paused = true;
    }

    /// Resumes a paused process with SIGCONT.
    ///
    /// # Panics
    /// If the process is not running.
    pub fn resume(&mut self) {
        self.signal(Signal::CONT);
        self.paused = false;
    }

    pub fn is_paused(&self) -> bool {
        self.paused
    }

    /// Sends the process a signal (SIGSTOP, SIGCONT, ...).
    ///
    /// # Panics
    /// If the process is not running.
    pub fn signal(&self, signal: Signal) {
        process::send_signal(self.pid(), signal);
    }

    /// Replaces the value of a flag, or adds the flag, for the next start: `--log-bytes-max=64MiB`.
    pub fn set_argument(&mut self, argument: &str) {
        self.remove_argument(argument.split('=').next().unwrap_or(argument));
        self.arguments.push(argument.to_owned());
    }

    /// Sets a variable for the next start.
    pub fn set_environment(&mut self, name: &str, value: &str) {
        self.environment.push((name.to_owned(), value.to_owned()));
    }

    /// Removes a flag for the next start: `--tls`.
    pub fn remove_argument(&mut self, flag: &str) {
        self.arguments.retain(|old| old.split('=').next() != Some(flag));
    }

    pub fn is_running(&mut self) -> bool {
        self.child.is_some() && self.try_wait().is_none()
    }

    /// The exit status, if the process exited without being stopped by the test.
    pub fn ended_by_itself(&mut self) -> Option<ExitStatus> {
        self.child.as_mut()?.try_wait().expect("wait for a child")
    }

    /// The id of the process.
    ///
    /// # Panics
    /// If the process is not running.
    pub fn pid(&self) -> u32 {
        self.child.as_ref().unwrap_or_else(|| panic!("{} is not running", self.name)).id()
    }

    /// Current resident set size of the process, in bytes.
    ///
    /// # Panics
    /// If the process is not running.
    pub fn rss_bytes(&self) -> u64 {
        process::rss_bytes(self.pid())
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn nbd_address(&self) -> (&'static str, u16) {
        (self.host, self.nbd)
    }

    pub fn http_address(&self) -> (&'static str, u16) {
        (self.host, self.http)
    }

    /// The NBD URI of a volume on this server. `export` is not escaped, so it must be URL-safe.
    pub fn uri(&self, export: &str) -> String {
        format!("nbd://{}:{}/{export}", self.host, self.nbd)
    }

    /// Attaches a client to a volume on this server.
    ///
    /// # Errors
    /// As [`NbdClient::connect`].
    pub fn connect(&self, export: &str) -> Result<NbdClient, ClientError> {
        self.target().connect(export)
    }

    /// Gets a page from the process.
    ///
    /// # Panics
    /// If the process does not answer.
    pub fn get(&self, path: &str) -> Response {
        let answer = http::get(self.http_address(), path);
        answer.unwrap_or_else(|error| self.fail(&format!("does not answer GET {path}: {error}")))
    }

    /// Sends an HTTP request. The content type of a non-empty body defaults to JSON.
    ///
    /// # Panics
    /// If the process does not answer.
    pub fn send(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> Response {
        let mut headers = headers.to_vec();
        if !body.is_empty() && !headers.iter().any(|(name, _)| *name == "content-type") {
            headers.push(("content-type", "application/json"));
        }
        let answer = http::request(self.http_address(), method, path, &headers, body.as_bytes());
        answer.unwrap_or_else(|e| self.fail(&format!("does not answer {method} {path}: {e}")))
    }

    /// This server as a target for a load.
    pub fn target(&self) -> Target {
        let (stop_count, tls) = (Arc::clone(&self.stop_count), self.client_tls.clone());
        Target { name: self.name.clone(), host: self.host, port: self.nbd, stop_count, tls }
    }

    /// The value of one series in `/metrics`, given as `name` or `name{label="value"}`. `None` if
    /// the series is missing or the process does not answer.
    pub fn metric(&self, series: &str) -> Option<f64> {
        let page = self.try_get("/metrics")?;
        let value = |line: &str| line.strip_prefix(series)?.strip_prefix(' ')?.trim().parse().ok();
        page.body.lines().find_map(value)
    }

    /// Gets a page from a process that may be down or stalled.
    pub(crate) fn try_get(&self, path: &str) -> Option<Response> {
        if self.child.is_none() || self.paused {
            return None;
        }
        http::get_within(PROBE_TIMEOUT, self.http_address(), path).ok()
    }

    /// The combined standard error and standard output of all runs of the process.
    pub fn stderr(&self) -> String {
        let bytes = fs::read(&self.stderr).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// The last lines of [`stderr`](Self::stderr).
    pub fn tail(&self) -> String {
        tail(&self.stderr())
    }

    fn try_wait(&mut self) -> Option<ExitStatus> {
        let name = &self.name;
        let child = self.child.as_mut().unwrap_or_else(|| panic!("{name} is not running"));
        child.try_wait().expect("wait for a child")
    }

    fn take_child(&mut self) -> Child {
        self.child.take().unwrap_or_else(|| panic!("{} is not running", self.name))
    }

    /// Panics with `what` and the end of the process's standard error.
    fn fail(&self, what: &str) -> ! {
        panic!("{} {what}; it wrote:\n{}", self.name, self.tail())
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // Errors are ignored because the process may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
        if thread::panicking() {
            eprintln!("{} wrote:\n{}", self.name, self.tail());
        }
    }
}

fn tail(text: &str) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::TcpListener;
    use std::path::Path;

    use super::*;
    use crate::ports::free_port;

    /// A stand-in for a server: a shell that exits with 7 on SIGTERM.
    fn stand_in(directory: &Path) -> ServerProcess {
        let script = "trap 'exit 7' TERM; echo $GREETING >&2; while :; do sleep 0.02; done";
        ServerProcess::new(ServerSetup {
            name: "n".to_owned(),
            nbd: free_port(),
            http: free_port(),
            program: "/bin/sh".into(),
            arguments: vec!["-c".to_owned(), script.to_owned()],
            environment: vec![("GREETING".to_owned(), "hello".to_owned())],
            directory: directory.join("n"),
        })
    }

    /// Answers one probe on behalf of the stand-in.
    fn answer_once(server: &ServerProcess) -> thread::JoinHandle<()> {
        let listener = TcpListener::bind(server.http_address()).unwrap();
        thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = [0; 256];
            assert!(stream.read(&mut request).unwrap() > 0);
            stream.write_all(b"HTTP/1.0 200 OK\r\n\r\nready\n").unwrap();
        })
    }

    fn wait_for_greetings(server: &ServerProcess, count: usize) {
        while server.stderr() != "hello\n".repeat(count) {
            thread::sleep(Duration::from_millis(5));
        }
    }

    #[test]
    fn a_process_starts_stops_and_starts_again() {
        let directory = tempfile::tempdir().unwrap();
        let mut server = stand_in(directory.path());
        assert!(!server.is_running());
        let probe = answer_once(&server);
        server.start();
        probe.join().unwrap();
        assert!(server.is_running());
        assert!(server.rss_bytes() > 0);
        wait_for_greetings(&server, 1);
        assert_eq!(server.terminate().code(), Some(7));
        server.spawn();
        wait_for_greetings(&server, 2);
        let pid = server.pid();
        server.kill_9();
        assert!(!server.is_running());
        assert!(!Path::new(&format!("/proc/{pid}")).exists());
    }

    #[test]
    fn dropping_a_server_kills_its_process_even_when_stopped() {
        let directory = tempfile::tempdir().unwrap();
        let mut server = stand_in(directory.path());
        server.spawn();
        let pid = server.pid();
        server.signal(Signal::STOP);
        drop(server);
        assert!(!Path::new(&format!("/proc/{pid}")).exists());
    }

    #[test]
    #[should_panic(expected = "ended before it was ready: exit status: 3; it wrote:\nno such disk")]
    fn a_failed_start_shows_the_server_output() {
        let directory = tempfile::tempdir().unwrap();
        let mut server = stand_in(directory.path());
        server.arguments[1] = "echo no such disk >&2; exit 3".to_owned();
        server.start();
    }

    #[test]
    fn a_flag_is_replaced_or_added() {
        let directory = tempfile::tempdir().unwrap();
        let mut server = stand_in(directory.path());
        server.arguments = vec!["--a=1".to_owned(), "--b=2".to_owned()];
        server.set_argument("--a=3");
        server.set_argument("--c");
        assert_eq!(server.arguments, ["--b=2", "--a=3", "--c"]);
    }

    #[test]
    fn the_tail_has_the_last_lines() {
        let text: String = (0..100).map(|n| format!("line {n}\n")).collect();
        let tail = tail(&text);
        assert_eq!(tail.lines().count(), TAIL_LINES);
        assert!(tail.ends_with("line 99"));
    }
}
