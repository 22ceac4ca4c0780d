//! The framing of the relay protocol.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use nbd_model::checksum::crc32c;

/// The first bytes of a relay. The last byte is the protocol version. The first byte distinguishes
/// a relay from HTTP/2.
pub const PREAMBLE: [u8; 8] = *b"CBrelay\x03";

/// Bytes of a frame before its body.
pub const HEADER_BYTES: usize = 24;

/// Longest body. A mutation of 1 MiB with its checksums fits, and so does a piece of a read.
pub const BODY_BYTES_MAX: usize = (1 << 20) + (64 << 10);

/// The type of a frame. The numbers are part of the wire format and never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// Opens or resumes the session.
    Hello = 1,
    /// A write, trim or write-zeroes.
    Mutation = 2,
    /// Asks for bytes.
    Read = 3,
    /// Asks which parts of a range are allocated.
    Status = 4,
    /// The next request is traced.
    Trace = 5,
    /// Asks for credit under the volume's limits.
    AskCredit = 6,
    /// Replaces `Hello` on a relay that reads from a follower.
    Follow = 7,
    /// A front end's message about local reads.
    LocalRead = 8,
    /// The reply to `Hello`.
    AttachReply = 16,
    /// The log has applied or rejected a mutation.
    Applied = 17,
    /// A mutation was not proposed.
    Refused = 18,
    /// A piece of a read.
    Bytes = 19,
    /// The result of a block status.
    Extents = 20,
    /// A query has failed.
    Failed = 21,
    /// The leader closes the relay.
    End = 22,
    /// A heartbeat while requests are outstanding.
    Alive = 23,
    /// The session was ended in the log.
    Ended = 24,
    /// Asks the front end to trace its next requests.
    Sample = 25,
    /// The reply to `AskCredit`.
    Granted = 26,
    /// The front end's credit is void.
    Revoked = 27,
    /// A leader's message about local reads.
    Lease = 28,
}

impl Kind {
    const fn from_u8(kind: u8) -> Option<Self> {
        Some(match kind {
            1 => Self::Hello,
            2 => Self::Mutation,
            3 => Self::Read,
            4 => Self::Status,
            5 => Self::Trace,
            6 => Self::AskCredit,
            7 => Self::Follow,
            8 => Self::LocalRead,
            16 => Self::AttachReply,
            17 => Self::Applied,
            18 => Self::Refused,
            19 => Self::Bytes,
            20 => Self::Extents,
            21 => Self::Failed,
            22 => Self::End,
            23 => Self::Alive,
            24 => Self::Ended,
            25 => Self::Sample,
            26 => Self::Granted,
            27 => Self::Revoked,
            28 => Self::Lease,
            _ => return None,
        })
    }
}

/// An invalid frame header. The relay must be closed, because the next frame boundary is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The header does not match its checksum.
    #[error("a frame's header is damaged")]
    Header,
    /// A kind that this version does not know.
    #[error("unknown frame kind {0}")]
    UnknownKind(u8),
    /// The reserved bits are not zero.
    #[error("a frame with reserved bits set")]
    ReservedBits,
    /// A body longer than [`BODY_BYTES_MAX`].
    #[error("a frame of {0} bytes exceeds the limit of {BODY_BYTES_MAX}")]
    TooLong(u32),
}

/// A received frame whose body is not verified yet. The checksum's coverage depends on the message,
/// so the caller must check it with [`Frame::is_intact`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// The type of the frame.
    pub kind: Kind,
    /// Flags or a result code, depending on `kind`.
    pub code: u8,
    /// Usually the sequence number or query id of the request.
    pub id: u64,
    /// The bytes after the header.
    pub body: Bytes,
    crc: u32,
}

impl Frame {
    /// Whether the first `covered` bytes of the body match the checksum. The checksum covers the
    /// whole body except a mutation's payload.
    #[must_use]
    pub fn is_intact(&self, covered: usize) -> bool {
        self.body.get(..covered).is_some_and(|body| crc32c(body) == self.crc)
    }
}

#[derive(Debug, Clone, Copy)]
struct Header {
    kind: Kind,
    code: u8,
    id: u64,
    body_len: usize,
    crc: u32,
}

/// Splits a byte stream into frames.
#[derive(Debug, Default)]
pub struct Decoder {
    /// The header of a frame whose body is incomplete.
    header: Option<Header>,
}

impl Decoder {
    /// Splits the next frame off `input` without copying. Returns `None` if the frame is
    /// incomplete.
    ///
    /// # Errors
    /// The header is invalid. The rest of the stream cannot be decoded.
    pub fn decode(&mut self, input: &mut BytesMut) -> Result<Option<Frame>, FrameError> {
        let header = match self.header {
            Some(header) => header,
            None => match input.first_chunk::<HEADER_BYTES>() {
                Some(bytes) => {
                    let header = decode_header(bytes)?;
                    input.advance(HEADER_BYTES);
                    header
                }
                None => return Ok(None),
            },
        };
        if input.len() < header.body_len {
            self.header = Some(header);
            return Ok(None);
        }
        self.header = None;
        let Header { kind, code, id, body_len, crc } = header;
        Ok(Some(Frame { kind, code, id, body: input.split_to(body_len).freeze(), crc }))
    }

    /// The total input length needed for the next header or body. At most [`BODY_BYTES_MAX`].
    #[must_use]
    pub fn bytes_needed(&self) -> usize {
        self.header.map_or(HEADER_BYTES, |header| header.body_len)
    }

