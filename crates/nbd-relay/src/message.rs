//! The messages of the relay protocol, and their encoding as frames.

use std::ops::Range;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use nbd_model::checksum::{Crc32c, crc32c, crc32c_concat};
use nbd_model::limits::READ_BYTES_MAX;
use nbd_model::{
    BlockStatus, CommandHeader, CommandKind, Epoch, Extent, FormatLevel, Owner, Rejection,
    SessionId, ShardOrigin, VolumeId, decode_all, is_intact,
};
use nbd_session::{Query, QueryId};

use crate::frame::{BODY_BYTES_MAX, Frame, Kind, put, put_header};
use crate::local_reads::{LeaseNotice, LocalReadRequest};

/// Maximum size of one piece of a read. Pieces arrive in order. All but the last end on a 512-byte
/// boundary, so that each sector is read atomically.
pub const PIECE_BYTES_MAX: usize = 1 << 20;

/// Maximum length of the reason in [`FromLeader::End`].
pub const REASON_BYTES_MAX: usize = 1024;

/// How often a leader shows that it is alive while requests are unanswered.
pub const ALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum length of each string in a [`Hello`]. The node validates the cluster name further.
pub const HELLO_TEXT_BYTES_MAX: usize = 255;

/// Separates a client's address from the name in its certificate. Earlier releases refuse a fourth
/// text in a [`Hello`], but accept this one as a long address.
const CERTIFICATE_MARK: &str = " tls=";

/// Maximum length of the address of a client with a certificate. An IPv6 address needs 58 bytes.
const ADDRESS_BYTES_MAX: usize = 64;

/// Bytes of a [`Hello`] before its texts.
const HELLO_FIXED_BYTES: usize = 62;

/// Bodies up to this length are copied into the output buffer. Copying 16 KiB costs less than
/// another slice in a vectored write.
const COPIED_BYTES_MAX: usize = 16 << 10;

/// Flag in a run's length: the run consists of zeroes, which are not sent.
const RUN_IS_ZERO: u32 = 1 << 31;

/// Encoded size of an extent.
const EXTENT_BYTES: usize = 12;

const FORWARD: u8 = 1;
const HOLES: u8 = 1;
const IN_RUNS: u8 = 1;
const EXTENT_HOLE: u32 = 1;
const EXTENT_ZERO: u32 = 2;

/// Codes of an attach reply. A rejection is encoded as `REJECTED` plus its number.
const ATTACHED: u8 = 0;
const NOT_LEADER: u8 = 1;
const LOST: u8 = 2;
const MOVED: u8 = 3;
const REJECTED: u8 = 16;

/// Opens a session with epoch 1, or resumes it with a higher one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    /// Name of the target cluster.
    pub cluster: String,
    /// Number of the target shard.
    pub shard: u32,
    /// The session to open or resume.
    pub session: SessionId,
    /// The new attachment's epoch, at least 1.
    pub epoch: Epoch,
    /// The volume that the session is for.
    pub volume: VolumeId,
    /// The process that holds the session.
    pub owner: Owner,
    /// Describes the client for operators.
    pub caller: Caller,
    /// Asks a replica that does not lead to forward the relay to the leader.
    pub forward: bool,
}

/// Describes a session's client and its front end.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Caller {
    /// The client's `host:port`, as seen by the front end. At most [`HELLO_TEXT_BYTES_MAX`] bytes,
    /// without control characters.
    pub client: String,
    /// The name in the client's certificate, if the client uses TLS. Shares the limits of `client`.
    pub certificate: Option<String>,
    /// Name of the node or load balancer that serves the client. Has the same limits as `client`.
    pub via: String,
    /// When the client connected, in milliseconds since 1970 on the front end's clock.
    pub since_ms: u64,
    /// The highest format level that the front end supports.
    pub level_max: FormatLevel,
}

/// The leader's reply to a [`Hello`]. After a failure, only `End` follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttachReply {
    /// The log has opened or resumed the session with the requested epoch.
    Attached,
    /// This replica does not lead.
    NotLeader,
    /// Leadership was lost. The session may or may not have the requested epoch.
    Lost,
    /// The log refused to open the session.
    Rejected(Rejection),
    /// A split has given the volume and its sessions to this shard.
    Moved(ShardOrigin),
}

