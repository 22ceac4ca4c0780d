//! A connection that breaks if its cached address turns out to be stale.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// Completes when the resolver answers. Yields `true` if the name resolves elsewhere.
type StaleCheck = Pin<Box<dyn Future<Output = bool> + Send>>;

/// A TCP connection to the server that a name belongs to. Reading fails when the address turns out
/// to belong to another server.
pub struct RevalidatingConnection<S = TcpStream> {
    stream: S,
    /// `None` once the address is confirmed.
    moved: Option<StaleCheck>,
}

impl RevalidatingConnection {
    pub(super) const fn new(stream: TcpStream, moved: Option<StaleCheck>) -> Self {
        Self { stream, moved }
    }

    /// Takes the socket out, for example for a TLS handshake.
    #[must_use]
    pub fn into_parts(self) -> (TcpStream, AddressCheck) {
        (self.stream, AddressCheck(self.moved))
    }
}

/// The pending check of a connection's address. The default has nothing to check.
#[derive(Default)]
pub struct AddressCheck(Option<StaleCheck>);

impl AddressCheck {
    /// Makes reads from `stream` fail if the address turns out to be stale.
    pub fn attach_to<S>(self, stream: S) -> RevalidatingConnection<S> {
        RevalidatingConnection { stream, moved: self.0 }
    }
}

impl std::fmt::Debug for AddressCheck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AddressCheck").field("is_pending", &self.0.is_some()).finish()
    }
}

impl<S: std::fmt::Debug> std::fmt::Debug for RevalidatingConnection<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OwnedConnection").field("stream", &self.stream).finish_non_exhaustive()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for RevalidatingConnection<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(moved) = &mut self.moved
            && let Poll::Ready(moved) = moved.as_mut().poll(context)
        {
            self.moved = None;
            if moved {
                let why = "the address belongs to another server by now";
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionReset, why)));
            }
        }
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for RevalidatingConnection<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
