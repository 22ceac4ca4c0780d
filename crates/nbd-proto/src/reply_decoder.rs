//! Client side of transmission: bytes in, replies out.

use bytes::{Buf, BytesMut};

use crate::constants::{
    AllocationFlags, EXTENDED_REPLY_HEADER_BYTES, EXTENDED_REPLY_MAGIC, ReplyFlags,
    SIMPLE_REPLY_HEADER_BYTES, SIMPLE_REPLY_MAGIC, STRUCTURED_REPLY_HEADER_BYTES,
    STRUCTURED_REPLY_MAGIC, chunk,
};
use crate::error::{NbdError, ReplyError};
use crate::export::ReplyStyle;
use crate::limits::{ERROR_CHUNK_BYTES_MAX, ERROR_TEXT_BYTES_MAX, REPLY_EXTENTS_MAX};
use crate::reply::Extent;
use crate::wire::Reader;

/// Decodes a server's byte stream into replies.
///
/// Call [`decode`](Self::decode) until it returns [`ReplyEvent::NeedMore`]. After
/// [`ReplyEvent::Data`], consume all the data before calling `decode` again. Use
/// [`take_payload`](Self::take_payload) for bytes that are already in `input`. Read the rest from
/// the socket, and report it with [`payload_received`](Self::payload_received).
///
/// The decoder checks that content lies within its read. The caller must check that the chunks
/// cover the read without overlap.
///
/// Memory: `input` never needs to hold more than a block status chunk of [`REPLY_EXTENTS_MAX`]
/// extents.
#[derive(Debug)]
pub struct ReplyDecoder {
    replies: ReplyStyle,
    /// Data bytes of the last content chunk still to come.
    payload_remaining: u64,
}

/// The range of an in-flight read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingRead {
    /// Byte offset in the export.
    pub offset: u64,
    /// Length in bytes.
    pub len: u64,
}

/// The result of [`ReplyDecoder::decode`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplyEvent {
    /// More input is needed.
    NeedMore,
    /// The end of a reply. The request succeeded, unless an error came before.
    Done {
        /// The client's id for the request.
        cookie: u64,
    },
    /// The request failed.
    Error {
        /// The client's id for the request.
        cookie: u64,
        /// The NBD error code.
        error: NbdError,
        /// The server's text; may be empty.
        message: String,
        /// The offset of the failure, if the server sent one.
        offset: Option<u64>,
        /// Whether this ends the reply.
        last: bool,
    },
    /// The `len` bytes at `offset` follow in the stream. `len` is never zero.
    Data {
        /// The client's id for the request.
        cookie: u64,
        /// Byte offset in the export.
        offset: u64,
        /// Length in bytes.
        len: u64,
        /// Whether this ends the reply.
        last: bool,
    },
    /// `len` bytes at `offset` are zeroes.
    Hole {
        /// The client's id for the request.
        cookie: u64,
        /// Byte offset in the export.
        offset: u64,
        /// Length in bytes.
        len: u64,
        /// Whether this ends the reply.
        last: bool,
    },
    /// Allocation status, starting at the request's offset.
    BlockStatus {
        /// The client's id for the request.
        cookie: u64,
        /// Id of the metadata context.
        context_id: u32,
        /// One or more consecutive, non-empty extents.
        extents: Vec<Extent>,
        /// Whether this ends the reply.
        last: bool,
    },
}

/// A chunk's header, of either style.
#[derive(Clone, Copy, Debug)]
struct ChunkHeader {
    header_len: usize,
    last: bool,
    kind: u16,
    cookie: u64,
    /// Offset of the request, which only extended replies repeat.
    offset: Option<u64>,
    length: u64,
}

impl ReplyDecoder {
    /// Creates a decoder for the bytes that follow the handshake.
    pub fn new(replies: ReplyStyle) -> Self {
        Self { replies, payload_remaining: 0 }
    }

    /// Decodes the next reply or chunk, and consumes nothing beyond it.
    ///
    /// `pending` maps a cookie to the range of its in-flight read, or to `None` for other requests.
    /// The decoder needs the range because simple replies carry no length. Errors are fatal: every
    /// later call returns the same error.
    ///
    /// # Panics
    ///
    /// If content is still outstanding.
    pub fn decode(
        &mut self,
        input: &mut BytesMut,
        pending: impl FnOnce(u64) -> Option<PendingRead>,
    ) -> Result<ReplyEvent, ReplyError> {
        assert!(self.payload_remaining == 0, "decode called with content outstanding");
        let Some(magic) = Reader::new(input).u32() else { return Ok(ReplyEvent::NeedMore) };
        match (self.replies, magic) {
            (ReplyStyle::Simple | ReplyStyle::Structured, SIMPLE_REPLY_MAGIC) => {
                self.decode_simple(input, pending)
            }
            (ReplyStyle::Structured, STRUCTURED_REPLY_MAGIC)
            | (ReplyStyle::Extended, EXTENDED_REPLY_MAGIC) => match self.chunk(input) {
                Some(chunk) => self.decode_chunk(input, chunk, pending),
                None => Ok(ReplyEvent::NeedMore),
            },
            _ => Err(ReplyError::BadMagic { found: magic }),
        }
    }