/// Why a request failed outside the log. A mutation that fails this way was not proposed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum RequestFailure {
    /// A replica's disk is full.
    NoSpace = 1,
    /// The disk failed, or the data is damaged and no good copy is available.
    Io = 2,
    /// The range exceeds the volume, which has shrunk since the client attached.
    PastEnd = 3,
    /// The volume was deleted.
    Gone = 4,
}

/// A contiguous part of a read: either data or known zeroes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Run {
    /// The run's position in the buffer that it describes.
    pub range: Range<usize>,
    /// The bytes are known to be zero and need not be sent.
    pub is_zero: bool,
}

impl Run {
    /// A run whose bytes must be sent.
    #[must_use]
    pub const fn data(range: Range<usize>) -> Self {
        Self { range, is_zero: false }
    }

    /// A run that is known to be zero.
    #[must_use]
    pub const fn zeroes(range: Range<usize>) -> Self {
        Self { range, is_zero: true }
    }
}

/// Requests and bytes that a front end may start under the limits of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Credit {
    /// Requests of the client, of any size.
    pub requests: u64,
    /// Bytes that these requests read or write.
    pub bytes: u64,
}

impl Credit {
    /// No credit.
    pub const NONE: Self = Self { requests: 0, bytes: 0 };

    /// More than a session can ever use.
    pub const UNLIMITED: Self = Self { requests: u64::MAX, bytes: u64::MAX };

    fn put(self, out: &mut BytesMut, kind: Kind, id: u64) {
        put(out, kind, 0, id, [self.requests, self.bytes].map(u64::to_le_bytes).as_flattened());
    }

    fn decode(mut body: Bytes) -> Self {
        Self { requests: body.get_u64_le(), bytes: body.get_u64_le() }
    }
}

/// Credit that becomes valid after a wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Grant {
    /// May be more or less than the front end has asked for.
    pub credit: Credit,
    /// Counts from the arrival of the grant.
    pub wait: Duration,
}

/// A message from a front end to a leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FromCaller {
    /// The first message of a relay.
    Hello(Hello),
    /// The first message of a relay to a follower. It opens nothing, and only reads follow.
    Follow(Hello),
    /// A message about reads from a follower.
    LocalRead(LocalReadRequest),
    /// The next request lacks this much credit.
    AskCredit(Credit),
    /// A write, trim or write-zeroes. At most [`SESSION_WINDOW`](nbd_model::limits::SESSION_WINDOW)
    /// may be unanswered.
    Mutation {
        /// The decoded header of `command`.
        header: CommandHeader,
        /// The encoded command. Its session, epoch and volume must match the hello.
        command: Bytes,
    },
    /// A read or a block status.
    Query {
        /// Unique among the outstanding queries.
        id: QueryId,
        /// The operation and its range.
        query: Query,
    },
    /// The request that comes next is traced.
    Trace {
        /// The sequence number or query id of the request.
        id: u64,
        /// The trace; never 0.
        trace_id: u128,
        /// The parent of the leader's spans; never 0.
        span_id: u64,
    },
}

/// A message from a leader to a front end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FromLeader {
    /// The first message, which answers the hello.
    AttachReply(AttachReply),
    /// The reply to [`FromCaller::AskCredit`].
    Granted(Grant),
    /// A message about reads from a follower.
    Lease(LeaseNotice),
    /// The volume's limits have changed, so all earlier credit is void.
    Revoked,
    /// The log has applied a mutation, now or on an earlier attempt, or has rejected it.
    Applied {
        /// The mutation's sequence number.
        seq: u64,
        /// `Ok` if the mutation took effect.
        result: Result<(), Rejection>,
    },
    /// A mutation was not proposed.
    Refused {
        /// The mutation's sequence number.
        seq: u64,
        /// The reason for the refusal.
        failed: RequestFailure,
    },
    /// The next piece of a read, with 1 to [`PIECE_BYTES_MAX`] bytes.
    Bytes {
        /// The read that the piece belongs to.
        id: QueryId,
        /// All bytes, including the zeroes.
        bytes: Bytes,
        /// Covers `bytes` in order, without gaps.
        runs: Vec<Run>,
    },
    /// The result of a block status: at least one extent.
    Extents {
        /// The query that is answered.
        id: QueryId,
        /// Contiguous from the requested offset. May cover less than the requested length.
        extents: Vec<Extent>,
    },
    /// A query has failed, and this is its last message.
    Failed {
        /// The query that failed.
        id: QueryId,
        /// The reason for the failure.
        failed: RequestFailure,
    },
    /// A heartbeat, sent every [`ALIVE_INTERVAL`] while requests are outstanding.
    Alive,
    /// An operator ended the session, or its volume was deleted. The session cannot be resumed.
    /// Unanswered mutations may have taken effect, but cannot do so later.
    Ended,
    /// An operator wants to see the next requests of this session traced.
    Sample {
        /// The number of requests to trace.
        requests: u32,
    },
    /// The leader closes the relay. Unanswered mutations have an unknown outcome.
    End {
        /// An explanation for log lines.
        reason: String,
    },
}

