//! Serves HTTP probes while the node opens its data directory, which can take minutes. Supervisors
//! then see that the process is alive, and why it is not ready.

use std::io;
use std::os::fd::AsFd as _;

use axum::Json;
use axum::http::StatusCode;
use axum::routing::get;
use nbd_service::http::serve_http;
use nbd_service::tasks;
use nbd_service::telemetry::PrometheusHandle;
use nbd_service::{Readiness, ReadyLatch, health};
use tokio::net::TcpListener;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::warn;

use crate::http::HealthReport;

/// A temporary HTTP server. Stops when dropped.
#[derive(Debug)]
pub(crate) struct StartupServer {
    _stop: DropGuard,
    _opened: ReadyLatch,
}

impl StartupServer {
    /// Serves on a duplicate of `listener`. Once this server is dropped, the node's real HTTP
    /// server accepts the pending connections.
    ///
    /// # Errors
    /// Fails if the socket's descriptor cannot be duplicated.
    pub(crate) fn serve(
        listener: &TcpListener,
        report: HealthReport,
        metrics: PrometheusHandle,
    ) -> io::Result<Self> {
        let socket = std::net::TcpListener::from(listener.as_fd().try_clone_to_owned()?);
        let listener = TcpListener::from_std(socket)?;
        let (readiness, [opened]) = Readiness::new(["the data directory to be opened"]);
        let report = (StatusCode::SERVICE_UNAVAILABLE, Json(report));
        let router = health::probes(readiness, metrics)
            .route("/health", get(async move || report))
            .fallback(async || (StatusCode::SERVICE_UNAVAILABLE, "the node is starting\n"));
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        tasks::spawn(async move {
            if let Err(error) = serve_http(listener, router, stopped).await {
                warn!(%error, "HTTP server failed");
            }
        });
        Ok(Self { _stop: stop.drop_guard(), _opened: opened })
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use axum::Router;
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
        let report = HealthReport::opening(&"n1".parse().unwrap(), &[nbd_model::ShardId(3)]);
        let metrics = PrometheusBuilder::new().build_recorder().handle();
        let starting = StartupServer::serve(&listener, report, metrics).unwrap();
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
        tokio::spawn(serve_http(listener, router, stop.clone()));
        while !get(address, "/readyz").await.ends_with("ready") {}
        stop.cancel();
    }
}
