//! Connections between nodes, all with the same settings.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use nbd_model::NodeName;
use nbd_net::{Connector, RevalidatingConnection};
use nbd_tls::Protocol;
use tokio::net::TcpListener;
use tonic::codegen::Service;
use tonic::service::Routes;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Server, Uri};

use crate::access::Guarded;
use crate::inline::InlineExecutor;
use crate::limits::{
    CONNECT_TIMEOUT, CONNECTION_WINDOW_BYTES, FRAME_BYTES_MAX, KEEPALIVE_INTERVAL,
    KEEPALIVE_TIMEOUT, SERVER_KEEPALIVE_INTERVAL, SERVER_KEEPALIVE_TIMEOUT, STREAM_WINDOW_BYTES,
};
use crate::{BoxFuture, BoxStream, Callee, NodeConnection, Security};

/// An address that is not `host:port`.
#[derive(Debug, thiserror::Error)]
#[error("{address:?} is not an address of the form host:port")]
pub struct InvalidAddress {
    pub address: String,
    #[source]
    pub source: tonic::transport::Error,
}

/// The address of a gRPC server and the settings for connecting to it.
#[derive(Debug, Clone)]
pub struct Endpoint {
    settings: tonic::transport::Endpoint,
    dialer: Dialer,
}

impl Endpoint {
    /// Sets how long to wait for the reply to an HTTP/2 ping.
    #[must_use]
    pub fn keep_alive_timeout(self, timeout: Duration) -> Self {
        Self { settings: self.settings.keep_alive_timeout(timeout), ..self }
    }

    /// Lets [`run_inline`](crate::run_inline) poll the tasks of the connection.
    #[must_use]
    pub fn inline(self) -> Self {
        Self { settings: self.settings.executor(InlineExecutor), ..self }
    }

    /// Uses `connector` to resolve the address and open TCP connections.
    #[must_use]
    pub fn through(self, connector: Connector) -> Self {
        Self { dialer: Dialer { connector, ..self.dialer }, ..self }
    }

    /// Connects as `security` demands. With TLS, the server must be `node`, or any node of the
    /// cluster if that is `None`.
    #[must_use]
    pub fn secured(mut self, security: &Security, node: Option<&NodeName>) -> Self {
        (self.dialer.security, self.dialer.callee.node) = (security.clone(), node.cloned());
        Self { settings: self.settings.connect_timeout(security.connect_timeout()), ..self }
    }

    /// Connects immediately.
    ///
    /// # Errors
    /// Fails if no connection is established within [`Security::connect_timeout`].
    #[must_use]
    pub fn connect(&self) -> BoxFuture<'_, Result<Channel, tonic::transport::Error>> {
        Box::pin(self.settings.connect_with_connector(self.dialer.clone()))
    }

    /// Returns a channel that connects on first use and reconnects after a failure.
    #[must_use]
    pub fn connect_lazy(&self) -> Channel {
        self.settings.connect_with_connector_lazy(self.dialer.clone())
    }
}

/// Opens the connections of a channel.
#[derive(Debug, Clone)]
struct Dialer {
    callee: Callee,
    connector: Connector,
    security: Security,
}

impl Service<Uri> for Dialer {
    type Response = TokioIo<RevalidatingConnection<NodeConnection>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let Self { callee, connector, security } = self.clone();
        Box::pin(async move {
            let (connection, check) = security.connect(&connector, &callee, Protocol::Grpc).await?;
            Ok(TokioIo::new(check.attach_to(connection)))
        })
    }
}

/// Returns the endpoint of the gRPC server at `address` (`host:port`). The caller must set the
/// client's encoding and decoding limits to [`MESSAGE_BYTES_MAX`](crate::MESSAGE_BYTES_MAX). The
/// endpoint uses no TLS until it is [`secured`](Endpoint::secured).
///
/// # Errors
/// [`InvalidAddress`].
pub fn channel(address: &str) -> Result<Endpoint, InvalidAddress> {
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}"))
        .map_err(|source| InvalidAddress { address: address.to_owned(), source })?;
    let settings = endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true);
    let callee = Callee { address: address.to_owned(), node: None };
    let dialer = Dialer { callee, connector: Connector::default(), security: Security::default() };
    Ok(Endpoint { settings, dialer })
}

/// Wraps `message` in a request with a timeout.
pub fn with_timeout<T>(deadline: Duration, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(deadline);
    request
}

/// Returns a server builder for use with [`incoming`]. The caller must set each service's encoding
/// and decoding limits to [`MESSAGE_BYTES_MAX`](crate::MESSAGE_BYTES_MAX).
#[must_use]
pub fn server() -> Server {
    Server::builder()
        .tcp_nodelay(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .http2_keepalive_interval(Some(SERVER_KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(SERVER_KEEPALIVE_TIMEOUT))
}

/// Serves `services` on `connections` with the settings of [`server()`], to the callers that
/// [`access`](crate::access) allows. When `stop` completes, it waits for the open connections to
/// close.
#[must_use]
pub fn serve(
    services: Routes,
    connections: BoxStream<io::Result<NodeConnection>>,
    stop: BoxFuture<'static, ()>,
) -> BoxFuture<'static, Result<(), tonic::transport::Error>> {
    Box::pin(server().serve_with_incoming_shutdown(Guarded::new(services), connections, stop))
}

/// Adapts a bound listener for `serve_with_incoming_shutdown` and sets `TCP_NODELAY`. tonic applies
/// TCP settings only to listeners that it binds itself.
#[must_use]
pub fn incoming(listener: TcpListener) -> TcpIncoming {
    TcpIncoming::from(listener).with_nodelay(Some(true))
}

#[cfg(test)]
mod tests {
    use nbd_testkit::SilentAddress;

    use super::*;

    #[tokio::test]
    async fn a_name_with_an_address_that_drops_packets_is_reached() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let good = listener.local_addr().unwrap();
        let silent = SilentAddress::new();
        let found = vec![silent.address, good];
        let connector = Connector::new(move |_| std::future::ready(Ok(found.clone())));
        tokio::spawn(async move {
            let serve = server().add_routes(Routes::default());
            serve.serve_with_incoming(incoming(listener)).await
        });
        channel("node.test:7400").unwrap().through(connector).connect().await.unwrap();
    }

    #[test]
    fn addresses_are_checked() {
        for good in ["127.0.0.1:7400", "nbd-1-1:7400", "[::1]:7400"] {
            assert!(channel(good).is_ok(), "{good}");
        }
        for bad in ["", "a b:1", "host:port:more"] {
            let error = channel(bad).unwrap_err();
            assert!(error.to_string().contains(&format!("{bad:?}")), "{error}");
        }
    }
}
