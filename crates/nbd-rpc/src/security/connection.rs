//! An open connection to or from a node port.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use nbd_tls::Stream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tonic::transport::server::Connected;

use super::plain::Entry;
use crate::Credentials;

/// A connection that [`Security`](super::Security) has admitted, with or without TLS.
#[derive(Debug)]
pub struct NodeConnection {
    stream: Stream,
    /// Lists a plain connection of a process that has a TLS directory.
    plain: Option<Entry>,
}

impl NodeConnection {
    pub(super) const fn new(stream: Stream, plain: Option<Entry>) -> Self {
        Self { stream, plain }
    }

    /// The stream, for owners that wait for readiness. They must also wait for [`Self::retired`].
    #[inline]
    #[must_use]
    pub const fn stream(&self) -> &Stream {
        &self.stream
    }

    /// What the peer has proved about itself.
    #[must_use]
    pub fn credentials(&self) -> Credentials {
        Credentials::new(self.stream.peer().cloned())
    }

    /// Whether [`Self::retired`] can ever end.
    #[inline]
    #[must_use]
    pub const fn may_retire(&self) -> bool {
        self.plain.is_some()
    }

    /// Waits until this connection must end, because it is plain and TLS works or is required. A
    /// read with [`AsyncRead`] then fails by itself. Only one task may wait. Cancel safe.
    pub async fn retired(&self) -> io::Error {
        poll_fn(|context| self.poll_retired(context)).await
    }

    fn poll_retired(&self, context: &Context<'_>) -> Poll<io::Error> {
        self.plain.as_ref().map_or(Poll::Pending, |entry| entry.poll_retired(context))
    }
}

/// A connection of a process without TLS.
impl From<TcpStream> for NodeConnection {
    fn from(tcp: TcpStream) -> Self {
        Self::new(tcp.into(), None)
    }
}

impl Connected for NodeConnection {
    type ConnectInfo = Credentials;

    fn connect_info(&self) -> Credentials {
        self.credentials()
    }
}

impl AsyncRead for NodeConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Poll::Ready(error) = self.poll_retired(context) {
            return Poll::Ready(Err(error));
        }
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for NodeConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