    /// Bytes of the last [`ReplyEvent::Data`] that are still to come.
    pub fn payload_remaining(&self) -> u64 {
        self.payload_remaining
    }

    /// Moves as much of the outstanding content as possible from `input` to `dest`. Returns the
    /// number of bytes moved.
    pub fn take_payload(&mut self, input: &mut BytesMut, dest: &mut [u8]) -> usize {
        let remaining = usize::try_from(self.payload_remaining).unwrap_or(usize::MAX);
        let count = input.len().min(dest.len()).min(remaining);
        input.copy_to_slice(&mut dest[..count]);
        self.payload_remaining -= count as u64;
        count
    }

    /// Records that `count` content bytes were read directly from the socket. `input` must have
    /// been empty.
    ///
    /// # Panics
    ///
    /// If `count` exceeds the outstanding content.
    pub fn payload_received(&mut self, count: usize) {
        let count = count as u64;
        assert!(count <= self.payload_remaining, "more content received than outstanding");
        self.payload_remaining -= count;
    }

    fn decode_simple(
        &mut self,
        input: &mut BytesMut,
        pending: impl FnOnce(u64) -> Option<PendingRead>,
    ) -> Result<ReplyEvent, ReplyError> {
        let mut reader = Reader::new(input);
        let (Some(_), Some(code), Some(cookie)) = (reader.u32(), reader.u32(), reader.u64()) else {
            return Ok(ReplyEvent::NeedMore);
        };
        let read = pending(cookie);
        if read.is_some() && self.replies == ReplyStyle::Structured {
            return Err(ReplyError::SimpleReplyToRead);
        }
        input.advance(SIMPLE_REPLY_HEADER_BYTES);
        if code != 0 {
            let (error, message) = (NbdError::from_code(code), String::new());
            return Ok(ReplyEvent::Error { cookie, error, message, offset: None, last: true });
        }
        match read {
            Some(PendingRead { offset, len }) if len > 0 => {
                self.payload_remaining = len;
                Ok(ReplyEvent::Data { cookie, offset, len, last: true })
            }
            _ => Ok(ReplyEvent::Done { cookie }),
        }
    }

    fn chunk(&self, input: &[u8]) -> Option<ChunkHeader> {
        let extended = self.replies == ReplyStyle::Extended;
        let header_len =
            if extended { EXTENDED_REPLY_HEADER_BYTES } else { STRUCTURED_REPLY_HEADER_BYTES };
        let mut reader = Reader::new(input.get(..header_len)?);
        reader.u32()?;
        let last = ReplyFlags::from_bits(reader.u16()?).contains(ReplyFlags::DONE);
        let kind = reader.u16()?;
        let cookie = reader.u64()?;
        let offset = if extended { Some(reader.u64()?) } else { None };
        let length = if extended { reader.u64()? } else { u64::from(reader.u32()?) };
        Some(ChunkHeader { header_len, last, kind, cookie, offset, length })
    }

