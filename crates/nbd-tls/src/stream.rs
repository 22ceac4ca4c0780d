//! A TCP connection that is plain or uses TLS.

use std::fmt;
use std::io::{self, IoSlice};
use std::net::{Shutdown, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use bytes::{BufMut, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf, Ready};
use tokio::net::TcpStream;
use tracing::warn;

use crate::kept::Kept;
use crate::records::{Records, read_once, would_block};
use crate::{BoxFuture, Certificate, Identity, Protocol, Reason, Refusal};

/// A connection with the calls of [`TcpStream`]. A plain one costs one branch for each call.
///
/// When the peer's certificate is revoked, the stream shuts its socket down. All waits then end,
/// and all calls fail with a [`Refusal`].
///
/// With [`AsyncWrite`], flush before waiting for an answer: up to 128 KiB can remain in the stream.
#[derive(Debug)]
pub struct Stream(Kind);

#[derive(Debug)]
enum Kind {
    Plain(TcpStream),
    /// The [`Tls`](crate::Tls) holds a weak reference, for revocations.
    Tls(Arc<Secured>),
}

/// A socket whose TLS handshake is complete.
pub(crate) struct Secured {
    tcp: TcpStream,
    /// Only the stream's owner locks this. The lock lets all calls take `&self`, as for TCP.
    records: Mutex<Records>,
    peer: Option<Certificate>,
    protocol: Option<Protocol>,
    is_revoked: AtomicBool,
    pub(crate) kept: OnceLock<Kept>,
}

impl From<TcpStream> for Stream {
    fn from(tcp: TcpStream) -> Self {
        Self(Kind::Plain(tcp))
    }
}

impl Stream {
    pub(crate) const fn secured(secured: Arc<Secured>) -> Self {
        Self(Kind::Tls(secured))
    }

    /// The socket, for options and events. Never read from it or write to it. It may be a
    /// [Unix socket](crate::local::in_place_of_tcp).
    #[inline]
    #[must_use]
    pub fn tcp(&self) -> &TcpStream {
        match &self.0 {
            Kind::Plain(tcp) => tcp,
            Kind::Tls(tls) => &tls.tcp,
        }
    }

    /// Returns the socket of a plain stream.
    ///
    /// # Errors
    /// The stream uses TLS.
    pub fn into_plain(self) -> Result<TcpStream, Self> {
        match self.0 {
            Kind::Plain(tcp) => Ok(tcp),
            Kind::Tls(_) => Err(self),
        }
    }

    #[inline]
    #[must_use]
    pub const fn is_tls(&self) -> bool {
        matches!(self.0, Kind::Tls(_))
    }

    /// The verified owner of the peer's certificate.
    #[must_use]
    pub fn peer(&self) -> Option<&Identity> {
        Some(&self.peer_certificate()?.identity)
    }

    /// `None` for a plain stream, and for an HTTPS client without a certificate.
    #[must_use]
    pub fn peer_certificate(&self) -> Option<&Certificate> {
        self.tls()?.peer()
    }

    /// The protocol that ALPN has selected.
    #[must_use]
    pub fn protocol(&self) -> Option<Protocol> {
        self.tls()?.protocol
    }

    /// # Errors
    /// The connection is broken.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.tcp().peer_addr()
    }

    /// # Errors
    /// The connection is broken.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.tcp().local_addr()
    }

    /// Like [`TcpStream::ready`]. The stream is readable at once while decrypted bytes wait. Cancel
    /// safe.
    ///
    /// # Errors
    /// The peer's certificate is revoked, or the runtime has stopped.
    pub async fn ready(&self, interest: Interest) -> io::Result<Ready> {
        if let Kind::Tls(tls) = &self.0
            && tls.has_input_for(interest)?
        {
            return Ok(Ready::READABLE);
        }
        let ready = self.tcp().ready(interest).await?;
        if let Kind::Tls(tls) = &self.0 {
            tls.check()?;
        }
        Ok(ready)
    }

    /// Waits for the server's first byte, without consuming it. The byte proves that the server has
    /// accepted this side's certificate. Returns at once for a plain stream.
    #[must_use]
    pub fn confirmed(&self) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(async move {
            let Some(tls) = self.tls() else { return Ok(()) };
            let failed = |error| Refusal::from_io(&error);
            while !tls.has_input_for(Interest::READABLE).map_err(failed)? {
                tls.tcp.readable().await.map_err(failed)?;
                would_block(tls.records.lock().read_ahead(&tls.tcp)).map_err(failed)?;
            }
            tls.records.lock().check_input()
        })
    }

    /// Like [`TcpStream::try_read`].
    ///
    /// # Errors
    /// `WouldBlock`: wait for [`Self::ready`]. Otherwise the connection is broken.
    #[inline]
    pub fn try_read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        match &self.0 {
            Kind::Plain(tcp) => tcp.try_read(buffer),
            Kind::Tls(tls) => tls.read_into(buffer.len(), &mut &mut *buffer),
        }
    }

    /// Like [`TcpStream::try_read_buf`].
    ///
    /// # Errors
    /// See [`Self::try_read`].
    #[inline]
    pub fn try_read_buf<B: BufMut>(&self, buffer: &mut B) -> io::Result<usize> {
        match &self.0 {
            Kind::Plain(tcp) => tcp.try_read_buf(buffer),
            Kind::Tls(tls) => tls.read_into(buffer.chunk_mut().len(), buffer),
        }
    }

    /// Appends up to `limit` bytes to `input` without blocking. After a read that has emptied the
    /// socket, the stream is not readable until more bytes arrive.
    ///
    /// # Errors
    /// See [`Self::try_read`].
    #[inline]
    pub fn receive(&self, input: &mut BytesMut, limit: usize) -> io::Result<usize> {
        input.reserve(limit);
        match &self.0 {
            Kind::Plain(tcp) => read_once(tcp, limit, || tcp.try_read_buf(&mut input.limit(limit))),
            Kind::Tls(tls) => tls.read_into(limit, input),
        }
    }

    /// Like [`TcpStream::try_write_vectored`]: bytes count as written only once the socket has
    /// them, so no flush is needed.
    ///
    /// After `WouldBlock`, a TLS stream may have encrypted the bytes already. **The next write must
    /// begin with the same bytes.** A send queue does that by itself.
    ///
    /// # Errors
    /// `WouldBlock`: wait for [`Self::ready`]. Otherwise the connection is broken.
    #[inline]
    pub fn try_write_vectored(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match &self.0 {
            Kind::Plain(tcp) => tcp.try_write_vectored(slices),
            Kind::Tls(tls) => tls.write(slices),
        }
    }

    /// Like [`Self::try_write_vectored`] for one slice. It also works on a new socket, to which the
    /// runtime refuses to write before it has seen the first event.
    ///
    /// # Errors
    /// See [`Self::try_write_vectored`].
    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        match &self.0 {
            Kind::Plain(tcp) => match tcp.try_write(bytes) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    SockRef::from(tcp).send(bytes)
                }
                written => written,
            },
            Kind::Tls(tls) => tls.write(&[IoSlice::new(bytes)]),
        }
    }

    /// Closes the sending side without waiting. Written bytes still arrive.
    ///
    /// # Errors
    /// The connection is broken.
    pub fn finish(&self) -> io::Result<()> {
        if let Some(tls) = self.tls() {
            would_block(tls.records()?.close(&tls.tcp))?;
        }
        SockRef::from(self.tcp()).shutdown(Shutdown::Write)
    }

    pub(crate) fn tls(&self) -> Option<&Secured> {
        match &self.0 {
            Kind::Plain(_) => None,
            Kind::Tls(tls) => Some(tls),
        }
    }
}

