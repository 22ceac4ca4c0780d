//! Runs one command of the test suite, and counts its results.

use std::io::{self, BufRead as _, BufReader, PipeReader, Write};
use std::process::Command;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::Context as _;

use super::summary::Summary;
use super::{Totals, process_tree};
use crate::process;

#[derive(Debug)]
pub(crate) struct Job {
    command: Command,
    /// A static check counts as one test. Other commands print the results of their tests.
    is_check: bool,
    /// The job counts as hung if it prints no line for this long.
    silence_max: Duration,
}

impl Job {
    pub(crate) const fn check(command: Command) -> Self {
        Self { command, is_check: true, silence_max: Duration::MAX }
    }

    pub(super) const fn tests(command: Command) -> Self {
        Self { command, is_check: false, silence_max: Duration::MAX }
    }

    /// Lets the job fail if it prints no line for `silence_max`. Its processes are then killed.
    pub(super) fn with_silence_max(self, silence_max: Duration) -> Self {
        Self { silence_max, ..self }
    }

    /// Lowers the job's priority. With 19, the job gets only the time that other jobs leave.
    pub(super) fn with_niceness(self, niceness: u8) -> Self {
        let mut nice = Command::new("nice");
        nice.arg("-n").arg(niceness.to_string());
        nice.arg(self.command.get_program()).args(self.command.get_args());
        if let Some(directory) = self.command.get_current_dir() {
            nice.current_dir(directory);
        }
        for (name, value) in self.command.get_envs() {
            match value {
                Some(value) => nice.env(name, value),
                None => nice.env_remove(name),
            };
        }
        Self { command: nice, ..self }
    }

    /// Runs the job, and copies both of its output streams to `output`.
    pub(super) fn run(self, output: &mut dyn Write) -> Totals {
        // The results count even if `output` is closed.
        let shown = process::show(&self.command);
        let _ = writeln!(output, "==> {shown}");
        let started = Instant::now();
        let totals = self.try_run(output).unwrap_or_else(|error| {
            let _ = writeln!(output, "error: {error:#}");
            Totals::ONE_FAILED
        });
        let status = if totals.failed == 0 { "ok" } else { "FAILED" };
        let seconds = started.elapsed().as_secs_f64();
        let _ = writeln!(output, "<== {shown}: {status} in {seconds:.1} s");
        totals
    }

    fn try_run(self, output: &mut dyn Write) -> anyhow::Result<Totals> {
        let Self { mut command, is_check, silence_max } = self;
        let (reader, writer) = io::pipe().context("create a pipe")?;
        command.stdout(writer.try_clone().context("copy a pipe")?).stderr(writer);
        let mut child = command.spawn().context("start the command")?;
        // The command holds the writing ends of the pipe, which would never reach its end.
        drop(command);

        let mut summary = Summary::default();
        let lines = read_lines(reader);
        let is_hung = loop {
            match lines.recv_timeout(silence_max) {
                Ok(line) => {
                    let line = line.context("read the command's output")?;
                    let _ = output.write_all(&line);
                    summary.read_line(String::from_utf8_lossy(&line).trim_end());
                }
                Err(RecvTimeoutError::Disconnected) => break false,
                Err(RecvTimeoutError::Timeout) => break true,
            }
        };
        if is_hung {
            let killed = process_tree::kill(child.id());
            let _ = writeln!(output, "error: no output for {silence_max:?}; killed:\n{killed}");
        }
        let succeeded = child.wait().context("wait for the command")?.success() && !is_hung;
        let mut totals = summary.finish(succeeded);
        totals.passed += u64::from(is_check && succeeded);
        Ok(totals)
    }
}

/// Reads lines in a thread. Nobody joins the thread, because an orphan may keep the pipe open.
fn read_lines(pipe: PipeReader) -> Receiver<io::Result<Vec<u8>>> {
    let (sender, lines) = mpsc::channel();
    std::thread::spawn(move || {
        for line in BufReader::new(pipe).split(b'\n') {
            if sender.send(line.map(|line| [&line[..], b"\n"].concat())).is_err() {
                break;
            }
        }
    });
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    fn run(job: Job) -> ((u64, u64), String) {
        let mut output = Vec::new();
        let totals = job.run(&mut output);
        ((totals.passed, totals.failed), String::from_utf8(output).unwrap())
    }

    #[test]
    fn a_check_counts_as_one_test() {
        assert_eq!(run(Job::check(shell("true"))).0, (1, 0));
        assert_eq!(run(Job::check(shell("false"))).0, (0, 1));
        assert_eq!(run(Job::check(Command::new("no-such-program-anywhere"))).0, (0, 1));
    }

    #[test]
    fn a_test_binary_that_is_killed_fails() {
        let script = "echo running 2 tests; echo test a ... ok; kill -9 $$";
        assert_eq!(run(Job::tests(shell(script)).with_niceness(19)).0, (1, 1));
    }

    #[test]
    fn a_hung_job_fails_and_its_processes_are_named() {
        let script = "echo running 2 tests; echo test a ... ok; (sleep 7001; true) & sleep 7002";
        let job = Job::tests(shell(script)).with_silence_max(Duration::from_secs(3));
        let (totals, output) = run(job);
        assert_eq!(totals, (1, 1));
        let (_, killed) = output.split_once("error: no output for 3s").unwrap();
        assert!(killed.contains(": sleep 7001\n") && killed.contains("sleep 7002\n"), "{output}");
    }

    #[test]
    fn a_background_job_keeps_its_directory_and_variables() {
        let mut command = shell("echo $(nice) $(pwd) $ADDED ${HOME:-removed} >&2");
        command.current_dir("/usr").env("ADDED", "added").env_remove("HOME");
        let (totals, output) = run(Job::check(command).with_niceness(19));
        assert_eq!(totals, (1, 0));
        assert!(output.contains("\n19 /usr added removed\n"), "{output}");
    }
}
