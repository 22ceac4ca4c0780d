//! Client side of transmission: encodes requests and assembles complete replies.

use std::collections::{BTreeMap, HashMap};

use bytes::BytesMut;

use crate::error::{ExchangeError, NbdError};
use crate::export::ReplyStyle;
use crate::handshake::client::Attached;
use crate::limits::READ_PIECES_MAX;
use crate::reply::Extent;
use crate::reply_decoder::{PendingRead, ReplyDecoder, ReplyEvent};
use crate::request::{Command, RequestTooLong, encode_request};

/// Tracks the in-flight requests of one connection and their partial replies.
///
/// ```text
///  begin ─▶ bytes to send (and, after a write's, its payload)
///  receive ─▶ NeedMore: read more input
///          ─▶ Content: fill `content` from `input` and the socket, call `content_received`
///          ─▶ Answered: the request is complete
/// ```
///
/// The server is not trusted. Overlapping, missing or out-of-range content is an error. So are
/// unknown cookies, replies of the wrong type, and block status beyond the request. After any
/// error, the connection must be closed.
///
/// Memory use is the callers' read buffers plus a bounded amount per request.
#[derive(Debug)]
pub struct Exchange {
    replies: ReplyStyle,
    allocation_context: Option<u32>,
    decoder: ReplyDecoder,
    pending: HashMap<u64, InFlightRequest>,
    next_cookie: u64,
    cursor: Option<ContentCursor>,
}

/// The result of [`Exchange::receive`].
#[derive(Debug, PartialEq, Eq)]
pub enum ExchangeEvent {
    /// More input is needed.
    NeedMore,
    /// Read data follows in the stream. Store it in [`Exchange::content`].
    Content,
    /// The reply to a request is complete.
    Answered {
        /// The cookie that [`Exchange::begin`] returned.
        cookie: u64,
        /// The result of the request.
        outcome: Result<SuccessReply, ErrorReply>,
    },
}

/// The answer to a request that succeeded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SuccessReply {
    /// Success without data.
    Done,
    /// All requested bytes of a read. Holes are filled with zeroes.
    Data(Vec<u8>),
    /// Block status: one or more extents, starting at the request's offset. They may cover less
    /// than the requested range, but never more.
    Extents(Vec<Extent>),
}

/// A request that the server answered with an error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the server answered {command} at {offset}: {error}{}", in_parentheses(.message))]
pub struct ErrorReply {
    /// The NBD error code.
    pub error: NbdError,
    /// The server's text; empty in simple replies.
    pub message: String,
    /// The name of the failed command.
    pub command: &'static str,
    /// The error offset that the server reported, or else the request's offset.
    pub offset: u64,
}

fn in_parentheses(message: &str) -> String {
    if message.is_empty() { String::new() } else { format!(" ({message})") }
}

/// One request in flight.
#[derive(Debug)]
struct InFlightRequest {
    command: Command,
    /// The buffer of a read. It is resized when the first chunk arrives.
    data: Vec<u8>,
    /// The received ranges of `data`, as a map from start to end. Adjacent ranges are merged.
    covered: BTreeMap<usize, usize>,
    extents: Option<Vec<Extent>>,
    refusal: Option<ErrorReply>,
}

/// The part of a read buffer that the current content chunk has yet to fill.
#[derive(Debug)]
struct ContentCursor {
    cookie: u64,
    start: usize,
    end: usize,
    last: bool,
}

impl Exchange {
    /// Creates an exchange for the bytes that follow the handshake.
    pub fn new(attached: &Attached) -> Self {
        Self {
            replies: attached.replies,
            allocation_context: attached.allocation_context,
            decoder: ReplyDecoder::new(attached.replies),
            pending: HashMap::new(),
            next_cookie: 0,
            cursor: None,
        }
    }

    /// Appends a request header to `out` and returns its cookie. The caller sends a write's payload
    /// right after the header. A read overwrites `buffer` with its data.
    ///
    /// # Errors
    /// If the length does not fit the negotiated header style. `out` is then unchanged.
    pub fn begin(
        &mut self,
        out: &mut BytesMut,
        command: Command,
        buffer: Vec<u8>,
    ) -> Result<u64, RequestTooLong> {
        let cookie = self.next_cookie;
        encode_request(out, self.replies, cookie, &command, false)?;
        self.next_cookie += 1;
        self.pending.insert(cookie, InFlightRequest::new(command, buffer));
        Ok(cookie)
    }

