//! Shares the scan of a repository among requests. It reads a manifest of each volume, which can
//! take longer than a request may last.

use std::sync::Arc;
use std::time::Duration;

use nbd_service::tasks;
use tokio::sync::{Mutex, OwnedMutexGuard, oneshot};
use tokio::time::{Instant, sleep};

/// Only a slower scan serves later requests. They would otherwise time out again and again.
const SLOW: Duration = Duration::from_secs(5);

/// A slow scan serves for this many times its duration, and at most for [`LIFE_MAX`].
const LIFE_FACTOR: u32 = 10;
const LIFE_MAX: Duration = Duration::from_secs(600);

/// The last scan of one repository. Its lock admits one scan or search at a time.
pub(super) type Slot<T> = Arc<Mutex<Option<Scan<T>>>>;

type Turn<T> = OwnedMutexGuard<Option<Scan<T>>>;

#[derive(Debug)]
pub(super) struct Scan<T> {
    began: Instant,
    is_slow: bool,
    result: Arc<T>,
}

/// Waits for its turn, and runs `scan` unless another one serves. A scan outlives its request.
pub(super) async fn share<T: Send + Sync + 'static>(
    slot: Slot<T>,
    scan: impl Future<Output = Result<T, String>> + Send + 'static,
) -> Result<(Arc<T>, Turn<T>), String> {
    let asked = Instant::now();
    let mut turn = Arc::clone(&slot).lock_owned().await;
    if let Some(last) = turn.as_ref().filter(|it| it.is_slow || it.began > asked) {
        return Ok((Arc::clone(&last.result), turn));
    }
    let (sender, receiver) = oneshot::channel();
    tasks::spawn(async move {
        let began = Instant::now();
        let result = scan.await.map(Arc::new);
        let is_slow = began.elapsed() > SLOW;
        *turn = result.clone().ok().map(|result| Scan { began, is_slow, result });
        drop(sender.send(result.map(|result| (result, turn))));
        if is_slow {
            sleep(LIFE_MAX.min(began.elapsed() * LIFE_FACTOR)).await;
        }
        // The lock is fair, so the requests that wait come first.
        slot.lock().await.take_if(|it| it.began == began);
    });
    receiver.await.map_err(|error| error.to_string())?
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_slow_scan_serves_later_requests_and_only_for_a_while() {
        let slot = Slot::<u64>::default();
        let request = async |seconds: u64| {
            let scan = async move {
                sleep(Duration::from_secs(seconds)).await;
                Ok(seconds)
            };
            let shared = timeout(Duration::from_secs(20), share(Arc::clone(&slot), scan)).await;
            shared.ok().map(|it| *it.unwrap().0)
        };
        assert_eq!(request(1).await, Some(1));
        assert_eq!(request(2).await, Some(2));
        assert_eq!(request(30).await, None);
        assert_eq!(request(31).await, Some(30));
        sleep(LIFE_MAX).await;
        assert_eq!(request(3).await, Some(3));
    }
}
