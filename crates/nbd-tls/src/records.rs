//! Encrypts and decrypts the bytes of one socket, without blocking.
//!
//! ```text
//!  socket ─▶ buffer of the thread ─▶ rustls ─▶ caller's buffer, and `decrypted` for the rest
//!  caller's slices ─▶ rustls: full records ─▶ socket, in one system call
//! ```
//!
//! rustls reads only 4 KiB at a time, so a buffer of the thread takes large reads from the socket.
//! Everything in it is decrypted at once. An idle stream thus keeps only the 4 KiB of rustls.

use std::cell::RefCell;
use std::io::{self, BufRead as _, IoSlice, Write};

use bytes::{Buf as _, BytesMut};
use rustls::Connection;
use tokio::io::Interest;
use tokio::net::TcpStream;

use crate::limits::{RECEIVE_BYTES_MAX, RECEIVE_BYTES_MIN, SEND_BYTES_MAX};
use crate::{Reason, Refusal};

/// The content of a full record.
const RECORD_BYTES: usize = 16 << 10;

/// The header, the content type and the tag of a record in TLS 1.3.
const RECORD_OVERHEAD_BYTES: usize = 22;

thread_local! {
    static ENCRYPTED: RefCell<Box<[u8]>> = RefCell::new(vec![0; RECEIVE_BYTES_MAX].into());
}

/// The TLS state of one socket.
pub(crate) struct Records {
    connection: Connection,
    /// Decrypted bytes that did not fit into the caller's buffer.
    decrypted: BytesMut,
    /// What follows `decrypted`, once that is known.
    end: Option<End>,
    /// Bytes of [`Self::write`] that are encrypted, but not yet reported as written.
    unreported: usize,
    /// All bytes pass as they are: see [`local`](crate::local).
    pub(crate) is_plain: bool,
}

enum End {
    /// The peer sends no more. A missing `close_notify` is no error: all protocols inside have
    /// lengths, and notice a cut-off message themselves.
    Closed,
    Failed(Refusal),
}

/// Where decrypted bytes go.
struct Sink<'a> {
    room: usize,
    put: &'a mut dyn FnMut(&[u8]),
}

impl Sink<'_> {
    /// Returns how many bytes did fit.
    fn take(&mut self, bytes: &[u8]) -> usize {
        let count = bytes.len().min(self.room);
        (self.put)(&bytes[..count]);
        self.room -= count;
        count
    }
}

impl Records {
    pub(crate) fn new(mut connection: Connection) -> Self {
        connection.set_buffer_limit(Some(SEND_BYTES_MAX));
        Self { connection, decrypted: BytesMut::new(), end: None, unreported: 0, is_plain: false }
    }

    pub(crate) async fn handshake(&mut self, tcp: &TcpStream) -> io::Result<()> {
        loop {
            while would_block(self.flush(tcp))? {
                tcp.writable().await?;
            }
            if !self.connection.is_handshaking() {
                return Ok(());
            }
            match &self.end {
                Some(End::Closed) => return Err(Refusal::from(Reason::Closed).into()),
                Some(End::Failed(refusal)) => return Err(refusal.clone().into()),
                None => tcp.readable().await?,
            }
            would_block(self.read_ahead(tcp))?;
        }
    }

    pub(crate) fn alpn(&self) -> Option<&[u8]> {
        self.connection.alpn_protocol()
    }

    /// Whether [`Self::read`] has a result that the socket does not announce.
    pub(crate) fn has_input(&self) -> bool {
        !self.decrypted.is_empty() || self.end.is_some()
    }

    /// Fails if the input has ended without any byte.
    pub(crate) fn check_input(&self) -> Result<(), Refusal> {
        match self.end.as_ref().filter(|_| self.decrypted.is_empty()) {
            Some(End::Closed) => Err(Reason::Closed.into()),
            Some(End::Failed(refusal)) => Err(refusal.clone()),
            None => Ok(()),
        }
    }

    /// Decrypts bytes for a later [`Self::read`].
    pub(crate) fn read_ahead(&mut self, tcp: &TcpStream) -> io::Result<()> {
        self.receive(tcp, &mut Sink { room: 0, put: &mut |_| {} })
    }

    /// Passes up to `limit` bytes to `put`, and returns their number. Reads the socket at most
    /// once, so `WouldBlock` does not prove that the socket is empty.
    pub(crate) fn read(
        &mut self,
        tcp: &TcpStream,
        limit: usize,
        put: &mut dyn FnMut(&[u8]),
    ) -> io::Result<usize> {
        let mut sink = Sink { room: limit, put };
        if !self.decrypted.is_empty() {
            let count = sink.take(&self.decrypted);
            self.decrypted.advance(count);
            if self.decrypted.is_empty() {
                self.decrypted = BytesMut::new();
            }
        } else if self.end.is_none() && limit > 0 {
            self.receive(tcp, &mut sink)?;
        }
        match &self.end {
            _ if sink.room < limit || limit == 0 => Ok(limit - sink.room),
            None => Err(io::ErrorKind::WouldBlock.into()),
            Some(End::Closed) => Ok(0),
            Some(End::Failed(refusal)) => Err(refusal.clone().into()),
        }
    }

