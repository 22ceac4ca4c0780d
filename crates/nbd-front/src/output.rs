//! The send queue of a client connection or a relay.

use std::collections::VecDeque;
use std::io::{self, IoSlice};

use bytes::{Buf, Bytes, BytesMut};
use nbd_planted::{Fault, is_planted};
use nbd_tls::Stream;

use crate::budget::BytePermit;

/// Slices handed to one vectored write.
const SLICES_MAX: usize = 64;

/// Spare capacity kept in the buffer for small replies.
const BUFFER_BYTES: usize = 64 << 10;

/// The buffer starts this small, so that quiet connections share pages of memory.
const FIRST_BUFFER_BYTES: usize = 1 << 10;

/// An ordered send queue. Small replies are batched in one buffer; large data is not copied.
#[derive(Debug, Default)]
pub struct Output {
    queue: VecDeque<Bytes>,
    queued_bytes: usize,
    buffer: BytesMut,
    /// Bytes sent so far, over the life of the connection.
    sent: u64,
    /// Budget permits, each with the value of `sent` at which it is released.
    permits: VecDeque<(u64, BytePermit)>,
    /// Leading bytes of the next reply that were sent early as probes.
    ahead: usize,
    /// Whether the last send left bytes in the queue.
    is_blocked: bool,
}

impl Output {
    /// The buffer into which replies are encoded.
    pub fn buffer(&mut self) -> &mut BytesMut {
        if self.buffer.capacity() - self.buffer.len() < 512 {
            let sent = usize::try_from(self.sent).unwrap_or(usize::MAX);
            self.buffer.reserve(sent.clamp(FIRST_BUFFER_BYTES, BUFFER_BYTES));
        }
        &mut self.buffer
    }

    /// Appends `bytes` to the queue without copying.
    pub fn push(&mut self, bytes: Bytes) {
        self.seal();
        self.queued_bytes += bytes.len();
        self.queue.push_back(bytes);
    }

    /// Holds `permit` until everything queued so far is sent.
    pub fn hold(&mut self, permit: BytePermit) {
        self.permits.push_back((self.sent + self.len() as u64, permit));
    }

    /// Whether other requests wait for memory that this queue holds.
    pub fn is_contended(&self) -> bool {
        self.permits.iter().any(|(_, permit)| permit.is_contended())
    }

    /// Whether the socket was full at the last send, because the peer reads too slowly.
    pub(crate) const fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    /// Bytes sent so far.
    pub fn sent(&self) -> u64 {
        self.sent
    }

    /// Bytes that wait to be sent.
    #[must_use]
    pub fn len(&self) -> usize {
        self.queued_bytes + self.buffer.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Sends one byte of the next reply early, as a probe. The reply must begin with `start`.
    /// Sends nothing if all four bytes are used up, or if unsent bytes fill the socket.
    ///
    /// # Panics
    /// If the queue is not empty.
    pub(crate) fn send_ahead(&mut self, start: [u8; 4], stream: &Stream) -> io::Result<()> {
        assert!(self.is_empty(), "a probe must not overtake queued output");
        if is_planted(Fault::LeftClientUnnoticed) {
            return Ok(());
        }
        let Some(next) = start.get(self.ahead..=self.ahead) else { return Ok(()) };
        match stream.try_write(next) {
            Ok(sent) => self.ahead += sent,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Leading bytes of the next reply that were sent early as probes.
    pub(crate) const fn ahead(&self) -> usize {
        self.ahead
    }

    fn seal(&mut self) {
        if !self.buffer.is_empty() {
            self.queued_bytes += self.buffer.len();
            self.queue.push_back(self.buffer.split().freeze());
        }
    }

    /// Sends as much as possible without blocking.
    pub fn try_send(&mut self, stream: &Stream) -> io::Result<()> {
        if self.ahead > 0 && !self.is_empty() {
            let ahead = std::mem::take(&mut self.ahead);
            self.consume(ahead);
        }
        while !self.is_empty() {
            let mut slices = [IoSlice::new(&[]); SLICES_MAX];
            let parts = self.queue.iter().map(|bytes| &bytes[..]).chain([&self.buffer[..]]);
            let mut count = 0;
            for (slice, part) in slices.iter_mut().zip(parts) {
                *slice = IoSlice::new(part);
                count += 1;
            }
            match stream.try_write_vectored(&slices[..count]) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(sent) => self.consume(sent),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        self.is_blocked = !self.is_empty();
        // Unsent bytes leave the buffer, so that they are not copied when it grows.
        self.seal();
        Ok(())
    }

    fn consume(&mut self, mut sent: usize) {
        self.sent += sent as u64;
        while self.permits.pop_front_if(|(at, _)| *at <= self.sent).is_some() {}
        if sent == self.len() {
            // The next replies reuse the same memory, which is still in the CPU cache.
            self.buffer.clear();
            self.queue.clear();
            self.queued_bytes = 0;
            return;
        }
        self.seal();
        self.queued_bytes -= sent;
        while sent > 0 {
            let Some(front) = self.queue.front_mut() else { return };
            if front.len() > sent {
                front.advance(sent);
                return;
            }
            sent -= front.len();
            self.queue.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use socket2::SockRef;
    use tokio::io::AsyncReadExt as _;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    async fn pair() -> (Stream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        near.writable().await.unwrap();
        (near.into(), listener.accept().await.unwrap().0)
    }

    #[tokio::test]
    async fn a_buffer_that_was_sent_whole_is_reused_from_its_start() {
        let ((near, _far), mut output) = (pair().await, Output::default());
        output.buffer().extend_from_slice(b"first");
        let start = output.buffer().as_ptr();
        output.try_send(&near).unwrap();
        assert_eq!((output.len(), output.sent()), (0, 5));
        assert_eq!(output.buffer().as_ptr(), start);
    }

    #[tokio::test]
    async fn the_queue_is_blocked_from_a_partial_send_until_it_is_empty() {
        let ((near, mut far), mut output) = (pair().await, Output::default());
        while output.is_empty() {
            output.push(vec![0; 1 << 20].into());
            assert!(!output.is_blocked());
            output.try_send(&near).unwrap();
        }
        tokio::spawn(async move { far.read_to_end(&mut Vec::new()).await });
        while !output.is_empty() {
            assert!(output.is_blocked());
            near.tcp().writable().await.unwrap();
            output.try_send(&near).unwrap();
        }
        assert!(!output.is_blocked());
    }

    #[tokio::test]
    async fn copied_and_queued_bytes_keep_their_order_across_partial_sends() {
        let ((near, mut far), mut output) = (pair().await, Output::default());
        SockRef::from(&near).set_send_buffer_size(64 << 10).unwrap();
        let bytes: Bytes = (0..=250).cycle().take(2 << 20).collect();
        let send = async {
            for (number, part) in bytes.chunks(5003).enumerate() {
                match number % 3 {
                    0 => output.push(bytes.slice_ref(part)),
                    _ => output.buffer().extend_from_slice(part),
                }
                if number % 125 == 1 {
                    output.try_send(&near).unwrap();
                }
            }
            while !output.is_empty() {
                near.tcp().writable().await.unwrap();
                output.try_send(&near).unwrap();
            }
        };
        let mut found = vec![0; bytes.len()];
        tokio::join!(send, far.read_exact(&mut found)).1.unwrap();
        assert!(found == bytes);
        assert_eq!(output.sent(), bytes.len() as u64);
    }
}
