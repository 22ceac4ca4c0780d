//! A user's shell, and a small cluster for it.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::rc::Rc;

use nbd_testkit::{Cluster, ClusterBuilder, ServerProcess, nbdctl, noise, wait_for};
use serde_json::Value;
use tempfile::TempDir;

use crate::support::content::assert_same_file;
use crate::up::support::{SMALL_LOG, exits};

/// Runs `nbdctl` in a working directory, which clones share.
#[derive(Clone)]
pub(super) struct Shell {
    directory: Rc<TempDir>,
    variables: Vec<(&'static str, String)>,
    config: Option<PathBuf>,
}

/// One node and one control API.
pub(super) struct Site {
    pub(super) control: ServerProcess,
    pub(super) cluster: Cluster,
}

impl Site {
    pub(super) fn start() -> (Self, Shell) {
        Self::with_flag("--allowed-host=test")
    }

    pub(super) fn with_flag(of_control: &str) -> (Self, Shell) {
        Self::from_builder(Cluster::builder(), of_control)
    }

    /// Gives all processes of the cluster an environment variable.
    pub(super) fn with_variable(name: &str, value: &str) -> (Self, Shell) {
        Self::from_builder(Cluster::builder().environment(name, value), "--allowed-host=test")
    }

    fn from_builder(builder: ClusterBuilder, of_control: &str) -> (Self, Shell) {
        let builder = SMALL_LOG.iter().fold(builder, |all, flag| all.argument(flag));
        let mut cluster = builder.auto_create(false).environment("RUST_LOG", "info").start();
        cluster.wait_for_map();
        let control = cluster.control_with(&[of_control]);
        let nbd = format!("127.0.0.1:{}", cluster.front().nbd_address().1);
        let shell = Shell::new().with("NBDCTL_NBD", &nbd).at(&control);
        (Self { control, cluster }, shell)
    }
}

impl Shell {
    pub(super) fn new() -> Self {
        Self { directory: Rc::new(TempDir::new().unwrap()), variables: Vec::new(), config: None }
    }

    pub(super) fn with(&self, variable: &'static str, value: &str) -> Self {
        let mut shell = self.clone();
        shell.variables.push((variable, value.to_owned()));
        shell
    }

    pub(super) fn at(&self, control: &ServerProcess) -> Self {
        self.with("NBDCTL_SERVER", &format!("http://127.0.0.1:{}", control.http_address().1))
    }

    pub(super) fn with_config(&self, file: PathBuf) -> Self {
        Self { config: Some(file), ..self.clone() }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub(super) fn command(&self, line: &str) -> Command {
        let mut command = nbdctl();
        command.args(self.config.iter().map(|file| format!("--config={}", file.display())));
        command.args(line.split(' ')).current_dir(self.path("")).envs(self.variables.clone());
        command.env("XDG_STATE_HOME", self.path("state"));
        command
    }

    /// Returns both outputs of a command that must exit with `code`.
    #[track_caller]
    pub(super) fn exits(&self, line: &str, code: i32) -> String {
        let output = self.command(line).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}\n{text}");
        text
    }

    #[track_caller]
    pub(super) fn run(&self, line: &str) -> String {
        self.exits(line, 0)
    }

    #[track_caller]
    pub(super) fn prints(&self, line: &str, code: i32, expected: &str) {
        let text = self.exits(line, code);
        assert!(text.contains(expected), "{line}: {expected:?} is not in {text}");
    }

    #[track_caller]
    pub(super) fn json(&self, line: &str) -> Value {
        serde_json::from_slice(&exits(self.command(line).arg("--json"), 0).0).unwrap()
    }

    /// One field of each item of a list.
    #[track_caller]
    pub(super) fn column(&self, line: &str, field: &str) -> Vec<String> {
        self.json(line).as_array().unwrap().iter().map(|item| text(&item[field]).into()).collect()
    }

    /// Repeats a command until its JSON passes the test, whatever the exit code is.
    #[track_caller]
    pub(super) fn wait(&self, line: &str, test: impl Fn(&Value) -> bool) -> Value {
        wait_for(line, || {
            let output = self.command(line).arg("--json").output().unwrap();
            let json = serde_json::from_slice::<Value>(&output.stdout).ok();
            json.filter(&test).ok_or_else(|| format!("{output:?}"))
        })
    }

    /// Creates a repository with the key file `key`, and adds it as `offsite`.
    pub(super) fn add_repository(&self, location: &str) -> String {
        self.run(&format!("repo init {location} --key-file key"));
        self.run(&format!("repo add offsite {location} --key-file key"))
    }

    /// Writes random data into the file `image`, and imports that with these arguments.
    pub(super) fn import(&self, image: &str, mib: usize, arguments: &str) {
        fs::write(self.path(image), noise(rand::random(), mib << 20)).unwrap();
        self.run(&format!("import {image} {arguments}"));
    }

    #[track_caller]
    pub(super) fn assert_content(&self, volume: &str, image: &str) {
        self.run(&format!("export {volume} exported --overwrite"));
        assert_same_file(&self.path("exported"), &self.path(image));
    }

    /// Restores the newest backup of `db` as `copy`, and compares it.
    #[track_caller]
    pub(super) fn assert_restores(&self, copy: &str, image: &str) {
        self.run(&format!("volume restore db --repo offsite --as {copy} --wait"));
        self.assert_content(copy, image);
    }

    /// Starts the job `nightly`. Returns the ID of the run once that has read some data.
    pub(super) fn begin_backup(&self) -> String {
        let id = text(&self.json("job run nightly")["id"]).to_owned();
        self.wait(&format!("operation show {id}"), |run| {
            let read = text(&run["message"]).split_once("has read at least ");
            read.is_some_and(|(_, amount)| !amount.starts_with('0'))
        });
        id
    }

    #[track_caller]
    pub(super) fn wait_for_success(&self, operation: &str) {
        let ended =
            self.wait(&format!("operation show {operation}"), |it| it["state"] != "running");
        assert_eq!(ended["state"], "done", "{ended}");
    }
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The message of the warning of this kind.
pub(super) fn warning<'a>(health: &'a Value, kind: &str) -> Option<&'a str> {
    health["warnings"].as_array()?.iter().find(|it| it["kind"] == kind)?["message"].as_str()
}
