//! Waits out an outage of the control API or of a shard.

use std::sync::Arc;
use std::time::{Duration, Instant};

use nbd_service::workers::run_blocking;

/// Delay between attempts during an outage.
pub const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Repeats `attempt` for the time `patience`, while it fails because of an outage.
///
/// `is_outage` sees each failure that leaves time for another attempt, so it can report the wait.
/// The attempts block on another thread. Dropping the future ends the wait: no further one begins.
pub async fn wait_out<T: Send + 'static, E: Send + 'static>(
    patience: Duration,
    attempt: impl Fn() -> Result<T, E> + Send + Sync + 'static,
    is_outage: impl FnMut(&E) -> bool,
) -> Result<T, E> {
    let attempt = Arc::new(attempt);
    let on_thread = || {
        let attempt = Arc::clone(&attempt);
        run_blocking(move || attempt())
    };
    repeat_in_outage(patience, on_thread, is_outage).await
}

/// Like [`wait_out`], for attempts that do not block.
pub async fn repeat_in_outage<T, E, F: Future<Output = Result<T, E>>>(
    patience: Duration,
    attempt: impl Fn() -> F,
    mut is_outage: impl FnMut(&E) -> bool,
) -> Result<T, E> {
    let started_at = Instant::now();
    loop {
        match attempt().await {
            Err(error) if started_at.elapsed() < patience && is_outage(&error) => {}
            result => return result,
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
