//! Selects a backend for a client. The first backend to send a greeting wins.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nbd_service::tasks::TaskSet;
use tokio::time::{sleep, timeout};

use crate::backend::{Backend, BackendConnection};
use crate::choice::order;
use crate::limits::{RETRY_DELAY, SELECTION_TIMEOUT, STAGGER};

/// All load balancers.
#[derive(Debug)]
pub(crate) struct Backends {
    all: Vec<Arc<Backend>>,
    /// Number of selections so far.
    choices: AtomicU64,
}

impl Backends {
    pub(crate) fn new(all: Vec<Arc<Backend>>) -> Self {
        Self { all, choices: AtomicU64::new(0) }
    }

    pub(crate) fn all(&self) -> &[Arc<Backend>] {
        &self.all
    }

    /// Connects to a healthy backend. Returns `None` after [`SELECTION_TIMEOUT`].
    pub(crate) async fn find(&self) -> Option<BackendConnection> {
        let search = async {
            loop {
                if let Some(greeted) = race(self.in_order()).await {
                    return greeted;
                }
                sleep(RETRY_DELAY).await;
            }
        };
        timeout(SELECTION_TIMEOUT, search).await.ok()
    }

    /// All backends, best first.
    fn in_order(&self) -> Vec<Arc<Backend>> {
        let candidates: Vec<_> = self.all.iter().map(|backend| backend.candidate()).collect();
        let in_order: Vec<_> =
            order(&candidates).into_iter().map(|index| Arc::clone(&self.all[index])).collect();
        if let Some(first) = in_order.first() {
            first.mark_chosen(self.choices.fetch_add(1, Ordering::Relaxed) + 1);
        }
        in_order
    }
}

/// Tries the backends in order. The next attempt starts after a failure or after [`STAGGER`], while
/// slow attempts continue. The first greeting wins, and the other connections are closed.
async fn race(backends: Vec<Arc<Backend>>) -> Option<BackendConnection> {
    let mut left = backends.into_iter();
    let mut attempts = TaskSet::new();
    loop {
        let more = match left.next() {
            Some(next) => {
                attempts.spawn(async move { next.connect().await });
                left.len() > 0
            }
            None => false,
        };
        tokio::select! {
            ended = attempts.join_next() => match ended {
                Some(Ok(Ok(greeted))) => return Some(greeted),
                // The backend has already logged the failure.
                Some(_) => {}
                None => return None,
            },
            () = sleep(STAGGER), if more => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;
    use crate::backend::tests::{Behaviour, backend};

    async fn backends(behaviours: &[Behaviour]) -> Backends {
        let mut all = Vec::new();
        for &behaviour in behaviours {
            all.push(backend(behaviour).await);
        }
        Backends::new(all)
    }

    #[track_caller]
    fn won(backends: &Backends, found: Option<&BackendConnection>) -> usize {
        let name = found.expect("one greets").guard.backend().name();
        backends.all().iter().position(|backend| backend.name() == name).unwrap()
    }

    #[tokio::test]
    async fn only_a_silent_backend_delays_the_next_attempt() {
        let backends = backends(&[Behaviour::Closes, Behaviour::Silent, Behaviour::Greets]).await;
        let began = Instant::now();
        let found = backends.find().await;
        assert_eq!(won(&backends, found.as_ref()), 2);
        let took = began.elapsed();
        assert!(took >= STAGGER && took < 4 * STAGGER, "{took:?}");
        // The losing attempts are aborted and no longer count as connections.
        let connections = |at: usize| backends.all()[at].candidate().connections;
        let losers = || connections(0) + connections(1);
        for _ in 0..100 {
            if losers() == 0 {
                break;
            }
            sleep(Duration::from_millis(10)).await;
        }
        assert_eq!(losers(), 0);
        assert_eq!(connections(2), 1);
        // The next client goes straight to the only backend that is up.
        let began = Instant::now();
        assert_eq!(won(&backends, backends.find().await.as_ref()), 2);
        assert!(began.elapsed() < STAGGER);
    }

    #[tokio::test]
    async fn a_late_greeting_may_still_win() {
        let backends = backends(&[Behaviour::Late(600), Behaviour::Silent]).await;
        assert_eq!(won(&backends, backends.find().await.as_ref()), 0);
    }

    #[tokio::test]
    async fn clients_that_come_together_spread() {
        let backends = backends(&[Behaviour::Greets; 3]).await;
        // Mark all backends as up, as the first health checks would.
        for backend in backends.all() {
            drop(backend.connect().await.unwrap());
        }
        let mut found = Vec::new();
        for _ in 0..9 {
            found.push(backends.find().await.unwrap());
        }
        let counts: Vec<_> =
            backends.all().iter().map(|backend| backend.candidate().connections).collect();
        assert_eq!(counts, [3, 3, 3]);
    }

    #[tokio::test]
    async fn selection_times_out() {
        let backends = backends(&[Behaviour::Closes, Behaviour::NotNbd, Behaviour::Silent]).await;
        let began = Instant::now();
        assert!(backends.find().await.is_none());
        let took = began.elapsed();
        assert!(took >= SELECTION_TIMEOUT && took < 2 * SELECTION_TIMEOUT, "{took:?}");
    }
}