    /// Requests not answered yet.
    pub fn in_flight(&self) -> usize {
        self.pending.len()
    }

    /// Consumes `input` up to the next event, and no further.
    ///
    /// # Errors
    /// If the server violates the protocol.
    ///
    /// # Panics
    /// If content is still outstanding.
    pub fn receive(&mut self, input: &mut BytesMut) -> Result<ExchangeEvent, ExchangeError> {
        assert!(self.content().is_empty(), "receive called with content outstanding");
        if let Some(ContentCursor { cookie, last: true, .. }) = self.cursor.take() {
            return self.finish(cookie);
        }
        loop {
            let pending = &self.pending;
            let read = |cookie| pending.get(&cookie).and_then(InFlightRequest::read);
            let (cookie, last) = match self.decoder.decode(input, read)? {
                ReplyEvent::NeedMore => return Ok(ExchangeEvent::NeedMore),
                ReplyEvent::Data { cookie, offset, len, last } => {
                    let (start, end) = self.find(cookie)?.claim_range(offset, len)?;
                    self.cursor = Some(ContentCursor { cookie, start, end, last });
                    self.take_content(input);
                    return Ok(ExchangeEvent::Content);
                }
                ReplyEvent::Hole { cookie, offset, len, last } => {
                    let pending = self.find(cookie)?;
                    let (start, end) = pending.claim_range(offset, len)?;
                    pending.data[start..end].fill(0);
                    (cookie, last)
                }
                ReplyEvent::BlockStatus { cookie, context_id, extents, last } => {
                    let expected = self.allocation_context == Some(context_id);
                    self.find(cookie)?.take_extents(cookie, expected, extents)?;
                    (cookie, last)
                }
                ReplyEvent::Error { cookie, error, message, offset, last } => {
                    self.find(cookie)?.refuse(error, message, offset);
                    (cookie, last)
                }
                ReplyEvent::Done { cookie } => (cookie, true),
            };
            if last {
                return self.finish(cookie);
            }
        }
    }

    /// The buffer for outstanding read data. Empty if none is outstanding.
    pub fn content(&mut self) -> &mut [u8] {
        let Some(ContentCursor { cookie, start, end, .. }) = self.cursor else { return &mut [] };
        let pending =
            self.pending.get_mut(&cookie).expect("content belongs to an in-flight request");
        &mut pending.data[start..end]
    }

    /// Records that the first `count` bytes of [`content`](Self::content) were read directly from
    /// the socket.
    ///
    /// # Panics
    /// If `count` exceeds the outstanding content.
    pub fn content_received(&mut self, count: usize) {
        self.decoder.payload_received(count);
        if let Some(cursor) = &mut self.cursor {
            cursor.start += count;
        }
    }

    fn take_content(&mut self, input: &mut BytesMut) {
        let Some(cursor) = &mut self.cursor else { return };
        let pending = self.pending.get_mut(&cursor.cookie);
        let data = &mut pending.expect("content belongs to an in-flight request").data;
        cursor.start += self.decoder.take_payload(input, &mut data[cursor.start..cursor.end]);
    }

    fn find(&mut self, cookie: u64) -> Result<&mut InFlightRequest, ExchangeError> {
        self.pending.get_mut(&cookie).ok_or(ExchangeError::UnknownCookie { cookie })
    }

    fn finish(&mut self, cookie: u64) -> Result<ExchangeEvent, ExchangeError> {
        let pending = self.pending.remove(&cookie);
        let outcome = pending.ok_or(ExchangeError::UnknownCookie { cookie })?.finish(cookie)?;
        Ok(ExchangeEvent::Answered { cookie, outcome })
    }
}

impl InFlightRequest {
    fn new(command: Command, data: Vec<u8>) -> Self {
        Self { command, data, covered: BTreeMap::new(), extents: None, refusal: None }
    }

    fn read(&self) -> Option<PendingRead> {
        match self.command {
            Command::Read { offset, len, .. } => Some(PendingRead { offset, len }),
            _ => None,
        }
    }

