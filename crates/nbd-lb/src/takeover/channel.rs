//! Passes messages and file descriptors between two processes on one machine.
//!
//! ```text
//! 0        4            6         7              8               12
//! +--------+------------+---------+--------------+---------------+------
//! | "CBTO" | version u16| kind u8 | descriptors u8 | body len u32 | body
//! +--------+------------+---------+--------------+---------------+------
//! ```
//! Little-endian. Descriptors travel with the first byte (`SCM_RIGHTS`).

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::ops::RangeInclusive;
use std::os::fd::{BorrowedFd, OwnedFd};

use nbd_front::{SESSION_SNAPSHOT_BYTES_MAX, SPLICED_SNAPSHOT_BYTES_MAX};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, Shutdown,
};
use tokio::io::Interest;
use tokio::net::UnixStream;

/// The version of the messages that this process sends, including their bodies.
const VERSION: u16 = 1;

/// The versions that this process understands. The range must include the version of every release
/// that a rolling upgrade can start from or return to.
const VERSIONS: RangeInclusive<u16> = 1..=VERSION;

const MAGIC: [u8; 4] = *b"CBTO";

const HEADER_BYTES: usize = 12;

/// Maximum body size. The state of a spliced connection is the largest body.
const BODY_BYTES_MAX: usize = SPLICED_SNAPSHOT_BYTES_MAX;

const _: () = assert!(SESSION_SNAPSHOT_BYTES_MAX <= BODY_BYTES_MAX, "a session fits as well");

/// Maximum file descriptors per message.
const DESCRIPTORS_MAX: usize = 2;

/// Maximum bytes per read.
const READ_BYTES: usize = 64 << 10;

/// The type of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Starts a takeover. Body: the shard count and cluster name.
    Hello = 1,
    /// The listening sockets, NBD first, then HTTP.
    Listeners = 2,
    /// Rejects `Hello` or `Clients`. Body: a human-readable reason.
    Refused = 3,
    /// The sender is ready for clients. Body: one byte of capability flags (`hand_off.rs`).
    Take = 4,
    /// The old process stops accepting. Carries the descriptor of the takeover socket.
    Yours = 5,
    /// A session: its state, and the client's socket.
    Session = 6,
    /// The new process now owns the offered client.
    Taken = 7,
    /// The new process cannot serve the offered client, so the old process keeps it.
    Kept = 8,
    /// A spliced connection: its state, the client's socket and the replica's socket. Sent only if
    /// the receiver announced this capability.
    Spliced = 9,
    /// A process that lost its successor offers its remaining clients. Body: as in `Hello`. The
    /// reply is `Take`.
    Clients = 10,
    /// The process that receives clients is shutting down.
    Ending = 11,
}

impl Kind {
    fn from_code(code: u8) -> Option<Self> {
        use Kind::*;
        let first = [Hello, Listeners, Refused, Take, Yours, Session, Taken, Kept];
        let later = [Spliced, Clients, Ending];
        first.into_iter().chain(later).find(|kind| *kind as u8 == code)
    }
}

/// A received message.
#[derive(Debug)]
pub struct Message {
    pub kind: Kind,
    pub body: Vec<u8>,
    pub descriptors: Vec<OwnedFd>,
}

/// Why a channel failed.
#[derive(Debug, thiserror::Error)]
pub enum ChannelError {
    #[error("the socket failed: {0}")]
    Io(#[from] io::Error),
    #[error("the stream ended within a message")]
    Truncated,
    /// The message does not start with the magic bytes.
    #[error("the peer does not speak the takeover protocol")]
    BadMagic,
    /// The message has a version that this process does not understand.
    #[error(
        "version {0} of the takeover protocol is outside the supported versions {min} to {max}: \
         stop the running load balancer first, or upgrade through a release in between",
        min = VERSIONS.start(),
        max = VERSIONS.end()
    )]
    Version(u16),
    /// The kind, length or number of descriptors is invalid.
    #[error("malformed takeover message")]
    Malformed,
    #[error("the peer runs as user {theirs}, this process as {ours}")]
    OtherUser { theirs: u32, ours: u32 },
}

/// One end of a connection between two processes.
#[derive(Debug)]
pub struct Channel {
    stream: UnixStream,
    /// The bytes of the next message received so far.
    inbox: Vec<u8>,
    descriptors: Vec<OwnedFd>,
}

