//! TLS for clients without a runtime.

use std::fmt;
use std::io::{self, Read, Write};
use std::net::TcpStream;

use rustls::Connection;

use crate::handshake::{Handshake, refusal};
use crate::{Protocol, Refusal, Tls};

/// A client's TLS connection over a blocking transport. The transport's timeouts apply. A
/// revocation does not close it.
pub struct BlockingStream<T = TcpStream> {
    transport: T,
    connection: Box<Connection>,
}

impl Tls {
    /// Like [`connect`](Self::connect), but blocks.
    ///
    /// # Errors
    /// The handshake failed.
    pub fn connect_blocking<T: Read + Write>(
        &self,
        mut transport: T,
        name: &str,
        protocol: Protocol,
    ) -> Result<BlockingStream<T>, Refusal> {
        let Handshake { mut connection, presented } =
            Handshake::client(self.loaded(), name, protocol)?;
        while connection.is_handshaking() {
            connection.complete_io(&mut transport).map_err(|error| refusal(&error, &presented))?;
        }
        Ok(BlockingStream { transport, connection: Box::new(connection) })
    }
}

impl<T> BlockingStream<T> {
    /// The transport, for its options. Never read from it or write to it.
    pub const fn get_ref(&self) -> &T {
        &self.transport
    }

    /// Like [`Self::get_ref`].
    pub const fn get_mut(&mut self) -> &mut T {
        &mut self.transport
    }
}

impl<T: Write> BlockingStream<T> {
    /// Tells the peer that no more bytes follow. The transport stays open.
    ///
    /// # Errors
    /// The connection is broken.
    pub fn finish(&mut self) -> io::Result<()> {
        self.connection.send_close_notify();
        self.flush()
    }
}

impl<T: Read> Read for BlockingStream<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.connection.reader().read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // The protocols inside notice a cut-off message themselves.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(0),
                done => return done,
            }
            self.connection.read_tls(&mut self.transport)?;
            self.connection.process_new_packets().map_err(|error| Refusal::from_rustls(&error))?;
        }
    }
}

impl<T: Write> Write for BlockingStream<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.flush()?;
        let count = self.connection.writer().write(bytes)?;
        // The bytes are taken, so this call must succeed. The next one meets the error again.
        let _ = self.flush();
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        while self.connection.wants_write() {
            match self.connection.write_tls(&mut self.transport) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
        }
        self.transport.flush()
    }
}

impl<T: fmt::Debug> fmt::Debug for BlockingStream<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("BlockingStream").field(&self.transport).finish()
    }
}
