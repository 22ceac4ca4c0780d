//! Machines and clients that `nbdctl init` and `nbdctl join` set up with `--dir`, on loopback.

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use nbd_testkit::process::{GroupGuard, Signal, send_signal};
use nbd_testkit::{binary, free_port, free_ports_at, nbdctl, nbdctl_at, noise, wait_until};
use serde_json::Value;

use super::clock;
use crate::up::support::{exits, is_alive, wait};

/// Begins the last line of the summary.
const LAST_LINE: &str = "Press Ctrl-C";

/// Keeps the nodes small. The services inherit the variables of the command.
pub(crate) const SMALL_NODE: [(&str, &str); 4] = [
    // Otherwise placement and health would depend on how full the disk of the host is.
    ("NBD_CAPACITY", "4GiB"),
    ("NBD_LOG_SEGMENT_BYTES", "4MiB"),
    ("NBD_LOG_BYTES_MAX", "32MiB"),
    ("NBD_CHECKPOINT_LOG_BYTES", "4MiB"),
];

/// A machine or client, with its own `nbdctl.toml`.
pub(crate) trait Member {
    /// The value of `--dir`.
    fn dir(&self) -> &Path;

    /// The `nbdctl` of an earlier release, if this member has one installed.
    fn program(&self) -> Option<&Path> {
        None
    }

    fn nbdctl(&self, arguments: &[&str]) -> Command {
        let mut command = self.program().map_or_else(nbdctl, nbdctl_at);
        command.arg("--config").arg(self.dir().join("nbdctl.toml")).args(arguments);
        clock::follow(&mut command, self.dir());
        command
    }

    /// Runs a command that must succeed, and returns its standard output.
    #[track_caller]
    fn run(&self, arguments: &[&str]) -> String {
        String::from_utf8(exits(&mut self.nbdctl(arguments), 0).0).unwrap()
    }

    #[track_caller]
    fn json(&self, arguments: &[&str]) -> Value {
        serde_json::from_str(&self.run(&[arguments, &["--json"]].concat())).unwrap()
    }

    /// Like [`Self::run`], for arguments without spaces.
    #[track_caller]
    fn line(&self, line: &str) -> String {
        self.run(&Vec::from_iter(line.split(' ')))
    }

    /// Runs `nbdctl invite`, and returns the token.
    #[track_caller]
    fn invite(&self, arguments: &[&str]) -> String {
        self.json(&[&["invite"], arguments].concat())["token"].as_str().unwrap().to_owned()
    }

    /// Whether the command succeeds.
    fn can(&self, arguments: &[&str]) -> bool {
        self.nbdctl(arguments).output().unwrap().status.success()
    }

    /// Waits until shard 0 is healthy, and has three voters.
    #[track_caller]
    fn wait_for_three_copies(&self) {
        wait_until("three copies", || {
            let output = self.nbdctl(&["shard", "show", "0", "--json"]).output().unwrap();
            let shard: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            let members = shard["members"].as_array().into_iter().flatten();
            members.filter(|member| member["role"] != "learner").count() == 3
                && shard["health"] == "ok"
        });
    }
}

/// A machine in `ROOT/NAME`. Its node has the data directory `ROOT/NAME/NAME`. Killed on drop.
pub(crate) struct Machine {
    pub(crate) name: String,
    pub(crate) dir: PathBuf,
    /// An address on loopback, for `--advertise`.
    pub(crate) host: &'static str,
    /// The NBD port of the load balancer.
    pub(crate) nbd: u16,
    /// The port of the control API.
    pub(crate) api: u16,
    /// HTTP of the load balancer, and then NBD, gRPC and HTTP of the node.
    pub(crate) other_ports: [u16; 4],
    /// Takes the place of the `nbdctl` under test, from the next command on.
    pub(crate) program: Option<PathBuf>,
    /// Further variables for its services.
    pub(crate) variables: Vec<(&'static str, &'static str)>,
    /// The arguments of the last start.
    arguments: Vec<String>,
    process: Option<(Child, GroupGuard)>,
}

/// A client or admin in `ROOT/NAME`.
pub(crate) struct Client {
    pub(crate) dir: PathBuf,
}

/// A volume with known content.
pub(crate) struct Sample(Vec<u8>);

