//! A runtime of its own, for work that must not take threads from a service's requests.

use std::sync::OnceLock;

use tokio::runtime::Runtime;
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use super::is_on_one_thread;
use crate::panics::PanicWatch;

/// Starts its threads with the first work. A simulation uses the caller's runtime instead.
#[derive(Debug)]
pub struct Threads {
    name: &'static str,
    count: usize,
    /// Holds `None` if the caller's runtime does the work.
    runtime: OnceLock<Option<Runtime>>,
}

impl Threads {
    /// `count` threads with this name, and a blocking pool.
    #[must_use]
    pub const fn new(name: &'static str, count: usize) -> Self {
        Self { name, count, runtime: OnceLock::new() }
    }

    /// Runs `work` on these threads. Dropping the future aborts it. Panics propagate to the caller.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let task = match self.runtime.get_or_init(|| self.start()) {
            Some(runtime) => runtime.spawn(work),
            None => tokio::spawn(work),
        };
        match AbortOnDropHandle::new(task).await.map_err(|ended| ended.try_into_panic()) {
            Ok(done) => done,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The process is ending.
            Err(Err(_)) => std::future::pending().await,
        }
    }

    fn start(&self) -> Option<Runtime> {
        if is_on_one_thread() {
            return None;
        }
        let panics = PanicWatch::current();
        crate::program::runtime()
            .worker_threads(self.count)
            .thread_name(self.name)
            .on_thread_start(move || panics.iter().for_each(PanicWatch::enter))
            .build()
            .inspect_err(|error| {
                warn!(%error, threads = self.name, "cannot start threads: sharing the others");
            })
            .ok()
    }
}

/// A plain drop would wait for blocked threads, and panic within a task.
impl Drop for Threads {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take().flatten() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn work_runs_on_other_threads_and_ends_with_its_caller() {
        let threads = Threads::new("test", 1);
        let ((started, thread), (held, dropped)) = (oneshot::channel(), oneshot::channel::<()>());
        let work = async move {
            let _held = held;
            started.send(std::thread::current().id()).unwrap();
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = threads.run(work) => unreachable!(),
            thread = thread => assert_ne!(thread.unwrap(), std::thread::current().id()),
        }
        assert!(dropped.await.is_err());
    }
}
