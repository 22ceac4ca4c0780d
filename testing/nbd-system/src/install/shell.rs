//! Runs the commands that a user would type.

use std::path::Path;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};

/// The limit for each command and each wait. It is generous, for busy machines.
const DEADLINE: Duration = Duration::from_secs(240);

const POLL: Duration = Duration::from_millis(250);

/// Where commands run. They see none of the developer's settings.
#[derive(Debug, Clone, Copy)]
pub(super) enum Shell<'a> {
    /// A directory of this machine. Its `bin` comes first in `PATH`.
    Directory(&'a Path),
    /// The container with this id, as root.
    Container(&'a str),
}

impl Shell<'_> {
    /// Prints and runs `script`, which ends at its first failure. Returns the trimmed output.
    pub(super) fn run(&self, script: &str) -> anyhow::Result<String> {
        println!("$ {script}");
        self.run_quietly(script)
    }

    pub(super) fn run_quietly(&self, script: &str) -> anyhow::Result<String> {
        let seconds = DEADLINE.as_secs().to_string();
        let limit = ["timeout", "--verbose", &seconds];
        let output = self.command(&limit, script).output().context("start a shell")?;
        let [stdout, stderr] = [&output.stdout, &output.stderr].map(|t| String::from_utf8_lossy(t));
        ensure!(output.status.success(), "{script}: {}\n{stdout}{stderr}", output.status);
        Ok(stdout.trim().to_owned())
    }

    /// Repeats `script` until it succeeds.
    pub(super) fn wait_for(&self, script: &str) -> anyhow::Result<()> {
        println!("$ {script}    # until it succeeds");
        let mut last = Ok(String::new());
        let waited = wait_until("the command to succeed", || {
            last = self.run_quietly(script);
            Ok(last.is_ok())
        });
        last.and(waited)
    }

    /// A command that runs `script` without a deadline.
    pub(super) fn background(&self, script: &str) -> Command {
        self.command(&["env"], script)
    }

    /// `wrapper` is a program that starts the shell, with its arguments.
    fn command(&self, wrapper: &[&str], script: &str) -> Command {
        let mut command;
        match self {
            Self::Directory(directory) => {
                let mut path = directory.join("bin").into_os_string();
                path.push(":");
                path.push(std::env::var_os("PATH").unwrap_or_default());
                command = Command::new("env");
                command.current_dir(directory).env_clear().env("PATH", path).env("HOME", directory);
            }
            Self::Container(id) => {
                command = Command::new("docker");
                command.args([
                    "exec",
                    "--workdir=/root",
                    "--env=DEBIAN_FRONTEND=noninteractive",
                    id,
                ]);
            }
        }
        command.args(wrapper).args(["bash", "-euo", "pipefail", "-c", script]).stdin(Stdio::null());
        command
    }
}

/// Waits until `is_done` returns `true` or an error.
pub(super) fn wait_until(
    what: &str,
    mut is_done: impl FnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let started = Instant::now();
    while !is_done()? {
        ensure!(started.elapsed() < DEADLINE, "waited {DEADLINE:?} for {what}");
        sleep(POLL);
    }
    Ok(())
}
