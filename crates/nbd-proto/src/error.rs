//! Error codes of replies ([`NbdError`]) and protocol violations (all other types).
//!
//! A protocol violation ends the connection. Any message for the peer is already in the output.

use crate::export::ExportNameError;

/// The only error values that a reply may carry ("Error values").
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
pub enum NbdError {
    /// `NBD_EPERM`: a write to a read-only export.
    #[error("operation not permitted")]
    Perm,
    /// `NBD_EIO`: the data could not be read or stored.
    #[error("input/output error")]
    Io,
    /// `NBD_ENOMEM`: out of memory. The specification discourages this error.
    #[error("cannot allocate memory")]
    NoMem,
    /// `NBD_EINVAL`: an invalid request, or a non-write request past the end of the export.
    #[error("invalid argument")]
    Inval,
    /// `NBD_ENOSPC`: the disk is full, or a write extends past the end of the export.
    #[error("no space left on device")]
    NoSpc,
    /// `NBD_EOVERFLOW`: the requested length exceeds the maximum payload.
    #[error("value too large")]
    Overflow,
    /// `NBD_ENOTSUP`: a fast zero that would not be fast.
    #[error("operation not supported")]
    NotSup,
    /// `NBD_ESHUTDOWN`: the server is shutting down.
    #[error("server is in the process of being shut down")]
    Shutdown,
}

impl NbdError {
    /// The value on the wire.
    pub const fn code(self) -> u32 {
        match self {
            Self::Perm => 1,
            Self::Io => 5,
            Self::NoMem => 12,
            Self::Inval => 22,
            Self::NoSpc => 28,
            Self::Overflow => 75,
            Self::NotSup => 95,
            Self::Shutdown => 108,
        }
    }

    /// Decodes a non-zero error value. Unknown values become [`NbdError::Inval`], as the
    /// specification recommends.
    pub const fn from_code(code: u32) -> Self {
        match code {
            1 => Self::Perm,
            5 => Self::Io,
            12 => Self::NoMem,
            28 => Self::NoSpc,
            75 => Self::Overflow,
            95 => Self::NotSup,
            108 => Self::Shutdown,
            _ => Self::Inval,
        }
    }
}

/// A fatal handshake error on the server. Send the remaining output, then close the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeError {
    /// The client set a flag that was not offered. The specification requires a disconnect.
    #[error("unknown client flags {found:#x}")]
    UnknownClientFlags {
        /// The flags as sent.
        found: u32,
    },
    /// An option has the wrong magic number.
    #[error("an option began with {found:#x} instead of its magic number")]
    BadOptionMagic {
        /// The 8 bytes as sent.
        found: u64,
    },
    /// An option is longer than [`OPTION_SKIP_BYTES_MAX`](crate::limits::OPTION_SKIP_BYTES_MAX).
    /// For `NBD_OPT_EXPORT_NAME`, which has no error reply, the limit is the maximum name length.
    #[error("option {option} announced {length} bytes of data; the limit is {max}")]
    OptionTooLong {
        /// The option's code.
        option: u32,
        /// The announced length.
        length: u32,
        /// The maximum allowed length.
        max: u32,
    },
    /// The client sent more options than [`limits::OPTIONS_MAX`](crate::limits::OPTIONS_MAX) plus
    /// [`limits::OPTIONS_PER_EXPORT`](crate::limits::OPTIONS_PER_EXPORT) for each listed export.
    #[error("the client sent too many options")]
    TooManyOptions,
    /// A client without fixed newstyle sent an option other than `NBD_OPT_EXPORT_NAME`.
    #[error("option {option} needs fixed newstyle, which the client did not agree to")]
    NotFixedNewstyle {
        /// The option's code.
        option: u32,
    },
    /// `NBD_OPT_EXPORT_NAME` carried an invalid name.
    #[error("the client sent an invalid export name")]
    InvalidExportName(#[source] ExportNameError),
    /// `NBD_OPT_EXPORT_NAME` followed extended headers, which the specification forbids.
    #[error("the client used NBD_OPT_EXPORT_NAME after it asked for extended headers")]
    ExportNameWithExtendedHeaders,
    /// `NBD_OPT_EXPORT_NAME` was refused. This option has no error reply.
    #[error("the export requested with NBD_OPT_EXPORT_NAME was refused")]
    ExportRefused,
    /// A plain client sent `NBD_OPT_EXPORT_NAME`, which has no error reply, but TLS is required.
    #[error("the client used NBD_OPT_EXPORT_NAME without TLS")]
    TlsRequired,
    /// Bytes followed `NBD_OPT_STARTTLS` before its reply. Anybody on the path can add such bytes.
    #[error("the client sent unencrypted data behind NBD_OPT_STARTTLS")]
    PlainAfterStartTls,
    /// The handshake is over: it was aborted, or an export was attached.
    #[error("the handshake is over")]
    Ended,
}

/// A fatal transmission error on the server. The framing is lost, so the connection is closed
/// without a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransmissionError {
    /// A request has the wrong magic number for the negotiated header style.
    #[error("a request began with {found:#x} instead of its magic number")]
    BadMagic {
        /// The 4 bytes as sent.
        found: u32,
    },
    /// The payload exceeds [`WRITE_DRAIN_BYTES_MAX`](crate::limits::WRITE_DRAIN_BYTES_MAX), so it
    /// is too long even to discard.
    #[error("a request announced {length} bytes of payload; the limit is {max}")]
    PayloadTooLong {
        /// The announced length.
        length: u64,
        /// The maximum allowed length.
        max: u64,
    },
}

