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
    /// The state of the jobs at its start. `None` if it has replaced a slow scan already, because
    /// a frequent job would otherwise outdate each scan before it serves.
    jobs: Option<u64>,
    /// Whether a restore has asked for it, and has got no answer yet.
    is_owed: bool,
    result: Arc<T>,
}

/// Who asks for a scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    List,
    /// In an old scan, a name can mean a deleted namesake. So a restore takes one only if it
    /// repeats a request that has timed out.
    Restore,
}

/// Notes that a request has got its answer from the scan.
pub(super) fn settle<T>(mut turn: Turn<T>, purpose: Purpose) {
    if let Some(scan) = turn.as_mut().filter(|_| purpose == Purpose::Restore) {
        scan.is_owed = false;
    }
}

/// Waits for its turn, and runs `scan` unless another one serves. A scan outlives its request.
/// `jobs` changes when a job has made backups, which an earlier scan may lack.
pub(super) async fn share<T: Send + Sync + 'static>(
    slot: Slot<T>,
    jobs: u64,
    purpose: Purpose,
    scan: impl Future<Output = Result<T, String>> + Send + 'static,
) -> Result<(Arc<T>, Turn<T>), String> {
    let asked = Instant::now();
    let mut turn = Arc::clone(&slot).lock_owned().await;
    let is_owed = purpose == Purpose::Restore;
    let is_kept = |it: &Scan<T>| {
        it.is_slow && it.jobs.is_none_or(|known| known == jobs) && (it.is_owed || !is_owed)
    };
    if let Some(last) = turn.as_ref().filter(|it| is_kept(it) || it.began > asked) {
        return Ok((Arc::clone(&last.result), turn));
    }
    let jobs = turn.as_ref().is_none_or(|last| !last.is_slow).then_some(jobs);
    let (sender, receiver) = oneshot::channel();
    tasks::spawn(async move {
        let began = Instant::now();
        let result = scan.await.map(Arc::new);
        let is_slow = began.elapsed() > SLOW;
        *turn = result.clone().ok().map(|result| Scan { began, is_slow, jobs, is_owed, result });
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
        let ask = async |seconds: u64, jobs: u64, purpose| {
            let scan = async move {
                sleep(Duration::from_secs(seconds)).await;
                Ok(seconds)
            };
            let shared = share(Arc::clone(&slot), jobs, purpose, scan);
            let (result, turn) = timeout(Duration::from_secs(20), shared).await.ok()?.unwrap();
            settle(turn, purpose);
            Some(*result)
        };
        let request = async |seconds, jobs| ask(seconds, jobs, Purpose::List).await;
        assert_eq!(request(1, 0).await, Some(1));
        assert_eq!(request(2, 0).await, Some(2));
        assert_eq!(request(30, 0).await, None);
        assert_eq!(request(31, 0).await, Some(30));
        sleep(LIFE_MAX).await;
        assert_eq!(request(3, 0).await, Some(3));
        // One hang of the server must not hide the next backups.
        assert_eq!(request(6, 0).await, Some(6));
        assert_eq!(request(1, 1).await, Some(1));
        // A slow repository answers although each request sees further backups.
        assert_eq!(request(7, 1).await, Some(7));
        assert_eq!(request(30, 2).await, None);
        assert_eq!(request(31, 3).await, Some(30));
        // A restore takes only the scan that it has waited for in vain, and only once.
        let restore = async |seconds| ask(seconds, 3, Purpose::Restore).await;
        assert_eq!(restore(8).await, Some(8));
        assert_eq!(restore(32).await, None);
        assert_eq!(request(1, 3).await, Some(32));
        assert_eq!(restore(1).await, Some(32));
        assert_eq!(restore(2).await, Some(2));
    }
}