    fn receive(&mut self, tcp: &TcpStream, sink: &mut Sink<'_>) -> io::Result<()> {
        // Without the overhead, the last record would need a system call of its own.
        let overhead = (sink.room / RECORD_BYTES + 2) * RECORD_OVERHEAD_BYTES;
        let wanted = sink.room.saturating_add(overhead).clamp(RECEIVE_BYTES_MIN, RECEIVE_BYTES_MAX);
        ENCRYPTED.with_borrow_mut(|buffer| {
            let count = read_once(tcp, wanted, || tcp.try_read(&mut buffer[..wanted]))?;
            if count == 0 {
                self.end = Some(End::Closed);
            } else if self.is_plain {
                let taken = sink.take(&buffer[..count]);
                self.decrypted.extend_from_slice(&buffer[taken..count]);
            } else if let Err(error) = self.decrypt(&buffer[..count], sink) {
                self.end = Some(End::Failed(Refusal::from_io(&error)));
                // Sends the alert. Output that waits must not leave behind its writer's back.
                if self.unreported == 0 {
                    let _ = self.flush(tcp);
                }
            } else if count < wanted {
                // A read without bytes makes rustls shrink its buffer.
                let _ = self.connection.read_tls(&mut Nothing);
            }
            Ok(())
        })
    }

    fn decrypt(&mut self, mut encrypted: &[u8], sink: &mut Sink<'_>) -> io::Result<()> {
        while !encrypted.is_empty() && self.end.is_none() {
            self.connection.read_tls(&mut encrypted)?;
            // Records before a bad one still count.
            let processed = self.connection.process_new_packets();
            let mut reader = self.connection.reader();
            while let Ok(bytes) = reader.fill_buf() {
                if bytes.is_empty() {
                    self.end = Some(End::Closed);
                    break;
                }
                let (taken, len) = (sink.take(bytes), bytes.len());
                self.decrypted.extend_from_slice(&bytes[taken..]);
                reader.consume(len);
            }
            processed.map_err(|error| Refusal::from_rustls(&error))?;
        }
        Ok(())
    }

    /// Reports bytes as written only once their records are in the socket. See
    /// [`Stream::try_write_vectored`](crate::Stream::try_write_vectored).
    pub(crate) fn write(&mut self, tcp: &TcpStream, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        if self.is_plain {
            return tcp.try_write_vectored(slices);
        }
        if self.unreported == 0 {
            self.flush(tcp)?;
            self.unreported = self.connection.writer().write_vectored(slices)?;
        }
        self.flush(tcp)?;
        let count = self.unreported.min(slices.iter().map(|slice| slice.len()).sum());
        self.unreported -= count;
        Ok(count)
    }

    /// Reports bytes as written once they are encrypted. The caller must [`flush`](Self::flush).
    pub(crate) fn write_buffered(
        &mut self,
        tcp: &TcpStream,
        slices: &[IoSlice<'_>],
    ) -> io::Result<usize> {
        if self.is_plain {
            return tcp.try_write_vectored(slices);
        }
        self.flush(tcp)?;
        let count = self.connection.writer().write_vectored(slices)?;
        would_block(self.flush(tcp))?;
        Ok(count)
    }

    /// Sends all encrypted bytes, or fails with `WouldBlock`.
    pub(crate) fn flush(&mut self, tcp: &TcpStream) -> io::Result<()> {
        while self.connection.wants_write() {
            if self.connection.write_tls(&mut Socket(tcp))? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        Ok(())
    }

    /// Sends `close_notify`, or fails with `WouldBlock`. It may be called again.
    pub(crate) fn close(&mut self, tcp: &TcpStream) -> io::Result<()> {
        if !self.is_plain {
            self.connection.send_close_notify();
        }
        self.flush(tcp)
    }
}

/// Calls `read`, which asks the socket for `wanted` bytes.
///
/// A short read has emptied the socket, so the socket stops counting as readable until more bytes
/// arrive. This saves the system call that would only return `EAGAIN`.
#[inline]
pub(crate) fn read_once(
    tcp: &TcpStream,
    wanted: usize,
    read: impl FnOnce() -> io::Result<usize>,
) -> io::Result<usize> {
    let mut received = Err(io::ErrorKind::WouldBlock.into());
    // `WouldBlock` clears the readiness, unless an event has arrived since the read began.
    let _ = tcp.try_io(Interest::READABLE, || {
        received = read();
        match received {
            Ok(count) if 0 < count && count < wanted => Err(io::ErrorKind::WouldBlock.into()),
            _ => Ok(()),
        }
    });
    received
}

/// Separates `WouldBlock` from real errors.
pub(crate) fn would_block(result: io::Result<()>) -> io::Result<bool> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(true),
        other => other.map(|()| false),
    }
}

struct Socket<'a>(&'a TcpStream);

impl Write for Socket<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Nothing;

impl io::Read for Nothing {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::ErrorKind::WouldBlock.into())
    }
}
