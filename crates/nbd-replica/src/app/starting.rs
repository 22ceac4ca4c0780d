//! Serves HTTP probes while the node opens its data directory, which can take minutes. Supervisors
//! then see that the process is alive, and why it is not ready.

use std::io;
use std::os::fd::AsFd as _;
use std::sync::Arc;

use axum::http::StatusCode;
use axum::routing::get;
use axum::{Json, Router};
use nbd_model::{NodeName, ShardId};
use nbd_service::http::serve_http;
use nbd_service::tasks;
use nbd_service::telemetry::PrometheusHandle;
use nbd_service::tls::Tls;
use nbd_service::{Readiness, health};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::http::HealthReport;

/// A temporary HTTP server. Stops when dropped.
#[derive(Debug)]
pub(crate) struct StartupServer {
    _stop: DropGuard,
    /// Why the data directory cannot be opened yet. `None` while it is being opened.
    obstacle: Arc<Mutex<Option<String>>>,
}

impl StartupServer {
    /// Serves on a duplicate of `listener`. Once this server is dropped, the node's real HTTP
    /// server accepts the pending connections.
    ///
    /// # Errors
    /// Fails if the socket's descriptor cannot be duplicated.
    pub(crate) fn serve(
        listener: &TcpListener,
        node: NodeName,
        shards: Vec<ShardId>,
        metrics: PrometheusHandle,
        tls: Option<Tls>,
    ) -> io::Result<Self> {
        let socket = std::net::TcpListener::from(listener.as_fd().try_clone_to_owned()?);
        let listener = TcpListener::from_std(socket)?;
        let obstacle = Arc::new(Mutex::new(None::<String>));
        let (for_ready, for_health) = (Arc::clone(&obstacle), Arc::clone(&obstacle));
        let ready = async move || {
            let reason = for_ready.lock().clone();
            let reason =
                reason.as_deref().unwrap_or("waiting for: the data directory to be opened");
            (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n"))
        };
        let report = async move || {
            let reason = for_health.lock().clone();
            let reason = reason.as_deref().unwrap_or("the data directory is being opened");
            (StatusCode::SERVICE_UNAVAILABLE, Json(HealthReport::opening(&node, &shards, reason)))
        };
        // The outer router answers `/readyz`, so this readiness is never consulted.
        let (unused, []) = Readiness::new([]);
        let probes = health::probes(unused, metrics)
            .route("/health", get(report))
            .fallback(async || (StatusCode::SERVICE_UNAVAILABLE, "the node is starting\n"));
        let router = Router::new().route("/readyz", get(ready)).fallback_service(probes);
        let stop = CancellationToken::new();
        tasks::spawn(serve_http(listener, router, tls, stop.clone()));
        Ok(Self { _stop: stop.drop_guard(), obstacle })
    }

    /// Sets the reason that `/readyz` and `/health` give. `None` restores the usual one.
    pub(crate) fn report_obstacle(&self, obstacle: Option<String>) {
        *self.obstacle.lock() = obstacle;
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use metrics_exporter_prometheus::PrometheusBuilder;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    use super::*;

    async fn get(address: SocketAddr, path: &str) -> String {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!("GET {path} HTTP/1.0\r\nhost: test\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    }

    #[tokio::test]
    async fn a_starting_node_is_live_but_not_ready() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (node, shards) = ("n1".parse().unwrap(), vec![ShardId(3)]);
        let metrics = PrometheusBuilder::new().build_recorder().handle();
        let starting = StartupServer::serve(&listener, node, shards, metrics, None).unwrap();
        assert!(get(address, "/livez").await.starts_with("HTTP/1.0 200"));
        let ready = get(address, "/readyz").await;
        assert!(ready.starts_with("HTTP/1.0 503") && ready.contains("data directory"), "{ready}");
        let health = get(address, "/health").await;
        assert!(health.starts_with("HTTP/1.0 503"), "{health}");
        assert!(health.contains("\"shard\":3") && health.contains("being opened"), "{health}");
        assert!(get(address, "/sessions").await.starts_with("HTTP/1.0 503"));
        assert!(get(address, "/metrics").await.starts_with("HTTP/1.0 200"));

        drop(starting);
        let stop = CancellationToken::new();
        let router = Router::new().route("/readyz", axum::routing::get(async || "ready"));
        tokio::spawn(serve_http(listener, router, None, stop.clone()));
        while !get(address, "/readyz").await.ends_with("ready") {}
        stop.cancel();
    }
}