    fn decode_chunk(
        &mut self,
        input: &mut BytesMut,
        chunk: ChunkHeader,
        pending: impl FnOnce(u64) -> Option<PendingRead>,
    ) -> Result<ReplyEvent, ReplyError> {
        let ChunkHeader { header_len, kind, cookie, length, .. } = chunk;
        let bad_length = ReplyError::BadChunkLength { kind, length };
        let status_kind = match self.replies {
            ReplyStyle::Extended => chunk::BLOCK_STATUS_EXT,
            _ => chunk::BLOCK_STATUS,
        };
        // The whole payload must be buffered before anything is consumed. Data chunks need only
        // their offset field.
        let needed = match kind {
            chunk::NONE if length == 0 => 0,
            chunk::OFFSET_DATA if length > 8 => 8,
            chunk::OFFSET_HOLE if length == 12 => 12,
            chunk::NONE | chunk::OFFSET_DATA | chunk::OFFSET_HOLE => return Err(bad_length),
            kind if kind == status_kind => {
                bounded(length, 16 * REPLY_EXTENTS_MAX + 8).ok_or(bad_length)?
            }
            kind if kind & chunk::ERROR_BIT != 0 => {
                bounded(length, ERROR_CHUNK_BYTES_MAX).ok_or(bad_length)?
            }
            kind => return Err(ReplyError::UnknownChunk { kind }),
        };
        let Some(payload) = input.get(header_len..header_len + needed) else {
            return Ok(ReplyEvent::NeedMore);
        };
        let malformed = ReplyError::BadChunk { kind };
        let event = match kind {
            chunk::NONE if chunk.last => ReplyEvent::Done { cookie },
            chunk::NONE => return Err(malformed),
            chunk::OFFSET_DATA | chunk::OFFSET_HOLE => content(&chunk, payload, pending(cookie))?,
            kind if kind == status_kind => {
                block_status(&chunk, payload, self.replies).ok_or(malformed)?
            }
            _ => error(&chunk, payload).ok_or(malformed)?,
        };
        input.advance(header_len + needed);
        if let ReplyEvent::Data { len, .. } = event {
            self.payload_remaining = len;
        }
        Ok(event)
    }
}

fn bounded(length: u64, max: usize) -> Option<usize> {
    usize::try_from(length).ok().filter(|length| *length <= max)
}

fn content(
    chunk: &ChunkHeader,
    payload: &[u8],
    read: Option<PendingRead>,
) -> Result<ReplyEvent, ReplyError> {
    let ChunkHeader { kind, cookie, last, length, .. } = *chunk;
    let read = read.ok_or(ReplyError::NotARead { cookie })?;
    if chunk.offset.is_some_and(|offset| offset != read.offset) {
        return Err(ReplyError::BadChunk { kind });
    }
    let mut reader = Reader::new(payload);
    let offset = reader.u64().ok_or(ReplyError::BadChunk { kind })?;
    let len = match kind {
        chunk::OFFSET_DATA => length - 8,
        _ => u64::from(reader.u32().unwrap_or_default()),
    };
    // The read's range comes from the client and cannot overflow. The server's range is checked.
    let end = read.offset.saturating_add(read.len);
    if offset < read.offset || offset.checked_add(len).is_none_or(|content_end| content_end > end) {
        return Err(ReplyError::OutsideRequest { offset, length: len });
    }
    match kind {
        chunk::OFFSET_DATA => Ok(ReplyEvent::Data { cookie, offset, len, last }),
        _ if len == 0 => Err(ReplyError::BadChunk { kind }),
        _ => Ok(ReplyEvent::Hole { cookie, offset, len, last }),
    }
}

fn block_status(chunk: &ChunkHeader, payload: &[u8], replies: ReplyStyle) -> Option<ReplyEvent> {
    let mut reader = Reader::new(payload);
    let context_id = reader.u32()?;
    let extended = replies == ReplyStyle::Extended;
    let announced = if extended { Some(reader.u32()?) } else { None };
    let extent_len = if extended { 16 } else { 8 };
    let count = reader.rest().len() / extent_len;
    if count > REPLY_EXTENTS_MAX || announced.is_some_and(|n| usize::try_from(n) != Ok(count)) {
        return None;
    }
    let mut extents = Vec::with_capacity(count);
    while !reader.is_empty() {
        let (len, flags) = if extended {
            (reader.u64()?, u32::try_from(reader.u64()? & u64::from(u32::MAX)).ok()?)
        } else {
            (u64::from(reader.u32()?), reader.u32()?)
        };
        if len == 0 {
            return None;
        }
        extents.push(Extent::from_wire(len, AllocationFlags::from_bits(flags)));
    }
    if extents.is_empty() {
        return None;
    }
    Some(ReplyEvent::BlockStatus { cookie: chunk.cookie, context_id, extents, last: chunk.last })
}

/// Decodes an error chunk, even of an unknown type ("All error chunk types have bit 15 set, and
/// begin with the same fields").
fn error(chunk: &ChunkHeader, payload: &[u8]) -> Option<ReplyEvent> {
    let mut reader = Reader::new(payload);
    let error = NbdError::from_code(reader.u32()?);
    let length = usize::from(reader.u16()?);
    let message = reader.bytes(length).filter(|text| text.len() <= ERROR_TEXT_BYTES_MAX)?;
    let message = String::from_utf8_lossy(message).into_owned();
    let offset = match chunk.kind {
        chunk::ERROR_OFFSET => Some(reader.u64()?),
        _ => None,
    };
    Some(ReplyEvent::Error { cookie: chunk.cookie, error, message, offset, last: chunk.last })
}
