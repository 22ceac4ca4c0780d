//! Work that blocks a thread, such as disk access.
//!
//! A service runs such work on dedicated threads or on the runtime's blocking pool. A simulation
//! must be deterministic and cannot use other threads. After [`on_one_thread`], the work therefore
//! runs as a task on the caller's runtime.

mod threads;

use std::future::Future;
use std::sync::OnceLock;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use std::{io, thread};

use parking_lot::{Condvar, Mutex};
use tokio::runtime::Handle;
use tokio::sync::Notify;

pub use self::threads::Threads;
use crate::panics::inherited;
use crate::tasks::{self, BoxFuture, Task};

/// Returns `Pending` while the disk of the current simulated machine is busy.
pub type PollDisk = fn(&Context<'_>, &str) -> Poll<()>;

static SIMULATED_DISK: OnceLock<PollDisk> = OnceLock::new();

/// Runs all blocking work of this process as tasks from now on, for simulations. Such a task
/// advances only while `poll_disk` is ready, which simulates slow and hung disks. It gets the name
/// of the [`Worker`], which is empty for the blocking pool.
pub fn on_one_thread(poll_disk: PollDisk) {
    SIMULATED_DISK.get_or_init(|| poll_disk);
}

fn is_on_one_thread() -> bool {
    SIMULATED_DISK.get().is_some()
}

async fn on_simulated_disk<T>(thread: String, work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    std::future::poll_fn(|context| {
        if let Some(poll_disk) = SIMULATED_DISK.get() {
            ready!(poll_disk(context, &thread));
        }
        work.as_mut().poll(context)
    })
    .await
}

/// Runs `work` on the runtime's blocking pool.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Task<T> {
    spawn_boxed(Box::new(work))
}

fn spawn_boxed<T: Send + 'static>(work: Box<dyn FnOnce() -> T + Send>) -> Task<T> {
    if is_on_one_thread() {
        tasks::spawn(on_simulated_disk(String::new(), async move { work() }))
    } else {
        tasks::spawn_on_pool(work)
    }
}

/// Runs `work` on the runtime's blocking pool and waits for the result. Panics propagate to the
/// caller.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    joined(spawn_blocking(work)).await
}

/// Waits for the result of `task`. Panics propagate to the caller.
pub async fn joined<T: 'static>(task: Task<T>) -> T {
    match task.await {
        Ok(done) => done,
        Err(ended) => match ended.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            // The runtime is shutting down and will drop the caller too.
            Err(_) => std::future::pending().await,
        },
    }
}

/// A loop that runs on a dedicated thread and may block. A worker can outlive the runtime, so it
/// must use [`pause`] and [`Wakeup`] instead of the runtime's timers.
#[derive(Debug)]
pub struct Worker(Running);

#[derive(Debug)]
enum Running {
    Thread(thread::JoinHandle<()>),
    Task(Task<()>),
}

impl Worker {
    /// Starts `work` on a thread called `name`. A panic in the thread ends the caller's service.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn spawn(
        name: String,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<Self> {
        Self::spawn_boxed(name, Box::pin(work))
    }

    fn spawn_boxed(name: String, work: BoxFuture<'static, ()>) -> io::Result<Self> {
        if is_on_one_thread() {
            return Ok(Self(Running::Task(tasks::spawn(on_simulated_disk(name, work)))));
        }
        let runtime = Handle::current();
        let run = inherited(move || runtime.block_on(work));
        thread::Builder::new().name(name).spawn(run).map(|thread| Self(Running::Thread(thread)))
    }

    /// Waits for the worker to finish. Returns `false` if it panicked.
    pub async fn join(self) -> bool {
        match self.0 {
            Running::Thread(thread) => {
                matches!(tasks::spawn_on_pool(Box::new(|| thread.join())).await, Ok(Ok(())))
            }
            Running::Task(task) => task.await.is_ok(),
        }
    }
}

/// Sleeps in a [`Worker`]. This is more precise than the runtime's millisecond timers.
pub async fn pause(duration: Duration) {
    if is_on_one_thread() {
        tokio::time::sleep(duration).await;
    } else {
        thread::sleep(duration);
    }
}

/// Stands before a write of a [`Worker`], so that a simulation can make this write hang. The
/// simulated disk gets `name`. Does nothing in a real process.
pub async fn before_write(name: &str) {
    if let Some(poll_disk) = SIMULATED_DISK.get() {
        std::future::poll_fn(|context| poll_disk(context, name)).await;
    }
}

/// Like [`pause`], for code that cannot await. Does nothing in a simulation, where a blocked worker
/// would stop all other tasks.
pub fn pause_blocking(duration: Duration) {
    if !is_on_one_thread() {
        thread::sleep(duration);
    }
}

/// Wakes a [`Worker`].
#[derive(Debug, Default)]
pub struct Wakeup {
    notified: Mutex<bool>,
    thread: Condvar,
    task: Notify,
}

impl Wakeup {
    /// Wakes the waiting worker. If none is waiting, the next wait returns immediately.
    pub fn notify(&self) {
        *self.notified.lock() = true;
        self.thread.notify_one();
        self.task.notify_one();
    }

    /// Waits for a notification, at most for `longest`. Returns immediately if one arrived since
    /// the last wait.
    pub async fn wait(&self, longest: Duration) {
        if is_on_one_thread() {
            // The caller checks for work after both a notification and a timeout.
            let _ = tokio::time::timeout(longest, self.task.notified()).await;
            return;
        }
        let mut notified = self.notified.lock();
        if !*notified {
            self.thread.wait_for(&mut notified, longest);
        }
        *notified = false;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Instant;

    use super::*;

    #[tokio::test]
    async fn a_wait_without_a_notification_times_out() {
        let worker = Worker::spawn("worker".into(), async {
            Wakeup::default().wait(Duration::from_millis(5)).await;
            pause(Duration::from_micros(10)).await;
        });
        assert!(worker.unwrap().join().await);
    }

    mod timed {
        use super::*;

        #[tokio::test]
        async fn a_blocked_worker_is_woken_by_a_notification() {
            let (wakeup, woken) = (Arc::new(Wakeup::default()), Arc::new(Wakeup::default()));
            let (ours, done_signal) = (Arc::clone(&wakeup), Arc::clone(&woken));
            let began = Instant::now();
            let worker = Worker::spawn("worker".into(), async move {
                ours.wait(Duration::from_secs(60)).await;
                done_signal.notify();
            });
            wakeup.notify();
            assert!(worker.unwrap().join().await);
            // The notification is already pending, so this returns immediately.
            woken.wait(Duration::from_secs(60)).await;
            assert!(began.elapsed() < Duration::from_secs(30));
        }
    }
}
