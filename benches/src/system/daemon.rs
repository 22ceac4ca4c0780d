//! Runs the programs of other storage systems.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

/// Timeout for a server to become ready. Generous even for Ceph on a loaded machine.
const START_DEADLINE: Duration = Duration::from_secs(120);

/// Lines of a server's output that go into an error.
const TAIL_LINES: usize = 20;

/// A server process. It is killed when dropped.
pub(super) struct Daemon {
    name: String,
    child: Child,
    log: PathBuf,
}

impl Daemon {
    /// Starts `command`. Its output goes to a file in `directory`.
    pub(super) fn spawn(name: &str, command: &mut Command, directory: &Path) -> Result<Self> {
        let log = directory.join(format!("{name}.output"));
        let file = File::create(&log).with_context(|| format!("create {}", log.display()))?;
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        let child = command.spawn().with_context(|| format!("start {name}"))?;
        Ok(Self { name: name.to_owned(), child, log })
    }

    pub(super) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Waits until `is_ready` holds. Fails if the process exits before.
    pub(super) fn wait_until(&mut self, is_ready: &dyn Fn() -> bool) -> Result<()> {
        let started = Instant::now();
        while !is_ready() {
            if let Some(status) = self.child.try_wait()? {
                bail!("{} ended with {status}; it wrote:\n{}", self.name, self.tail());
            }
            if started.elapsed() > START_DEADLINE {
                let (name, tail) = (&self.name, self.tail());
                bail!("{name} is not ready after {START_DEADLINE:?}; it wrote:\n{tail}");
            }
            sleep(Duration::from_millis(100));
        }
        Ok(())
    }

    fn tail(&self) -> String {
        let text = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // Errors are ignored because the process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs a command to its end, and returns its standard output.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("start {command:?}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?} failed: {}", errors.trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// The first word of `program --version` that starts with a digit. The error names the Debian
/// packages to install.
pub(super) fn version(program: &str, packages: &str) -> Result<String> {
    let text = output(Command::new(program).arg("--version"));
    let text = text.with_context(|| format!("{program} does not run; install {packages}"))?;
    let is_version = |word: &&str| word.starts_with(|first: char| first.is_ascii_digit());
    Ok(text.split_whitespace().find(is_version).unwrap_or("of unknown version").to_owned())
}
