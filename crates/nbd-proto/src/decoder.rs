//! Server side of transmission: bytes in, requests out.

use bytes::{Buf, BytesMut};

use crate::constants::command;
use crate::error::{NbdError, TransmissionError};
use crate::export::Negotiated;
use crate::limits::WRITE_DRAIN_BYTES_MAX;
use crate::request::{Command, CommandKind, RefusedRequest, Request, RequestHeader};
use crate::validate::{RequestValidator, ValidationError};

/// Decodes a client's byte stream into validated requests.
///
/// Call [`decode`](Self::decode) until it returns [`Decoded::NeedMore`]. After a write, consume the
/// whole payload before calling `decode` again. Use [`take_payload`](Self::take_payload) for bytes
/// that are already in `input`. Read the rest from the socket directly into the final buffer, and
/// report it with [`payload_received`](Self::payload_received). A write with an incomplete payload
/// must have no effect.
///
/// The decoder has no buffer, and `input` never needs to hold more than one header.
#[derive(Debug)]
pub struct RequestDecoder {
    validator: RequestValidator,
    state: State,
}

#[derive(Debug)]
enum State {
    /// The next byte begins a header.
    Header,
    /// `remaining > 0` bytes of this write's payload are still to come.
    Payload { request: Request, remaining: u64 },
    /// `remaining` payload bytes must be discarded before the refusal is returned.
    Drain { refused: RefusedRequest, remaining: u64 },
    /// The client sent `NBD_CMD_DISC`.
    Disconnected,
}

/// The result of [`RequestDecoder::decode`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decoded {
    /// More input is needed to complete a header or to discard a refused payload.
    NeedMore,
    /// A valid request. The payload of a [`Command::Write`] follows in the stream.
    Request(Request),
    /// A request that only needs an error reply. Its payload is already discarded.
    Refused(RefusedRequest),
    /// `NBD_CMD_DISC`: finish the in-flight requests, then close. Further input is ignored.
    Disconnect,
}

impl RequestDecoder {
    /// Creates a decoder for the bytes that follow the handshake.
    pub fn new(negotiated: &Negotiated) -> Self {
        Self { validator: RequestValidator::new(negotiated), state: State::Header }
    }

    /// Decodes the next request. Consumes only its header, plus the payload if it is refused.
    ///
    /// Errors are fatal because the framing is lost. Every later call returns the same error.
    ///
    /// # Panics
    ///
    /// If a write's payload is still outstanding.
    pub fn decode(&mut self, input: &mut BytesMut) -> Result<Decoded, TransmissionError> {
        match &mut self.state {
            State::Payload { remaining, .. } => {
                panic!("decode called with {remaining} bytes of payload outstanding")
            }
            State::Disconnected => Ok(Decoded::Disconnect),
            State::Drain { .. } => Ok(self.drain(input)),
            State::Header => self.decode_header(input),
        }
    }

    /// Whether the next request in `input` exceeds the last known size of the export. If the export
    /// has grown, call [`set_size`](Self::set_size) first, or [`decode`](Self::decode) refuses the
    /// request.
    pub fn is_past_end(&self, input: &[u8]) -> bool {
        matches!(self.state, State::Header)
            && matches!(
                RequestHeader::decode(input, self.validator.replies),
                Ok(Some(header)) if self.validator.is_past_end(&header)
            )
    }

    /// Sets the export size against which later requests are checked.
    pub const fn set_size(&mut self, size: u64) {
        self.validator.size = size;
    }

    /// Whether the stream is at a request boundary, where a new decoder could take over.
    pub fn is_between_requests(&self) -> bool {
        matches!(self.state, State::Header)
    }

    /// Bytes of the last write's payload that are still to come.
    pub fn payload_remaining(&self) -> u64 {
        match self.state {
            State::Payload { remaining, .. } => remaining,
            _ => 0,
        }
    }

    /// Moves as much of the outstanding payload as possible from `input` to `dest`. Returns the
    /// number of bytes moved.
    pub fn take_payload(&mut self, input: &mut BytesMut, dest: &mut [u8]) -> usize {
        let remaining = usize::try_from(self.payload_remaining()).unwrap_or(usize::MAX);
        let count = input.len().min(dest.len()).min(remaining);
        input.copy_to_slice(&mut dest[..count]);
        self.payload_received(count);
        count
    }

    /// Records that `count` payload bytes were read directly from the socket. `input` must have
    /// been empty.
    ///
    /// # Panics
    ///
    /// If `count` exceeds the outstanding payload.
    pub fn payload_received(&mut self, count: usize) {
        if count == 0 {
            return;
        }
        let State::Payload { remaining, .. } = &mut self.state else {
            panic!("{count} bytes of payload received, none outstanding");
        };
        let count = count as u64;
        assert!(count <= *remaining, "{count} bytes of payload received, {remaining} outstanding");
        *remaining -= count;
        if *remaining == 0 {
            self.state = State::Header;
        }
    }

    /// Refuses the write whose payload is outstanding. Later calls of [`decode`](Self::decode)
    /// discard the rest of the payload and then return [`Decoded::Refused`].
    ///
    /// # Panics
    ///
    /// If no payload is outstanding.
    pub fn refuse_write(&mut self, error: NbdError, message: &'static str) {
        let State::Payload { request, remaining } = self.state else {
            panic!("refuse_write called with no payload outstanding");
        };
        let Request { cookie, offset, command } = request;
        let refused = RefusedRequest { cookie, offset, command: command.kind(), error, message };
        self.state = State::Drain { refused, remaining };
    }

    fn decode_header(&mut self, input: &mut BytesMut) -> Result<Decoded, TransmissionError> {
        let Some(header) = RequestHeader::decode(input, self.validator.replies)? else {
            return Ok(Decoded::NeedMore);
        };
        if header.command == command::DISC {
            input.advance(RequestHeader::encoded_len(self.validator.replies));
            self.state = State::Disconnected;
            return Ok(Decoded::Disconnect);
        }
        let payload = self.validator.payload_len(&header);
        if payload > WRITE_DRAIN_BYTES_MAX {
            return Err(TransmissionError::PayloadTooLong {
                length: payload,
                max: WRITE_DRAIN_BYTES_MAX,
            });
        }
        input.advance(RequestHeader::encoded_len(self.validator.replies));
        let RequestHeader { cookie, offset, .. } = header;
        match self.validator.validate(&header) {
            Ok(command) => {
                let request = Request { cookie, offset, command };
                if matches!(command, Command::Write { .. }) && payload > 0 {
                    self.state = State::Payload { request, remaining: payload };
                }
                Ok(Decoded::Request(request))
            }
            Err(ValidationError(error, message)) => {
                let command = CommandKind::from_code(header.command);
                let refused = RefusedRequest { cookie, offset, command, error, message };
                self.state = State::Drain { refused, remaining: payload };
                Ok(self.drain(input))
            }
        }
    }

    fn drain(&mut self, input: &mut BytesMut) -> Decoded {
        let State::Drain { refused, remaining } = &mut self.state else { return Decoded::NeedMore };
        let count = usize::try_from(*remaining).unwrap_or(usize::MAX).min(input.len());
        input.advance(count);
        *remaining -= count as u64;
        if *remaining > 0 {
            return Decoded::NeedMore;
        }
        let refused = *refused;
        self.state = State::Header;
        Decoded::Refused(refused)
    }
}
