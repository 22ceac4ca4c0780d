//! Runs external tools with a timeout.

use std::ffi::OsStr;
use std::fmt;
use std::fs::File;
use std::io::{Read as _, Seek as _};
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

/// Timeout for a tool, so that a missing reply fails the test instead of hanging it. Normal runs
/// take a few seconds.
const DEADLINE: Duration = Duration::from_secs(60);

/// A command line for an external tool.
pub(crate) struct Tool {
    name: String,
    command: Command,
}

/// The exit status and output of a tool.
pub(crate) struct ToolOutput {
    pub(crate) status: ExitStatus,
    pub(crate) stdout: String,
    stderr: String,
}

impl fmt::Display for ToolOutput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; output:\n{}{}", self.status, self.stdout, self.stderr)
    }
}

/// Starts a command line for `name`. Call [`nbd_testkit::require_tools!`] first to ensure that the
/// tool is installed.
pub(crate) fn tool(name: &str) -> Tool {
    let program =
        nbd_testkit::tools::tool(name).unwrap_or_else(|| panic!("{name} is not installed"));
    Tool { name: name.to_owned(), command: Command::new(program) }
}

impl Tool {
    pub(crate) fn arg(mut self, argument: impl AsRef<OsStr>) -> Self {
        self.command.arg(argument);
        self
    }

    pub(crate) fn args<A: AsRef<OsStr>>(mut self, arguments: impl IntoIterator<Item = A>) -> Self {
        self.command.args(arguments);
        self
    }

    /// Sets the working directory.
    pub(crate) fn directory(mut self, directory: &Path) -> Self {
        self.command.current_dir(directory);
        self
    }

    /// Runs the tool and returns its standard output.
    ///
    /// # Panics
    /// If the tool fails or times out.
    pub(crate) fn run(self) -> String {
        let line = format!("{:?}", self.command);
        let outcome = self.outcome();
        assert!(outcome.status.success(), "{line}: {outcome}");
        outcome.stdout
    }

    /// Runs the tool and returns its exit status and output.
    ///
    /// # Panics
    /// If the tool cannot start or times out.
    pub(crate) fn outcome(self) -> ToolOutput {
        self.try_outcome().unwrap_or_else(|error| panic!("{error}"))
    }

    /// Like [`outcome`](Self::outcome), but returns an error instead of panicking. Use this for
    /// clean-up during a panic.
    pub(crate) fn try_outcome(mut self) -> Result<ToolOutput, String> {
        // Capture to files, because a full pipe would block the tool.
        let mut stdout = tempfile::tempfile().map_err(|e| e.to_string())?;
        let mut stderr = tempfile::tempfile().map_err(|e| e.to_string())?;
        let clone = |file: &File| file.try_clone().map_err(|e| e.to_string());
        self.command.stdin(Stdio::null()).stdout(clone(&stdout)?).stderr(clone(&stderr)?);
        let mut child = self.command.spawn().map_err(|e| format!("start {}: {e}", self.name))?;
        let started = Instant::now();
        let status = loop {
            if let Some(status) = child.try_wait().map_err(|e| e.to_string())? {
                break status;
            }
            if started.elapsed() > DEADLINE {
                // Ignore errors, because the tool may have just exited.
                let _ = child.kill();
                let _ = child.wait();
                let written = content(&mut stdout) + &content(&mut stderr);
                let command = &self.command;
                return Err(format!("{command:?} exceeded {DEADLINE:?}; output:\n{written}"));
            }
            thread::sleep(Duration::from_millis(2));
        };
        Ok(ToolOutput { status, stdout: content(&mut stdout), stderr: content(&mut stderr) })
    }
}

fn content(file: &mut File) -> String {
    let mut bytes = Vec::new();
    // Reading a temporary file should not fail. If it does, return the partial output.
    let _ = file.rewind().and_then(|()| file.read_to_end(&mut bytes));
    String::from_utf8_lossy(&bytes).into_owned()
}
