//! Reads from the socket of a client connection or a relay.

use std::io;

use bytes::{BufMut as _, BytesMut};
use tokio::io::Interest;
use tokio::net::TcpStream;

/// Appends up to `limit` bytes to `input` without blocking.
///
/// A short read has emptied the socket, so the socket stops counting as readable until more bytes
/// arrive. This saves the system call that would only return `EAGAIN`.
pub(crate) fn receive(stream: &TcpStream, input: &mut BytesMut, limit: usize) -> io::Result<usize> {
    input.reserve(limit);
    let mut received = Err(io::ErrorKind::WouldBlock.into());
    // `WouldBlock` clears the readiness, unless an event has arrived since the read began.
    let _ = stream.try_io(Interest::READABLE, || {
        received = stream.try_read_buf(&mut input.limit(limit));
        match received {
            Ok(count) if 0 < count && count < limit => Err(io::ErrorKind::WouldBlock.into()),
            _ => Ok(()),
        }
    });
    received
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn only_a_short_read_ends_the_readiness_and_the_end_is_still_seen() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut far = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (near, mut input) = (listener.accept().await.unwrap().0, BytesMut::new());
        let is_readable = || near.try_io(Interest::READABLE, || Ok(())).is_ok();
        far.write_all(b"abcde").await.unwrap();
        near.readable().await.unwrap();
        assert_eq!((receive(&near, &mut input, 3).unwrap(), is_readable()), (3, true));
        assert_eq!((receive(&near, &mut input, 3).unwrap(), is_readable()), (2, false));
        far.write_all(b"f").await.unwrap();
        drop(far);
        near.ready(Interest::PRIORITY).await.unwrap();
        assert_eq!(receive(&near, &mut input, 3).unwrap(), 1);
        assert_eq!(receive(&near, &mut input, 3).unwrap(), 0);
        assert_eq!(input, b"abcdef"[..]);
    }
}
