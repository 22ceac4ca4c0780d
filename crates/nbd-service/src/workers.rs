//! Work that blocks a thread, such as disk access.
//!
//! A service gives such work to threads of its own, or to the runtime's pool. A simulation has no
//! other threads, because their order would differ from run to run: after [`on_one_thread`], the
//! same work runs on the thread of the caller's runtime.

use std::future::Future;
use std::io;
use std::sync::OnceLock;
use std::task::{Context, Poll, ready};
use std::thread;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use crate::panics::inherited;

/// Returns `Pending` while the disk of the current simulated machine is busy.
pub type PollDisk = fn(&Context<'_>) -> Poll<()>;

static SIMULATED_DISK: OnceLock<PollDisk> = OnceLock::new();

/// Runs all blocking work of this process as tasks from now on, for simulations. Such a task
/// advances only while `poll_disk` is ready, which simulates slow and hung disks.
pub fn on_one_thread(poll_disk: PollDisk) {
    SIMULATED_DISK.get_or_init(|| poll_disk);
}

fn is_on_one_thread() -> bool {
    SIMULATED_DISK.get().is_some()
}

async fn on_simulated_disk<T>(work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    std::future::poll_fn(|context| {
        if let Some(poll_disk) = SIMULATED_DISK.get() {
            ready!(poll_disk(context));
        }
        work.as_mut().poll(context)
    })
    .await
}

/// Runs `work`, which may block, on the runtime's pool of threads.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    if is_on_one_thread() {
        tokio::spawn(on_simulated_disk(async move { work() }))
    } else {
        tokio::task::spawn_blocking(work)
    }
}

/// Runs `work`, which may block, on the runtime's pool of threads, and waits for its end. If `work`
/// panics, so does the caller.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    joined(spawn_blocking(work)).await
}

/// Waits for the end of a task or of work on the pool. If it panics, so does the caller.
pub async fn joined<T>(task: JoinHandle<T>) -> T {
    match task.await {
        Ok(done) => done,
        Err(ended) => match ended.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            // The runtime ends, and the caller with it.
            Err(_) => std::future::pending().await,
        },
    }
}

/// A loop with a thread of its own, which it may block. It uses no timers of the runtime, so that
/// it can end after the runtime: see [`pause`] and [`Bell`].
#[derive(Debug)]
pub struct Worker(Running);

#[derive(Debug)]
enum Running {
    Thread(thread::JoinHandle<()>),
    Task(JoinHandle<()>),
}

impl Worker {
    /// Starts `work` on a thread of this name. The thread belongs to the service of the caller.
    ///
    /// # Errors
    /// The system refuses a thread.
    pub fn spawn(
        name: String,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<Self> {
        if is_on_one_thread() {
            return Ok(Self(Running::Task(tokio::spawn(on_simulated_disk(work)))));
        }
        let runtime = Handle::current();
        let run = inherited(move || runtime.block_on(work));
        thread::Builder::new().name(name).spawn(run).map(|thread| Self(Running::Thread(thread)))
    }

    /// Waits for its end. `false`: it has panicked.
    pub async fn join(self) -> bool {
        match self.0 {
            Running::Thread(thread) => {
                matches!(tokio::task::spawn_blocking(move || thread.join()).await, Ok(Ok(())))
            }
            Running::Task(task) => task.await.is_ok(),
        }
    }
}

/// Lets a [`Worker`] rest. More exact than the runtime's timers, which count milliseconds.
pub async fn pause(duration: Duration) {
    if is_on_one_thread() {
        tokio::time::sleep(duration).await;
    } else {
        thread::sleep(duration);
    }
}

/// Wakes a [`Worker`].
#[derive(Debug, Default)]
pub struct Bell {
    rung: Mutex<bool>,
    thread: Condvar,
    task: Notify,
}

impl Bell {
    /// Wakes the worker that waits, or the next one that does.
    pub fn ring(&self) {
        *self.rung.lock() = true;
        self.thread.notify_one();
        self.task.notify_one();
    }

    /// Waits until the bell has been rung since the last wait, or `longest` has passed.
    pub async fn wait(&self, longest: Duration) {
        if is_on_one_thread() {
            // Either end is a reason to look.
            let _ = tokio::time::timeout(longest, self.task.notified()).await;
            return;
        }
        let mut rung = self.rung.lock();
        if !*rung {
            self.thread.wait_for(&mut rung, longest);
        }
        *rung = false;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Instant;

    use super::*;

    #[tokio::test]
    async fn a_worker_may_block_and_is_woken_by_its_bell() {
        let (bell, woken) = (Arc::new(Bell::default()), Arc::new(Bell::default()));
        let (ours, tell) = (Arc::clone(&bell), Arc::clone(&woken));
        let began = Instant::now();
        let worker = Worker::spawn("worker".into(), async move {
            ours.wait(Duration::from_secs(60)).await;
            tell.ring();
        });
        bell.ring();
        assert!(worker.unwrap().join().await);
        // Rung before: no wait.
        woken.wait(Duration::from_secs(60)).await;
        assert!(began.elapsed() < Duration::from_secs(30));
    }

    #[tokio::test]
    async fn a_bell_that_nobody_rings_ends_the_wait_in_time() {
        let worker = Worker::spawn("worker".into(), async {
            Bell::default().wait(Duration::from_millis(5)).await;
            pause(Duration::from_micros(10)).await;
        });
        assert!(worker.unwrap().join().await);
    }
}