/// A frame that is damaged or is not a valid message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MalformedMessage {
    /// The body does not match its checksum.
    #[error("damaged on the way: the body of a frame does not match its checksum")]
    Damaged,
    /// A payload does not match the checksums that came with it.
    #[error("damaged: the payload of a write does not match its checksums")]
    Payload,
    /// The message violates the protocol.
    #[error("malformed message: {0}")]
    Broken(&'static str),
}

type Decoded<T> = Result<T, MalformedMessage>;

const fn broken<T>(what: &'static str) -> Decoded<T> {
    Err(MalformedMessage::Broken(what))
}

impl RequestFailure {
    /// Describes the failure for logs and traces.
    #[must_use]
    pub const fn reason(self) -> &'static str {
        match self {
            Self::NoSpace => "no space on a replica's disk",
            Self::Io => "the disk failed, or the data is damaged and no good copy is available",
            Self::PastEnd => "past the end of the volume",
            Self::Gone => "the volume was deleted",
        }
    }

    fn from_code(code: u8) -> Decoded<Self> {
        match code {
            1 => Ok(Self::NoSpace),
            2 => Ok(Self::Io),
            3 => Ok(Self::PastEnd),
            4 => Ok(Self::Gone),
            _ => broken("an unknown failure"),
        }
    }
}

impl AttachReply {
    const fn code(self) -> u8 {
        match self {
            Self::Attached => ATTACHED,
            Self::NotLeader => NOT_LEADER,
            Self::Lost => LOST,
            Self::Moved(_) => MOVED,
            Self::Rejected(rejection) => REJECTED + rejection as u8,
        }
    }

    fn from_code(code: u8) -> Decoded<Self> {
        match code {
            ATTACHED => Ok(Self::Attached),
            NOT_LEADER => Ok(Self::NotLeader),
            LOST => Ok(Self::Lost),
            _ => rejection(code.wrapping_sub(REJECTED)).map(Self::Rejected),
        }
    }
}

fn rejection(code: u8) -> Decoded<Rejection> {
    Rejection::from_u8(code).map_or_else(|| broken("an unknown rejection"), Ok)
}

impl FromCaller {
    /// Verifies and decodes a frame from a front end.
    ///
    /// # Errors
    /// The frame is damaged, or is not a valid message from a front end.
    pub fn decode(frame: Frame) -> Decoded<Self> {
        if frame.kind == Kind::Mutation {
            return mutation(frame);
        }
        if !frame.is_intact(frame.body.len()) {
            return Err(MalformedMessage::Damaged);
        }
        let id = QueryId(frame.id);
        let mut body = frame.body;
        let query = match (frame.kind, body.len()) {
            (Kind::Hello, HELLO_FIXED_BYTES..) => {
                return hello(frame.code, frame.id, body).map(Self::Hello);
            }
            (Kind::Follow, HELLO_FIXED_BYTES..) => {
                return hello(0, frame.id, body).map(Self::Follow);
            }
            (Kind::LocalRead, _) => {
                return LocalReadRequest::decode(frame.code, frame.id, body).map(Self::LocalRead);
            }
            (Kind::Read, 16) => {
                let (offset, len) = (body.get_u64_le(), body.get_u64_le());
                if len == 0 || len > READ_BYTES_MAX || offset.checked_add(len).is_none() {
                    return broken("invalid read range");
                }
                Query::Read { offset, len, holes: frame.code & HOLES != 0 }
            }
            (Kind::Status, 20) => {
                let (offset, len) = (body.get_u64_le(), body.get_u64_le());
                let extents_max = body.get_u32_le();
                if len == 0 || offset.checked_add(len).is_none() || extents_max == 0 {
                    return broken("invalid block status range or extent limit");
                }
                Query::BlockStatus { offset, len, extents_max }
            }
            (Kind::AskCredit, 16) => return Ok(Self::AskCredit(Credit::decode(body))),
            (Kind::Trace, 24) => {
                let (trace_id, span_id) = (body.get_u128_le(), body.get_u64_le());
                if trace_id == 0 || span_id == 0 {
                    return broken("a trace without an id");
                }
                return Ok(Self::Trace { id: frame.id, trace_id, span_id });
            }
            _ => return broken("unexpected frame kind or length from a front end"),
        };
        Ok(Self::Query { id, query })
    }

