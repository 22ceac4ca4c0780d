//! Forwards bytes between two TCP connections within the kernel.
//!
//! ```text
//!  client ══ socket ▶ pipe ▶ socket ══▶ server      the kernel moves pages from one to the
//!         ◀══ socket ◀ pipe ◀ socket ══             other; no byte passes through this process
//! ```
//!
//! The module does not interpret the bytes. A side that stops reading applies back-pressure to the
//! other, so no buffer grows. A half-close is forwarded, and the opposite direction continues.
//!
//! The bytes of a client that has left are discarded. The client may have repeated its requests
//! elsewhere and written newer data, which the old bytes would overwrite. The server connection is
//! therefore reset when the client's is reset, or when this process dies. A client that only
//! half-closes still gets its replies, if the server accepts its last bytes within
//! [`UNDELIVERED_MAX`].
//!
//! - [`forward`]: forwards both directions until they end.
//! - [`forward_until`]: can also be interrupted, for a takeover.
//! - `pump`: forwards one direction. `pipe`: the pool of kernel pipes.

mod pipe;
mod pump;

use std::future::Future;
use std::io;
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use self::pipe::PIPE_BYTES;
pub use self::pipe::Pipes;
use self::pump::{Direction, pump};
use crate::pauses::{has_just_paused, is_pause, now_ms, pauses};
use crate::peer_watch::{PeerWatch, SILENCE_MAX};

/// How long a closing connection waits for the client to read its last bytes and close.
pub const LINGER: Duration = Duration::from_secs(1);

/// Timeout for delivering a half-closed client's remaining bytes. If the server accepts no bytes
/// for this long, the connection is reset, because the client may have left. 1 s allows for a few
/// lost packets.
pub const UNDELIVERED_MAX: Duration = Duration::from_secs(1);

/// Callbacks that count forwarded bytes.
#[derive(Debug)]
pub struct ByteCounters<Up, Down> {
    /// Called with the size of each write to the server.
    pub up: Up,
    /// Called with the size of each write to the client.
    pub down: Down,
}

/// The state of interrupted forwarding. Any process on this machine that has both sockets can
/// resume from it.
#[derive(Debug, Default)]
pub struct Unsent {
    /// Bytes from the client that are not yet sent to the server.
    pub up: BytesMut,
    /// Bytes from the server that are not yet sent to the client.
    pub down: BytesMut,
    /// When forwarding stopped, in milliseconds of `CLOCK_BOOTTIME`. 0 for a new connection.
    pub since_ms: u64,
}

/// Maximum [`Unsent`] bytes per direction after an interruption, unless forwarding began with more.
pub const UNSENT_BYTES_MAX: usize = PIPE_BYTES;

/// Forwards both directions until they end. `input` holds bytes already read from the client.
/// `stop` shuts down gracefully: bytes received so far reach the server, and its replies return.
///
/// After an error, the connection to the server is reset when it is dropped.
///
/// # Errors
/// A connection fails, no pipe can be created, or either peer stops responding.
pub async fn forward<Up: Fn(u64) + Sync, Down: Fn(u64) + Sync>(
    client: &TcpStream,
    server: &TcpStream,
    input: BytesMut,
    pipes: &Pipes,
    stop: &CancellationToken,
    moved: ByteCounters<Up, Down>,
) -> io::Result<()> {
    let unsent = Unsent { up: input, ..Unsent::default() };
    let never = std::future::pending();
    forward_until(client, server, unsent, pipes, stop, moved, never).await.map(|_| ())
}