/// A fatal handshake error on the client: the server violated the protocol or is too old.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientHandshakeError {
    /// The peer did not send a newstyle NBD greeting.
    #[error("the peer is not a newstyle NBD server")]
    BadGreeting,
    /// The goal requires fixed newstyle, which the server does not offer.
    #[error("the server does not speak fixed newstyle")]
    NotFixedNewstyle,
    /// The server answered `NBD_OPT_STARTTLS` with an error.
    #[error("the server does not offer TLS")]
    TlsRefused {
        /// The reply's type.
        error: u32,
    },
    /// Plain bytes followed the server's agreement to TLS.
    #[error("the server sent unencrypted data after it agreed to TLS")]
    PlainAfterStartTls,
    /// An option reply has the wrong magic number.
    #[error("an option reply began with {found:#x} instead of its magic number")]
    BadReplyMagic {
        /// The 8 bytes as sent.
        found: u64,
    },
    /// The reply does not match the option that was sent.
    #[error("the server replied to option {found} instead of option {expected}")]
    WrongOption {
        /// The option in the reply.
        found: u32,
        /// The option that was sent.
        expected: u32,
    },
    /// The reply type is not valid for the option.
    #[error("the server sent reply type {reply:#x} to option {option}")]
    UnexpectedReply {
        /// The option that was sent.
        option: u32,
        /// The reply's type.
        reply: u32,
    },
    /// More than [`limits::OPTION_REPLY_BYTES_MAX`](crate::limits::OPTION_REPLY_BYTES_MAX).
    #[error("the server announced an option reply of {length} bytes")]
    ReplyTooLong {
        /// The announced length.
        length: u32,
    },
    /// The reply's data does not parse.
    #[error("the server's reply of type {reply:#x} is malformed")]
    MalformedReply {
        /// The reply's type.
        reply: u32,
    },
    /// `NBD_REP_ACK` without the mandatory `NBD_INFO_EXPORT` before it.
    #[error("the server accepted the export without sending its size")]
    MissingExportInfo,
    /// More than [`limits::EXPORT_BYTES_MAX`](crate::limits::EXPORT_BYTES_MAX).
    #[error("the server announced an export of {size} bytes")]
    ExportTooLarge {
        /// The announced size.
        size: u64,
    },
    /// The handshake is over: it was aborted, or an export was attached.
    #[error("the handshake is over")]
    Ended,
}

/// A malformed reply during transmission. The client must close the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplyError {
    /// A reply has the wrong magic number for the negotiated reply style.
    #[error("a reply began with {found:#x} instead of a magic number")]
    BadMagic {
        /// The 4 bytes as sent.
        found: u32,
    },
    /// A read was answered with a simple reply although replies are structured.
    #[error("a read was answered with a simple reply although replies are structured")]
    SimpleReplyToRead,
    /// The chunk type is unknown, or invalid for the negotiated reply style.
    #[error("a reply chunk has unexpected type {kind}")]
    UnknownChunk {
        /// The type as sent.
        kind: u16,
    },
    /// A chunk whose length does not fit its type.
    #[error("a reply chunk of type {kind} has invalid length {length}")]
    BadChunkLength {
        /// The type as sent.
        kind: u16,
        /// The length as sent.
        length: u64,
    },
    /// A chunk whose fields contradict each other or the request.
    #[error("a reply chunk of type {kind} is malformed")]
    BadChunk {
        /// The type as sent.
        kind: u16,
    },
    /// Content arrived for a cookie that belongs to no in-flight read.
    #[error("content arrived for cookie {cookie:#x}, which is not an in-flight read")]
    NotARead {
        /// The cookie as sent.
        cookie: u64,
    },
    /// Content lies outside the requested range.
    #[error("content at {offset} with {length} bytes lies outside its request")]
    OutsideRequest {
        /// The content's offset.
        offset: u64,
        /// The content's length.
        length: u64,
    },
}

/// A reply is malformed or does not match its request. The client must close the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExchangeError {
    /// The reply could not be decoded.
    #[error(transparent)]
    Reply(#[from] ReplyError),
    /// A reply to a request that is not in flight.
    #[error("the server replied with unknown cookie {cookie:#x}")]
    UnknownCookie {
        /// The cookie as sent.
        cookie: u64,
    },
    /// Content chunks of a read overlap or lie outside the requested range.
    #[error("{len} bytes of content at {offset} overlap other content, or were not asked for")]
    Misplaced {
        /// The content's offset.
        offset: u64,
        /// The content's length.
        len: u64,
    },
    /// More than [`limits::READ_PIECES_MAX`](crate::limits::READ_PIECES_MAX).
    #[error("the server split a read into too many disjoint ranges")]
    TooManyPieces,
    /// A read completed without an error, but part of its data is missing.
    #[error("the server returned only {received} of the {len} bytes of a read")]
    Incomplete {
        /// Bytes asked for.
        len: u64,
        /// Bytes received.
        received: u64,
    },
    /// The reply has the wrong type for its request, or the wrong metadata context.
    #[error("the reply to cookie {cookie:#x} has the wrong type for its request")]
    OtherKind {
        /// The cookie as sent.
        cookie: u64,
    },
    /// An extent starts at or after the end of the requested range.
    #[error("the server sent block status beyond the requested range")]
    StatusBeyondRequest,
}
