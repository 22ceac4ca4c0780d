//! One direction of a spliced connection.

use std::io;
use std::net::Shutdown;
use std::time::Instant;

use bytes::BytesMut;
use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use super::pipe::{Pipe, Pipes};
use super::{LINGER, send_all};

/// Bytes read from one socket and not yet written to the other. Keeping them outside of [`pump`]
/// makes that function cancel safe.
#[derive(Debug, Default)]
pub(super) struct Direction {
    /// Sent before the contents of the pipe.
    unsent: BytesMut,
    pipe: Option<Pipe>,
}

impl Direction {
    pub(super) const fn new(unsent: BytesMut) -> Self {
        Self { unsent, pipe: None }
    }

    /// Returns all buffered bytes and releases the pipe.
    pub(super) fn into_unsent(self, pipes: &Pipes) -> io::Result<BytesMut> {
        let Self { mut unsent, pipe } = self;
        if let Some(mut pipe) = pipe {
            pipe.read_out(&mut unsent)?;
            pipes.release(pipe);
        }
        Ok(unsent)
    }
}

/// Forwards bytes until EOF, or until `stop` is cancelled and the received bytes are forwarded.
/// Then half-closes `to`. Calls `moved` with the size of each write. A blocked `to` applies
/// back-pressure to `from`. Cancel safe: `direction` keeps the buffered bytes.
///
/// # Errors
/// A socket fails, or no pipe can be created.
pub(super) async fn pump(
    from: &TcpStream,
    to: &TcpStream,
    direction: &mut Direction,
    pipes: &Pipes,
    stop: &CancellationToken,
    moved: impl Fn(u64),
) -> io::Result<()> {
    send_all(to, &mut direction.unsent, &moved).await?;
    let mut stopping = None;
    loop {
        let pipe = match &mut direction.pipe {
            Some(pipe) => pipe,
            none => none.insert(pipes.take()?),
        };
        match from.try_io(Interest::READABLE, || pipe.fill(from)) {
            Ok(0) => break,
            Ok(_) => {
                while !pipe.is_empty() {
                    let count = to.async_io(Interest::WRITABLE, || pipe.drain(to)).await?;
                    moved(count as u64);
                }
                // Prefer to stop between bursts, where a request ends, but limit the wait.
                if stop.is_cancelled()
                    && stopping.get_or_insert_with(Instant::now).elapsed() >= LINGER
                {
                    break;
                }
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                if let Some(pipe) = direction.pipe.take() {
                    pipes.release(pipe);
                }
                tokio::select! {
                    ready = from.readable() => ready?,
                    () = stop.cancelled() => break,
                }
            }
            Err(error) => return Err(error),
        }
    }
    if let Some(pipe) = direction.pipe.take() {
        pipes.release(pipe);
    }
    match SockRef::from(to).shutdown(Shutdown::Write) {
        // The peer is gone, which the opposite direction will report.
        Err(error) if error.kind() == io::ErrorKind::NotConnected => Ok(()),
        ended => ended,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::splice::tests::pair;

    fn bytes(count: u32) -> Vec<u8> {
        (0..count).map(|at| (at.wrapping_mul(2_654_435_761) >> 24) as u8).collect()
    }

    // Goal: all bytes arrive in order, followed by EOF, even if a slow reader lets the pipe fill
    // up.
    #[tokio::test]
    async fn all_bytes_arrive_before_eof() {
        let ((mut client, from), (to, mut server)) = (pair().await, pair().await);
        let (pipes, stop) = (Pipes::default(), CancellationToken::new());
        let sent = bytes(20 << 20);
        let moved = Cell::new(0);
        let count = |bytes| moved.set(moved.get() + bytes);
        let write = async {
            client.write_all(&sent).await.unwrap();
            client.shutdown().await.unwrap();
        };
        let read = async {
            let mut found = Vec::new();
            while server.read_buf(&mut found).await.unwrap() > 0 {
                if found.len() < 1 << 20 {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            }
            found
        };
        let mut direction = Direction::default();
        let pumping = pump(&from, &to, &mut direction, &pipes, &stop, count);
        let (pumped, (), found) = tokio::join!(pumping, write, read);
        pumped.unwrap();
        assert!(found == sent, "{} bytes", found.len());
        assert_eq!(moved.get(), sent.len() as u64);
    }

    #[tokio::test]
    async fn stop_forwards_received_bytes_and_half_closes() {
        let ((mut client, from), (to, mut server)) = (pair().await, pair().await);
        let (pipes, stop) = (Pipes::default(), CancellationToken::new());
        client.write_all(b"a request").await.unwrap();
        from.readable().await.unwrap();
        stop.cancel();
        pump(&from, &to, &mut Direction::default(), &pipes, &stop, |_| {}).await.unwrap();
        let mut found = Vec::new();
        server.read_to_end(&mut found).await.unwrap();
        assert_eq!(found, b"a request");
    }

    #[tokio::test]
    async fn a_direction_without_bytes_holds_no_pipe() {
        let ((mut client, from), (to, mut server)) = (pair().await, pair().await);
        let (pipes, stop) = (Pipes::default(), CancellationToken::new());
        let mut direction = Direction::default();
        let pumping = pump(&from, &to, &mut direction, &pipes, &stop, |_| {});
        let talk = async {
            for _ in 0..100 {
                client.write_all(b"ping").await.unwrap();
                server.read_exact(&mut [0; 4]).await.unwrap();
            }
            // The pump goes back to waiting once it is polled.
            while pipes.idle_count() == 0 {
                tokio::task::yield_now().await;
            }
            assert_eq!(pipes.idle_count(), 1, "one pipe was reused");
            drop(client);
        };
        let (pumped, ()) = tokio::join!(pumping, talk);
        pumped.unwrap();
    }

    #[tokio::test]
    async fn a_reset_is_an_error() {
        let ((client, from), (to, _server)) = (pair().await, pair().await);
        SockRef::from(&client).set_linger(Some(Duration::ZERO)).unwrap();
        drop(client);
        let (pipes, stop) = (Pipes::default(), CancellationToken::new());
        let error =
            pump(&from, &to, &mut Direction::default(), &pipes, &stop, |_| {}).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }
}
