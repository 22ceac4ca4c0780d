//! An HTTP server with a connection limit and an idle timeout. With a TLS directory, the same port
//! also serves HTTPS.
//!
//! The server speaks only HTTP/1, so a connection holds one request at a time. `axum::serve` would
//! also accept HTTP/2 with 200 streams, because gRPC enables that protocol in hyper.
//!
//! - `transport`: selects plain or TLS by the first byte, and performs the handshake.
//! - `admission`: applies the TLS policy to each request, and adds the extension [`Encrypted`].
//! - `places`: limits the connections, and closes silent ones in favour of new ones.
//! - `log_limit`: bounds the log lines that clients can cause.
//! - [`client`]: a blocking client for HTTP and HTTPS.

mod admission;
pub mod client;
mod log_limit;
mod places;
mod transport;

use std::fmt;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::Router;
use axum::extract::{ConnectInfo, Request};
use axum::serve::Listener;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use nbd_net::canonical;
use nbd_tls::{Stream, Tls};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpListener;
use tokio::time::{Instant, Sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use self::admission::{Admission, Connection, admit};
use self::places::{Place, Places};
use self::transport::{Acceptor, Transport};
pub use self::transport::{Encrypted, PeerCertificate};
use crate::tasks::{self, BoxFuture};

/// Maximum concurrent connections of one HTTP server. Further connections wait, or replace those
/// that have sent no request. Probes, scrapers and consoles need only a few. Each connection costs
/// a descriptor and tens of KiB.
pub const HTTP_CONNECTIONS_MAX: usize = 256;

/// The largest head of a request. A URL with the longest volume name has 20 KiB, and browsers
/// repeat it in `Referer`.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// The server closes a connection after writing no response byte to it for this long. This covers
/// idle connections, slowly sent requests and unread responses. The value exceeds every request
/// deadline of the services.
pub const HTTP_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long shutdown waits for the first byte on connections that are already accepted.
pub const HTTP_FIRST_BYTE_MAX: Duration = Duration::from_millis(500);

/// Serves requests on `listener` until `stop` is cancelled, then finishes the in-flight requests.
/// The key `http` in the policy of `tls` decides whether requests may or must use TLS.
///
/// An accepted connection that has sent nothing yet gets [`HTTP_FIRST_BYTE_MAX`] to start a
/// request. A request in transit therefore gets a response instead of a reset.
///
/// A connection error closes only that connection. Accept errors, such as running out of
/// descriptors, are retried.
#[must_use]
pub fn serve_http(
    listener: TcpListener,
    router: Router,
    tls: Option<Tls>,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(serve_bounded(listener, router, tls, stop, HTTP_CONNECTIONS_MAX, HTTP_IDLE_TIMEOUT))
}

async fn serve_bounded(
    listener: TcpListener,
    router: Router,
    tls: Option<Tls>,
    stop: CancellationToken,
    connections_max: usize,
    idle_timeout: Duration,
) {
    let awaiting_first_byte = TaskTracker::new();
    let mut listener = BoundedListener {
        listener,
        acceptor: Acceptor::new(tls.clone()),
        places: Places::new(connections_max),
        idle_timeout,
        awaiting_first_byte: awaiting_first_byte.clone(),
    };
    let router = router.layer(axum::middleware::from_fn_with_state(Admission::new(tls), admit));
    let (connections, closing) = (TaskTracker::new(), CancellationToken::new());
    while let Some((stream, place)) = stop.run_until_cancelled(listener.accept()).await {
        let served = serve_connection(stream, place, router.clone(), closing.clone());
        tasks::spawn(connections.track_future(served));
    }
    drop(listener);
    // Delay hyper's graceful shutdown, which drops connections that have sent nothing.
    awaiting_first_byte.close();
    let _ = tokio::time::timeout(HTTP_FIRST_BYTE_MAX, awaiting_first_byte.wait()).await;
    closing.cancel();
    connections.close();
    connections.wait().await;
}

/// Serves requests until the connection ends. After `closing`, it only finishes the current one.
async fn serve_connection(
    stream: BoundedStream,
    place: Place,
    router: Router,
    closing: CancellationToken,
) {
    let (connection, router) = (stream.connection.clone(), TowerToHyperService::new(router));
    let service = service_fn(|mut request: Request<Incoming>| {
        place.keep();
        request.extensions_mut().insert(ConnectInfo(connection.clone()));
        router.call(request)
    });
    let mut builder = http1::Builder::new();
    builder.max_buf_size(HEAD_BYTES_MAX).max_header_size(HEAD_BYTES_MAX);
    let mut served = pin!(builder.serve_connection(TokioIo::new(stream), service));
    let finished = async {
        if closing.run_until_cancelled(served.as_mut()).await.is_none() {
            served.as_mut().graceful_shutdown();
            let _ = served.await;
        }
    };
    place.hold_during(finished).await;
}

/// The peer's address, available to handlers through `axum::extract::ConnectInfo`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientAddress(pub SocketAddr);

impl fmt::Display for ClientAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[derive(Debug)]
struct BoundedListener {
    listener: TcpListener,
    acceptor: Acceptor,
    places: Places,
    idle_timeout: Duration,
    /// Tracks the connections that have not sent a byte yet.
    awaiting_first_byte: TaskTracker,
}

impl BoundedListener {
    async fn accept(&mut self) -> (BoundedStream, Place) {
        // axum's own listener waits and retries when accepting fails.
        let (stream, address) = Listener::accept(&mut self.listener).await;
        let place = self.places.take().await;
        let _ = stream.set_nodelay(true);
        let deadline = Box::pin(tokio::time::sleep(self.idle_timeout));
        let (client, encrypted) = (canonical(address), Arc::new(OnceLock::new()));
        let local = stream.local_addr().ok().map(|local| canonical(local).ip());
        let stream = BoundedStream {
            transport: self.acceptor.start(stream, client, Arc::clone(&encrypted)),
            connection: Connection { client, local, encrypted },
            deadline,
            idle_timeout: self.idle_timeout,
            awaiting_first_byte: Some(self.awaiting_first_byte.token()),
        };
        (stream, place)
    }
}

/// A connection that fails with `TimedOut` once nothing was written to it for `idle_timeout`.
struct BoundedStream {
    transport: Transport,
    connection: Connection,
    deadline: Pin<Box<Sleep>>,
    idle_timeout: Duration,
    awaiting_first_byte: Option<TaskTrackerToken>,
}

impl BoundedStream {
    fn check_deadline(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        match self.deadline.as_mut().poll(context) {
            Poll::Ready(()) => Err(io::ErrorKind::TimedOut.into()),
            Poll::Pending => Ok(()),
        }
    }

    /// Waits until the connection carries HTTP.
    fn poll_stream(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Pin<&mut Stream>>> {
        self.check_deadline(context)?;
        self.transport.poll_open(context).map_ok(Pin::new)
    }

    fn note_written(&mut self, written: usize) {
        if written > 0 {
            self.deadline.as_mut().reset(Instant::now() + self.idle_timeout);
        }
    }
}

impl AsyncRead for BoundedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let stream = ready!(self.poll_stream(context))?;
        ready!(stream.poll_read(context, buffer))?;
        self.awaiting_first_byte = None;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for BoundedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        let stream = ready!(self.poll_stream(context))?;
        let written = ready!(stream.poll_write(context, buffer))?;
        self.note_written(written);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let stream = ready!(self.poll_stream(context))?;
        let written = ready!(stream.poll_write_vectored(context, buffers))?;
        self.note_written(written);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A TLS stream holds bytes, so a client that does not read can block this call too.
        self.check_deadline(context)?;
        let Some(stream) = self.transport.stream() else { return Poll::Ready(Ok(())) };
        Pin::new(stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check_deadline(context)?;
        let Some(stream) = self.transport.stream() else { return Poll::Ready(Ok(())) };
        Pin::new(stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    use super::*;
    use crate::health::{Readiness, probes};
    use crate::telemetry::detached_handle;

    struct Server {
        address: SocketAddr,
        stop: CancellationToken,
        task: tokio::task::JoinHandle<()>,
    }

    async fn serve(readiness: Readiness, connections_max: usize, idle_timeout: Duration) -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        let router = probes(readiness, detached_handle());
        let task = tokio::spawn(serve_bounded(
            listener,
            router,
            None,
            stop.clone(),
            connections_max,
            idle_timeout,
        ));
        Server { address, stop, task }
    }

    async fn get(address: SocketAddr, path: &str) -> String {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    }

    const LONG: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn a_request_in_transit_at_shutdown_is_answered() {
        let (readiness, [_store]) = Readiness::new(["store"]);
        let server = serve(readiness, 8, LONG).await;
        let mut early = TcpStream::connect(server.address).await.unwrap();
        // Connections are accepted in order, so this response proves that `early` was accepted.
        assert!(get(server.address, "/livez").await.starts_with("HTTP/1.1 200"));
        server.stop.cancel();
        tokio::time::sleep(Duration::from_millis(50)).await;
        early.write_all(b"GET /livez HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        let mut answer = String::new();
        early.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        server.task.await.unwrap();
    }

    #[tokio::test]
    async fn a_silent_client_does_not_block_shutdown() {
        let (readiness, [_store]) = Readiness::new(["store"]);
        let server = serve(readiness, 8, LONG).await;
        let _silent = TcpStream::connect(server.address).await.unwrap();
        assert!(get(server.address, "/livez").await.starts_with("HTTP/1.1 200"));
        server.stop.cancel();
        tokio::time::timeout(Duration::from_secs(20), server.task).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn probes_distinguish_live_from_ready() {
        let (readiness, [store]) = Readiness::new(["store"]);
        let server = serve(readiness.clone(), 8, LONG).await;
        assert!(get(server.address, "/livez").await.starts_with("HTTP/1.1 200"));
        let waiting = get(server.address, "/readyz").await;
        assert!(waiting.starts_with("HTTP/1.1 503"), "{waiting}");
        assert!(waiting.ends_with("waiting for: store\n"), "{waiting}");
        store.release();
        assert!(get(server.address, "/readyz").await.starts_with("HTTP/1.1 200"));
        let metrics = get(server.address, "/metrics").await;
        assert!(metrics.contains("text/plain; version=0.0.4"), "{metrics}");
        readiness.drain();
        assert!(get(server.address, "/readyz").await.ends_with("draining\n"));
        server.stop.cancel();
        server.task.await.unwrap();
    }

    #[tokio::test]
    async fn an_idle_connection_is_closed_and_frees_its_permit() {
        let (readiness, []) = Readiness::new([]);
        let server = serve(readiness, 1, Duration::from_millis(50)).await;
        let mut silent = TcpStream::connect(server.address).await.unwrap();
        silent.write_all(b"GET /livez HTT").await.unwrap();
        // The idle connection holds the only permit, so this request waits until it is closed.
        assert!(get(server.address, "/livez").await.starts_with("HTTP/1.1 200"));
        let mut rest = Vec::new();
        let _ = silent.read_to_end(&mut rest).await;
        server.stop.cancel();
        server.task.await.unwrap();
    }

    #[tokio::test]
    async fn a_new_connection_replaces_only_those_without_a_request() {
        const REQUEST: &[u8] = b"GET /livez HTTP/1.1\r\nhost: x\r\n\r\n";
        let (readiness, []) = Readiness::new([]);
        let server = serve(readiness, 3, LONG).await;
        let mut kept = TcpStream::connect(server.address).await.unwrap();
        let mut answer = [0; 1024];
        kept.write_all(REQUEST).await.unwrap();
        assert!(kept.read(&mut answer).await.unwrap() > 0);
        let mut silent = Vec::new();
        for start in ["", "GET /livez HTT", ""] {
            let mut stream = TcpStream::connect(server.address).await.unwrap();
            stream.write_all(start.as_bytes()).await.unwrap();
            silent.push(stream);
        }

        let live = tokio::time::timeout(LONG / 2, get(server.address, "/livez")).await.unwrap();
        assert!(live.starts_with("HTTP/1.1 200"), "{live}");
        assert_eq!(silent[0].read(&mut answer).await.unwrap(), 0);
        kept.write_all(REQUEST).await.unwrap();
        assert!(kept.read(&mut answer).await.unwrap() > 0);
    }

    #[tokio::test]
    async fn stopping_does_not_wait_for_idle_connections() {
        let (readiness, []) = Readiness::new([]);
        let server = serve(readiness, 8, LONG).await;
        let mut idle = TcpStream::connect(server.address).await.unwrap();
        idle.write_all(b"GET /livez HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        let mut some = [0; 64];
        assert!(idle.read(&mut some).await.unwrap() > 0);
        server.stop.cancel();
        tokio::time::timeout(Duration::from_secs(10), server.task).await.unwrap().unwrap();
    }
}
