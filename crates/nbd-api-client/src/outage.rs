//! Waits out an outage of the control API or of a shard.

use std::sync::Arc;
use std::time::{Duration, Instant};

/// Delay between attempts during an outage.
pub const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Repeats `attempt` for the time `patience`, while it fails because of an outage.
///
/// `is_outage` sees each failure that leaves time for another attempt, so it can report the wait.
/// The attempts block on another thread. Dropping the future ends the wait: no further one begins.
pub async fn wait_out<T: Send + 'static, E: Send + 'static>(
    patience: Duration,
    attempt: impl Fn() -> Result<T, E> + Send + Sync + 'static,
    mut is_outage: impl FnMut(&E) -> bool,
) -> Result<T, E> {
    let (attempt, started_at) = (Arc::new(attempt), Instant::now());
    loop {
        let attempt = Arc::clone(&attempt);
        match tokio::task::spawn_blocking(move || attempt()).await.map_err(|it| it.try_into_panic())
        {
            Ok(Err(error)) if started_at.elapsed() < patience && is_outage(&error) => {}
            Ok(result) => return result,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            // The runtime is shutting down, and will drop this future.
            Err(Err(_)) => return std::future::pending().await,
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
