//! A client in the transmission phase: its socket, and the requests that await their replies.

use std::collections::BTreeMap;
use std::io;

use bytes::{Bytes, BytesMut};
use nbd_net::socket_end;
use nbd_planted::{Fault, is_planted};
use nbd_proto::limits::{BLOCK_STATUS_EXTENTS_MAX, EXPORT_BYTES_MAX};
use nbd_proto::{
    Command, Decoded, Negotiated, ReplyEncoder, ReplyTo, Request, RequestDecoder, TransmissionError,
};
use tokio::io::Interest;
use tokio::net::UnixStream;

use crate::buffers::{Input, Output};
use crate::limits::{CLIENT_BYTES_MAX, REQUEST_BYTES};

#[derive(Debug)]
pub(crate) struct Client<'a> {
    socket: &'a UnixStream,
    decoder: RequestDecoder,
    pub(crate) encoder: ReplyEncoder,
    input: Input,
    next: Next,
    output: Output,
    /// Numbered in the order of their arrival. The number is the cookie towards the server, because
    /// those of a client need not be unique.
    pub(crate) unanswered: BTreeMap<u64, Unanswered>,
    numbered: u64,
    /// The memory of all requests whose replies are not written yet.
    reserved: u64,
    /// The client sends nothing more, and `input` has all that it has sent.
    has_ended: bool,
}

/// A request that each new connection gets again.
#[derive(Debug)]
pub(crate) struct Unanswered {
    /// `None` for a probe.
    pub(crate) reply_to: Option<ReplyTo>,
    pub(crate) command: Command,
    pub(crate) payload: Bytes,
}

/// What the decoder has returned last.
#[derive(Debug, Clone, Copy)]
enum Next {
    Header,
    /// A request or a refusal that waits for memory.
    Memory(Decoded),
    Payload(Request, usize),
    Disconnect,
}

