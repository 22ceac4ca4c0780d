//! Removes the processes and the data of a benchmark, even after SIGKILL.
//!
//! The program starts itself again, with its own process group and directory. A shell removes both
//! when its standard input closes, which happens whenever the first process ends.

use std::env;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result};

use crate::server::directory;

const DIRECTORY_VARIABLE: &str = "CINDERBLOCK_BENCH_SWEPT_DIR";

/// A killed process can still create a file while the first `rm` runs.
const SWEEP: &str =
    r#"read -r _; kill -KILL "-$0" 2>/dev/null; rm -rf "$1" || { sleep 1; rm -rf "$1"; }"#;

/// Returns the benchmark's directory within `dir`, in the second process. The first process exits
/// with the code of the second.
pub(crate) fn continue_in_child(dir: &Path) -> Result<PathBuf> {
    if let Some(own) = env::var_os(DIRECTORY_VARIABLE) {
        return Ok(own.into());
    }
    let mut command = Command::new(env::current_exe().context("find this program")?);
    let own = directory("run", dir)?.keep();
    command.args(env::args_os().skip(1)).env(DIRECTORY_VARIABLE, &own).env("TMPDIR", &own);
    let (mut benchmark, mut sweeper) = spawn(&mut command, &own)?;
    let status = benchmark.wait().context("wait for the benchmark")?;
    // `wait` closes the standard input first.
    sweeper.wait().context("wait for the sweeper")?;
    std::process::exit(status.code().unwrap_or(1))
}

/// Starts `command` and its sweeper.
fn spawn(command: &mut Command, dir: &Path) -> Result<(Child, Child)> {
    let child = command.stdin(Stdio::null()).process_group(0).spawn();
    let child = child.context("start the benchmark")?;
    let mut shell = Command::new("sh");
    shell.args(["-c", SWEEP]).arg(child.id().to_string()).arg(dir);
    // Ctrl-C goes to the whole foreground group.
    let sweeper = shell.stdin(Stdio::piped()).process_group(0).spawn();
    Ok((child, sweeper.context("start the sweeper")?))
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[test]
    fn the_sweeper_ends_all_processes_and_removes_the_data() {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "(echo; sleep 60; echo survived) & wait"]).stdout(Stdio::piped());
        let (mut child, mut sweeper) = spawn(&mut command, dir.path()).unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        sweeper.wait().unwrap();
        assert_eq!(child.wait_with_output().unwrap().stdout, b"");
        assert!(!dir.path().exists());
    }
}