    /// Marks `len` bytes at export offset `offset` as received. Returns their range in `data`.
    fn claim_range(&mut self, offset: u64, len: u64) -> Result<(usize, usize), ExchangeError> {
        let misplaced = ExchangeError::Misplaced { offset, len };
        let PendingRead { offset: from, len: requested } = self.read().ok_or(misplaced)?;
        let range = || {
            let start = offset.checked_sub(from)?;
            let end = start.checked_add(len).filter(|end| *end <= requested)?;
            Some((usize::try_from(start).ok()?, usize::try_from(end).ok()?))
        };
        let (start, end) = range().ok_or(misplaced)?;
        let before = self.covered.range(..end).next_back().map(|(start, end)| (*start, *end));
        if before.is_some_and(|(_, covered)| covered > start) {
            return Err(misplaced);
        }
        let first = match before {
            Some((first, covered)) if covered == start => first,
            _ => start,
        };
        let merged_end = self.covered.remove(&end).unwrap_or(end);
        self.covered.insert(first, merged_end);
        if self.covered.len() > READ_PIECES_MAX {
            return Err(ExchangeError::TooManyPieces);
        }
        let requested = usize::try_from(requested).map_err(|_| misplaced)?;
        if self.data.len() != requested {
            self.data.resize(requested, 0);
        }
        Ok((start, end))
    }

    fn take_extents(
        &mut self,
        cookie: u64,
        expected: bool,
        mut extents: Vec<Extent>,
    ) -> Result<(), ExchangeError> {
        let Command::BlockStatus { len: requested, .. } = self.command else {
            return Err(ExchangeError::OtherKind { cookie });
        };
        if !expected || self.extents.is_some() {
            return Err(ExchangeError::OtherKind { cookie });
        }
        let count = extents.len();
        let mut left = requested;
        for (index, extent) in extents.iter_mut().enumerate() {
            if left == 0 || (extent.len > left && index + 1 < count) {
                return Err(ExchangeError::StatusBeyondRequest);
            }
            // Only the last extent may exceed the request. The excess is not needed.
            extent.len = extent.len.min(left);
            left -= extent.len;
        }
        self.extents = Some(extents);
        Ok(())
    }

    /// Keeps only the first error, which is the cause. A server may send more for later chunks.
    fn refuse(&mut self, error: NbdError, message: String, offset: Option<u64>) {
        let command = self.command.kind().name();
        let offset = offset.unwrap_or_else(|| self.command.range().0);
        self.refusal.get_or_insert(ErrorReply { error, message, command, offset });
    }

    fn finish(self, cookie: u64) -> Result<Result<SuccessReply, ErrorReply>, ExchangeError> {
        if let Some(refusal) = self.refusal {
            return Ok(Err(refusal));
        }
        Ok(Ok(match self.command {
            Command::Read { len, .. } => {
                // Ranges do not overlap, so their sum tells whether they cover the read.
                let received =
                    self.covered.iter().map(|(start, end)| (end - start) as u64).sum::<u64>();
                if received != len {
                    return Err(ExchangeError::Incomplete { len, received });
                }
                SuccessReply::Data(self.data)
            }
            Command::BlockStatus { .. } => {
                SuccessReply::Extents(self.extents.ok_or(ExchangeError::OtherKind { cookie })?)
            }
            _ => SuccessReply::Done,
        }))
    }
}

#[cfg(test)]
mod tests {
    use crate::constants::TransmissionFlags;
    use crate::export::{ExportInfo, Negotiated};
    use crate::handshake::client::RemoteExport;
    use crate::reply::ReplyEncoder;
    use crate::request::ReplyTo;

    use super::*;

    const CONTEXT: u32 = 7;
    const TO: ReplyTo = ReplyTo { cookie: 0, offset: 100 };

    fn exchange(replies: ReplyStyle) -> (Exchange, ReplyEncoder) {
        let flags = TransmissionFlags::HAS_FLAGS;
        let export = RemoteExport {
            size: 1 << 20,
            flags,
            name: None,
            description: None,
            block_size: None,
            locality: None,
        };
        let attached = Attached { export, replies, allocation_context: Some(CONTEXT) };
        let name = "v".parse().unwrap();
        let info = ExportInfo { name, description: String::new(), size: 1 << 20, read_only: false };
        let negotiated = Negotiated { export: info, replies, allocation_context: Some(CONTEXT) };
        (Exchange::new(&attached), ReplyEncoder::new(&negotiated))
    }