impl Sample {
    pub(crate) fn store(member: &impl Member) -> Self {
        let (image, data) = (member.dir().with_extension("image"), noise(1, 1 << 20));
        fs::write(&image, &data).unwrap();
        member.run(&["import", image.to_str().unwrap(), "sample", "--create"]);
        Self(data)
    }

    /// Reads the volume over NBD.
    #[track_caller]
    pub(crate) fn check(&self, member: &impl Member) {
        assert!(exits(&mut member.nbdctl(&["export", "sample", "-"]), 0).0 == self.0);
    }
}

/// The machines `a`, `b` and `c` of the cluster `prod`, once they hold three copies.
pub(crate) fn three_machines(root: &Path) -> [Machine; 3] {
    let a = Machine::init(root, "a");
    let [b, c] = ["b", "c"].map(|name| Machine::join(root, name, &a.token()));
    a.wait_for_three_copies();
    [a, b, c]
}

/// Puts a new file in the place of `program`, as a package manager does.
pub(crate) fn install(program: &Path) {
    let new = program.with_extension("new");
    fs::copy(binary("nbdctl"), &new).unwrap();
    fs::rename(new, program).unwrap();
}

impl Machine {
    /// Chooses the ports, and starts nothing.
    pub(crate) fn new(root: &Path, name: &str) -> Self {
        Self {
            name: name.to_owned(),
            dir: root.join(name),
            host: "127.0.0.1",
            nbd: free_port(),
            api: free_port(),
            other_ports: std::array::from_fn(|_| free_port()),
            program: None,
            variables: Vec::new(),
            arguments: Vec::new(),
            process: None,
        }
    }

    /// Like [`Self::new`], with the ports for this many disks.
    pub(crate) fn for_disks(root: &Path, name: &str, disks: u16) -> Self {
        let (mut machine, base) =
            (Self::new(root, name), free_ports_at(&Vec::from_iter(0..3 * disks)));
        machine.other_ports[1..].copy_from_slice(&[base, base + 1, base + 2]);
        machine
    }

    /// The directory of a disk, which the loss of the system disk spares.
    pub(crate) fn disk(&self, number: u8) -> PathBuf {
        self.dir.with_extension(format!("nvme{number}"))
    }

    /// Like [`Self::start_with`], with `--data-dir` for each of these disks.
    pub(crate) fn start_with_disks(&mut self, arguments: &[&str], disks: &[u8]) {
        let flags = disks.iter().map(|disk| format!("--data-dir={}", self.disk(*disk).display()));
        self.arguments = arguments.iter().map(|&word| word.to_owned()).chain(flags).collect();
        self.start();
    }

    /// The first machine of the cluster `prod`.
    pub(crate) fn init(root: &Path, name: &str) -> Self {
        let mut machine = Self::new(root, name);
        machine.start_with(&["init", "prod"]);
        machine
    }

    pub(crate) fn join(root: &Path, name: &str, token: &str) -> Self {
        let mut machine = Self::new(root, name);
        machine.start_with(&["join", token]);
        machine
    }