    /// Encodes the message into `out`. Returns a long body separately, to be sent right after
    /// `out`.
    #[must_use]
    pub fn put(self, out: &mut BytesMut) -> Option<Bytes> {
        match self {
            Self::Hello(hello) => {
                let code = if hello.forward { FORWARD } else { 0 };
                put(out, Kind::Hello, code, hello.caller.level_max.get().into(), &hello.body());
                None
            }
            Self::Follow(hello) => {
                put(out, Kind::Follow, 0, hello.caller.level_max.get().into(), &hello.body());
                None
            }
            Self::LocalRead(request) => {
                request.put(out);
                None
            }
            Self::AskCredit(wanted) => {
                wanted.put(out, Kind::AskCredit, 0);
                None
            }
            Self::Mutation { command, .. } => put_mutation(out, command),
            Self::Query { id: QueryId(id), query: Query::Read { offset, len, holes } } => {
                let mut body = [0; 16];
                let mut rest = &mut body[..];
                rest.put_u64_le(offset);
                rest.put_u64_le(len);
                put(out, Kind::Read, if holes { HOLES } else { 0 }, id, &body);
                None
            }
            Self::Query { id, query: Query::BlockStatus { offset, len, extents_max } } => {
                let mut body = [0; 20];
                let mut rest = &mut body[..];
                rest.put_u64_le(offset);
                rest.put_u64_le(len);
                rest.put_u32_le(extents_max);
                put(out, Kind::Status, 0, id.0, &body);
                None
            }
            Self::Trace { id, trace_id, span_id } => {
                let mut body = [0; 24];
                let mut rest = &mut body[..];
                rest.put_u128_le(trace_id);
                rest.put_u64_le(span_id);
                put(out, Kind::Trace, 0, id, &body);
                None
            }
        }
    }
}

/// Copies a short body into `out`. Returns a long body for the caller to send without copying.
fn copy_if_short(out: &mut BytesMut, body: Bytes) -> Option<Bytes> {
    if body.len() <= COPIED_BYTES_MAX {
        out.put_slice(&body);
        return None;
    }
    Some(body)
}

/// Encodes a locally built command as a mutation, like [`FromCaller::put`].
///
/// # Panics
/// If `command` cannot be decoded.
#[must_use]
pub fn put_mutation(out: &mut BytesMut, command: Bytes) -> Option<Bytes> {
    let Some(Ok(decoded)) = decode_all(&command).next() else {
        panic!("a locally built command cannot be decoded")
    };
    let crc = crc32c(&command[..decoded.payload.start]);
    put_header(out, Kind::Mutation, 0, decoded.header.seq, command.len(), crc);
    copy_if_short(out, command)
}

fn mutation(frame: Frame) -> Decoded<FromCaller> {
    let Frame { id, ref body, .. } = frame;
    let mut commands = decode_all(body);
    let Some(Ok(decoded)) = commands.next() else {
        return broken("a mutation does not hold a valid command");
    };
    if !frame.is_intact(decoded.payload.start) {
        return Err(MalformedMessage::Damaged);
    }
    let header = decoded.header;
    let mutates =
        matches!(header.kind, CommandKind::Write | CommandKind::Trim | CommandKind::WriteZeroes);
    if !mutates || commands.next().is_some() || header.seq != id {
        return broken("a mutation must be one write, trim or write-zeroes");
    }
    if !is_intact(body) {
        return Err(MalformedMessage::Payload);
    }
    Ok(FromCaller::Mutation { header, command: frame.body })
}

