//! The socket of a relay, used by both the front end and the leader.

mod forward;

use std::io;
use std::time::Duration;

use bytes::BytesMut;
use nbd_net::socket_end;
use nbd_net::{Connector, SILENCE_MAX};
use nbd_planted::{Fault, is_planted};
use nbd_relay::{Decoder, Frame, FrameError, HEADER_BYTES, PREAMBLE};
use nbd_rpc::{Callee, Credentials, NodeConnection, Security};
use nbd_tls::Stream;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncWriteExt as _, Interest, Ready};

use crate::limits::INPUT_READ_BYTES;
use crate::loopback;
use crate::output::Output;

/// Idle time before and between TCP keepalive probes. The kernel drops the connection after
/// `TCP_USER_TIMEOUT` without a response. Busy relays use [`nbd_relay::ALIVE_INTERVAL`].
const KEEPALIVE: Duration = Duration::from_secs(3);

/// A front end's `TCP_USER_TIMEOUT`: how long data may stay unacknowledged, or blocked by a zero
/// window. A leader that waits for disk or memory may not read for many seconds, and a new relay
/// would only resend the same requests. With this option, the kernel ignores the keepalive retry
/// count.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(60);

/// Sends and receives frames. Only [`RelayStream::ready`] waits.
///
/// Dropping the stream, or the death of the process, resets the connection and discards undelivered
/// bytes. Otherwise the kernel would keep sending for `UNACKNOWLEDGED_MAX`. A stale write could
/// then overwrite newer data that its client wrote through another process. Call
/// [`RelayStream::finish`] to let the last frames arrive.
#[derive(Debug)]
pub struct RelayStream {
    connection: NodeConnection,
    decoder: Decoder,
    input: BytesMut,
    /// Whether the last frame's body was longer than [`INPUT_READ_BYTES`].
    after_long: bool,
    /// Whether `input` has grown for a long frame.
    has_long_buffer: bool,
    output: Output,
}

/// The result of a non-blocking read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReceiveStatus {
    /// Bytes arrived, so frames may be available.
    Some,
    /// Nothing yet.
    Nothing,
    /// The other side will send no more.
    End,
}

impl RelayStream {
    /// Opens a relay to `callee`.
    ///
    /// # Errors
    /// The node is unreachable, or TLS is required and fails.
    pub async fn connect(
        security: &Security,
        connector: &Connector,
        callee: &Callee,
    ) -> io::Result<Self> {
        let connecting = security.connect_relay(connector, callee);
        let connected = tokio::time::timeout(security.connect_timeout(), connecting).await;
        let mut stream = connected.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
        // This does not block, because a new socket's send buffer is empty.
        stream.write_all(&PREAMBLE).await?;
        stream.flush().await?;
        Self::new(stream)
    }

    /// Wraps a front end's connection, whose preamble was already sent.
    ///
    /// # Errors
    /// The socket is broken.
    pub fn new(stream: impl Into<NodeConnection>) -> io::Result<Self> {
        Self::with_timeout(stream.into(), UNACKNOWLEDGED_MAX)
    }

    /// Wraps a leader's connection, whose preamble was already consumed.
    ///
    /// The relay fails when the front end's machine is silent for [`SILENCE_MAX`]. Its waiting
    /// writes thus end before their client repeats them elsewhere. A front end that only stopped
    /// reading for so long resumes its session.
    ///
    /// # Errors
    /// The socket is broken.
    pub fn accepted(stream: impl Into<NodeConnection>) -> io::Result<Self> {
        Self::with_timeout(stream.into(), SILENCE_MAX)
    }