impl Channel {
    /// Wraps `stream` after checking the peer's user id.
    ///
    /// # Errors
    /// The peer runs as another user, or its credentials cannot be read.
    pub fn new(stream: UnixStream) -> Result<Self, ChannelError> {
        let theirs = stream.peer_cred()?.uid();
        let ours = rustix::process::geteuid().as_raw();
        if theirs != ours {
            return Err(ChannelError::OtherUser { theirs, ours });
        }
        Ok(Self { stream, inbox: Vec::new(), descriptors: Vec::new() })
    }

    /// Sends a message. Not cancel-safe: after a partial send, the channel is unusable.
    ///
    /// # Errors
    /// The peer has disconnected, or the message exceeds a limit.
    pub async fn send(
        &self,
        kind: Kind,
        body: &[u8],
        descriptors: &[BorrowedFd<'_>],
    ) -> Result<(), ChannelError> {
        let count = u8::try_from(descriptors.len()).map_err(|_| ChannelError::Malformed)?;
        let len = u32::try_from(body.len()).map_err(|_| ChannelError::Malformed)?;
        if body.len() > BODY_BYTES_MAX || descriptors.len() > DESCRIPTORS_MAX {
            return Err(ChannelError::Malformed);
        }
        let mut bytes = Vec::with_capacity(HEADER_BYTES + body.len());
        bytes.extend(MAGIC);
        bytes.extend(VERSION.to_le_bytes());
        bytes.extend([kind as u8, count]);
        bytes.extend(len.to_le_bytes());
        bytes.extend(body);
        let mut sent = 0;
        while sent < bytes.len() {
            let fds = if sent == 0 { descriptors } else { &[] };
            let rest = &bytes[sent..];
            let send = || send_some(&self.stream, rest, fds);
            sent += self.stream.async_io(Interest::WRITABLE, send).await?;
        }
        Ok(())
    }

    /// Receives the next message, or `None` at the end of the stream. Cancel-safe.
    ///
    /// # Errors
    /// The message is invalid or truncated, or the socket failed.
    pub async fn receive(&mut self) -> Result<Option<Message>, ChannelError> {
        loop {
            let wanted = match self.inbox.first_chunk() {
                None => HEADER_BYTES,
                Some(header) => {
                    let header = *header;
                    let whole = HEADER_BYTES + body_len(&header)?;
                    if self.inbox.len() == whole {
                        return Ok(Some(self.take(&header)?));
                    }
                    whole
                }
            };
            let Self { stream, inbox, descriptors } = self;
            // Never read past this message, or the next message's descriptors would be mixed in.
            let max_bytes = (wanted - inbox.len()).min(READ_BYTES);
            let receive = || receive_some(stream, max_bytes, inbox, descriptors);
            let received = stream.async_io(Interest::READABLE, receive).await?;
            match received {
                0 if self.inbox.is_empty() => return Ok(None),
                0 => return Err(ChannelError::Truncated),
                _ => {}
            }
        }
    }

    /// Removes the complete message from the inbox.
    fn take(&mut self, header: &[u8; HEADER_BYTES]) -> Result<Message, ChannelError> {
        let kind = Kind::from_code(header[6]).ok_or(ChannelError::Malformed)?;
        if self.descriptors.len() != usize::from(header[7]) {
            return Err(ChannelError::Malformed);
        }
        let body = std::mem::take(&mut self.inbox).split_off(HEADER_BYTES);
        let descriptors = std::mem::take(&mut self.descriptors);
        Ok(Message { kind, body, descriptors })
    }

    /// Shuts down both directions. Later sends fail at both ends. Messages that have already
    /// arrived can still be received.
    pub fn close(&self) {
        // This fails only if the peer has already closed the socket.
        let _ = rustix::net::shutdown(&self.stream, Shutdown::Both);
    }
}

/// Length of the body that a header announces.
fn body_len(header: &[u8; HEADER_BYTES]) -> Result<usize, ChannelError> {
    let [m0, m1, m2, m3, v0, v1, _, descriptors, len @ ..] = *header;
    if [m0, m1, m2, m3] != MAGIC {
        return Err(ChannelError::BadMagic);
    }
    let version = u16::from_le_bytes([v0, v1]);
    if !VERSIONS.contains(&version) {
        return Err(ChannelError::Version(version));
    }
    let len = u32::from_le_bytes(len) as usize;
    if len > BODY_BYTES_MAX || usize::from(descriptors) > DESCRIPTORS_MAX {
        return Err(ChannelError::Malformed);
    }
    Ok(len)
}

/// Sends as many bytes as the socket accepts without blocking.
fn send_some(stream: &UnixStream, bytes: &[u8], fds: &[BorrowedFd<'_>]) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !fds.is_empty() && !control.push(SendAncillaryMessage::ScmRights(fds)) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let bytes = [IoSlice::new(bytes)];
    Ok(rustix::net::sendmsg(stream, &bytes, &mut control, SendFlags::NOSIGNAL)?)
}

/// Receives at most `max_bytes` bytes and their file descriptors.
fn receive_some(
    stream: &UnixStream,
    max_bytes: usize,
    inbox: &mut Vec<u8>,
    descriptors: &mut Vec<OwnedFd>,
) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut bytes = vec![0; max_bytes];
    let received = {
        let mut into = [IoSliceMut::new(&mut bytes)];
        rustix::net::recvmsg(stream, &mut into, &mut control, RecvFlags::CMSG_CLOEXEC)?
    };
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(received) = message {
            descriptors.extend(received);
        }
    }
    if received.flags.contains(ReturnFlags::CTRUNC) {
        return Err(io::Error::other("received too many file descriptors"));
    }
    inbox.extend_from_slice(&bytes[..received.bytes]);
    Ok(received.bytes)
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::os::fd::AsFd as _;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    fn pair() -> (Channel, Channel) {
        let (one, other) = UnixStream::pair().unwrap();
        (Channel::new(one).unwrap(), Channel::new(other).unwrap())
    }

