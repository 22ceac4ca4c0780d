//! One connection to a server, with the replies that it has begun.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use nbd_planted::{Fault, is_planted};
use nbd_proto::constants::ALLOCATION_CONTEXT_ID;
use nbd_proto::{
    Command, CommandKind, NbdError, PendingRead, ReplyDecoder, ReplyEncoder, ReplyError,
    ReplyEvent, ReplyStyle, ReplyTo, encode_disconnect, encode_request,
};
use nbd_tls::Stream;
use tokio::io::Interest;

use crate::buffers::{Input, Output};
use crate::client::{Client, Unanswered, memory_for};

#[derive(Debug)]
pub(crate) struct Link {
    stream: Stream,
    style: ReplyStyle,
    decoder: ReplyDecoder,
    input: Input,
    output: Output,
    /// Requests from this number on are not in `output` yet.
    unsent: u64,
    partial: HashMap<u64, Reply>,
    /// The request whose data is arriving, and whether that data ends its reply.
    data: Option<(u64, bool)>,
    /// Complete replies to mutations that overlap an earlier, unanswered one. After a failure, that
    /// one is repeated, and would replace the newer data unless the later one is repeated too.
    held: BTreeMap<u64, Reply>,
    /// The number of replies that were passed on.
    pub(crate) completed: u64,
}

/// A reply, as the client will get it.
#[derive(Debug, Default)]
struct Reply {
    parts: Vec<Bytes>,
    bytes: u64,
}

/// Why a connection is given up.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ServerLost {
    #[error("the server has closed the connection")]
    Closed,
    #[error("the server has ended the session")]
    Shutdown,
    #[error("the server answers no request")]
    Stalled,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the server violates the protocol: {0}")]
    Protocol(#[from] ReplyError),
    #[error("the server sends a reply that fits no request")]
    Unexpected,
}

impl Link {
    pub(crate) fn new(stream: Stream, style: ReplyStyle) -> Self {
        Self {
            stream,
            style,
            decoder: ReplyDecoder::new(style),
            input: Input::default(),
            output: Output::default(),
            unsent: 0,
            partial: HashMap::new(),
            data: None,
            held: BTreeMap::new(),
            completed: 0,
        }
    }

    /// Sends the requests that this connection has not had, in their order.
    pub(crate) fn send(&mut self, client: &Client<'_>) -> Result<(), ServerLost> {
        for (number, request) in client.unanswered.range(self.unsent..) {
            let mut header = BytesMut::new();
            encode_request(&mut header, self.style, *number, &request.command, false)
                .expect("the client has sent the request in the same style");
            self.output.push(header.freeze(), 0);
            self.output.push(request.payload.clone(), 0);
            self.unsent = number + 1;
        }
        self.write()
    }