/// Like [`forward`], but stops using the sockets on `interrupt` and returns the state to resume
/// from. Returns `None` if both directions ended. Dropping the sockets ends the connection, unless
/// copies of them exist.
///
/// # Errors
/// A connection fails, no pipe can be created, either peer stops responding, or the client left
/// while forwarding was interrupted.
pub async fn forward_until<Up: Fn(u64) + Sync, Down: Fn(u64) + Sync>(
    client: &TcpStream,
    server: &TcpStream,
    unsent: Unsent,
    pipes: &Pipes,
    stop: &CancellationToken,
    moved: ByteCounters<Up, Down>,
    interrupt: impl Future<Output = ()> + Send,
) -> io::Result<Option<Unsent>> {
    let moved = ByteCounters::<Counter<'_>, Counter<'_>> { up: &moved.up, down: &moved.down };
    forward_boxed(client, server, unsent, pipes, stop, moved, pin!(interrupt)).await
}

type Counter<'a> = &'a (dyn Fn(u64) + Sync);
type Interrupt<'a> = Pin<&'a mut (dyn Future<Output = ()> + Send)>;

/// The box makes this crate compile the loops of forwarding, at its own optimization level.
fn forward_boxed<'a>(
    client: &'a TcpStream,
    server: &'a TcpStream,
    unsent: Unsent,
    pipes: &'a Pipes,
    stop: &'a CancellationToken,
    moved: ByteCounters<Counter<'a>, Counter<'a>>,
    interrupt: Interrupt<'a>,
) -> Pin<Box<dyn Future<Output = io::Result<Option<Unsent>>> + Send + 'a>> {
    Box::pin(forward_both(client, server, unsent, pipes, stop, moved, interrupt))
}

async fn forward_both(
    client: &TcpStream,
    server: &TcpStream,
    unsent: Unsent,
    pipes: &Pipes,
    stop: &CancellationToken,
    moved: ByteCounters<Counter<'_>, Counter<'_>>,
    interrupt: Interrupt<'_>,
) -> io::Result<Option<Unsent>> {
    SockRef::from(server).set_linger(Some(Duration::ZERO))?;
    if has_left_old_bytes(client, &unsent)? {
        return Err(io::ErrorKind::ConnectionReset.into());
    }
    let (mut upward, mut downward) = (Direction::new(unsent.up), Direction::new(unsent.down));
    let never = CancellationToken::new();
    let is_over = {
        let up = pump(client, server, &mut upward, pipes, stop, &moved.up);
        let down = pump(server, client, &mut downward, pipes, &never, &moved.down);
        let both = async {
            tokio::pin!(up, down);
            tokio::select! {
                // The client has sent its last request. Keep forwarding the replies.
                ended = &mut up => {
                    ended?;
                    down.await
                }
                // The server has finished. Give the client a moment to read the rest and close.
                ended = &mut down => {
                    ended?;
                    tokio::time::timeout(LINGER, up).await.unwrap_or(Ok(()))
                }
            }
        };
        let (mut client_watch, mut server_watch) = (PeerWatch::new(client), PeerWatch::new(server));
        // Start pause detection, if it is not running yet.
        let _ = pauses();
        tokio::select! {
            // Check whether the client has left before forwarding its possibly stale bytes.
            biased;
            left = client_left(client, server) => return Err(left?),
            () = client_watch.until_gone(client) => return Err(gone("client")),
            () = server_watch.until_gone(server) => return Err(gone("server")),
            // Poll this before `both`, so that a busy connection cannot starve the interrupt.
            () = interrupt => false,
            ended = both => {
                ended?;
                true
            }
        }
    };
    if is_over {
        SockRef::from(server).set_linger(None)?;
        return Ok(None);
    }
    let (up, down) = (upward.into_unsent(pipes)?, downward.into_unsent(pipes)?);
    Ok(Some(Unsent { up, down, since_ms: now_ms() }))
}

fn gone(which: &str) -> io::Error {
    let text = format!("the machine of the {which} has not answered for {SILENCE_MAX:?}");
    io::Error::new(io::ErrorKind::TimedOut, text)
}

