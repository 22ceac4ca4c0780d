//! The client's side of the handshake.
//!
//! ```text
//! greeting ─▶ extended headers ─▶ structured replies ─▶ select base:allocation ─▶ goal
//!             (if wanted)         (if wanted and not    (if wanted, and replies
//!                                  extended)             are not simple)
//! ```
//! If the server refuses an optional step, the handshake continues without that feature. Only
//! `NBD_REP_ERR_TLS_REQD` and `NBD_REP_ERR_SHUTDOWN` stop it immediately.
//!
//! [`ClientHandshake::with_tls`] sends `NBD_OPT_STARTTLS` right after the greeting. It negotiates
//! nothing in plain text, and it cannot continue without TLS.

use bytes::{Buf, BufMut, BytesMut};

use crate::constants::{
    ALLOCATION_CONTEXT, ClientFlags, EXPORT_NAME_PADDING_BYTES, GREETING_BYTES, HandshakeFlags,
    INIT_MAGIC, OPTION_MAGIC, OPTION_REPLY_HEADER_BYTES, OPTION_REPLY_MAGIC, TransmissionFlags,
    info, option, option_reply,
};
use crate::error::ClientHandshakeError;
use crate::export::{ExportName, ReplyStyle};
use crate::limits::{ERROR_TEXT_BYTES_MAX, EXPORT_BYTES_MAX, OPTION_REPLY_BYTES_MAX};
use crate::locality::Locality;
use crate::option::{InfoOption, InfoRequests, MetaContextOption, encode_option};
use crate::wire::Reader;

/// The export and features that a client requests in a handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientOptions {
    /// The export name. Ignored for [`ClientGoal::List`].
    pub export: ExportName,
    /// The final option of the handshake.
    pub goal: ClientGoal,
    /// The most capable reply style to request. [`ClientGoal::ExportName`] downgrades extended to
    /// structured, because the specification forbids that combination.
    pub replies: ReplyStyle,
    /// Select `base:allocation`.
    pub allocation_context: bool,
    /// The information to request with [`ClientGoal::Go`] and [`ClientGoal::Info`].
    pub info: InfoRequests,
}

/// The option that a client sends once the features are negotiated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ClientGoal {
    /// Attach with `NBD_OPT_GO`, or with `NBD_OPT_EXPORT_NAME` if `NBD_OPT_GO` is unsupported.
    Go,
    /// Attach with `NBD_OPT_EXPORT_NAME`. The server refuses by closing the connection.
    ExportName,
    /// Describe the export.
    Info,
    /// List all exports.
    List,
}

/// An event returned by [`ClientHandshake::receive`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientEvent {
    /// The server agreed to TLS. Perform the TLS handshake, then call [`ClientHandshake::secured`].
    StartTls,
    /// The export is attached. The remaining input belongs to the transmission phase.
    Attached(Attached),
    /// The answer to [`ClientGoal::Info`]. Next call [`ClientHandshake::ask`] or
    /// [`ClientHandshake::abort`].
    Described(RemoteExport),
    /// One export of the answer to [`ClientGoal::List`]. Call [`ClientHandshake::receive`] again.
    Listed {
        /// The export's name.
        name: ExportName,
        /// A human-readable description, or empty.
        description: String,
    },
    /// The answer to [`ClientGoal::List`] is complete. Next call [`ClientHandshake::ask`] or
    /// [`ClientHandshake::abort`].
    ListEnd,
    /// The server refused an option. Next call [`ClientHandshake::ask`] or
    /// [`ClientHandshake::abort`].
    Refused {
        /// The refused option.
        option: u32,
        /// One of the errors in [`constants::option_reply`](crate::constants::option_reply), or
        /// another with the error bit set.
        error: u32,
        /// The server's message, truncated to [`ERROR_TEXT_BYTES_MAX`] bytes.
        message: String,
    },
    /// The server acknowledged [`ClientHandshake::abort`]; close the connection. A server may also
    /// disconnect without acknowledging.
    Aborted,
}

/// The result of a successful handshake on the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attached {
    /// The attached export.
    pub export: RemoteExport,
    /// The format of requests and replies.
    pub replies: ReplyStyle,
    /// The id of `base:allocation` in block status replies, if selected.
    pub allocation_context: Option<u32>,
}