impl Secured {
    pub(crate) fn new(
        tcp: TcpStream,
        records: Records,
        peer: Option<Certificate>,
        protocol: Option<Protocol>,
    ) -> Self {
        let (records, kept) = (Mutex::new(records), OnceLock::new());
        Self { tcp, records, peer, protocol, is_revoked: false.into(), kept }
    }

    pub(crate) const fn peer(&self) -> Option<&Certificate> {
        self.peer.as_ref()
    }

    /// Fails all further calls. The shutdown wakes the owner, whatever it waits for.
    pub(crate) fn revoke(&self) {
        if !self.is_revoked.swap(true, Ordering::SeqCst) {
            let address = self.tcp.peer_addr().ok().map(tracing::field::display);
            let certificate = self.peer().map(|peer| tracing::field::display(&peer.identity));
            warn!(address, certificate, "closing a connection: the certificate is revoked");
            // This fails only if the connection has ended already.
            let _ = SockRef::from(&self.tcp).shutdown(Shutdown::Both);
        }
    }

    fn check(&self) -> io::Result<()> {
        if !self.is_revoked.load(Ordering::SeqCst) {
            return Ok(());
        }
        let mut refusal = Refusal::from(Reason::Revoked);
        refusal.peer = self.peer().map(|peer| peer.identity.clone());
        Err(refusal.into())
    }