impl Caller {
    /// Removes control characters and truncates the strings, so that they are valid in a hello.
    #[must_use]
    pub fn bounded(self) -> Self {
        let bounded = |mut text: String, max| {
            text.retain(|letter| !letter.is_control());
            text.truncate(text.floor_char_boundary(max));
            text
        };
        let name_max = HELLO_TEXT_BYTES_MAX - ADDRESS_BYTES_MAX - CERTIFICATE_MARK.len();
        let certificate = self.certificate.map(|name| bounded(name, name_max));
        let max = if certificate.is_some() { ADDRESS_BYTES_MAX } else { HELLO_TEXT_BYTES_MAX };
        let (client, via) = (bounded(self.client, max), bounded(self.via, HELLO_TEXT_BYTES_MAX));
        Self { client, certificate, via, ..self }
    }
}

impl Hello {
    fn body(&self) -> Vec<u8> {
        let Caller { client, certificate, via, since_ms, .. } = &self.caller;
        let secured = certificate.as_ref().map(|name| format!("{client}{CERTIFICATE_MARK}{name}"));
        let texts = [&self.cluster, via, secured.as_ref().unwrap_or(client)];
        let mut body = Vec::with_capacity(HELLO_FIXED_BYTES + 64);
        body.put_u32_le(self.shard);
        body.put_u32_le(self.epoch.0);
        body.put_u128_le(self.session.0);
        body.put_u64_le(self.volume.0);
        body.put_u64_le(self.owner.node);
        body.put_u64_le(self.owner.incarnation);
        body.put_u64_le(*since_ms);
        for text in texts {
            body.put_u16_le(u16::try_from(text.len()).unwrap_or(u16::MAX));
        }
        for text in texts {
            body.put_slice(text.as_bytes());
        }
        body
    }
}

/// Decodes a hello. `body` must have at least [`HELLO_FIXED_BYTES`].
fn hello(code: u8, level_max: u64, mut body: Bytes) -> Decoded<Hello> {
    let Ok(level_max) = level_max.try_into().map(FormatLevel::reported) else {
        return broken("the format level in a hello must fit into 32 bits");
    };
    let (shard, epoch) = (body.get_u32_le(), Epoch(body.get_u32_le()));
    let session = SessionId(body.get_u128_le());
    let volume = VolumeId(body.get_u64_le());
    let owner = Owner { node: body.get_u64_le(), incarnation: body.get_u64_le() };
    let since_ms = body.get_u64_le();
    let lengths = [0; 3].map(|_: u8| usize::from(body.get_u16_le()));
    if lengths.iter().any(|len| *len > HELLO_TEXT_BYTES_MAX) {
        return broken("a string in a hello must be at most 255 bytes");
    }
    if lengths.iter().sum::<usize>() != body.len() {
        return broken("the length of a hello does not match its strings");
    }
    let mut text = |len| match String::from_utf8(body.split_to(len).to_vec()) {
        Ok(text) if !text.contains(char::is_control) => Ok(text),
        _ => broken("a string in a hello must be UTF-8 without control characters"),
    };
    let [cluster, via, client] = [text(lengths[0])?, text(lengths[1])?, text(lengths[2])?];
    if epoch == Epoch(0) {
        return broken("a session's epoch must be at least 1");
    }
    let (client, certificate) = match client.split_once(CERTIFICATE_MARK) {
        Some((address, name)) => (address.to_owned(), Some(name.to_owned())),
        None => (client, None),
    };
    let caller = Caller { client, certificate, via, since_ms, level_max };
    let forward = code & FORWARD != 0;
    Ok(Hello { cluster, shard, session, epoch, volume, owner, caller, forward })
}

