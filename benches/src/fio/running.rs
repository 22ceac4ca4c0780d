//! The process of fio.

use std::fs;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::NamedTempFile;

use super::{Job, Transferred, transferred};

/// A started fio. It is killed when dropped, because a paused one would never end.
pub(crate) struct Running {
    child: Child,
    /// Names the target in errors.
    target: String,
    /// Standard output and standard error. Nobody would empty a pipe while the process runs.
    output: [NamedTempFile; 2],
}

impl Running {
    pub(super) fn start(fio: &mut Command, target: String) -> Result<Self> {
        let output = [NamedTempFile::new()?, NamedTempFile::new()?];
        fio.stdin(Stdio::null()).stdout(output[0].reopen()?).stderr(output[1].reopen()?);
        Ok(Self { child: fio.spawn().context("run fio (package fio)")?, target, output })
    }

    /// Send no signal after this has returned true, because another process can get the pid.
    pub(crate) fn has_ended(&mut self) -> Result<bool> {
        Ok(self.child.try_wait()?.is_some())
    }

    pub(crate) fn pause(&self) -> Result<()> {
        kill_process(Pid::from_child(&self.child), Signal::STOP).context("pause fio")
    }

    pub(crate) fn resume(&self) -> Result<()> {
        kill_process(Pid::from_child(&self.child), Signal::CONT).context("resume fio")
    }

    /// Waits for the end of `job`.
    pub(crate) fn finish(self, job: &Job) -> Result<Transferred> {
        let transferred = transferred(&self.report()?, if job.reads() { "read" } else { "write" });
        transferred.with_context(|| format!("fio completed no request of {}", job.name))
    }

    pub(super) fn report(mut self) -> Result<Value> {
        let status = self.child.wait().context("wait for fio")?;
        let (text, errors) = (fs::read(&self.output[0])?, fs::read(&self.output[1])?);
        let (text, errors) = (String::from_utf8_lossy(&text), String::from_utf8_lossy(&errors));
        let (notices, report) = text.split_at(text.find('{').unwrap_or(text.len()));
        ensure!(status.success(), "fio failed on {}: {notices}{errors}", self.target);
        ensure!(!report.is_empty(), "fio printed no report: {notices}");
        serde_json::from_str(report).context("parse fio's report")
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Usually the process has ended already.
        _ = self.child.kill();
        _ = self.child.wait();
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn a_client_pauses_and_resumes_and_ends_even_if_paused() {
        let client = Running::start(Command::new("sleep").arg("600"), String::new()).unwrap();
        let status = format!("/proc/{}/status", client.child.id());
        let wait_for = |state| {
            let has_state = || fs::read_to_string(&status).unwrap().contains(state);
            nbd_testkit::wait_until(state, has_state);
        };
        client.pause().unwrap();
        wait_for("(stopped)");
        client.resume().unwrap();
        wait_for("(sleeping)");
        client.pause().unwrap();
        drop(client);
        assert!(!Path::new(&status).exists());
    }
}