    fn records(&self) -> io::Result<MutexGuard<'_, Records>> {
        self.check().map(|()| self.records.lock())
    }

    fn has_input_for(&self, interest: Interest) -> io::Result<bool> {
        Ok(self.records()?.has_input() && interest.is_readable())
    }

    fn read_into(&self, limit: usize, buffer: &mut dyn BufMut) -> io::Result<usize> {
        let mut records = self.records()?;
        if records.is_plain && !records.has_input() {
            return read_once(&self.tcp, limit, || self.tcp.try_read_buf(&mut buffer.limit(limit)));
        }
        records.read(&self.tcp, limit, &mut |bytes| buffer.put_slice(bytes))
    }

    fn write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.records()?.write(&self.tcp, slices)
    }

    fn poll_read(&self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            let read = self.read_into(buffer.remaining(), buffer);
            if !would_block(read.map(|_| ()))? {
                return Poll::Ready(Ok(()));
            }
            ready!(self.tcp.poll_read_ready(cx))?;
        }
    }

    /// Repeats `write` until the socket does not block it.
    fn poll_writing<T>(
        &self,
        cx: &mut Context<'_>,
        write: impl Fn(&mut Records, &TcpStream) -> io::Result<T>,
    ) -> Poll<io::Result<T>> {
        loop {
            match write(&mut *self.records()?, &self.tcp) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                done => return Poll::Ready(done),
            }
            ready!(self.tcp.poll_write_ready(cx))?;
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match &mut self.get_mut().0 {
            Kind::Plain(tcp) => Pin::new(tcp).poll_read(cx, buffer),
            Kind::Tls(tls) => {
                // A fast peer must not keep other tasks from running.
                let budget = ready!(tokio::task::coop::poll_proceed(cx));
                let read = ready!(tls.poll_read(cx, buffer));
                budget.made_progress();
                Poll::Ready(read)
            }
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match &mut self.0 {
            Kind::Plain(tcp) => Pin::new(tcp).poll_write(cx, bytes),
            Kind::Tls(_) => self.poll_write_vectored(cx, &[IoSlice::new(bytes)]),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match &mut self.get_mut().0 {
            Kind::Plain(tcp) => Pin::new(tcp).poll_write_vectored(cx, slices),
            Kind::Tls(tls) => tls.poll_writing(cx, |to, tcp| to.write_buffered(tcp, slices)),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.tls().map_or(Poll::Ready(Ok(())), |tls| tls.poll_writing(cx, Records::flush))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().0 {
            Kind::Plain(tcp) => Pin::new(tcp).poll_shutdown(cx),
            Kind::Tls(tls) => {
                ready!(tls.poll_writing(cx, Records::close))?;
                Poll::Ready(match SockRef::from(&tls.tcp).shutdown(Shutdown::Write) {
                    // The peer may close as soon as it has read `close_notify`.
                    Err(error) if error.kind() == io::ErrorKind::NotConnected => Ok(()),
                    done => done,
                })
            }
        }
    }
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.tcp().as_fd()
    }
}

impl fmt::Debug for Secured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let peer = self.peer().map(|peer| &peer.identity);
        f.debug_struct("Secured").field("tcp", &self.tcp).field("peer", &peer).finish()
    }
}