    fn with_timeout(connection: NodeConnection, unacknowledged_max: Duration) -> io::Result<Self> {
        let stream = connection.stream();
        stream.tcp().set_nodelay(true)?;
        loopback::disable_pacing(stream.tcp());
        let socket = SockRef::from(stream);
        let keepalive = TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE);
        socket.set_tcp_keepalive(&keepalive)?;
        socket.set_tcp_user_timeout(Some(unacknowledged_max))?;
        socket
            .set_linger((!is_planted(Fault::AbandonedRelayDelivers)).then_some(Duration::ZERO))?;
        Ok(Self {
            connection,
            decoder: Decoder::default(),
            input: BytesMut::new(),
            after_long: false,
            has_long_buffer: false,
            output: Output::default(),
        })
    }

    /// What the other end has proved about itself.
    #[must_use]
    pub fn credentials(&self) -> Credentials {
        self.connection.credentials()
    }

    const fn stream(&self) -> &Stream {
        self.connection.stream()
    }

    /// Decodes the next buffered frame, if it is complete.
    ///
    /// # Errors
    /// The peer sent an invalid frame.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, FrameError> {
        let frame = self.decoder.decode(&mut self.input)?;
        if let Some(frame) = &frame {
            self.after_long = frame.body.len() > INPUT_READ_BYTES;
        }
        Ok(frame)
    }

    /// Whether the connection is known to have ended, even if frames are unread. Makes no system
    /// call.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        socket_end::is_reported(self.stream().tcp()) && !is_planted(Fault::AbandonedRelayDelivers)
    }

    /// The queue for outgoing frames.
    pub const fn output(&mut self) -> &mut Output {
        &mut self.output
    }

    /// Bytes that wait to be sent.
    #[must_use]
    pub fn unsent(&self) -> usize {
        self.output.len()
    }

    /// Sends as much as possible without blocking.
    ///
    /// # Errors
    /// The connection is broken.
    pub fn try_send(&mut self) -> io::Result<()> {
        self.output.try_send(self.connection.stream())
    }

    /// Reads without blocking: at most [`INPUT_READ_BYTES`], or the rest of a long frame plus the
    /// next header.
    ///
    /// # Errors
    /// The connection is broken.
    pub fn receive(&mut self) -> io::Result<ReceiveStatus> {
        let wanted = self.decoder.bytes_needed();
        let missing = wanted.saturating_sub(self.input.len());
        // Body bytes that are read together with a long frame's header must be copied when the
        // buffer grows. Long frames tend to come in series, so after one, read only the next
        // header.
        let limit = if wanted > INPUT_READ_BYTES {
            self.has_long_buffer = true;
            missing + HEADER_BYTES
        } else if self.after_long && !self.decoder.is_mid_frame() && missing > 0 {
            missing
        } else {
            INPUT_READ_BYTES
        };
        match self.connection.stream().receive(&mut self.input, limit) {
            Ok(0) => Ok(ReceiveStatus::End),
            Ok(_) => Ok(ReceiveStatus::Some),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(ReceiveStatus::Nothing),
            Err(error) => Err(error),
        }
    }

    pub(crate) const fn has_long_buffer(&self) -> bool {
        self.has_long_buffer
    }

    /// Frees the memory that long frames needed. Received bytes stay.
    pub(crate) fn shrink_buffer(&mut self) {
        self.input = BytesMut::from(&self.input[..]);
        self.has_long_buffer = false;
    }

    /// Waits until the socket is readable (if `read`) or can take queued output. Cancel safe.
    ///
    /// # Errors
    /// The connection is broken, or it is plain and must change to TLS. Without `read`, a close by
    /// the peer is also an error, because the buffered requests are then abandoned.
    pub async fn ready(&self, read: bool) -> io::Result<Ready> {
        // `PRIORITY` only serves to report the peer's EOF.
        let mut interest = if read { Interest::READABLE } else { Interest::PRIORITY };
        if !self.output.is_empty() {
            interest |= Interest::WRITABLE;
        }
        let ready = if self.connection.may_retire() {
            tokio::select! {
                biased;
                error = self.connection.retired() => return Err(error),
                ready = self.stream().ready(interest) => ready?,
            }
        } else {
            self.stream().ready(interest).await?
        };
        if !read && ready.is_read_closed() {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        Ok(ready)
    }

    /// Closes the sending side. Data already sent still arrives, even if the stream is dropped.
    ///
    /// # Errors
    /// The connection is broken.
    pub fn finish(&self) -> io::Result<()> {
        SockRef::from(self.stream()).set_linger(None)?;
        self.stream().finish()
    }
}

#[cfg(test)]
mod tests {
    use nbd_model::checksum::crc32c;
    use nbd_relay::{BODY_BYTES_MAX, Run, put_bytes};
    use nbd_session::QueryId;
    use tokio::io::AsyncReadExt as _;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    pub(super) async fn pair() -> (TcpStream, RelayStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (far, _) = listener.accept().await.unwrap();
        (far, RelayStream::new(near).unwrap())
    }

    fn frame(len: usize, fill: u8) -> BytesMut {
        let mut out = BytesMut::new();
        let bytes = vec![fill; len];
        put_bytes(&mut out, QueryId(1), &bytes, &[Run::data(0..len)], crc32c(&bytes));
        assert!(out.len() > len);
        out
    }

    async fn next(relay: &mut RelayStream) -> Frame {
        loop {
            if let Some(frame) = relay.next_frame().unwrap() {
                return frame;
            }
            relay.ready(true).await.unwrap();
            assert_ne!(relay.receive().unwrap(), ReceiveStatus::End);
        }
    }

