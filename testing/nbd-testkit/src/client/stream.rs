//! The socket of a test client, plain or with TLS.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::ops::Deref;
use std::os::fd::{AsFd, BorrowedFd};

use bytes::BytesMut;
use nbd_proto::constants::{option, option_reply};
use nbd_proto::option::encode_option;
use nbd_tls::{BlockingStream, Protocol, Tls};

use super::ClientError;

/// Bytes of the server's greeting.
pub(super) const GREETING_BYTES: usize = 18;

/// Reads and writes pass through TLS, if there is any. All other calls go to the socket.
#[derive(Debug)]
pub enum ClientStream {
    Plain(TcpStream),
    Tls(BlockingStream),
}

impl ClientStream {
    /// Reads the greeting from a new connection, and sends the client's flags and STARTTLS. Returns
    /// the secured stream, on which options follow, and the greeting.
    ///
    /// # Errors
    /// If the connection fails, or the server refuses STARTTLS or has a bad certificate.
    pub fn start_tls(
        mut tcp: TcpStream,
        tls: &Tls,
    ) -> Result<(Self, [u8; GREETING_BYTES]), ClientError> {
        let mut greeting = [0; GREETING_BYTES];
        tcp.read_exact(&mut greeting)?;
        let mut request = BytesMut::from(&[0, 0, 0, 3][..]);
        encode_option(&mut request, option::STARTTLS, &[]);
        tcp.write_all(&request)?;
        let mut reply = [[0; 4]; 5];
        tcp.read_exact(reply.as_flattened_mut())?;
        let [.., kind, length] = reply.map(u32::from_be_bytes);
        if kind != option_reply::ACK {
            let mut message = String::new();
            tcp.take(length.into()).read_to_string(&mut message)?;
            return Err(ClientError::Refused { option: option::STARTTLS, error: kind, message });
        }
        Ok((Self::secure(tcp, tls)?, greeting))
    }

    /// Performs the TLS handshake, after the server has agreed to STARTTLS.
    ///
    /// # Errors
    /// If the connection fails, or the server's certificate is not valid for its IP address.
    pub fn secure(tcp: TcpStream, tls: &Tls) -> io::Result<Self> {
        let name = tcp.peer_addr()?.ip().to_string();
        Ok(Self::Tls(tls.connect_blocking(tcp, &name, Protocol::Nbd)?))
    }

    /// Like [`TcpStream::shutdown`]. TLS announces the end of the sending side first.
    ///
    /// # Errors
    /// If the connection is broken.
    pub fn shutdown(&mut self, how: Shutdown) -> io::Result<()> {
        if let (Self::Tls(tls), Shutdown::Write) = (&mut *self, how) {
            tls.finish()?;
        }
        TcpStream::shutdown(self, how)
    }
}

impl Deref for ClientStream {
    type Target = TcpStream;

    fn deref(&self) -> &TcpStream {
        match self {
            Self::Plain(tcp) => tcp,
            Self::Tls(tls) => tls.get_ref(),
        }
    }
}

impl AsFd for ClientStream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        TcpStream::as_fd(self)
    }
}

impl Read for ClientStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(tcp) => tcp.read(buffer),
            Self::Tls(tls) => tls.read(buffer),
        }
    }
}

impl Write for ClientStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(tcp) => tcp.write(bytes),
            // Without the flush, a timeout could leave bytes unsent and unreported.
            Self::Tls(tls) => tls.write(bytes).and_then(|count| tls.flush().map(|()| count)),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