    /// `nbdctl init` or `nbdctl join` with the directory, name and ports of this machine.
    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = self.program().map_or_else(nbdctl, nbdctl_at);
        command.args(arguments).arg("--dir").arg(&self.dir).envs(SMALL_NODE);
        command.envs(self.variables.iter().copied());
        clock::follow(&mut command, &self.dir);
        command.args(["--node", &self.name, "--advertise", self.host]);
        let flags = ["nbd", "api", "http", "nbd-port", "grpc-port", "http-port"];
        let ports = [self.nbd, self.api].into_iter().chain(self.other_ports);
        command.args(flags.iter().zip(ports).map(|(flag, port)| format!("--{flag}={port}")));
        command
    }

    /// Runs [`Self::command`], and waits until the machine serves.
    pub(crate) fn start_with(&mut self, arguments: &[&str]) {
        self.arguments = arguments.iter().map(|&word| word.to_owned()).collect();
        self.start();
    }

    /// Repeats the last command, and waits until the machine serves.
    pub(crate) fn start(&mut self) {
        self.boot();
        self.wait_until_serving();
    }

    /// Repeats the last command without waiting, as machines must that start together.
    pub(crate) fn boot(&mut self) {
        let arguments: Vec<&str> = self.arguments.iter().map(String::as_str).collect();
        let command = self.command(&arguments);
        self.spawn(command);
    }

    /// Runs `command` as this machine.
    pub(crate) fn spawn(&mut self, mut command: Command) {
        assert!(self.process.is_none(), "{} still runs", self.name);
        let [out, err] =
            ["out", "err"].map(|it| File::create(self.dir.with_extension(it)).unwrap());
        let child = command.stdout(out).stderr(err).process_group(0).spawn().unwrap();
        let guard = GroupGuard::new(&child);
        self.process = Some((child, guard));
    }

    pub(crate) fn wait_until_serving(&mut self) {
        assert!(self.serves(), "{} has exited", self.name);
    }

    /// Waits for the summary. Returns `false` if the command exits instead.
    pub(crate) fn serves(&mut self) -> bool {
        wait_until("the summary", || {
            self.process.take_if(|(child, _)| child.try_wait().unwrap().is_some());
            self.process.is_none() || self.output().contains(LAST_LINE)
        });
        self.process.is_some()
    }

    /// The standard output since the last start.
    pub(crate) fn output(&self) -> String {
        fs::read_to_string(self.dir.with_extension("out")).unwrap_or_default()
    }

    /// The standard error since the last start, with the logs of the services.
    pub(crate) fn errors(&self) -> String {
        fs::read_to_string(self.dir.with_extension("err")).unwrap_or_default()
    }

    /// The flag with which another machine finds this one.
    pub(crate) fn as_peer(&self) -> String {
        format!("--peer={}:{}", self.host, self.other_ports[2])
    }

    /// The token for machines that `init` has printed.
    pub(crate) fn token(&self) -> String {
        self.output().split_whitespace().find(|word| word.starts_with("cb1-")).unwrap().to_owned()
    }

    /// The processes of the services that belong to the cluster: all but the forwarder.
    pub(crate) fn pids(&self) -> Vec<u32> {
        let mut pids = self.children();
        pids.retain(|pid| {
            let words = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            !words.ends_with("\0nbd-socket\0")
        });
        pids
    }

    fn children(&self) -> Vec<u32> {
        let Some((child, _)) = &self.process else { return Vec::new() };
        let parent = format!("\nPPid:\t{}\n", child.id());
        let entries = fs::read_dir("/proc").unwrap().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
        let status = |pid: u32| fs::read_to_string(format!("/proc/{pid}/status"));
        pids.filter(|&pid| status(pid).is_ok_and(|text| text.contains(&parent))).collect()
    }

    /// Stops the machine gracefully.
    pub(crate) fn stop(&mut self) {
        let (mut child, _guard) = self.process.take().unwrap();
        send_signal(child.id(), Signal::TERM);
        assert!(wait(&mut child).success());
    }

    /// Cuts the power, and deletes everything but the data directory.
    pub(crate) fn lose_system_disk(&mut self) {
        self.kill();
        let (data, aside) = (self.dir.join(&self.name), self.dir.with_extension("data"));
        fs::rename(&data, &aside).unwrap();
        fs::remove_dir_all(&self.dir).unwrap();
        fs::create_dir(&self.dir).unwrap();
        fs::rename(aside, data).unwrap();
    }

    /// Cuts the power.
    pub(crate) fn kill(&mut self) {
        let services = self.children();
        let Some((mut child, _guard)) = self.process.take() else { return };
        let group = rustix::process::Pid::from_child(&child);
        // The command may have exited by itself.
        let _ = rustix::process::kill_process_group(group, Signal::KILL);
        wait(&mut child);
        wait_until("the end of the services", || !services.iter().copied().any(is_alive));
    }
}

impl Member for Machine {
    fn dir(&self) -> &Path {
        &self.dir
    }

    fn program(&self) -> Option<&Path> {
        self.program.as_deref()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("{} wrote:\n{}{}", self.name, self.output(), self.errors());
        }
    }
}

impl Client {
    #[track_caller]
    pub(crate) fn join(root: &Path, name: &str, token: &str) -> Self {
        let dir = root.join(name);
        let mut command = nbdctl();
        clock::follow(&mut command, &dir);
        exits(command.args(["join", token, "--dir"]).arg(&dir), 0);
        Self { dir }
    }
}

impl Member for Client {
    fn dir(&self) -> &Path {
        &self.dir
    }
}