    /// An exchange with one request in flight, cookie 0.
    fn with_request(command: Command) -> (Exchange, ReplyEncoder) {
        let (mut exchange, encoder) = exchange(ReplyStyle::Extended);
        let mut out = BytesMut::new();
        // The old content of a reused buffer must not leak into the result.
        assert_eq!(exchange.begin(&mut out, command, vec![0xee; 8]), Ok(0));
        assert!(!out.is_empty());
        (exchange, encoder)
    }

    const READ: Command = Command::Read { offset: 100, len: 8, dont_fragment: false };
    const STATUS: Command = Command::BlockStatus { offset: 100, len: 8192, req_one: false };

    /// Feeds `bytes` one at a time and returns the result.
    fn outcome(exchange: &mut Exchange, bytes: &[u8]) -> Result<ExchangeEvent, ExchangeError> {
        let mut input = BytesMut::new();
        for byte in bytes {
            if let Some(target) = exchange.content().first_mut() {
                *target = *byte;
                exchange.content_received(1);
            } else {
                input.extend_from_slice(&[*byte]);
            }
            if exchange.content().is_empty() {
                match exchange.receive(&mut input)? {
                    ExchangeEvent::NeedMore | ExchangeEvent::Content => {}
                    answered @ ExchangeEvent::Answered { .. } => return Ok(answered),
                }
            }
        }
        Ok(ExchangeEvent::NeedMore)
    }

    fn piece(encoder: &ReplyEncoder, out: &mut BytesMut, offset: u64, data: &[u8], last: bool) {
        encoder.read_prefix(out, &TO, offset, data.len() as u64, last);
        out.extend_from_slice(data);
    }

    #[test]
    fn chunks_are_assembled_in_any_order() {
        let (mut exchange, encoder) = with_request(READ);
        let mut bytes = BytesMut::new();
        piece(&encoder, &mut bytes, 104, b"ever", false);
        encoder.read_hole(&mut bytes, &TO, 102, 2, false);
        piece(&encoder, &mut bytes, 100, b"ho", true);
        let whole = Ok(SuccessReply::Data(b"ho\0\0ever".to_vec()));
        let answered = ExchangeEvent::Answered { cookie: 0, outcome: whole };
        assert_eq!(outcome(&mut exchange, &bytes), Ok(answered));
        assert_eq!(exchange.in_flight(), 0);
    }

    #[test]
    fn buffered_content_is_consumed_first() {
        let (mut exchange, encoder) = with_request(READ);
        let mut input = BytesMut::new();
        piece(&encoder, &mut input, 100, b"wherever", true);
        let rest = input.split_off(input.len() - 3);
        assert_eq!(exchange.receive(&mut input), Ok(ExchangeEvent::Content));
        assert!(input.is_empty());
        exchange.content().copy_from_slice(&rest);
        exchange.content_received(3);
        let whole = Ok(SuccessReply::Data(b"wherever".to_vec()));
        let answered = ExchangeEvent::Answered { cookie: 0, outcome: whole };
        assert_eq!(exchange.receive(&mut input), Ok(answered));
    }

    #[test]
    fn content_that_overlaps_or_is_missing_is_an_error() {
        for (first, second) in [((100, 4), (103, 2)), ((103, 2), (100, 4)), ((102, 2), (102, 2))] {
            let (mut exchange, encoder) = with_request(READ);
            let mut bytes = BytesMut::new();
            for (offset, len) in [first, second] {
                piece(&encoder, &mut bytes, offset, &vec![1; len], false);
            }
            let found = outcome(&mut exchange, &bytes);
            assert!(matches!(found, Err(ExchangeError::Misplaced { .. })), "{found:?}");
        }
        let (mut exchange, encoder) = with_request(READ);
        let mut bytes = BytesMut::new();
        piece(&encoder, &mut bytes, 101, b"7 bytes", true);
        let missing = ExchangeError::Incomplete { len: 8, received: 7 };
        assert_eq!(outcome(&mut exchange, &bytes), Err(missing));
        let (mut exchange, encoder) = with_request(READ);
        let mut bytes = BytesMut::new();
        encoder.done(&mut bytes, &TO);
        let missing = ExchangeError::Incomplete { len: 8, received: 0 };
        assert_eq!(outcome(&mut exchange, &bytes), Err(missing));
    }