/// Why the requests of a client are dropped.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClientGone {
    #[error("the client has closed its socket")]
    Closed,
    #[error("the client's socket has failed: {0}")]
    Io(#[from] io::Error),
    #[error("the client violates the protocol: {0}")]
    Protocol(#[from] TransmissionError),
}

impl<'a> Client<'a> {
    /// `input` has the bytes that came behind the handshake.
    pub(crate) fn new(socket: &'a UnixStream, negotiated: &Negotiated, input: BytesMut) -> Self {
        let mut decoder = RequestDecoder::new(negotiated);
        // Only the server knows whether the volume has grown.
        decoder.set_size(EXPORT_BYTES_MAX);
        Self {
            socket,
            decoder,
            encoder: ReplyEncoder::new(negotiated),
            input: Input::starting_with(input),
            next: Next::Header,
            output: Output::default(),
            unanswered: BTreeMap::new(),
            numbered: 0,
            reserved: 0,
            has_ended: false,
        }
    }

    /// Writes the complete replies, and takes the requests for which there is memory then.
    pub(crate) fn advance(&mut self) -> Result<(), ClientGone> {
        self.reserved -= self.output.write(|slices| self.socket.try_write_vectored(slices))?;
        self.decode()
    }

    /// Waits until [`Self::advance`] may have work. Cancel safe.
    pub(crate) async fn wait(&mut self) -> Result<(), ClientGone> {
        let reads = matches!(self.next, Next::Header | Next::Payload(..));
        let interests = [
            (reads, Interest::READABLE),
            (!self.output.is_empty(), Interest::WRITABLE),
            // This interest reports only the end of the input.
            (!self.has_ended, Interest::PRIORITY),
        ];
        let wanted = interests.into_iter().filter(|it| it.0).map(|it| it.1).reduce(Interest::add);
        let Some(interest) = wanted else { return std::future::pending().await };
        let ready = self.socket.ready(interest).await?;
        if ready.is_read_closed() {
            self.check_presence().await?;
        } else if ready.is_readable() {
            self.read()?;
        }
        Ok(())
    }

    /// Asks the kernel whether the client still awaits its replies. It may close only its sending
    /// side after `NBD_CMD_DISC`. Cancel safe.
    pub(crate) async fn check_presence(&mut self) -> Result<(), ClientGone> {
        let end = socket_end::ask_kernel(self.socket)?;
        // The kernel's buffer limits this rest, which may end with the disconnect.
        while !end.is_empty() && !self.has_ended {
            self.socket.readable().await?;
            self.read()?;
        }
        if is_planted(Fault::ResendsForGoneClient) && self.has_ended {
            self.next = Next::Disconnect;
            return Ok(());
        }
        self.decode()?;
        if end.is_error() && !self.is_done() { Err(ClientGone::Closed) } else { Ok(()) }
    }

    /// Whether the client has sent `NBD_CMD_DISC`, and has got all its replies.
    pub(crate) fn is_done(&self) -> bool {
        matches!(self.next, Next::Disconnect) && self.is_idle()
    }

    pub(crate) const fn is_idle(&self) -> bool {
        self.reserved == 0
    }

    /// Adds a request whose reply the client does not get.
    pub(crate) fn probe(&mut self, command: Command) {
        self.add(Unanswered { reply_to: None, command, payload: Bytes::new() });
    }

    /// Gives the client a part of a reply.
    pub(crate) fn send(&mut self, part: Bytes) {
        self.output.push(part, 0);
    }

    /// Ends the request with this number. `parts` are the rest of its reply.
    pub(crate) fn answer(&mut self, number: u64, mut parts: Vec<Bytes>) {
        if let Some(request) = self.unanswered.remove(&number).filter(|it| it.reply_to.is_some())
            && let Some(last) = parts.pop()
        {
            parts.into_iter().for_each(|part| self.send(part));
            self.output.push(last, memory_for(request.command));
        }
    }

    fn read(&mut self) -> io::Result<()> {
        match self.socket.try_read_buf(&mut self.input.space()) {
            Ok(count) => self.has_ended = count == 0,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn decode(&mut self) -> Result<(), ClientGone> {
        loop {
            self.next = match self.next {
                Next::Header => match self.decoder.decode(&mut self.input.buffer)? {
                    Decoded::NeedMore => break,
                    Decoded::Disconnect => Next::Disconnect,
                    decoded => Next::Memory(decoded),
                },
                Next::Memory(decoded) => match self.admit(decoded) {
                    Some(next) => next,
                    None => return Ok(()),
                },
                Next::Payload(request, len) => {
                    let Some(payload) = self.input.take(len) else { break };
                    self.decoder.payload_received(len);
                    let (reply_to, command) = (Some(request.reply_to()), request.command);
                    self.add(Unanswered { reply_to, command, payload });
                    Next::Header
                }
                Next::Disconnect => return Ok(()),
            };
        }
        if self.has_ended { Err(ClientGone::Closed) } else { Ok(()) }
    }

    /// Reserves memory for the request and its reply. `None` if that would exceed the limit.
    fn admit(&mut self, decoded: Decoded) -> Option<Next> {
        let bytes = match decoded {
            Decoded::Request(request) => memory_for(request.command),
            _ => REQUEST_BYTES,
        };
        if self.reserved + bytes > CLIENT_BYTES_MAX {
            return None;
        }
        self.reserved += bytes;
        if let Decoded::Refused(refused) = decoded {
            let mut reply = BytesMut::new();
            self.encoder.error(&mut reply, &refused.reply_to(), refused.error, refused.message);
            self.output.push(reply.freeze(), bytes);
        }
        let Decoded::Request(request) = decoded else { return Some(Next::Header) };
        let len = usize::try_from(self.decoder.payload_remaining()).expect("at most 32 MiB");
        Some(Next::Payload(request, len))
    }

    fn add(&mut self, request: Unanswered) {
        self.unanswered.insert(self.numbered, request);
        self.numbered += 1;
    }
}

/// The memory that a request and its reply need.
pub(crate) const fn memory_for(command: Command) -> u64 {
    REQUEST_BYTES
        + match command {
            Command::Read { len, .. } | Command::Write { len, .. } => len,
            Command::BlockStatus { req_one: false, .. } => 16 * BLOCK_STATUS_EXTENTS_MAX as u64,
            _ => 0,
        }
}
