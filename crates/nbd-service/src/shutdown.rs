//! Graceful shutdown: a cancellation token that every task watches, and a tracker of running tasks.
//!
//! A service spawns every long-lived task through [`Shutdown::spawn`]. The owner (its `main`) waits
//! for a signal, or for a task to start the shutdown, and then drains with a deadline:
//!
//! ```text
//! signal, or a task's fatal error ─▶ start() ─▶ token cancelled
//!     ─▶ tasks finish their work and return ─▶ drain(deadline) returns
//! ```

use std::future::Future;
use std::io;
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tokio_util::task::TaskTracker;

use crate::tasks::{self, Task};

/// Coordinates the shutdown of a process. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct Shutdown {
    token: CancellationToken,
    tasks: TaskTracker,
}

/// Tasks that were still running when the deadline of [`Shutdown::drain`] passed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{still_running} tasks were still running {deadline:?} after shutdown began")]
pub struct DrainTimeout {
    pub still_running: usize,
    pub deadline: Duration,
}

/// The signal that asked the process to stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopSignal {
    /// SIGTERM: a supervisor's request.
    Terminate,
    /// SIGINT: Ctrl-C at a terminal.
    Interrupt,
}

impl Shutdown {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Runs `task` until it returns; [`drain`](Self::drain) waits for it. The task itself watches
    /// [`token`](Self::token) and returns soon after it is cancelled.
    pub fn spawn<F>(&self, task: F) -> Task<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        tasks::spawn(self.tasks.track_future(task))
    }

    /// The token that is cancelled when shutdown begins. Its child tokens stop parts of the
    /// process.
    #[must_use]
    pub fn token(&self) -> CancellationToken {
        self.token.clone()
    }

    /// Begins the shutdown. Any task may call this, any number of times.
    pub fn start(&self) {
        self.token.cancel();
    }

    /// Whether the shutdown has begun.
    #[must_use]
    pub fn has_started(&self) -> bool {
        self.token.is_cancelled()
    }

    /// Completes when the shutdown begins.
    pub fn started(&self) -> WaitForCancellationFutureOwned {
        self.token.clone().cancelled_owned()
    }

    /// Begins the shutdown if it has not begun, and waits until every spawned task has returned.
    ///
    /// # Errors
    /// [`DrainTimeout`] if tasks are still running after `deadline`. These tasks are not aborted.
    pub async fn drain(&self, deadline: Duration) -> Result<(), DrainTimeout> {
        self.start();
        self.tasks.close();
        tokio::time::timeout(deadline, self.tasks.wait())
            .await
            .map_err(|_| DrainTimeout { still_running: self.tasks.len(), deadline })
    }
}

/// A stream of SIGTERM and SIGINT signals.
#[derive(Debug)]
pub struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl StopSignals {
    /// Installs permanent handlers. Afterwards, neither signal terminates the process.
    ///
    /// # Errors
    /// When the operating system refuses a handler.
    pub fn install() -> io::Result<Self> {
        let terminate = signal(SignalKind::terminate())?;
        let interrupt = signal(SignalKind::interrupt())?;
        Ok(Self { terminate, interrupt })
    }

    /// Waits for the next signal. Signals of the same kind in quick succession may be coalesced.
    pub async fn next(&mut self) -> StopSignal {
        tokio::select! {
            _ = self.terminate.recv() => StopSignal::Terminate,
            _ = self.interrupt.recv() => StopSignal::Interrupt,
        }
    }
}

/// Waits for SIGTERM or SIGINT. The first poll installs permanent handlers, after which neither
/// signal terminates the process.
///
/// # Errors
/// When the operating system refuses a handler.
pub async fn wait_for_signal() -> io::Result<StopSignal> {
    Ok(StopSignals::install()?.next().await)
}

/// Keeps SIGHUP from ending the process. Tools for log rotation send this signal, also to a service
/// that has no [`Reloader`](crate::Reloader).
pub(crate) fn ignore_hangup() -> io::Result<()> {
    ignore(SignalKind::hangup())
}

/// Keeps SIGXFSZ from ending the process when its log file reaches the limit on file sizes. The
/// write fails instead.
///
/// # Errors
/// When the operating system refuses a handler.
pub fn ignore_file_size_signal() -> io::Result<()> {
    ignore(SignalKind::from_raw(rustix::process::Signal::XFSZ.as_raw()))
}

/// Installs a permanent handler that does nothing. Starts no thread.
fn ignore(kind: SignalKind) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let _context = runtime.enter();
    signal(kind).map(drop)
}

/// SIGHUP, for a program that should stop when its terminal is closed.
#[derive(Debug)]
pub struct Hangup(Option<Signal>);

impl Hangup {
    /// Installs a permanent handler, unless the parent has disabled the signal, as `nohup` does.
    ///
    /// # Errors
    /// When the operating system refuses a handler.
    pub fn install() -> io::Result<Self> {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
        let ignored = ignored.and_then(|mask| u128::from_str_radix(mask.trim(), 16).ok());
        // The lowest bit stands for signal 1, which is SIGHUP.
        if ignored.is_some_and(|mask| mask & 1 != 0) {
            return Ok(Self(None));
        }
        Ok(Self(Some(signal(SignalKind::hangup())?)))
    }

    /// Waits for the signal. Never returns if the signal is disabled.
    pub async fn wait(&mut self) {
        match &mut self.0 {
            Some(signal) => _ = signal.recv().await,
            None => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn drain_waits_for_tasks_that_heed_the_token() {
        let shutdown = Shutdown::new();
        let token = shutdown.token();
        let task = shutdown.spawn(async move {
            token.cancelled().await;
            7
        });
        assert!(!shutdown.has_started());
        assert_eq!(shutdown.drain(Duration::from_secs(10)).await, Ok(()));
        assert!(shutdown.has_started());
        assert_eq!(task.await.unwrap(), 7);
    }

    #[tokio::test]
    async fn drain_gives_up_on_tasks_that_do_not() {
        let shutdown = Shutdown::new();
        let stuck = shutdown.spawn(std::future::pending::<()>());
        let deadline = Duration::from_millis(10);
        assert_eq!(
            shutdown.drain(deadline).await,
            Err(DrainTimeout { still_running: 1, deadline })
        );
        stuck.abort();
    }
}
