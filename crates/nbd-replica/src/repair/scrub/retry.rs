//! Repeats the failed calls of a long comparison, which would otherwise start again.

use std::time::Duration;

use nbd_shard::resync::patience;
use tokio::time::{Instant, sleep};

const PAUSE: Duration = Duration::from_secs(1);

/// Repeats `call` for as long as the work since `began` is worth it.
pub(super) async fn repeat<T, E, F: Future<Output = Result<T, E>>>(
    began: Instant,
    call: impl Fn() -> F,
) -> Result<T, E> {
    let until = Instant::now() + patience(began.elapsed());
    loop {
        match call().await {
            Err(_) if Instant::now() < until => {}
            result => return result,
        }
        sleep(PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Bug: one failed call discarded a comparison of hours, and the learner stayed without a vote.
    #[tokio::test(start_paused = true)]
    async fn only_a_long_comparison_outlasts_an_outage() {
        for (worked, outage, outlasts) in [(10, 2, false), (3600, 120, true), (3600, 400, false)] {
            let began = Instant::now();
            sleep(Duration::from_secs(worked)).await;
            let back = Instant::now() + Duration::from_secs(outage);
            let call = || async { if Instant::now() < back { Err(()) } else { Ok(()) } };
            assert_eq!(repeat(began, call).await.is_ok(), outlasts, "{outage} s after {worked} s");
        }
    }
}