/// An export as a server describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteExport {
    /// Size in bytes, at most [`EXPORT_BYTES_MAX`].
    pub size: u64,
    /// The export's capabilities.
    pub flags: TransmissionFlags,
    /// The canonical name, if the server sent one.
    pub name: Option<ExportName>,
    /// The human-readable description, if the server sent one.
    pub description: Option<String>,
    /// The size constraints, if the server sent them.
    pub block_size: Option<BlockSize>,
    /// Where the server runs, if it has sent that.
    pub locality: Option<Locality>,
}

/// A server's size constraints, in bytes, as it sent them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockSize {
    /// The required alignment of offsets and lengths.
    pub minimum: u32,
    /// The alignment at which requests are efficient.
    pub preferred: u32,
    /// The maximum payload of one request.
    pub payload_max: u32,
}

/// A handshake with one server.
///
/// In a loop, read from the server, call [`receive`](Self::receive), handle the event, and send
/// [`take_output`](Self::take_output). After any event except `Attached` and `Aborted`, call
/// `receive` again before reading more.
///
/// Memory: `input` never needs to hold more than a reply of [`OPTION_REPLY_BYTES_MAX`].
#[derive(Debug)]
pub struct ClientHandshake {
    options: ClientOptions,
    state: State,
    output: BytesMut,
    /// What the server offered in its greeting.
    server: HandshakeFlags,
    replies: ReplyStyle,
    allocation_context: Option<u32>,
    /// The information received so far for the current option.
    export: PartialExport,
    /// The server has answered `NBD_OPT_INFO`. It therefore knows `NBD_OPT_GO`, and
    /// `NBD_REP_ERR_UNSUP` refers to the export.
    knows_go: bool,
}

#[derive(Debug)]
enum State {
    Greeting {
        starts_tls: bool,
    },
    /// Waiting for the caller's TLS handshake.
    Securing,
    /// Waiting for the replies to this option.
    AwaitingReply(u32),
    /// Waiting for the reply to `NBD_OPT_EXPORT_NAME`, which has no header.
    ExportName,
    /// Waiting for the caller's next goal or abort.
    Idle,
    Ended(ClientHandshakeError),
}

#[derive(Debug, Default)]
struct PartialExport {
    size_and_flags: Option<(u64, TransmissionFlags)>,
    name: Option<ExportName>,
    description: Option<String>,
    block_size: Option<BlockSize>,
    locality: Option<Locality>,
}

enum Step {
    NeedMore,
    Again,
    Event(ClientEvent),
}

impl ClientHandshake {
    /// Creates a handshake that waits for the server's greeting.
    pub fn new(options: ClientOptions) -> Self {
        Self {
            options,
            state: State::Greeting { starts_tls: false },
            output: BytesMut::new(),
            server: HandshakeFlags::NONE,
            replies: ReplyStyle::Simple,
            allocation_context: None,
            export: PartialExport::default(),
            knows_go: false,
        }
    }

    /// Like [`new`](Self::new), but the first event is [`ClientEvent::StartTls`]. The handshake
    /// fails if the server does not offer TLS.
    pub fn with_tls(options: ClientOptions) -> Self {
        Self { state: State::Greeting { starts_tls: true }, ..Self::new(options) }
    }

    /// Continues after the TLS handshake. All further input and output passes through TLS.
    ///
    /// # Panics
    ///
    /// If the last event was not [`ClientEvent::StartTls`].
    pub fn secured(&mut self) {
        assert!(matches!(self.state, State::Securing), "secured called without STARTTLS");
        self.request_extended_headers();
    }

    /// Consumes `input` up to the next event, and no further. On `None`, send the output and read
    /// more. After an error or the end of the handshake, every call fails.
    pub fn receive(
        &mut self,
        input: &mut BytesMut,
    ) -> Result<Option<ClientEvent>, ClientHandshakeError> {
        loop {
            match self.step(input) {
                Ok(Step::Again) => {}
                Ok(Step::NeedMore) => return Ok(None),
                Ok(Step::Event(event)) => return Ok(Some(event)),
                Err(error) => {
                    self.state = State::Ended(error);
                    return Err(error);
                }
            }
        }
    }

    /// Bytes to send, in order; empty if there are none.
    pub fn take_output(&mut self) -> BytesMut {
        self.output.split()
    }

    /// Continues with another goal, after an event that leaves the handshake open. The metadata
    /// context is selected again.
    ///
    /// # Panics
    ///
    /// If a reply is outstanding or the handshake has ended.
    pub fn ask(&mut self, goal: ClientGoal, export: ExportName) {
        assert!(matches!(self.state, State::Idle), "ask called with a reply outstanding");
        self.options.goal = goal;
        self.options.export = export;
        self.request_meta_context();
    }