    #[tokio::test]
    async fn messages_arrive_whole_and_each_with_its_own_descriptors() {
        let (here, mut there) = pair();
        let (mut ours, theirs) = std::os::unix::net::UnixStream::pair().unwrap();
        let body = vec![7; BODY_BYTES_MAX];
        let sending = async {
            here.send(Kind::Take, &[], &[]).await.unwrap();
            here.send(Kind::Session, &body, &[theirs.as_fd()]).await.unwrap();
            here.send(Kind::Hello, b"hello", &[]).await.unwrap();
        };
        let receiving = async {
            let take = there.receive().await.unwrap().unwrap();
            assert_eq!((take.kind, take.body.len(), take.descriptors.len()), (Kind::Take, 0, 0));
            let session = there.receive().await.unwrap().unwrap();
            assert_eq!((session.kind, session.body == body), (Kind::Session, true));
            let hello = there.receive().await.unwrap().unwrap();
            assert_eq!((hello.kind, &hello.body[..]), (Kind::Hello, &b"hello"[..]));
            assert!(hello.descriptors.is_empty());
            session.descriptors
        };
        let ((), descriptors) = tokio::join!(sending, receiving);
        let [received] = <[OwnedFd; 1]>::try_from(descriptors).unwrap();
        drop(theirs);
        std::os::unix::net::UnixStream::from(received).write_all(b"x").unwrap();
        let mut byte = [0];
        ours.read_exact(&mut byte).unwrap();
        assert_eq!(&byte, b"x");
        drop(here);
        assert!(there.receive().await.unwrap().is_none());
    }

