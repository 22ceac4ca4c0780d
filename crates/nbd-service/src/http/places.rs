//! Limits the connections of a server. Those that send no request cannot keep others out.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

/// The time for a handshake and a first request. Without it, the clients of a burst would replace
/// each other.
const FIRST_REQUEST_GRACE: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Places {
    permits: Arc<Semaphore>,
    /// The connections that may have sent no request yet, with the end of their grace time. The
    /// oldest is first.
    newcomers: VecDeque<(Instant, Weak<State>)>,
}

/// The place of one connection. Dropping it makes room for another.
#[derive(Debug)]
pub(super) struct Place {
    state: Arc<State>,
    _permit: OwnedSemaphorePermit,
}

#[derive(Debug, Default)]
struct State {
    has_request: AtomicBool,
    replaced: CancellationToken,
}

impl Places {
    pub(super) fn new(connections_max: usize) -> Self {
        Self { permits: Arc::new(Semaphore::new(connections_max)), newcomers: VecDeque::new() }
    }

    /// Waits for a free place. Meanwhile it closes each connection that stays silent for too long.
    pub(super) async fn take(&mut self) -> Place {
        self.newcomers.retain(|(_, state)| if_silent(state).is_some());
        let mut free = pin!(Arc::clone(&self.permits).acquire_owned());
        let permit = loop {
            let Some((grace_ends, oldest)) = self.newcomers.front() else { break free.await };
            if let Ok(permit) = timeout_at(*grace_ends, &mut free).await {
                break permit;
            }
            if let Some(state) = if_silent(oldest) {
                state.replaced.cancel();
            }
            self.newcomers.pop_front();
        };
        let state = Arc::default();
        self.newcomers.push_back((Instant::now() + FIRST_REQUEST_GRACE, Arc::downgrade(&state)));
        Place { state, _permit: permit.expect("the semaphore is never closed") }
    }
}

impl Place {
    /// Notes a request. From now on, no other connection takes this place.
    pub(super) fn keep(&self) {
        self.state.has_request.store(true, Ordering::Relaxed);
    }

    /// Runs `connection` until it ends, or until another one needs its place.
    pub(super) async fn hold_during(&self, connection: impl Future<Output = ()>) {
        self.state.replaced.run_until_cancelled(connection).await;
    }
}

fn if_silent(state: &Weak<State>) -> Option<Arc<State>> {
    state.upgrade().filter(|state| !state.has_request.load(Ordering::Relaxed))
}