impl FromLeader {
    /// Verifies and decodes a frame from a leader.
    ///
    /// # Errors
    /// The frame is damaged, or is not a valid message from a leader.
    pub fn decode(frame: Frame) -> Decoded<Self> {
        if !frame.is_intact(frame.body.len()) {
            return Err(MalformedMessage::Damaged);
        }
        let id = QueryId(frame.id);
        let Frame { kind, code, id: seq, body, .. } = frame;
        Ok(match (kind, body.len()) {
            (Kind::Alive, 0) => Self::Alive,
            (Kind::Ended, 0) => Self::Ended,
            (Kind::Revoked, 0) => Self::Revoked,
            (Kind::Lease, _) => Self::Lease(LeaseNotice::decode(code, seq, body)?),
            (Kind::Granted, 16) if u32::try_from(seq).is_ok() => Self::Granted(Grant {
                credit: Credit::decode(body),
                wait: Duration::from_micros(seq),
            }),
            (Kind::Sample, 0) => match u32::try_from(seq) {
                Ok(requests) => Self::Sample { requests },
                Err(_) => return broken("the sample count is out of range"),
            },
            (Kind::AttachReply, 0) => Self::AttachReply(AttachReply::from_code(code)?),
            (Kind::AttachReply, ShardOrigin::BYTES) if code == MOVED => {
                let Some(to) = ShardOrigin::from_bytes(&body) else {
                    return broken("no split can create this shard");
                };
                Self::AttachReply(AttachReply::Moved(to))
            }
            (Kind::Applied, 0) => {
                let result = if code == 0 { Ok(()) } else { Err(rejection(code)?) };
                Self::Applied { seq, result }
            }
            (Kind::Refused, 0) => Self::Refused { seq, failed: RequestFailure::from_code(code)? },
            (Kind::Failed, 0) => Self::Failed { id, failed: RequestFailure::from_code(code)? },
            (Kind::Bytes, 1..=PIECE_BYTES_MAX) if code == 0 => {
                let whole = 0..body.len();
                Self::Bytes { id, bytes: body, runs: vec![Run::data(whole)] }
            }
            (Kind::Bytes, _) if code == IN_RUNS => decode_runs(id, body)?,
            (Kind::Extents, len) if len > 0 && len.is_multiple_of(EXTENT_BYTES) => {
                Self::Extents { id, extents: extents(body) }
            }
            (Kind::End, 0..=REASON_BYTES_MAX) => {
                Self::End { reason: String::from_utf8_lossy(&body).into_owned() }
            }
            _ => return broken("unexpected frame kind or length from a leader"),
        })
    }

    /// Encodes the message into `out`. Returns a long body separately, to be sent right after
    /// `out`.
    #[must_use]
    pub fn put(self, out: &mut BytesMut) -> Option<Bytes> {
        match self {
            Self::Alive => put(out, Kind::Alive, 0, 0, &[]),
            Self::Ended => put(out, Kind::Ended, 0, 0, &[]),
            Self::Lease(notice) => notice.put(out),
            Self::Revoked => put(out, Kind::Revoked, 0, 0, &[]),
            Self::Granted(Grant { credit, wait }) => {
                let micros = u32::try_from(wait.as_micros()).unwrap_or(u32::MAX);
                credit.put(out, Kind::Granted, micros.into());
            }
            Self::Sample { requests } => put(out, Kind::Sample, 0, u64::from(requests), &[]),
            Self::AttachReply(AttachReply::Moved(to)) => {
                put(out, Kind::AttachReply, MOVED, 0, &to.to_bytes());
            }
            Self::AttachReply(reply) => put(out, Kind::AttachReply, reply.code(), 0, &[]),
            Self::Applied { seq, result } => {
                let code = result.map_or_else(|rejection| rejection as u8, |()| 0);
                put(out, Kind::Applied, code, seq, &[]);
            }
            Self::Refused { seq, failed } => put(out, Kind::Refused, failed as u8, seq, &[]),
            Self::Failed { id, failed } => put(out, Kind::Failed, failed as u8, id.0, &[]),
            Self::Bytes { id, bytes, runs } => {
                let mut crc = Crc32c::new();
                data_ranges(&runs).for_each(|range| crc.update(&bytes[range]));
                if !is_one_run(&runs) {
                    put_bytes(out, id, &bytes, &runs, crc.finish());
                    return None;
                }
                put_bytes_prefix(out, id, &runs, crc.finish());
                return copy_if_short(out, bytes);
            }
            Self::Extents { id, extents } => {
                let fit = BODY_BYTES_MAX / EXTENT_BYTES;
                let mut body = Vec::with_capacity(extents.len().min(fit) * EXTENT_BYTES);
                for Extent { len, status } in extents.into_iter().take(fit) {
                    body.put_u64_le(len);
                    let hole = if status.hole { EXTENT_HOLE } else { 0 };
                    body.put_u32_le(hole | if status.zero { EXTENT_ZERO } else { 0 });
                }
                put(out, Kind::Extents, 0, id.0, &body);
            }
            Self::End { reason } => {
                let end = reason.floor_char_boundary(REASON_BYTES_MAX);
                put(out, Kind::End, 0, 0, &reason.as_bytes()[..end]);
            }
        }
        None
    }
}

