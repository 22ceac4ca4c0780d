//! Helpers that run copies and check their results.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use nbd_service::ByteSize;
use nbd_testkit::{Cluster, NodeProcess, ServerProcess, tools};
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use rustix::process::Signal;

/// Timeout for every wait, long enough for a busy machine.
pub(crate) const DEADLINE: Duration = Duration::from_secs(120);

/// A cluster and a temporary directory.
pub(crate) struct Fixture {
    pub(crate) cluster: Cluster,
    pub(crate) directory: tempfile::TempDir,
    /// The URL of the control API, or of an unused port.
    pub(crate) api: String,
    _control: Option<ServerProcess>,
}

impl Fixture {
    /// Starts a cluster without a control API.
    pub(crate) fn new(volume_size: &str, replicas: usize) -> Self {
        let cluster = Cluster::builder().default_size(volume_size).replicas(replicas).start();
        let directory = tempfile::tempdir().unwrap();
        Self { cluster, directory, api: unused_api_url(), _control: None }
    }

    /// Starts a cluster with a control API, a load balancer and two shards.
    pub(crate) fn managed(volume_size: &str) -> Self {
        let shards: [&[&str]; 2] = [&["nbd-1-1"], &["nbd-2-1"]];
        let mut cluster = Cluster::builder().default_size(volume_size).shards(&shards).start();
        cluster.put_balancer_in_front();
        let control = cluster.control();
        let (host, port) = control.http_address();
        let api = format!("http://{host}:{port}");
        let directory = tempfile::tempdir().unwrap();
        Self { cluster, directory, api, _control: Some(control) }
    }