    #[tokio::test]
    async fn frames_of_all_lengths_follow_each_other() {
        let (mut far, mut relay) = pair().await;
        let long = 1 << 20;
        let lens = [1, long, long, 512, long, INPUT_READ_BYTES, 1, 1, BODY_BYTES_MAX, long, 1];
        let frames: Vec<BytesMut> = (0..).zip(lens).map(|(fill, len)| frame(len, fill)).collect();
        let sent = frames.concat();
        let sending = tokio::spawn(async move { far.write_all(&sent).await });
        for frame in &frames {
            let received = next(&mut relay).await;
            assert!(received.body == frame[HEADER_BYTES..], "{} bytes", frame.len());
        }
        sending.await.unwrap().unwrap();
    }

    // Bug: the kernel delivered old writes up to a minute after their client had left.
    #[tokio::test]
    async fn dropping_a_relay_discards_undelivered_bytes() {
        let (mut far, mut relay) = pair().await;
        while relay.unsent() == 0 {
            relay.output().push(vec![0; 1 << 20].into());
            relay.try_send().unwrap();
            tokio::task::yield_now().await;
        }
        drop(relay);
        let error = far.read_to_end(&mut Vec::new()).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }

    // Goal: neither the encrypted bytes in the stream nor a `close_notify` follow the drop.
    #[tokio::test]
    async fn dropping_a_relay_with_tls_resets_it_too() {
        let directory = tempfile::tempdir().unwrap();
        let nodes = vec![nbd_ca::Node { name: "n1".to_owned(), hosts: Vec::new() }];
        let setup = nbd_ca::Setup { cluster: "demo".to_owned(), nodes, ..Default::default() };
        let authority = nbd_ca::Authority::init(directory.path(), &setup).unwrap();
        let tls = nbd_tls::Tls::open(&authority.directory("n1")).unwrap();
        let role = nbd_rpc::OwnRole::Node("n1".parse().unwrap());
        let security = Security::new(Some(tls), &"demo".parse().unwrap(), role);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let callee = Callee { address: listener.local_addr().unwrap().to_string(), node: None };
        let accept = async {
            let (tcp, _) = listener.accept().await.unwrap();
            security.accept(tcp, nbd_tls::FIRST_BYTE).await.unwrap()
        };
        let connector = Connector::default();
        let (relay, mut far) =
            tokio::join!(RelayStream::connect(&security, &connector, &callee), accept);
        let mut relay = relay.unwrap();
        assert_eq!(relay.credentials().node(), Some("n1"));
        while relay.unsent() == 0 {
            relay.output().push(vec![0; 1 << 20].into());
            relay.try_send().unwrap();
            tokio::task::yield_now().await;
        }
        drop(relay);
        let error = far.read_to_end(&mut Vec::new()).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }

    #[tokio::test]
    async fn last_frames_arrive() {
        let (mut far, mut relay) = pair().await;
        relay.output().push(vec![1; 1000].into());
        relay.try_send().unwrap();
        relay.finish().unwrap();
        drop(relay);
        let mut found = Vec::new();
        far.read_to_end(&mut found).await.unwrap();
        assert_eq!(found, [1; 1000]);
    }

    // Bug: a leader that waited for memory later proposed the requests of an abandoned relay.
    #[tokio::test]
    async fn the_end_of_the_other_side_is_noticed_although_nothing_is_read() {
        let (mut far, relay) = pair().await;
        far.write_all(&[1; 1000]).await.unwrap();
        tokio::time::timeout(Duration::from_millis(50), relay.ready(false)).await.unwrap_err();
        drop(far);
        let ready = tokio::time::timeout(Duration::from_secs(1), relay.ready(false)).await;
        ready.expect("the close is reported").unwrap_err();
    }

    // Goal: in a series of long frames, only the first is copied, whether they arrive together or
    // not.
    // Method: body bytes read before the header is decoded would be copied, so assert there are
    // none.
    #[tokio::test]
    async fn the_beginning_of_a_long_frame_is_not_copied() {
        for at_once in [1, 8] {
            let (mut far, mut relay) = pair().await;
            let sending = tokio::spawn(async move {
                for _ in 0..8 / at_once {
                    far.write_all(&frame(1 << 20, 7).repeat(at_once)).await.unwrap();
                    // Wait until the frames are consumed.
                    assert_eq!(far.read_u8().await.unwrap(), 1);
                }
            });
            for count in 1..=8 {
                let received = loop {
                    if let Some(frame) = relay.next_frame().unwrap() {
                        break frame;
                    }
                    let begun = relay.decoder.is_mid_frame();
                    relay.ready(true).await.unwrap();
                    assert_ne!(relay.receive().unwrap(), ReceiveStatus::End);
                    let have = relay.input.len();
                    assert!(count == 1 || begun || have <= HEADER_BYTES, "{have} bytes");
                };
                assert_eq!(received.body.len(), 1 << 20);
                if count % at_once == 0 {
                    relay.output().buffer().extend_from_slice(&[1]);
                    relay.try_send().unwrap();
                }
            }
            sending.await.unwrap();
        }
    }
}