/// Encodes a [`FromLeader::Bytes`] from borrowed data, omitting runs of zeroes. `data_crc` is the
/// CRC32C of all other runs, concatenated.
pub fn put_bytes(out: &mut BytesMut, id: QueryId, bytes: &[u8], runs: &[Run], data_crc: u32) {
    put_bytes_prefix(out, id, runs, data_crc);
    data_ranges(runs).for_each(|range| out.put_slice(&bytes[range]));
}

/// Like [`put_bytes`], but stops before the data. The caller sends the runs of data after `out`.
pub fn put_bytes_prefix(out: &mut BytesMut, id: QueryId, runs: &[Run], data_crc: u32) {
    let data_len = data_ranges(runs).map(|range| range.len()).sum();
    if is_one_run(runs) {
        return put_header(out, Kind::Bytes, 0, id.0, data_len, data_crc);
    }
    let mut table = Vec::with_capacity(4 + 4 * runs.len());
    table.put_u32_le(u32::try_from(runs.len()).unwrap_or(u32::MAX));
    for run in runs {
        let len = u32::try_from(run.range.len()).unwrap_or(u32::MAX);
        table.put_u32_le(len | if run.is_zero { RUN_IS_ZERO } else { 0 });
    }
    let crc = crc32c_concat(crc32c(&table), data_crc, data_len);
    put_header(out, Kind::Bytes, IN_RUNS, id.0, table.len() + data_len, crc);
    out.put_slice(&table);
}

fn data_ranges(runs: &[Run]) -> impl Iterator<Item = Range<usize>> {
    runs.iter().filter(|run| !run.is_zero).map(|run| run.range.clone())
}

fn is_one_run(runs: &[Run]) -> bool {
    matches!(runs, [Run { is_zero: false, .. }])
}

/// Decodes a piece that was sent as runs, and restores the omitted zeroes.
fn decode_runs(id: QueryId, mut body: Bytes) -> Decoded<FromLeader> {
    const BAD_LENGTH: &str = "the length of a piece does not match its runs";
    let count = body.try_get_u32_le().ok().and_then(|count| usize::try_from(count).ok());
    let Some(table_len) = count.and_then(|count| count.checked_mul(4)) else {
        return broken(BAD_LENGTH);
    };
    if table_len > body.len() {
        return broken(BAD_LENGTH);
    }
    let table = body.split_to(table_len);
    let runs = || {
        let runs =
            table.chunks_exact(4).map(|run| u32::from_le_bytes([run[0], run[1], run[2], run[3]]));
        runs.map(|run| ((run & !RUN_IS_ZERO) as usize, run & RUN_IS_ZERO != 0))
    };
    let total: u64 = runs().map(|(len, _)| len as u64).sum();
    if total == 0 || total > PIECE_BYTES_MAX as u64 || runs().any(|(len, _)| len == 0) {
        return broken("a piece of a read, and each run in it, must have 1 byte to 1 MiB");
    }
    let mut bytes = Vec::with_capacity(usize::try_from(total).unwrap_or(PIECE_BYTES_MAX));
    let mut found = Vec::with_capacity(table_len / 4);
    for (len, is_zero) in runs() {
        let start = bytes.len();
        if is_zero {
            bytes.resize(start + len, 0);
        } else if len <= body.len() {
            bytes.extend_from_slice(&body.split_to(len));
        } else {
            return broken(BAD_LENGTH);
        }
        found.push(Run { range: start..start + len, is_zero });
    }
    if !body.is_empty() {
        return broken(BAD_LENGTH);
    }
    Ok(FromLeader::Bytes { id, bytes: bytes.into(), runs: found })
}

fn extents(mut body: Bytes) -> Vec<Extent> {
    let mut extents = Vec::with_capacity(body.len() / EXTENT_BYTES);
    while body.len() >= EXTENT_BYTES {
        let (len, status) = (body.get_u64_le(), body.get_u32_le());
        let status =
            BlockStatus { hole: status & EXTENT_HOLE != 0, zero: status & EXTENT_ZERO != 0 };
        extents.push(Extent { len, status });
    }
    extents
}

#[cfg(test)]
mod tests;
