//! Process-wide setup and the async runtime of a service.

use std::future::Future;

use metrics_exporter_prometheus::PrometheusHandle;

use crate::{Failure, LogFormat, io_flusher, open_files, panics, shutdown, telemetry};

/// Sets up logging, the open file limit and metrics, then runs `serve`. Any panic ends the process,
/// but SIGHUP does not.
///
/// When `serve` returns, blocking work is abandoned. A hung DNS lookup or disk read therefore
/// cannot delay the exit.
///
/// # Errors
/// `serve` fails, logging or metrics are already set up, or threads cannot be started.
pub fn run<S, W>(log_format: LogFormat, serve: S) -> Result<(), Failure>
where
    S: FnOnce(PrometheusHandle) -> W,
    W: Future<Output = Result<(), Failure>>,
{
    panics::install();
    shutdown::ignore_hangup()?;
    shutdown::ignore_file_size_signal()?;
    telemetry::init_logging(log_format, None)?;
    open_files::raise_limit();
    // Must run before other threads start, so that they inherit the state.
    io_flusher::enable();
    nbd_sys::heap::trim_when_idle()?;
    let metrics = telemetry::metrics_recorder()?;
    block_on(serve(metrics))
}

/// Threads for blocking work, which is mostly reads of data that is not in memory. Disks gain
/// nothing from more reads at a time, and containers often limit a service to a few hundred
/// threads.
const BLOCKING_THREADS_MAX: usize = 128;

/// The runtime builder that all services use.
#[must_use]
pub fn runtime() -> tokio::runtime::Builder {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.enable_all().max_blocking_threads(BLOCKING_THREADS_MAX);
    runtime
}

fn block_on(work: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let runtime = runtime().build()?;
    let ended = runtime.block_on(work);
    runtime.shutdown_background();
    ended
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::mpsc::channel;
    use std::sync::{Arc, OnceLock};
    use std::thread;
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_stuck_thread_does_not_block_exit() {
        let (release, stuck) = channel::<()>();
        let (ended, end) = channel();
        let running = thread::spawn(move || {
            let result = block_on(async move {
                drop(tokio::task::spawn_blocking(move || stuck.recv()));
                tokio::time::sleep(Duration::from_millis(50)).await;
                Ok(())
            });
            let _ = ended.send(result.is_ok());
        });
        let seen = end.recv_timeout(Duration::from_secs(20));
        drop(release);
        assert_eq!(seen, Ok(true));
        running.join().unwrap();
    }

    #[test]
    fn blocking_work_takes_a_limited_number_of_threads() {
        let (threads, released) = (Arc::new(AtomicUsize::new(0)), Arc::new(OnceLock::<()>::new()));
        let started = Arc::clone(&threads);
        let count = move || _ = started.fetch_add(1, Ordering::Relaxed);
        let runtime = runtime().worker_threads(1).on_thread_start(count).build().unwrap();
        for _ in 0..2 * BLOCKING_THREADS_MAX {
            let released = Arc::clone(&released);
            drop(runtime.spawn_blocking(move || *released.wait()));
        }
        released.set(()).unwrap();
        // Dropping the runtime joins its threads, so the count is complete.
        drop(runtime);
        let blocking = threads.load(Ordering::Relaxed) - 1;
        assert!(blocking <= BLOCKING_THREADS_MAX, "{blocking} threads");
    }
}