    /// Sends `NBD_OPT_ABORT`, after an event that leaves the handshake open.
    ///
    /// # Panics
    ///
    /// If a reply is outstanding or the handshake has ended.
    pub fn abort(&mut self) {
        assert!(matches!(self.state, State::Idle), "abort called with a reply outstanding");
        self.request_option(option::ABORT, &[]);
    }

    fn step(&mut self, input: &mut BytesMut) -> Result<Step, ClientHandshakeError> {
        match self.state {
            State::Greeting { starts_tls } => self.receive_greeting(input, starts_tls),
            State::Securing if input.is_empty() => Ok(Step::NeedMore),
            State::Securing => Err(ClientHandshakeError::PlainAfterStartTls),
            State::AwaitingReply(option) => self.receive_reply(option, input),
            State::ExportName => self.receive_export_name(input),
            State::Idle => Ok(Step::NeedMore),
            State::Ended(error) => Err(error),
        }
    }

    fn receive_greeting(
        &mut self,
        input: &mut BytesMut,
        starts_tls: bool,
    ) -> Result<Step, ClientHandshakeError> {
        let mut reader = Reader::new(input);
        let (Some(init), Some(magic), Some(flags)) = (reader.u64(), reader.u64(), reader.u16())
        else {
            return Ok(Step::NeedMore);
        };
        if init != INIT_MAGIC || magic != OPTION_MAGIC {
            return Err(ClientHandshakeError::BadGreeting);
        }
        input.advance(GREETING_BYTES);
        self.server = HandshakeFlags::from_bits(flags);
        let mut flags = ClientFlags::NONE;
        if self.server.contains(HandshakeFlags::FIXED_NEWSTYLE) {
            flags = flags | ClientFlags::FIXED_NEWSTYLE;
        }
        if self.server.contains(HandshakeFlags::NO_ZEROES) {
            flags = flags | ClientFlags::NO_ZEROES;
        }
        self.output.put_u32(flags.bits());
        let attaches = matches!(self.options.goal, ClientGoal::Go | ClientGoal::ExportName);
        match (self.server.contains(HandshakeFlags::FIXED_NEWSTYLE), starts_tls) {
            (true, true) => self.request_option(option::STARTTLS, &[]),
            (true, false) => self.request_extended_headers(),
            (false, false) if attaches => self.request_export_name(),
            (false, _) => return Err(ClientHandshakeError::NotFixedNewstyle),
        }
        Ok(Step::Again)
    }

    fn request_extended_headers(&mut self) {
        let allowed = self.options.goal != ClientGoal::ExportName;
        if allowed && self.options.replies == ReplyStyle::Extended {
            self.request_option(option::EXTENDED_HEADERS, &[]);
        } else {
            self.request_structured_reply();
        }
    }

    fn request_structured_reply(&mut self) {
        if self.options.replies != ReplyStyle::Simple {
            self.request_option(option::STRUCTURED_REPLY, &[]);
        } else {
            self.request_meta_context();
        }
    }

    fn request_meta_context(&mut self) {
        self.allocation_context = None;
        let attaches = matches!(self.options.goal, ClientGoal::Go | ClientGoal::ExportName);
        if attaches && self.options.allocation_context && self.replies != ReplyStyle::Simple {
            let name = self.options.export.clone();
            let queries = vec![ALLOCATION_CONTEXT.as_bytes()];
            let data = MetaContextOption { name, queries }.encode();
            self.request_option(option::SET_META_CONTEXT, &data);
        } else {
            self.request_goal();
        }
    }

    fn request_goal(&mut self) {
        let option = match self.options.goal {
            ClientGoal::ExportName => return self.request_export_name(),
            ClientGoal::List => return self.request_option(option::LIST, &[]),
            ClientGoal::Info => option::INFO,
            ClientGoal::Go => option::GO,
        };
        let name = self.options.export.clone();
        let data = InfoOption { name, requests: self.options.info }.encode();
        self.request_option(option, &data);
    }

    fn request_export_name(&mut self) {
        encode_option(&mut self.output, option::EXPORT_NAME, self.options.export.as_bytes());
        self.state = State::ExportName;
    }

    fn request_option(&mut self, option: u32, data: &[u8]) {
        encode_option(&mut self.output, option, data);
        self.export = PartialExport::default();
        self.state = State::AwaitingReply(option);
    }