    pub(crate) fn node(&self) -> &NodeProcess {
        self.cluster.node()
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// An `nbdctl` command for the cluster's front end, with a private state directory.
    pub(crate) fn nbdctl(&self, arguments: &[&str]) -> Command {
        let mut command = nbdctl(self.directory.path(), self.cluster.front(), arguments);
        command.env("NBDCTL_SERVER", &self.api);
        command
    }

    /// Runs a shell script in the temporary directory, with `nbdctl` set up for the cluster. The
    /// script must exit with `code`. Returns its standard error.
    #[track_caller]
    pub(crate) fn shell(&self, script: &str, code: i32) -> String {
        let (nbdctl, (host, port)) = (self.nbdctl(&[]), self.cluster.front().nbd_address());
        let mut shell = Command::new("sh");
        shell.args(["-ec", &format!("nbdctl() {{ \"$0\" \"$@\"; }}\n{script}")]);
        shell.arg(nbdctl.get_program()).env("NBDCTL_NBD", format!("{host}:{port}"));
        shell.envs(nbdctl.get_envs().filter_map(|(name, value)| Some((name, value?))));
        exits(shell.current_dir(&self.directory), code)
    }

    /// Runs a control API command that must succeed, and returns its standard output.
    #[track_caller]
    pub(crate) fn run_api_command(&self, arguments: &[&str]) -> String {
        let mut command = Command::new(nbd_testkit::binary("nbdctl"));
        let output = command.args(arguments).env("NBDCTL_SERVER", &self.api).output().unwrap();
        let messages = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{arguments:?}: {messages}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a command that must exit with `code`, and returns its standard error.
    #[track_caller]
    pub(crate) fn refuses(&self, arguments: &[&str], code: i32) -> String {
        exits(&mut self.nbdctl(arguments), code)
    }

    /// Runs a command with `input` as its standard input. The command must exit with `code`.
    /// Returns its standard error.
    #[track_caller]
    pub(crate) fn feeds(&self, arguments: &[&str], input: &[u8], code: i32) -> String {
        let path = self.path("input");
        std::fs::write(&path, input).unwrap();
        exits(self.nbdctl(arguments).stdin(File::open(path).unwrap()), code)
    }

    /// Runs a command that must succeed, and returns its standard error.
    #[track_caller]
    pub(crate) fn runs(&self, arguments: &[&str]) -> String {
        let output = self.nbdctl(arguments).output().unwrap();
        let messages = String::from_utf8(output.stderr.clone()).unwrap();
        assert!(output.status.success(), "{arguments:?}: {}\n{messages}", output.status);
        messages
    }

    /// Runs a command that must fail, and returns the last line of its standard error.
    #[track_caller]
    pub(crate) fn fails(&self, arguments: &[&str]) -> String {
        let Output { status, stderr, .. } = self.nbdctl(arguments).output().unwrap();
        let messages = String::from_utf8(stderr).unwrap();
        assert!(!status.success(), "{arguments:?}\n{messages}");
        let last = messages.lines().last().unwrap_or_default().to_owned();
        assert!(last.starts_with("error: "), "{messages}");
        last
    }

    /// Reads a volume with nbdcopy, which is independent of the code under test.
    pub(crate) fn read_volume(&self, volume: &str) -> Vec<u8> {
        let path = self.path("judged");
        let uri = self.cluster.front().uri(volume);
        let status = Command::new(tools::tool("nbdcopy").unwrap()).arg(uri).arg(&path).status();
        assert!(status.unwrap().success());
        std::fs::read(path).unwrap()
    }

    /// Waits until a copy is transferring data.
    pub(crate) fn wait_for_transfer(&self) {
        let started_at = Instant::now();
        loop {
            let sessions = self.cluster.front().get("/sessions").json();
            let bytes = |session: &serde_json::Value| {
                session["received_bytes"].as_u64().unwrap()
                    + session["sent_bytes"].as_u64().unwrap()
            };
            let moved: u64 = sessions["sessions"].as_array().unwrap().iter().map(bytes).sum();
            if moved > 4 << 20 {
                return;
            }
            assert!(started_at.elapsed() < DEADLINE, "no copy has begun");
        }
    }

    /// Waits until a volume holds data.
    pub(crate) fn wait_data(&self, volume: &str) {
        let started_at = Instant::now();
        loop {
            let shown = self.run_api_command(&["volume", "show", volume, "--output=json"]);
            let shown: serde_json::Value = serde_json::from_str(&shown).unwrap();
            if shown["allocated"].as_u64().unwrap() >= 1 << 20 {
                return;
            }
            assert!(started_at.elapsed() < DEADLINE, "{volume} stays empty");
        }
    }

    /// Freezes the server for longer than the journal interval, so that even a fast copy can be
    /// observed.
    pub(crate) fn freeze_server(&self) {
        self.cluster.front().signal(Signal::STOP);
        std::thread::sleep(Duration::from_millis(1200));
        self.cluster.front().signal(Signal::CONT);
    }

    /// Starts a copy, and kills it once its journal in the directory `journals` records more than
    /// `beyond` bytes. Returns the recorded progress.
    pub(crate) fn interrupted(&self, arguments: &[&str], journals: &Path, beyond: u64) -> u64 {
        let mut child = self.nbdctl(arguments).stderr(Stdio::null()).spawn().unwrap();
        self.wait_for_transfer();
        let started_at = Instant::now();
        while done(journals).is_none_or(|done| done <= beyond) {
            assert!(child.try_wait().unwrap().is_none(), "the copy finished before the kill");
            assert!(started_at.elapsed() < DEADLINE, "the journal shows no progress");
            // Let the server run just long enough for the overdue journal save.
            self.freeze_server();
            std::thread::sleep(Duration::from_millis(20));
        }
        child.kill().unwrap();
        assert!(!child.wait().unwrap().success());
        done(journals).unwrap()
    }
}

/// Runs a command that must exit with `code`, and returns its standard error.
#[track_caller]
pub(crate) fn exits(command: &mut Command, code: i32) -> String {
    let Output { status, stderr, .. } = command.output().unwrap();
    let messages = String::from_utf8(stderr).unwrap();
    assert_eq!(status.code(), Some(code), "{command:?}\n{messages}");
    messages
}

/// The URL of an unused port. The default URL might reach a real cluster.
pub(crate) fn unused_api_url() -> String {
    format!("http://127.0.0.1:{}", nbd_testkit::free_port())
}

pub(crate) fn nbdctl(state: &Path, server: &ServerProcess, arguments: &[&str]) -> Command {
    let (host, port) = server.nbd_address();
    let mut command = Command::new(nbd_testkit::binary("nbdctl"));
    command.args(arguments).arg(format!("--nbd={host}:{port}"));
    command.env("XDG_STATE_HOME", state.join("state")).env("NBDCTL_SERVER", unused_api_url());
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// The progress recorded by the only journal in a directory.
fn done(journals: &Path) -> Option<u64> {
    let is_journal = |path: &PathBuf| {
        let name = path.to_string_lossy();
        name.ends_with(".json") || name.ends_with(".journal")
    };
    let entries = std::fs::read_dir(journals).ok()?;
    let path = entries.filter_map(|entry| Some(entry.ok()?.path())).find(is_journal)?;
    let record: serde_json::Value = serde_json::from_slice(&std::fs::read(path).ok()?).ok()?;
    record["done"].as_u64()
}

/// Parses the number of transferred bytes from the summary of a copy.
#[track_caller]
pub(crate) fn transferred(messages: &str) -> u64 {
    let parse = || {
        let amount = messages.split_once(" of data transferred")?.0.rsplit(' ').next()?;
        // A rounded amount such as 1.1MiB is not a whole number of bytes, but ten times it is.
        let divisor = if amount.contains('.') { 10 } else { 1 };
        Some(amount.replace('.', "").parse::<ByteSize>().ok()?.bytes() / divisor)
    };
    parse().unwrap_or_else(|| panic!("{messages}"))
}

/// A file of random bytes.
pub(crate) fn random_file(path: &Path, mib: usize) {
    let seed = nbd_testkit::seed();
    let mut file = File::create(path).unwrap();
    for block in (0..).take(mib) {
        file.write_all(&nbd_testkit::noise(seed.wrapping_add(block), 1 << 20)).unwrap();
    }
}

/// Creates a sparse file with 8 KiB of data at both ends and at random offsets.
pub(crate) fn sparse_file(path: &Path, size: u64) {
    let mut random = rand::rngs::StdRng::seed_from_u64(nbd_testkit::seed());
    let file = File::create(path).unwrap();
    file.set_len(size).unwrap();
    let mut places: Vec<u64> = (0..30).map(|_| random.random_range(0..size - 8192)).collect();
    places.extend([0, size - 8192]);
    for place in places {
        let mut data = vec![0; 8192];
        random.fill_bytes(&mut data);
        file.write_all_at(&data, place).unwrap();
    }
}

/// Runs a program, and returns whether it succeeded.
pub(crate) fn status(command: &mut Command) -> bool {
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut text = String::new();
    child.stdout.take().unwrap().read_to_string(&mut text).unwrap();
    child.wait().unwrap().success()
}