    /// Waits until the socket has bytes or room, and reads once. Cancel safe.
    pub(crate) async fn wait(&mut self) -> Result<(), ServerLost> {
        let both = Interest::READABLE | Interest::WRITABLE;
        let interest = if self.output.is_empty() { Interest::READABLE } else { both };
        if !self.stream.ready(interest).await?.is_readable() {
            return Ok(());
        }
        match self.stream.try_read_buf(&mut self.input.space()) {
            Ok(0) => Err(ServerLost::Closed),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Decodes what has arrived, and gives the complete replies to `client`.
    pub(crate) fn receive(&mut self, client: &mut Client<'_>) -> Result<(), ServerLost> {
        loop {
            if let Some((number, is_last)) = self.data {
                let len = usize::try_from(self.decoder.payload_remaining());
                let len = len.expect("the data lies within its read");
                let Some(data) = self.input.take(len) else { return Ok(()) };
                self.decoder.payload_received(len);
                self.data = None;
                self.append(client, number, data, is_last)?;
            }
            let read = |number| match client.unanswered.get(&number)?.command {
                Command::Read { offset, len, .. } => Some(PendingRead { offset, len }),
                _ => None,
            };
            let event = self.decoder.decode(&mut self.input.buffer, read)?;
            let (number, is_last) = match event {
                ReplyEvent::NeedMore => return Ok(()),
                ReplyEvent::Error { error: NbdError::Shutdown, .. } => {
                    return Err(ServerLost::Shutdown);
                }
                ReplyEvent::Done { cookie } => (cookie, true),
                ReplyEvent::Data { cookie, last, .. } => {
                    self.data = Some((cookie, last));
                    (cookie, false)
                }
                ReplyEvent::Error { cookie, last, .. }
                | ReplyEvent::Hole { cookie, last, .. }
                | ReplyEvent::BlockStatus { cookie, last, .. } => (cookie, last),
            };
            let is_awaited = number < self.unsent && !self.held.contains_key(&number);
            let request = client.unanswered.get(&number).filter(|_| is_awaited);
            let request = request.ok_or(ServerLost::Unexpected)?;
            let probe = ReplyTo { cookie: number, offset: request.command.range().0 };
            let part = encode(client.encoder, &request.reply_to.unwrap_or(probe), event)?;
            self.append(client, number, part, is_last)?;
        }
    }

    /// Sends `NBD_CMD_DISC`, and waits until the server has freed the volume.
    pub(crate) async fn disconnect(mut self, max: Duration) {
        let mut request = BytesMut::new();
        encode_disconnect(&mut request, self.style);
        self.output.push(request.freeze(), 0);
        let closed = async {
            while self.write().is_ok() && self.wait().await.is_ok() {
                self.input = Input::default();
            }
        };
        // Without the request, the cluster frees the volume when its writer timeout ends.
        let _ = tokio::time::timeout(max, closed).await;
    }

    fn write(&mut self) -> Result<(), ServerLost> {
        self.output.write(|slices| self.stream.try_write_vectored(slices))?;
        Ok(())
    }

    fn append(
        &mut self,
        client: &mut Client<'_>,
        number: u64,
        part: Bytes,
        is_last: bool,
    ) -> Result<(), ServerLost> {
        let request = client.unanswered.get(&number).ok_or(ServerLost::Unexpected)?;
        let mut reply = self.partial.remove(&number).unwrap_or_default();
        reply.bytes += part.len() as u64;
        // The headers of chunks add at most a few percent.
        if reply.bytes > 2 * memory_for(request.command) {
            return Err(ServerLost::Unexpected);
        }
        if is_planted(Fault::HalfReply) && !is_last && request.reply_to.is_some() {
            client.send(part);
        } else {
            reply.parts.push(part);
        }
        if !is_last {
            self.partial.insert(number, reply);
            return Ok(());
        }
        self.held.insert(number, reply);
        // Only this reply and later ones can have become free.
        let mut from = number;
        while let Some(&number) = self.held.range(from..).next().map(|(number, _)| number) {
            if !follows_unanswered_mutation(&client.unanswered, number) {
                self.completed += 1;
                client.answer(number, self.held.remove(&number).unwrap_or_default().parts);
            }
            from = number + 1;
        }
        Ok(())
    }
}

/// The kernel would go on sending its buffer, perhaps long after the client has left.
impl Drop for Link {
    fn drop(&mut self) {
        if is_planted(Fault::DisconnectsOldConnection) {
            let mut request = BytesMut::new();
            encode_disconnect(&mut request, self.style);
            let _ = self.stream.try_write(&request);
        } else {
            // If this call fails, the connection still ends.
            let _ = self.stream.tcp().set_zero_linger();
        }
    }
}

/// Whether the request is a mutation, and overlaps an earlier one that has no reply yet.
fn follows_unanswered_mutation(unanswered: &BTreeMap<u64, Unanswered>, number: u64) -> bool {
    let changed = |request: &Unanswered| {
        let mutations = [CommandKind::Write, CommandKind::Trim, CommandKind::WriteZeroes];
        let (offset, len) = request.command.range();
        mutations.contains(&request.command.kind()).then(|| offset..offset + len)
    };
    unanswered.get(&number).and_then(changed).is_some_and(|own| {
        let mut earlier = unanswered.range(..number).filter_map(|(_, request)| changed(request));
        earlier.any(|other| other.start < own.end && own.start < other.end)
    })
}

/// The same reply or chunk, for the client's cookie.
fn encode(encoder: ReplyEncoder, to: &ReplyTo, event: ReplyEvent) -> Result<Bytes, ServerLost> {
    let mut out = BytesMut::new();
    match event {
        ReplyEvent::Done { .. } => encoder.done(&mut out, to),
        ReplyEvent::Data { offset, len, last, .. } => {
            encoder.read_prefix(&mut out, to, offset, len, last);
        }
        ReplyEvent::Hole { offset, len, last, .. } => {
            encoder.read_hole(&mut out, to, offset, len, last);
        }
        ReplyEvent::BlockStatus { extents, last, .. } => {
            encoder.block_status(&mut out, to, ALLOCATION_CONTEXT_ID, &extents, last);
        }
        ReplyEvent::Error { error, message, offset: Some(offset), last: true, .. } => {
            encoder.read_error_after_data(&mut out, to, offset, error, &message);
        }
        ReplyEvent::Error { error, message, last: true, .. } => {
            encoder.error(&mut out, to, error, &message);
        }
        // A load balancer ends each reply with its first error.
        ReplyEvent::Error { .. } | ReplyEvent::NeedMore => return Err(ServerLost::Unexpected),
    }
    Ok(out.freeze())
}