    fn receive_export_name(&mut self, input: &mut BytesMut) -> Result<Step, ClientHandshakeError> {
        let padded = !self.server.contains(HandshakeFlags::NO_ZEROES);
        let length = 10 + if padded { EXPORT_NAME_PADDING_BYTES } else { 0 };
        if input.len() < length {
            return Ok(Step::NeedMore);
        }
        let answer = input.split_to(length);
        let mut reader = Reader::new(&answer);
        self.export = PartialExport::default();
        self.export.size_and_flags = reader
            .u64()
            .zip(reader.u16())
            .map(|(size, flags)| (size, TransmissionFlags::from_bits(flags)));
        self.attach()
    }

    fn receive_reply(
        &mut self,
        asked: u32,
        input: &mut BytesMut,
    ) -> Result<Step, ClientHandshakeError> {
        let mut reader = Reader::new(input);
        let (Some(magic), Some(option), Some(reply), Some(length)) =
            (reader.u64(), reader.u32(), reader.u32(), reader.u32())
        else {
            return Ok(Step::NeedMore);
        };
        if magic != OPTION_REPLY_MAGIC {
            return Err(ClientHandshakeError::BadReplyMagic { found: magic });
        }
        if option != asked {
            return Err(ClientHandshakeError::WrongOption { found: option, expected: asked });
        }
        let Some(length) =
            usize::try_from(length).ok().filter(|length| *length <= OPTION_REPLY_BYTES_MAX)
        else {
            return Err(ClientHandshakeError::ReplyTooLong { length });
        };
        if reader.rest().len() < length {
            return Ok(Step::NeedMore);
        }
        input.advance(OPTION_REPLY_HEADER_BYTES);
        let data = input.split_to(length);
        if option == option::STARTTLS {
            return self.receive_start_tls(reply, &data, input);
        }
        if reply & option_reply::ERROR_BIT != 0 {
            return Ok(self.receive_error(option, reply, &data));
        }
        match reply {
            option_reply::ACK if data.is_empty() => self.receive_ack(option),
            option_reply::ACK => Err(ClientHandshakeError::MalformedReply { reply }),
            _ => {
                let malformed = ClientHandshakeError::MalformedReply { reply };
                self.receive_content(option, reply, &data)?.ok_or(malformed)
            }
        }
    }

    /// Handles the reply to `NBD_OPT_STARTTLS`. `rest` is the input behind the reply.
    fn receive_start_tls(
        &mut self,
        reply: u32,
        data: &[u8],
        rest: &[u8],
    ) -> Result<Step, ClientHandshakeError> {
        match reply {
            option_reply::ACK if !data.is_empty() => {
                Err(ClientHandshakeError::MalformedReply { reply })
            }
            // Anybody on the path can add such bytes, and they would count as the server's.
            option_reply::ACK if !rest.is_empty() => Err(ClientHandshakeError::PlainAfterStartTls),
            option_reply::ACK => {
                self.state = State::Securing;
                Ok(Step::Event(ClientEvent::StartTls))
            }
            error if error & option_reply::ERROR_BIT != 0 => {
                Err(ClientHandshakeError::TlsRefused { error })
            }
            _ => Err(ClientHandshakeError::UnexpectedReply { option: option::STARTTLS, reply }),
        }
    }

    fn receive_ack(&mut self, option: u32) -> Result<Step, ClientHandshakeError> {
        match option {
            option::EXTENDED_HEADERS => {
                self.replies = ReplyStyle::Extended;
                self.request_meta_context();
                Ok(Step::Again)
            }
            option::STRUCTURED_REPLY => {
                self.replies = ReplyStyle::Structured;
                self.request_meta_context();
                Ok(Step::Again)
            }
            option::SET_META_CONTEXT => {
                self.request_goal();
                Ok(Step::Again)
            }
            option::GO => self.attach(),
            option::INFO => {
                self.knows_go = true;
                self.state = State::Idle;
                Ok(Step::Event(ClientEvent::Described(self.take_export()?)))
            }
            option::LIST => {
                self.state = State::Idle;
                Ok(Step::Event(ClientEvent::ListEnd))
            }
            _ => {
                self.state = State::Ended(ClientHandshakeError::Ended);
                Ok(Step::Event(ClientEvent::Aborted))
            }
        }
    }

