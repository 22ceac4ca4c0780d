//! Liveness and readiness, and their HTTP routes.
//!
//! Liveness means that the process runs. Readiness means that it can serve. Readiness is a latch:
//! each condition (store opened, listener bound, ...) is met once, and the process then stays ready
//! until it drains.
//!
//! Neither probe shows whether a shard can currently commit. Each service adds its own `/health`
//! route for that.
//!
//! | route | answer |
//! | --- | --- |
//! | `/livez` | 200 `ok` |
//! | `/readyz` | 200 `ready`, or 503 with the unmet conditions |
//! | `/metrics` | 200, Prometheus text format |

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::get;
use nbd_net::PADDING_BYTES;

use crate::telemetry::PrometheusHandle;

/// With this request header, `/readyz` appends [`PADDING_BYTES`] spaces to its answer. The client
/// thus learns whether large packets reach it.
pub const PADDING_HEADER: &str = "cinderblock-padding";

/// Whether the process can serve. Clones share their state.
#[derive(Debug, Clone)]
pub struct Readiness {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    conditions: Vec<Condition>,
    draining: AtomicBool,
}

#[derive(Debug)]
struct Condition {
    name: &'static str,
    met: AtomicBool,
}

/// One condition of a [`Readiness`], held by the tasks that fulfil it. The condition is met once
/// every clone is released. If a clone is dropped instead, the condition is never met.
#[derive(Debug, Clone)]
#[must_use = "the condition of a latch that is dropped is never met"]
pub struct ReadyLatch {
    guard: Arc<LatchGuard>,
    released: bool,
}

#[derive(Debug)]
struct LatchGuard {
    inner: Arc<Inner>,
    condition: usize,
    /// A clone was dropped and not released.
    abandoned: AtomicBool,
}

impl Readiness {
    /// Creates a readiness that waits for all `conditions`. Also returns their latches, in the same
    /// order.
    pub fn new<const N: usize>(conditions: [&'static str; N]) -> (Self, [ReadyLatch; N]) {
        let conditions =
            conditions.map(|name| Condition { name, met: AtomicBool::new(false) }).into();
        let inner = Arc::new(Inner { conditions, draining: AtomicBool::new(false) });
        let latches = std::array::from_fn(|condition| {
            let (inner, abandoned) = (Arc::clone(&inner), AtomicBool::new(false));
            let guard = Arc::new(LatchGuard { inner, condition, abandoned });
            ReadyLatch { guard, released: false }
        });
        (Self { inner }, latches)
    }

    /// Whether every condition is met and the process is not draining.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        !self.is_draining() && self.waiting_for().next().is_none()
    }

    /// The conditions that are not met yet.
    pub fn waiting_for(&self) -> impl Iterator<Item = &'static str> {
        let unmet = |condition: &&Condition| !condition.met.load(Ordering::Acquire);
        self.inner.conditions.iter().filter(unmet).map(|condition| condition.name)
    }

    /// Marks the process as permanently not ready. Call this when shutdown begins, so that load
    /// balancers stop sending new work.
    pub fn drain(&self) {
        self.inner.draining.store(true, Ordering::Release);
    }

    fn is_draining(&self) -> bool {
        self.inner.draining.load(Ordering::Acquire)
    }
}

impl ReadyLatch {
    /// Releases this clone. The condition is met when all clones are released.
    pub fn release(mut self) {
        self.released = true;
    }
}

impl Drop for ReadyLatch {
    fn drop(&mut self) {
        if !self.released {
            self.guard.abandoned.store(true, Ordering::Release);
        }
    }
}

impl Drop for LatchGuard {
    fn drop(&mut self) {
        if !self.abandoned.load(Ordering::Acquire) {
            self.inner.conditions[self.condition].met.store(true, Ordering::Release);
        }
    }
}

/// The routes `/livez`, `/readyz` and `/metrics`. A service merges its own (`/health`) into them.
pub fn probes(readiness: Readiness, metrics: PrometheusHandle) -> Router {
    Router::new()
        .route("/livez", get(async || "ok\n"))
        .route("/readyz", get(ready).with_state(readiness))
        .route("/metrics", get(render).with_state(metrics))
}

async fn ready(State(readiness): State<Readiness>, headers: HeaderMap) -> (StatusCode, String) {
    let (status, mut text) = readiness_answer(&readiness);
    if headers.contains_key(PADDING_HEADER) {
        text.push_str(&" ".repeat(PADDING_BYTES));
    }
    (status, text)
}

fn readiness_answer(readiness: &Readiness) -> (StatusCode, String) {
    if readiness.is_draining() {
        return (StatusCode::SERVICE_UNAVAILABLE, "draining\n".to_owned());
    }
    let missing: Vec<&str> = readiness.waiting_for().collect();
    if missing.is_empty() {
        (StatusCode::OK, "ready\n".to_owned())
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, format!("waiting for: {}\n", missing.join(", ")))
    }
}

async fn render(State(metrics): State<PrometheusHandle>) -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], metrics_text(&metrics))
}

/// The body of `/metrics`.
#[must_use]
pub fn metrics_text(metrics: &PrometheusHandle) -> String {
    crate::process_metrics::observe();
    metrics.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_answer_is_padded_only_on_request() {
        let (readiness, []) = Readiness::new([]);
        let mut headers = HeaderMap::new();
        assert_eq!(ready(State(readiness.clone()), headers.clone()).await.1, "ready\n");
        headers.insert(PADDING_HEADER, 0.into());
        let (status, text) = ready(State(readiness), headers).await;
        assert_eq!((status, text.trim_end()), (StatusCode::OK, "ready"));
        assert!(text.len() > PADDING_BYTES);
    }

    #[test]
    fn ready_once_every_condition_is_met() {
        let (readiness, [store, listener]) = Readiness::new(["store", "listener"]);
        assert_eq!(readiness.waiting_for().collect::<Vec<_>>(), ["store", "listener"]);
        listener.release();
        assert_eq!(readiness.waiting_for().collect::<Vec<_>>(), ["store"]);
        let second_holder = store.clone();
        store.release();
        assert!(!readiness.is_ready());
        second_holder.release();
        assert!(readiness.is_ready());
        readiness.drain();
        assert!(!readiness.is_ready());
    }

    #[test]
    fn a_latch_that_is_merely_dropped_stays_closed() {
        let (readiness, [one, other]) = Readiness::new(["one", "other"]);
        let second_holder = one.clone();
        drop(one);
        second_holder.release();
        other.release();
        assert_eq!(readiness.waiting_for().collect::<Vec<_>>(), ["one"]);
    }

    #[test]
    fn a_panicking_holder_does_not_release_its_latch() {
        let (readiness, [store]) = Readiness::new(["store"]);
        let holder = std::thread::spawn(move || {
            let _store = store;
            panic!("the store does not open");
        });
        assert!(holder.join().is_err());
        assert!(!readiness.is_ready());
    }
}
