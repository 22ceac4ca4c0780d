//! How background work starts and stops.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use nbd_service::Shutdown;
use tokio::time::{sleep, timeout};

use crate::service::peers::Lease;

/// How often a task looks at this process's copy of the records and notes.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Keeps one task for each entry of a record. At the shutdown, the tasks get `grace` to end.
///
/// `next` sees the keys of the running tasks, and returns a further task with a new key. Each task
/// must end by itself when its entry goes.
pub(super) async fn run_each<K: Ord + Clone, F: Future<Output = ()>>(
    shutdown: &Shutdown,
    grace: Duration,
    next: impl Fn(&BTreeSet<K>) -> Option<(K, F)>,
) {
    let (mut keys, mut tasks) = (BTreeSet::new(), FuturesUnordered::new());
    while !shutdown.has_started() {
        while let Some((key, task)) = next(&keys) {
            keys.insert(key.clone());
            tasks.push(task.map(|()| key));
        }
        tokio::select! {
            Some(key) = tasks.next() => { keys.remove(&key); }
            () = sleep(POLL_INTERVAL) => {}
            () = shutdown.started() => {}
        }
    }
    let _ = timeout(grace, tasks.count()).await;
}

/// Returns once `condition` holds.
pub(super) async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        sleep(POLL_INTERVAL).await;
    }
}

/// How work under a lease has ended.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Leased<T> {
    Ended(T),
    /// The work was no longer this process's. A successor or the cancellation may have caused its
    /// result. There is none if the work has outlasted its grace period.
    Stopped(Option<T>),
}

/// Runs `work` while `lease` is held and the work `is_wanted`, and calls `report` regularly.
/// Otherwise it calls `cancel`, and waits for at most `grace`.
pub(super) async fn run_leased<T>(
    lease: &Lease,
    is_wanted: impl Fn() -> bool,
    report: impl Fn(),
    cancel: impl FnOnce(),
    grace: Duration,
    work: impl Future<Output = T>,
) -> Leased<T> {
    let is_ours = || lease.is_held() && is_wanted();
    let mut work = pin!(work);
    while is_ours() {
        if let Ok(result) = timeout(POLL_INTERVAL, &mut work).await {
            return if is_ours() { Leased::Ended(result) } else { Leased::Stopped(Some(result)) };
        }
        report();
    }
    cancel();
    Leased::Stopped(timeout(grace, work).await.ok())
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_key_has_one_task_and_the_shutdown_waits_only_for_the_grace_period() {
        let (began, shutdown, starts) = (Instant::now(), Shutdown::new(), RefCell::new(Vec::new()));
        let next = |running: &BTreeSet<u64>| {
            let seconds = [2, 100].into_iter().find(|it| !running.contains(it))?;
            starts.borrow_mut().push((seconds, began.elapsed().as_secs()));
            Some((seconds, sleep(Duration::from_secs(seconds))))
        };
        let stop = async {
            sleep(Duration::from_secs(5)).await;
            shutdown.drain(Duration::ZERO).await
        };
        let _ = tokio::join!(run_each(&shutdown, Duration::from_secs(3), next), stop);
        assert_eq!(*starts.borrow(), [(2, 0), (100, 0), (2, 2), (2, 4)]);
        assert_eq!(began.elapsed().as_secs(), 8);
    }
}