    fn receive_error(&mut self, option: u32, error: u32, text: &[u8]) -> Step {
        let fatal = matches!(error, option_reply::ERR_TLS_REQD | option_reply::ERR_SHUTDOWN);
        match option {
            option::EXTENDED_HEADERS if !fatal => self.request_structured_reply(),
            option::STRUCTURED_REPLY if !fatal => self.request_meta_context(),
            option::SET_META_CONTEXT if !fatal => {
                self.allocation_context = None;
                self.request_goal();
            }
            option::GO
                if error == option_reply::ERR_UNSUP
                    && self.replies != ReplyStyle::Extended
                    && !self.knows_go =>
            {
                self.request_export_name();
            }
            option::ABORT => {
                self.state = State::Ended(ClientHandshakeError::Ended);
                return Step::Event(ClientEvent::Aborted);
            }
            _ => {
                self.state = State::Idle;
                let text = &text[..text.len().min(ERROR_TEXT_BYTES_MAX)];
                let message = String::from_utf8_lossy(text).into_owned();
                return Step::Event(ClientEvent::Refused { option, error, message });
            }
        }
        Step::Again
    }

    /// Handles a reply that carries data. Returns `Ok(None)` if the data is malformed.
    fn receive_content(
        &mut self,
        option: u32,
        reply: u32,
        data: &[u8],
    ) -> Result<Option<Step>, ClientHandshakeError> {
        let mut reader = Reader::new(data);
        match (option, reply) {
            (option::INFO | option::GO, option_reply::INFO) => {
                Ok(self.receive_info(reader).map(|()| Step::Again))
            }
            (option::LIST, option_reply::SERVER) => {
                let name = reader.prefixed().and_then(|name| ExportName::from_bytes(name).ok());
                let description = String::from_utf8_lossy(reader.rest()).into_owned();
                Ok(name.map(|name| Step::Event(ClientEvent::Listed { name, description })))
            }
            (option::SET_META_CONTEXT, option_reply::META_CONTEXT) => Ok(reader.u32().map(|id| {
                if reader.rest() == ALLOCATION_CONTEXT.as_bytes() {
                    self.allocation_context = Some(id);
                }
                Step::Again
            })),
            _ => Err(ClientHandshakeError::UnexpectedReply { option, reply }),
        }
    }

    /// Parses an `NBD_REP_INFO` reply. Returns `None` if it is malformed.
    fn receive_info(&mut self, mut reader: Reader<'_>) -> Option<()> {
        match reader.u16()? {
            info::EXPORT => {
                let (size, flags) = (reader.u64()?, reader.u16()?);
                let flags = TransmissionFlags::from_bits(flags);
                self.export.size_and_flags = reader.is_empty().then_some((size, flags));
                self.export.size_and_flags.map(|_| ())
            }
            info::NAME => {
                self.export.name = Some(ExportName::from_bytes(reader.rest()).ok()?);
                Some(())
            }
            info::DESCRIPTION => {
                let text = String::from_utf8_lossy(reader.rest());
                self.export.description = Some(text.into_owned());
                Some(())
            }
            info::BLOCK_SIZE => {
                let (minimum, preferred) = (reader.u32()?, reader.u32()?);
                let payload_max = reader.u32()?;
                let block_size = BlockSize { minimum, preferred, payload_max };
                self.export.block_size = reader.is_empty().then_some(block_size);
                self.export.block_size.map(|_| ())
            }
            info::LOCALITY => {
                // Another product may use this number, so other content is no error.
                self.export.locality = Locality::decode(reader);
                Some(())
            }
            _ => Some(()),
        }
    }

    fn attach(&mut self) -> Result<Step, ClientHandshakeError> {
        let export = self.take_export()?;
        self.state = State::Ended(ClientHandshakeError::Ended);
        let (replies, allocation_context) = (self.replies, self.allocation_context);
        Ok(Step::Event(ClientEvent::Attached(Attached { export, replies, allocation_context })))
    }

    fn take_export(&mut self) -> Result<RemoteExport, ClientHandshakeError> {
        let PartialExport { size_and_flags, name, description, block_size, locality } =
            std::mem::take(&mut self.export);
        let (size, flags) = size_and_flags.ok_or(ClientHandshakeError::MissingExportInfo)?;
        if size > EXPORT_BYTES_MAX {
            return Err(ClientHandshakeError::ExportTooLarge { size });
        }
        Ok(RemoteExport { size, flags, name, description, block_size, locality })
    }
}