/// Whether the client has closed the connection, and its unforwarded bytes are stale. They count as
/// stale if forwarding stopped at least [`crate::PAUSE_MIN`] ago. The client may have continued
/// over another connection since.
fn has_left_old_bytes(client: &TcpStream, unsent: &Unsent) -> io::Result<bool> {
    if unsent.since_ms == 0 || !is_pause(unsent.since_ms, now_ms()) {
        return Ok(false);
    }
    let end = PollFlags::RDHUP | PollFlags::HUP | PollFlags::ERR;
    let mut fds = [PollFd::new(client, end)];
    poll(&mut fds, Some(&Timespec::default()))?;
    if !fds[0].revents().intersects(end) {
        return Ok(false);
    }
    // A half-closed client whose bytes were all forwarded still gets its replies.
    let next = SockRef::from(client).peek(&mut [MaybeUninit::uninit()]);
    Ok(!unsent.up.is_empty() || !matches!(next, Ok(0)))
}

/// Waits until the client has closed the connection, whether or not its bytes are read.
///
/// A close and a half-close both cause EOF, so this function also waits for a reset. The kernel
/// reports a reset only after data is sent to the closed socket.
///
/// Right after a pause of this process, EOF alone counts as a close. The client's remaining bytes
/// may then be stale, and the server cannot detect that.
async fn client_left(client: &TcpStream, server: &TcpStream) -> io::Result<io::Error> {
    // `PRIORITY` only serves to report the client's EOF.
    let ready = client.ready(Interest::PRIORITY | Interest::ERROR).await?;
    if !ready.is_error() && !has_just_paused() {
        SockRef::from(server).set_tcp_user_timeout(Some(UNDELIVERED_MAX))?;
        client.ready(Interest::ERROR).await?;
    }
    Ok(io::ErrorKind::ConnectionReset.into())
}

/// Sends buffered bytes, and calls `sent` with the size of each write.
///
/// # Errors
/// The connection fails.
pub async fn send(to: &TcpStream, mut bytes: BytesMut, sent: impl Fn(u64)) -> io::Result<()> {
    send_all(to, &mut bytes, &sent).await
}

