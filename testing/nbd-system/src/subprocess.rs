//! Runs programs with a timeout, so that a hung Docker command cannot hang the test.

use std::fs::File;
use std::io::{Read as _, Seek as _};
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The result of a program that exited in time.
#[derive(Debug)]
pub(crate) struct CommandOutput {
    pub(crate) status: ExitStatus,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

/// Runs a program until it exits.
///
/// # Errors
/// If the program cannot start, or times out. A program that times out is killed.
pub(crate) fn run(command: &mut Command, timeout: Duration) -> anyhow::Result<CommandOutput> {
    run_with_stdin(command, Stdio::null(), timeout)
}

/// As [`run`], for a program that reads its standard input.
///
/// # Errors
/// As [`run`].
pub(crate) fn run_with_stdin(
    command: &mut Command,
    input: Stdio,
    timeout: Duration,
) -> anyhow::Result<CommandOutput> {
    let shown = show(command);
    // Use files, because a grandchild process could keep a pipe open after the program exits.
    let (mut stdout, mut stderr) = (tempfile::tempfile()?, tempfile::tempfile()?);
    command.stdin(input).stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);
    let mut child = command.spawn().with_context(|| format!("start {shown}"))?;
    let started = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait().with_context(|| format!("wait for {shown}"))? {
            break status;
        }
        if started.elapsed() > timeout {
            // Errors are ignored because the process may have just exited.
            let _ = child.kill();
            let _ = child.wait();
            bail!(
                "{shown}: timed out after {timeout:?}\n{}{}",
                text(&mut stdout),
                text(&mut stderr)
            );
        }
        thread::sleep(POLL_INTERVAL);
    };
    Ok(CommandOutput { status, stdout: text(&mut stdout), stderr: text(&mut stderr) })
}

/// Runs a program that must succeed, and returns its standard output.
///
/// # Errors
/// As [`run`], or if the program fails. The error includes the program's output.
pub(crate) fn output(command: &mut Command, timeout: Duration) -> anyhow::Result<String> {
    let CommandOutput { status, stdout, stderr } = run(command, timeout)?;
    if !status.success() {
        bail!("{}: {status}\n{}{}", show(command), stdout, stderr.trim_end());
    }
    Ok(stdout)
}

/// Runs a program that must succeed. It has no timeout, because the user sees its progress.
pub(crate) fn run_visibly(command: &mut Command) -> anyhow::Result<()> {
    let shown = show(command);
    println!("$ {shown}");
    let status = command.status().with_context(|| format!("start {shown}"))?;
    ensure!(status.success(), "{shown}: {status}");
    Ok(())
}

fn text(file: &mut File) -> String {
    let mut bytes = Vec::new();
    // A read error only truncates the captured output.
    let _ = file.rewind().and_then(|()| file.read_to_end(&mut bytes));
    String::from_utf8_lossy(&bytes).into_owned()
}

fn show(command: &Command) -> String {
    let program = Path::new(command.get_program());
    let program = program.file_name().unwrap_or(program.as_os_str());
    let args = std::iter::once(program).chain(command.get_args());
    args.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn output_and_failures_are_reported() {
        assert_eq!(output(&mut shell("echo out; echo err >&2"), LONG).unwrap(), "out\n");
        let error = output(&mut shell("echo why >&2; exit 3"), LONG).unwrap_err().to_string();
        assert!(error.contains("exit status: 3") && error.contains("why"), "{error}");
        assert!(run(&mut Command::new("/no/such/program"), LONG).is_err());
    }

    #[test]
    fn a_program_that_times_out_is_killed() {
        let started = Instant::now();
        let script = "echo begun; sleep 60";
        let error = run(&mut shell(script), Duration::from_millis(300)).unwrap_err().to_string();
        assert!(error.contains("timed out") && error.contains("begun"), "{error}");
        assert!(started.elapsed() < LONG);
    }
}
