//! Runs one command of the test suite, and counts its results.

use std::io::{BufRead as _, BufReader, Write};
use std::process::Command;
use std::time::Instant;

use anyhow::Context as _;

use super::Totals;
use super::summary::Summary;
use crate::process;

#[derive(Debug)]
pub(crate) struct Job {
    command: Command,
    /// A static check counts as one test. Other commands print the results of their tests.
    is_check: bool,
}

impl Job {
    pub(crate) const fn check(command: Command) -> Self {
        Self { command, is_check: true }
    }

    pub(super) const fn tests(command: Command) -> Self {
        Self { command, is_check: false }
    }

    /// Gives the job the lowest priority, so that it gets only the time that other jobs leave.
    pub(super) fn in_background(self) -> Self {
        let mut nice = Command::new("nice");
        nice.args(["-n", "19"]).arg(self.command.get_program()).args(self.command.get_args());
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
        let Self { mut command, is_check } = self;
        let (reader, writer) = std::io::pipe().context("create a pipe")?;
        command.stdout(writer.try_clone().context("copy a pipe")?).stderr(writer);
        let mut child = command.spawn().context("start the command")?;
        // The command holds the writing ends of the pipe, which would never reach its end.
        drop(command);

        let mut summary = Summary::default();
        let mut lines = BufReader::new(reader);
        let mut line = Vec::new();
        while lines.read_until(b'\n', &mut line).context("read the command's output")? > 0 {
            let _ = output.write_all(&line);
            summary.read_line(String::from_utf8_lossy(&line).trim_end());
            line.clear();
        }
        let succeeded = child.wait().context("wait for the command")?.success();
        let mut totals = summary.finish(succeeded);
        totals.passed += u64::from(is_check && succeeded);
        Ok(totals)
    }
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
        assert_eq!(run(Job::tests(shell(script)).in_background()).0, (1, 1));
    }

    #[test]
    fn a_background_job_keeps_its_directory_and_variables() {
        let mut command = shell("echo $(nice) $(pwd) $ADDED ${HOME:-removed} >&2");
        command.current_dir("/usr").env("ADDED", "added").env_remove("HOME");
        let (totals, output) = run(Job::check(command).in_background());
        assert_eq!(totals, (1, 0));
        assert!(output.contains("\n19 /usr added removed\n"), "{output}");
    }
}