    #[test]
    fn too_many_disjoint_chunks_are_an_error() {
        let len = 4 * READ_PIECES_MAX as u64;
        let command = Command::Read { offset: 0, len, dont_fragment: false };
        let (mut exchange, encoder) = with_request(command);
        let mut input = BytesMut::new();
        for index in 0..=READ_PIECES_MAX as u64 {
            encoder.read_hole(&mut input, &ReplyTo { cookie: 0, offset: 0 }, 2 * index, 1, false);
        }
        assert_eq!(exchange.receive(&mut input), Err(ExchangeError::TooManyPieces));
    }

    #[test]
    fn replies_that_match_no_request_are_errors() {
        let unknown_request = ReplyTo { cookie: 9, offset: 0 };
        let (mut exchange, encoder) = with_request(Command::Flush);
        let mut bytes = BytesMut::new();
        encoder.done(&mut bytes, &unknown_request);
        let unknown = ExchangeError::UnknownCookie { cookie: 9 };
        assert_eq!(outcome(&mut exchange, &bytes), Err(unknown));
        let zero = Extent { len: 4096, hole: true, zero: true };
        for command in [READ, Command::Flush] {
            let (mut exchange, encoder) = with_request(command);
            let mut bytes = BytesMut::new();
            encoder.block_status(&mut bytes, &TO, CONTEXT, &[zero], true);
            let other = ExchangeError::OtherKind { cookie: 0 };
            assert_eq!(outcome(&mut exchange, &bytes), Err(other));
        }
        // No status chunk, a chunk of the wrong context, and duplicate chunks.
        for contexts in [&[][..], &[CONTEXT + 1], &[CONTEXT, CONTEXT]] {
            let (mut exchange, encoder) = with_request(STATUS);
            let mut bytes = BytesMut::new();
            for context in contexts {
                encoder.block_status(&mut bytes, &TO, *context, &[zero], false);
            }
            encoder.done(&mut bytes, &TO);
            let other = ExchangeError::OtherKind { cookie: 0 };
            assert_eq!(outcome(&mut exchange, &bytes), Err(other), "{contexts:?}");
        }
    }

    #[test]
    fn block_status_is_limited_to_the_request() {
        let extent = |len| Extent { len, hole: false, zero: false };
        let answer = |extents: &[Extent]| {
            let (mut exchange, encoder) = with_request(STATUS);
            let mut bytes = BytesMut::new();
            encoder.block_status(&mut bytes, &TO, CONTEXT, extents, true);
            match outcome(&mut exchange, &bytes)? {
                ExchangeEvent::Answered { outcome, .. } => Ok(outcome.unwrap()),
                other => panic!("{other:?}"),
            }
        };
        let whole = [extent(4096), extent(4096)];
        assert_eq!(answer(&whole), Ok(SuccessReply::Extents(whole.to_vec())));
        let longer = [extent(4096), extent(1 << 40)];
        assert_eq!(answer(&longer), Ok(SuccessReply::Extents(whole.to_vec())));
        let beyond = Err(ExchangeError::StatusBeyondRequest);
        assert_eq!(answer(&[extent(1 << 40), extent(1)]), beyond);
        assert_eq!(answer(&[extent(4096), extent(4096), extent(1)]), beyond);
    }

    #[test]
    fn the_first_error_of_a_reply_is_its_outcome() {
        let (mut exchange, encoder) = with_request(READ);
        let mut bytes = BytesMut::new();
        piece(&encoder, &mut bytes, 100, b"some", false);
        encoder.read_error_after_data(&mut bytes, &TO, 104, NbdError::Io, "bad sector");
        let Ok(ExchangeEvent::Answered { outcome: Err(refusal), .. }) =
            outcome(&mut exchange, &bytes)
        else {
            panic!("no answer");
        };
        assert_eq!((refusal.error, refusal.offset), (NbdError::Io, 104));
        let text = "the server answered read at 104: input/output error (bad sector)";
        assert_eq!(refusal.to_string(), text);
    }

    #[test]
    fn data_follows_a_simple_reply() {
        let (mut exchange, encoder) = exchange(ReplyStyle::Simple);
        let mut out = BytesMut::new();
        exchange.begin(&mut out, READ, Vec::new()).unwrap();
        let mut bytes = BytesMut::new();
        piece(&encoder, &mut bytes, 100, b"8 bytes!", true);
        let whole = Ok(SuccessReply::Data(b"8 bytes!".to_vec()));
        let answered = ExchangeEvent::Answered { cookie: 0, outcome: whole };
        assert_eq!(outcome(&mut exchange, &bytes), Ok(answered));
    }
}