    // These bytes must not change, because earlier releases send and expect them.
    #[tokio::test]
    async fn golden_bytes_of_version_1() {
        use Kind::*;
        let golden: [(Kind, &[u8], usize, &[u8]); 11] = [
            (Hello, b"\x01\0\0\0c", 0, b"CBTO\x01\0\x01\0\x05\0\0\0\x01\0\0\0c"),
            (Listeners, b"", 2, b"CBTO\x01\0\x02\x02\0\0\0\0"),
            (Refused, b"no", 0, b"CBTO\x01\0\x03\0\x02\0\0\0no"),
            (Take, b"\x01", 0, b"CBTO\x01\0\x04\0\x01\0\0\0\x01"),
            (Yours, b"", 1, b"CBTO\x01\0\x05\x01\0\0\0\0"),
            (Session, b"s", 1, b"CBTO\x01\0\x06\x01\x01\0\0\0s"),
            (Taken, b"", 0, b"CBTO\x01\0\x07\0\0\0\0\0"),
            (Kept, b"", 0, b"CBTO\x01\0\x08\0\0\0\0\0"),
            (Spliced, b"s", 2, b"CBTO\x01\0\x09\x02\x01\0\0\0s"),
            (Clients, b"\x01\0\0\0c", 0, b"CBTO\x01\0\x0a\0\x05\0\0\0\x01\0\0\0c"),
            (Ending, b"", 0, b"CBTO\x01\0\x0b\0\0\0\0\0"),
        ];
        let (socket, _) = UnixStream::pair().unwrap();
        for (kind, body, count, bytes) in golden {
            let descriptors = vec![socket.as_fd(); count];
            let (here, mut there) = pair();
            here.send(kind, body, &descriptors).await.unwrap();
            drop(here);
            let mut sent = Vec::new();
            there.stream.read_to_end(&mut sent).await.unwrap();
            assert_eq!(sent, bytes, "{kind:?}");

            let (here, mut there) = pair();
            assert_eq!(send_some(&here.stream, bytes, &descriptors).unwrap(), bytes.len());
            let received = there.receive().await.unwrap().unwrap();
            assert_eq!((received.kind, &received.body[..]), (kind, body));
            assert_eq!(received.descriptors.len(), count);
        }
    }

    /// Both processes rely on this property to agree on the owner of a client.
    #[tokio::test]
    async fn close_keeps_queued_messages_and_rejects_new_ones() {
        let (mut here, there) = pair();
        there.send(Kind::Taken, &[], &[]).await.unwrap();
        here.close();
        there.send(Kind::Taken, &[], &[]).await.unwrap_err();
        assert_eq!(here.receive().await.unwrap().unwrap().kind, Kind::Taken);
        assert!(here.receive().await.unwrap().is_none());
        let (mut here, there) = pair();
        here.close();
        there.send(Kind::Taken, &[], &[]).await.unwrap_err();
        assert!(here.receive().await.unwrap().is_none());
    }

    #[tokio::test]
    async fn invalid_messages_are_rejected() {
        let header = |version: u8, kind: u8, descriptors: u8, len: u32| {
            let mut bytes = b"CBTO".to_vec();
            bytes.extend([version, 0, kind, descriptors]);
            bytes.extend(len.to_le_bytes());
            bytes
        };
        let decode = |bytes: Vec<u8>| async move {
            let (mut writer, reader) = UnixStream::pair().unwrap();
            writer.write_all(&bytes).await.unwrap();
            drop(writer);
            Channel::new(reader).unwrap().receive().await
        };
        assert!(decode(header(1, 4, 0, 0)).await.unwrap().is_some());
        let too_long = u32::try_from(BODY_BYTES_MAX + 1).unwrap();
        for malformed in [header(1, 12, 0, 0), header(1, 4, 1, 0), header(1, 6, 0, too_long)] {
            assert!(matches!(decode(malformed).await, Err(ChannelError::Malformed)));
        }
        assert!(matches!(decode(header(0, 4, 0, 0)).await, Err(ChannelError::Version(0))));
        assert!(matches!(decode(header(2, 4, 0, 0)).await, Err(ChannelError::Version(2))));
        assert!(matches!(decode(b"GET / HTTP/1.1".to_vec()).await, Err(ChannelError::BadMagic)));
        assert!(matches!(decode(header(1, 1, 0, 9)).await, Err(ChannelError::Truncated)));
        assert!(matches!(decode(b"CBTO".to_vec()).await, Err(ChannelError::Truncated)));
        assert!(decode(Vec::new()).await.unwrap().is_none());
    }

    #[tokio::test]
    async fn receive_is_cancel_safe() {
        let (mut writer, reader) = UnixStream::pair().unwrap();
        let mut channel = Channel::new(reader).unwrap();
        let message = b"CBTO\x01\x00\x01\x00\x02\x00\x00\x00hi";
        for byte in message {
            let early = std::time::Duration::from_millis(1);
            tokio::time::timeout(early, channel.receive()).await.unwrap_err();
            writer.write_all(&[*byte]).await.unwrap();
        }
        assert_eq!(channel.receive().await.unwrap().unwrap().body, b"hi");
    }
}