/// Like [`send`], but cancel safe: `bytes` keeps the unsent remainder.
async fn send_all(to: &TcpStream, bytes: &mut BytesMut, sent: impl Fn(u64)) -> io::Result<()> {
    while !bytes.is_empty() {
        to.writable().await?;
        match to.try_write(bytes) {
            Ok(count) => {
                bytes.advance(count);
                sent(count as u64);
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::atomic::AtomicU64;
    use std::sync::atomic::Ordering::Relaxed;
    use std::time::Instant;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    /// The two ends of a connection.
    pub(crate) async fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connect = TcpStream::connect(listener.local_addr().unwrap());
        let (connected, accepted) = tokio::join!(connect, listener.accept());
        (connected.unwrap(), accepted.unwrap().0)
    }

    // Goal: a half-closed client still gets its replies, and buffered input is sent first.
    #[tokio::test]
    async fn a_half_close_leaves_the_other_direction_open() {
        let ((mut client, near), (far, mut server)) = (pair().await, pair().await);
        let (pipes, stop) = (Pipes::default(), CancellationToken::new());
        let (up, down) = (AtomicU64::new(0), AtomicU64::new(0));
        let moved = ByteCounters {
            up: |bytes| _ = up.fetch_add(bytes, Relaxed),
            down: |bytes| _ = down.fetch_add(bytes, Relaxed),
        };
        let forwarded = forward(&near, &far, BytesMut::from("first "), &pipes, &stop, moved);
        let talk = async {
            client.write_all(b"second").await.unwrap();
            client.shutdown().await.unwrap();
            let mut requests = Vec::new();
            server.read_to_end(&mut requests).await.unwrap();
            assert_eq!(requests, b"first second");
            server.write_all(b"an answer").await.unwrap();
            drop(server);
            let mut answer = Vec::new();
            client.read_to_end(&mut answer).await.unwrap();
            assert_eq!(answer, b"an answer");
        };
        let (forwarded, ()) = tokio::join!(forwarded, talk);
        forwarded.unwrap();
        assert_eq!((up.load(Relaxed), down.load(Relaxed)), (12, 9));
    }

    /// Sends until all buffers on the way are full.
    pub(crate) async fn fill(from: &TcpStream) {
        let begun = Instant::now();
        while begun.elapsed() < Duration::from_millis(200) {
            if from.try_write(&[1; 64 << 10]).is_err() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
    }

    // Bug: the old writes of a client that had left arrived as soon as the server took bytes again.
    #[tokio::test]
    async fn bytes_of_a_client_that_left_are_dropped() {
        for is_full in [false, true] {
            let ((mut client, near), (far, mut server)) = (pair().await, pair().await);
            let forwarding = tokio::spawn(async move {
                let (pipes, stop) = (Pipes::default(), CancellationToken::new());
                let moved = ByteCounters { up: |_| {}, down: |_| {} };
                forward(&near, &far, BytesMut::new(), &pipes, &stop, moved).await
            });
            if is_full {
                fill(&client).await;
            } else {
                client.write_all(b"a request").await.unwrap();
            }
            drop(client);
            // Probe the client, as a real server does.
            server.write_all(b"a").await.unwrap();
            let ended = tokio::time::timeout(Duration::from_secs(1), forwarding).await;
            let error = ended.expect("the close is detected").unwrap().unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
            let read = server.read_to_end(&mut Vec::new()).await;
            // Bytes that arrived before the close stay readable.
            assert_eq!(read.is_err(), is_full, "{read:?}");
        }
    }

    #[tokio::test]
    async fn last_bytes_that_a_server_does_not_take_are_dropped() {
        let ((mut client, near), (far, mut server)) = (pair().await, pair().await);
        fill(&far).await;
        client.write_all(b"late").await.unwrap();
        drop(client);
        let (pipes, stop) = (Pipes::default(), CancellationToken::new());
        let moved = ByteCounters { up: |_| {}, down: |_| {} };
        let forwarded = forward(&near, &far, BytesMut::new(), &pipes, &stop, moved);
        let ended = tokio::time::timeout(10 * UNDELIVERED_MAX, forwarded).await;
        ended.expect("the server is not waited for").unwrap_err();
        drop(far);
        let mut found = Vec::new();
        server.read_to_end(&mut found).await.unwrap_err();
        assert!(!found.ends_with(b"late"));
    }

    /// Forwards until progress stops, then interrupts.
    async fn interrupted(near: &TcpStream, far: &TcpStream, unsent: Unsent) -> Unsent {
        let (pipes, stop) = (Pipes::default(), CancellationToken::new());
        // Count idle polls instead of time, so that all other tasks have run in between.
        let idle_polls = AtomicU64::new(0);
        let moved = ByteCounters {
            up: |_| idle_polls.store(0, Relaxed),
            down: |_| idle_polls.store(0, Relaxed),
        };
        let interrupt = async {
            while idle_polls.load(Relaxed) < 20 {
                tokio::time::sleep(Duration::from_millis(5)).await;
                idle_polls.fetch_add(1, Relaxed);
            }
        };
        let left = forward_until(near, far, unsent, &pipes, &stop, moved, interrupt).await;
        left.unwrap().expect("forwarding was interrupted")
    }

    // Goal: resuming loses, repeats and reorders no byte.
    // Method: neither end reads, so pipes and sockets fill in both directions. Forwarding then
    // resumes three times on copies of the sockets.
    #[tokio::test]
    async fn forwarding_resumes_on_copies_of_the_sockets() {
        fn copy(socket: TcpStream) -> TcpStream {
            let socket = socket.into_std().unwrap();
            TcpStream::from_std(socket.try_clone().unwrap()).unwrap()
        }
        fn numbers(count: usize) -> Vec<u8> {
            (0_u32..).flat_map(u32::to_le_bytes).take(count).collect()
        }
        let ((client, mut near), (mut far, server)) = (pair().await, pair().await);
        let bytes = numbers(32 << 20);
        let (mut client_reads, mut client_writes) = client.into_split();
        let (mut server_reads, mut server_writes) = server.into_split();
        let sent = bytes.clone();
        let asking = tokio::spawn(async move {
            client_writes.write_all(&sent).await.unwrap();
            client_writes
        });
        let sent = bytes.clone();
        let answering = tokio::spawn(async move {
            server_writes.write_all(&sent).await.unwrap();
            server_writes
        });
        let mut unsent = Unsent::default();
        for _ in 0..3 {
            unsent = interrupted(&near, &far, unsent).await;
            assert!(!unsent.up.is_empty() && !unsent.down.is_empty(), "the pipes were full");
            assert!(unsent.up.len() <= UNSENT_BYTES_MAX && unsent.down.len() <= UNSENT_BYTES_MAX);
            (near, far) = (copy(near), copy(far));
        }
        let forwarding = tokio::spawn(async move {
            let (pipes, stop) = (Pipes::default(), CancellationToken::new());
            let moved = ByteCounters { up: |_| {}, down: |_| {} };
            let never = std::future::pending();
            forward_until(&near, &far, unsent, &pipes, &stop, moved, never).await
        });
        let (mut requests, mut answered) = (vec![0; bytes.len()], vec![0; bytes.len()]);
        let (up, down) = tokio::join!(
            server_reads.read_exact(&mut requests),
            client_reads.read_exact(&mut answered)
        );
        assert_eq!((up.unwrap(), down.unwrap()), (bytes.len(), bytes.len()));
        assert!(requests == bytes && answered == bytes);
        drop((asking.await.unwrap(), answering.await.unwrap()));
        assert!(forwarding.await.unwrap().unwrap().is_none());
    }

    #[tokio::test]
    async fn bytes_of_a_client_that_left_during_an_interruption_are_dropped() {
        for (is_old, sends_request) in [(true, true), (true, false), (false, true)] {
            let ((mut client, near), (far, mut server)) = (pair().await, pair().await);
            let mut unsent = interrupted(&near, &far, Unsent::default()).await;
            if sends_request {
                client.write_all(b"a request").await.unwrap();
            }
            client.shutdown().await.unwrap();
            near.ready(Interest::PRIORITY).await.unwrap();
            // Stay clear of the threshold, even if this test is delayed.
            if is_old {
                unsent.since_ms -= 1000;
            } else {
                unsent.since_ms += 3_600_000;
            }
            let (pipes, stop) = (Pipes::default(), CancellationToken::new());
            let moved = ByteCounters { up: |_| {}, down: |_| {} };
            let forwarding = async {
                let never = std::future::pending();
                let forwarded =
                    forward_until(&near, &far, unsent, &pipes, &stop, moved, never).await;
                drop((near, far));
                forwarded
            };
            let reading = async {
                let mut requests = Vec::new();
                let read = server.read_to_end(&mut requests).await;
                drop(server);
                read.map(|_| requests)
            };
            let (forwarded, requests) = tokio::join!(forwarding, reading);
            if is_old && sends_request {
                assert_eq!(forwarded.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
                requests.unwrap_err();
            } else {
                assert!(forwarded.unwrap().is_none());
                assert_eq!(requests.unwrap().is_empty(), !sends_request);
            }
        }
    }

    #[tokio::test]
    async fn forwarding_ends_when_only_the_server_closes() {
        let ((mut client, near), (far, server)) = (pair().await, pair().await);
        let (pipes, stop) = (Pipes::default(), CancellationToken::new());
        drop(server);
        let moved = ByteCounters { up: |_| {}, down: |_| {} };
        let forwarded = forward(&near, &far, BytesMut::new(), &pipes, &stop, moved);
        let ended = tokio::time::timeout(10 * LINGER, forwarded).await;
        assert!(ended.is_ok(), "forwarding did not end");
        assert_eq!(client.read(&mut [0; 8]).await.unwrap(), 0);
    }
}
