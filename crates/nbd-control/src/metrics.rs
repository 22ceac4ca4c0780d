//! The Prometheus metrics of the control API, which are always enabled.
//!
//! | name | labels | meaning |
//! | --- | --- | --- |
//! | `control_requests_total` | `method`, `route`, `status` | requests answered |
//! | `control_request_seconds` | `method`, `route` | histogram: time until the response starts |
//! | `cluster_id_conflicts_total` | | contacts with processes of another cluster |
//! | `control_streams` | | event streams open now |
//! | `control_backups_total` | `result` | attempts of jobs to back up a volume: `ok`, `failed` |
//! | `token_file_last_reload_successful` | | 0 while the token file has a problem, otherwise 1 |
//!
//! `route` is the route's template (`/api/v1/volumes/{name}`), or `none` for unknown paths. Clients
//! therefore cannot create arbitrarily many series.

use std::time::Duration;

use axum::http::{Method, StatusCode};
use metrics::{Gauge, Unit, counter, gauge, histogram};
use metrics::{describe_counter, describe_gauge, describe_histogram};

/// The `method` label. Uncommon methods share the value `other`.
fn name(method: &Method) -> &'static str {
    const KNOWN: [Method; 5] =
        [Method::GET, Method::POST, Method::PATCH, Method::DELETE, Method::HEAD];
    const NAMES: [&str; 5] = ["GET", "POST", "PATCH", "DELETE", "HEAD"];
    let known = KNOWN.iter().position(|known| known == method);
    known.map_or("other", |index| NAMES[index])
}

/// Registers the help texts.
pub(crate) fn describe() {
    nbd_rpc::KnownCluster::describe_metrics();
    nbd_rpc::Security::describe_metrics();
    describe_histogram!("control_request_seconds", Unit::Seconds, "Time to answer a request.");
    describe_counter!("control_requests_total", "Requests answered, by status.");
    describe_counter!("control_backups_total", "Attempts of jobs to back up a volume.");
    describe_gauge!("control_streams", "Event streams that are open.");
    describe_gauge!("token_file_last_reload_successful", "0 if the token file is broken, else 1.");
}

pub(crate) fn token_file_checked(is_valid: bool) {
    gauge!("token_file_last_reload_successful").set(u8::from(is_valid));
}

pub(crate) fn backup_ended(is_ok: bool) {
    counter!("control_backups_total", "result" => if is_ok { "ok" } else { "failed" }).increment(1);
}

/// Records a completed request.
pub(crate) fn answered(method: &Method, route: &str, status: StatusCode, took: Duration) {
    let (method, route) = (name(method), route.to_owned());
    histogram!("control_request_seconds", "method" => method, "route" => route.clone())
        .record(took.as_secs_f64());
    let status = status.as_u16().to_string();
    counter!("control_requests_total", "method" => method, "route" => route, "status" => status)
        .increment(1);
}

/// Counts one open event stream until dropped.
#[derive(Debug)]
pub(crate) struct OpenStream(Gauge);

impl OpenStream {
    pub(crate) fn new() -> Self {
        let open = gauge!("control_streams");
        open.increment(1.0);
        Self(open)
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}