    /// Whether a header is decoded and its body is incomplete.
    #[must_use]
    pub const fn is_mid_frame(&self) -> bool {
        self.header.is_some()
    }
}

fn decode_header(bytes: &[u8; HEADER_BYTES]) -> Result<Header, FrameError> {
    let u32_at = |at: usize| u32::from_le_bytes([0, 1, 2, 3].map(|byte| bytes[at + byte]));
    if crc32c(&bytes[..20]) != u32_at(20) {
        return Err(FrameError::Header);
    }
    let kind = Kind::from_u8(bytes[0]).ok_or(FrameError::UnknownKind(bytes[0]))?;
    if bytes[2..4] != [0, 0] {
        return Err(FrameError::ReservedBits);
    }
    let body_len = usize::try_from(u32_at(4)).unwrap_or(usize::MAX);
    if body_len > BODY_BYTES_MAX {
        return Err(FrameError::TooLong(u32_at(4)));
    }
    let id = u64::from(u32_at(8)) | u64::from(u32_at(12)) << 32;
    Ok(Header { kind, code: bytes[1], id, body_len, crc: u32_at(16) })
}

/// Appends the header for a body with `body_len` bytes and checksum `crc`.
pub(crate) fn put_header(
    out: &mut BytesMut,
    kind: Kind,
    code: u8,
    id: u64,
    body_len: usize,
    crc: u32,
) {
    debug_assert!(body_len <= BODY_BYTES_MAX, "{kind:?} of {body_len} bytes");
    let mut header = [0; HEADER_BYTES];
    let mut rest = &mut header[..];
    rest.put_u8(kind as u8);
    rest.put_u8(code);
    rest.put_u16_le(0);
    rest.put_u32_le(u32::try_from(body_len).unwrap_or(u32::MAX));
    rest.put_u64_le(id);
    rest.put_u32_le(crc);
    let header_crc = crc32c(&header[..20]);
    header[20..].copy_from_slice(&header_crc.to_le_bytes());
    out.put_slice(&header);
}

/// Appends a complete frame to `out`.
pub(crate) fn put(out: &mut BytesMut, kind: Kind, code: u8, id: u64, body: &[u8]) {
    put_header(out, kind, code, id, body.len(), crc32c(body));
    out.put_slice(body);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn frames_round_trip_at_every_split_point() {
        let mut wire = BytesMut::new();
        put(&mut wire, Kind::Read, 1, 7, b"sixteen bytes ..");
        put(&mut wire, Kind::Applied, 0, u64::MAX, b"");
        for cut in 0..=wire.len() {
            let (mut decoder, mut input) = (Decoder::default(), BytesMut::from(&wire[..cut]));
            let mut frames = Vec::new();
            while let Some(frame) = decoder.decode(&mut input).unwrap() {
                frames.push(frame);
            }
            input.extend_from_slice(&wire[cut..]);
            while let Some(frame) = decoder.decode(&mut input).unwrap() {
                frames.push(frame);
            }
            let [first, second] = &frames[..] else { panic!("{frames:?}") };
            assert_eq!((first.kind, first.code, first.id), (Kind::Read, 1, 7));
            assert_eq!(first.body, &b"sixteen bytes .."[..]);
            assert!(first.is_intact(16) && !first.is_intact(15) && !first.is_intact(17));
            assert_eq!((second.kind, second.id), (Kind::Applied, u64::MAX));
            assert!(input.is_empty() && !decoder.is_mid_frame());
        }
    }

    #[test]
    fn a_length_is_refused_before_its_body_is_waited_for() {
        let mut wire = BytesMut::new();
        put_header(&mut wire, Kind::Mutation, 0, 1, BODY_BYTES_MAX, 0);
        let mut decoder = Decoder::default();
        assert_eq!(decoder.decode(&mut wire), Ok(None));
        assert_eq!(decoder.bytes_needed(), BODY_BYTES_MAX);
        let mut header = [0; HEADER_BYTES];
        header[0] = Kind::Mutation as u8;
        header[4..8].copy_from_slice(&u32::MAX.to_le_bytes());
        let crc = crc32c(&header[..20]);
        header[20..].copy_from_slice(&crc.to_le_bytes());
        let refused = Decoder::default().decode(&mut BytesMut::from(&header[..]));
        assert_eq!(refused, Err(FrameError::TooLong(u32::MAX)));
    }

    proptest! {
        #[test]
        fn damage_anywhere_is_found(
            body in proptest::collection::vec(any::<u8>(), 0..64),
            id: u64,
            code: u8,
            at: prop::sample::Index,
            bit in 0..8_u32,
        ) {
            let mut wire = BytesMut::new();
            put(&mut wire, Kind::Bytes, code, id, &body);
            let at = at.index(wire.len());
            wire[at] ^= 1_u8 << bit;
            let decoded = Decoder::default().decode(&mut wire);
            let found = match &decoded {
                Ok(Some(frame)) => !frame.is_intact(frame.body.len()),
                Ok(None) => false,
                Err(_) => true,
            };
            prop_assert!(found, "{decoded:?}");
        }

        #[test]
        fn arbitrary_input_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..99)) {
            let mut input = BytesMut::from(&bytes[..]);
            let _ = Decoder::default().decode(&mut input);
        }
    }
}
