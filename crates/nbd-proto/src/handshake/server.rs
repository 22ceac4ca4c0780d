//! The server's side of the handshake.
//!
//! ```text
//! receive: client flags ─▶ option header ─┬▶ data (parsed) ─────▶ reply ───────────────┐
//!              ▲                          ├▶ skip (too long, unwanted, unknown) ─▶ reply ┤
//!              │                          └▶ close                                       │
//!              └──────────────◀── answered ◀── Resolve | List | StartTls ◀────────────◀──┘
//! ```
//!
//! Choices that the specification leaves open:
//!
//! - `NBD_INFO_BLOCK_SIZE` is sent only on request. The sizes equal the specification's defaults,
//!   so other clients respect them anyway.
//! - `NBD_OPT_STRUCTURED_REPLY` and `NBD_OPT_EXTENDED_HEADERS` may be repeated.
//! - Both metadata options require structured replies, as in qemu and nbdkit.
//! - A query without a colon is treated as an unknown namespace and ignored.
//! - A client without fixed newstyle is disconnected unless it sends `NBD_OPT_EXPORT_NAME`.

use bytes::{Buf, BufMut, BytesMut};
use nbd_planted::{Fault, is_planted};

use crate::constants::{
    ALLOCATION_CONTEXT, ALLOCATION_CONTEXT_ID, BASE_WILDCARD, ClientFlags,
    EXPORT_NAME_PADDING_BYTES, HandshakeFlags, INIT_MAGIC, OPTION_HEADER_BYTES, OPTION_MAGIC,
    TransmissionFlags, info, option, option_reply,
};
use crate::error::HandshakeError;
use crate::export::{ExportInfo, ExportName, ExportRefusal, Negotiated, ReplyStyle};
use crate::limits::{
    BLOCK_BYTES_MIN, BLOCK_BYTES_PREFERRED, DESCRIPTION_BYTES_MAX, ERROR_TEXT_BYTES_MAX,
    EXPORT_NAME_BYTES_MAX, LIST_DESCRIPTION_BYTES_MAX, LIST_REPLY_BYTES_MAX, OPTION_BYTES_MAX,
    OPTION_SKIP_BYTES_MAX, OPTIONS_MAX, OPTIONS_PER_EXPORT, REQUEST_PAYLOAD_BYTES_MAX, clip,
};
use crate::locality::Locality;
use crate::option::{
    InfoOption, InfoRequests, MetaContextOption, OptionDataError, encode_option_reply,
};
use crate::wire::Reader;

/// One client's handshake, from the greeting to the export it attaches.
///
/// First send the greeting from [`take_output`](Self::take_output). Then repeat these steps:
///
/// 1. Read from the client and call [`receive`](Self::receive).
/// 2. Answer any event with [`answer_export`](Self::answer_export),
///    [`answer_list`](Self::answer_list), [`refuse_list`](Self::refuse_list) or
///    [`secured`](Self::secured).
/// 3. Send the output. After an event, call `receive` again before reading more.
///
/// The handshake ends when `answer_export` returns [`Negotiated`], or when `receive` returns
/// [`HandshakeEvent::Aborted`] or an error. Send the remaining output before closing.
///
/// Memory use is bounded. `input` never needs to hold more than one option of [`OPTION_BYTES_MAX`].
/// The output between two events is at most [`LIST_REPLY_BYTES_MAX`] plus a few tens of kilobytes.
#[derive(Debug)]
pub struct ServerHandshake {
    state: State,
    output: BytesMut,
    /// The client agreed to fixed newstyle: options other than `NBD_OPT_EXPORT_NAME` are allowed.
    fixed: bool,
    /// The client wants no padding after `NBD_OPT_EXPORT_NAME`.
    no_zeroes: bool,
    /// Whether answers offer `CAN_MULTI_CONN`.
    multi_conn: bool,
    /// What answers say about this server, on request.
    locality: Option<Locality>,
    has_asked_for_locality: bool,
    /// The negotiated style, which is never downgraded. With simple replies, `selection` is `None`.
    replies: ReplyStyle,
    /// Export for which `base:allocation` is selected, by the name the client used.
    selection: Option<ExportName>,
    /// Option headers seen; `<= options_max`.
    options: u32,
    /// [`OPTIONS_MAX`] plus [`OPTIONS_PER_EXPORT`] for each export of the longest list sent.
    options_max: u32,
    tls: TlsOffer,
    /// The TLS handshake is complete.
    is_secured: bool,
    /// An option was refused because TLS is required.
    has_refused_plain: bool,
}

/// Whether a server offers `NBD_OPT_STARTTLS`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsOffer {
    /// The option is refused.
    Off,
    /// The client decides.
    Optional,
    /// Before TLS, all options but `NBD_OPT_STARTTLS` and `NBD_OPT_ABORT` are refused.
    Required,
}

/// An event that the caller of [`ServerHandshake::receive`] must handle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HandshakeEvent {
    /// Look the export up and call [`ServerHandshake::answer_export`].
    Resolve {
        /// The name the client used; empty for the default export.
        name: ExportName,
        /// Whether the client only queries the export or attaches it.
        purpose: ResolvePurpose,
    },
    /// Call [`ServerHandshake::answer_list`] or [`ServerHandshake::refuse_list`].
    List,
    /// Send the output, which is the last plain data. Perform the TLS handshake, then call
    /// [`ServerHandshake::secured`].
    StartTls,
    /// The client aborted the handshake. Send the acknowledgement in the output, then close.
    Aborted,
}

/// Why a client looks up an export.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ResolvePurpose {
    /// `NBD_OPT_INFO` or a metadata option. The handshake continues.
    Describe,
    /// `NBD_OPT_GO` or `NBD_OPT_EXPORT_NAME`. Success ends the handshake.
    Attach,
}

#[derive(Debug)]
enum State {
    ClientFlags,
    OptionHeader,
    /// Waiting until all `length` data bytes are buffered, at most [`OPTION_BYTES_MAX`].
    OptionData {
        option: u32,
        length: usize,
    },
    /// Discarding `remaining` data bytes before `final_reply` is sent.
    Skip {
        option: u32,
        remaining: usize,
        final_reply: FinalReply<'static>,
    },
    /// Waiting for the caller to answer an event.
    AwaitingAnswer(PendingOption),
    Ended(HandshakeError),
}

/// The option that waits for the caller's answer, with the state needed to reply.
#[derive(Debug)]
enum PendingOption {
    StartTls,
    List,
    ExportName,
    Info { option: u32, name: ExportName, requests: InfoRequests },
    MetaContext { option: u32, name: ExportName, matched: bool },
}

/// A reply that ends an option: a type and a fixed text.
#[derive(Clone, Copy, Debug)]
struct FinalReply<'a>(u32, &'a str);

const ACK: FinalReply<'_> = FinalReply(option_reply::ACK, "");

/// The result of one step of [`ServerHandshake::receive`].
enum Step {
    NeedMore,
    Again,
    Event(HandshakeEvent),
}

impl Default for ServerHandshake {
    fn default() -> Self {
        Self::new()
    }
}

impl ServerHandshake {
    /// Creates a handshake with the greeting in its output. It does not offer TLS.
    pub fn new() -> Self {
        Self::with_tls(TlsOffer::Off)
    }

    /// Like [`new`](Self::new), for a server that may offer TLS.
    pub fn with_tls(tls: TlsOffer) -> Self {
        let mut output = BytesMut::new();
        output.put_u64(INIT_MAGIC);
        output.put_u64(OPTION_MAGIC);
        output.put_u16((HandshakeFlags::FIXED_NEWSTYLE | HandshakeFlags::NO_ZEROES).bits());
        Self {
            state: State::ClientFlags,
            output,
            fixed: false,
            no_zeroes: false,
            multi_conn: true,
            locality: None,
            has_asked_for_locality: false,
            replies: ReplyStyle::Simple,
            selection: None,
            options: 0,
            options_max: OPTIONS_MAX,
            tls,
            is_secured: false,
            has_refused_plain: false,
        }
    }

    /// Consumes `input` up to the next event, and no further. Returns `None` if more input is
    /// needed. After an error or the end of the handshake, every call fails.
    ///
    /// # Panics
    ///
    /// If the last event is not answered yet.
    pub fn receive(
        &mut self,
        input: &mut BytesMut,
    ) -> Result<Option<HandshakeEvent>, HandshakeError> {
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

    /// How many options the client has begun to send.
    #[must_use]
    pub const fn options(&self) -> u32 {
        self.options
    }

    /// Whether the client was told that TLS is required, and has not started TLS since.
    #[must_use]
    pub const fn has_refused_plain(&self) -> bool {
        self.has_refused_plain
    }

    /// Answers [`HandshakeEvent::StartTls`]. All further input and output passes through TLS.
    ///
    /// Everything that options have negotiated is discarded, because anybody on the path could have
    /// sent them (CVE-2021-3716). Only the client's flags stay, which it cannot send again.
    ///
    /// # Panics
    ///
    /// If no [`HandshakeEvent::StartTls`] is pending.
    pub fn secured(&mut self) {
        let is_pending = matches!(self.state, State::AwaitingAnswer(PendingOption::StartTls));
        assert!(is_pending, "secured called without STARTTLS");
        let plain = std::mem::take(self);
        *self = Self {
            state: State::OptionHeader,
            output: plain.output,
            fixed: plain.fixed,
            no_zeroes: plain.no_zeroes,
            options: plain.options,
            options_max: plain.options_max,
            is_secured: true,
            ..Self::with_tls(plain.tls)
        };
        if is_planted(Fault::PlaintextStateKept) {
            (self.replies, self.selection) = (plain.replies, plain.selection);
        }
    }

    /// Returns the reply style and the `base:allocation` id that will apply if the pending attach
    /// succeeds. The id is `None` unless the context is selected for this export.
    ///
    /// # Panics
    ///
    /// If no [`HandshakeEvent::Resolve`] with [`ResolvePurpose::Attach`] is pending.
    pub fn agreement(&self) -> (ReplyStyle, Option<u32>) {
        let selected = match &self.state {
            State::AwaitingAnswer(PendingOption::ExportName) => self.selection.is_some(),
            State::AwaitingAnswer(PendingOption::Info { option: option::GO, name, .. }) => {
                self.selection.as_ref() == Some(name)
            }
            _ => panic!("agreement called without a pending attach"),
        };
        (self.replies, selected.then_some(ALLOCATION_CONTEXT_ID))
    }

    /// Answers [`HandshakeEvent::Resolve`]. On `Some`, the client is attached and the remaining
    /// input belongs to the transmission phase. On `None`, call [`receive`](Self::receive) again.
    /// That call fails after a refused `NBD_OPT_EXPORT_NAME`, which has no error reply.
    ///
    /// # Panics
    ///
    /// If no [`HandshakeEvent::Resolve`] is pending, or if the export is larger than
    /// [`EXPORT_BYTES_MAX`](crate::limits::EXPORT_BYTES_MAX).
    pub fn answer_export(
        &mut self,
        answer: Result<ExportInfo, ExportRefusal>,
    ) -> Option<Negotiated> {
        let State::AwaitingAnswer(pending) =
            std::mem::replace(&mut self.state, State::OptionHeader)
        else {
            panic!("answer_export called with no event to answer");
        };
        match pending {
            PendingOption::List => panic!("answer_export called for a list"),
            PendingOption::StartTls => panic!("answer_export called for STARTTLS"),
            PendingOption::ExportName => self.answer_export_name(answer),
            PendingOption::Info { option, name, requests } => {
                self.answer_info(option, name, requests, answer)
            }
            PendingOption::MetaContext { option, name, matched } => {
                self.answer_meta_context(option, name, matched, answer);
                None
            }
        }
    }

    /// Sets whether later answers offer `CAN_MULTI_CONN`, as they do at first. An export that
    /// admits only one connection must not offer the flag.
    pub const fn offer_multi_conn(&mut self, is_offered: bool) {
        self.multi_conn = is_offered;
    }

    /// Sets what later answers say about this server. A refusal never includes it.
    pub const fn offer_locality(&mut self, locality: Option<Locality>) {
        self.locality = locality;
    }

    /// Whether the client has requested the [`Locality`]. Third-party clients never do.
    #[must_use]
    pub const fn has_asked_for_locality(&self) -> bool {
        self.has_asked_for_locality
    }

    /// Answers [`HandshakeEvent::List`] with names and descriptions, which may be empty. A list
    /// longer than [`LIST_REPLY_BYTES_MAX`] is truncated and ends with an error.
    ///
    /// # Panics
    ///
    /// If no [`HandshakeEvent::List`] is pending.
    pub fn answer_list(&mut self, exports: impl Iterator<Item = (ExportName, String)>) {
        self.list(exports, ACK);
    }

    /// Like [`answer_list`](Self::answer_list), but some exports are missing. The client receives
    /// the known exports and then `reason` as an error.
    ///
    /// # Panics
    ///
    /// If no [`HandshakeEvent::List`] is pending.
    pub fn answer_incomplete_list(
        &mut self,
        exports: impl Iterator<Item = (ExportName, String)>,
        reason: &ExportRefusal,
    ) {
        self.list(exports, FinalReply::from(reason));
    }

    fn list(&mut self, exports: impl Iterator<Item = (ExportName, String)>, last: FinalReply<'_>) {
        self.take_pending_list();
        let start = self.output.len();
        let mut options_max = OPTIONS_MAX;
        for (name, description) in exports {
            let description = clip(&description, LIST_DESCRIPTION_BYTES_MAX);
            let length = u32::try_from(name.as_bytes().len()).unwrap_or_default();
            let pieces: [&[u8]; 3] =
                [&length.to_be_bytes(), name.as_bytes(), description.as_bytes()];
            let size = 20 + 4 + name.as_bytes().len() + description.len();
            if self.output.len() - start + size > LIST_REPLY_BYTES_MAX {
                let final_reply = FinalReply(option_reply::ERR_TOO_BIG, "the list is cut short");
                self.reply(option::LIST, final_reply);
                return;
            }
            encode_option_reply(&mut self.output, option::LIST, option_reply::SERVER, &pieces);
            options_max = options_max.saturating_add(OPTIONS_PER_EXPORT);
            self.options_max = self.options_max.max(options_max);
        }
        self.reply(option::LIST, last);
    }

    /// Answers [`HandshakeEvent::List`] with an error.
    ///
    /// # Panics
    ///
    /// If no [`HandshakeEvent::List`] is pending.
    pub fn refuse_list(&mut self, refusal: &ExportRefusal) {
        self.take_pending_list();
        self.reply(option::LIST, refusal.into());
    }

    fn step(&mut self, input: &mut BytesMut) -> Result<Step, HandshakeError> {
        match &mut self.state {
            State::ClientFlags => self.receive_client_flags(input),
            State::OptionHeader => self.receive_option_header(input),
            State::OptionData { option, length } => {
                let (option, length) = (*option, *length);
                if input.len() < length {
                    return Ok(Step::NeedMore);
                }
                self.state = State::OptionHeader;
                let data = input.split_to(length);
                self.receive_option_data(option, &data)
            }
            State::Skip { option, remaining, final_reply } => {
                let count = (*remaining).min(input.len());
                input.advance(count);
                *remaining -= count;
                if *remaining > 0 {
                    return Ok(Step::NeedMore);
                }
                let (option, final_reply) = (*option, *final_reply);
                Ok(self.finish_option(option, final_reply))
            }
            State::AwaitingAnswer(_) => panic!("receive called with an event to be answered"),
            State::Ended(error) => Err(*error),
        }
    }

    fn receive_client_flags(&mut self, input: &mut BytesMut) -> Result<Step, HandshakeError> {
        let mut reader = Reader::new(input);
        let Some(found) = reader.u32() else { return Ok(Step::NeedMore) };
        input.advance(4);
        let flags = ClientFlags::from_bits(found);
        if !flags.without(ClientFlags::KNOWN).is_empty() {
            return Err(HandshakeError::UnknownClientFlags { found });
        }
        self.fixed = flags.contains(ClientFlags::FIXED_NEWSTYLE);
        self.no_zeroes = flags.contains(ClientFlags::NO_ZEROES);
        self.state = State::OptionHeader;
        Ok(Step::Again)
    }

    fn receive_option_header(&mut self, input: &mut BytesMut) -> Result<Step, HandshakeError> {
        let mut reader = Reader::new(input);
        let (Some(magic), Some(option), Some(length)) = (reader.u64(), reader.u32(), reader.u32())
        else {
            return Ok(Step::NeedMore);
        };
        input.advance(OPTION_HEADER_BYTES);
        if magic != OPTION_MAGIC {
            return Err(HandshakeError::BadOptionMagic { found: magic });
        }
        if self.options == self.options_max {
            return Err(HandshakeError::TooManyOptions);
        }
        self.options += 1;
        if (option, length) == (option::STARTTLS, 0) && self.can_start_tls() {
            return self.start_tls(input);
        }
        self.state = self.plan_option(option, length)?;
        Ok(Step::Again)
    }

    fn can_start_tls(&self) -> bool {
        self.fixed && self.tls != TlsOffer::Off && !self.is_secured
    }

    /// Agrees to TLS. `rest` is the input behind the option.
    fn start_tls(&mut self, rest: &[u8]) -> Result<Step, HandshakeError> {
        // These bytes would later count as if they had arrived through TLS.
        if !rest.is_empty() && !is_planted(Fault::PlaintextStateKept) {
            return Err(HandshakeError::PlainAfterStartTls);
        }
        self.reply(option::STARTTLS, ACK);
        self.state = State::AwaitingAnswer(PendingOption::StartTls);
        Ok(Step::Event(HandshakeEvent::StartTls))
    }

    fn needs_tls_for(&self, option: u32) -> bool {
        self.tls == TlsOffer::Required
            && !self.is_secured
            && !matches!(option, option::STARTTLS | option::ABORT)
            && !is_planted(Fault::FallbackUnderRequire)
    }

    /// Decides from an option's header whether to buffer or skip its data.
    fn plan_option(&mut self, option: u32, announced: u32) -> Result<State, HandshakeError> {
        let length = usize::try_from(announced).unwrap_or(usize::MAX);
        let within = |max: usize| match u32::try_from(max) {
            Ok(max) if announced > max => {
                Err(HandshakeError::OptionTooLong { option, length: announced, max })
            }
            _ => Ok(()),
        };
        if option != option::EXPORT_NAME && !self.fixed {
            return Err(HandshakeError::NotFixedNewstyle { option });
        }
        if option == option::SET_META_CONTEXT {
            // "Issuing this command replaces all previously-set metadata contexts (including when
            // this command fails)".
            self.selection = None;
        }
        let final_reply = match option {
            _ if self.needs_tls_for(option) => {
                self.has_refused_plain = true;
                if option == option::EXPORT_NAME {
                    return Err(HandshakeError::TlsRequired);
                }
                let text = "TLS is required: use nbds:// and a client certificate";
                FinalReply(option_reply::ERR_TLS_REQD, text)
            }
            option::EXPORT_NAME => {
                if self.replies == ReplyStyle::Extended {
                    return Err(HandshakeError::ExportNameWithExtendedHeaders);
                }
                within(EXPORT_NAME_BYTES_MAX)?;
                return Ok(State::OptionData { option, length });
            }
            option::INFO | option::GO | option::LIST_META_CONTEXT | option::SET_META_CONTEXT => {
                if length <= OPTION_BYTES_MAX {
                    return Ok(State::OptionData { option, length });
                }
                FinalReply(option_reply::ERR_TOO_BIG, "the option is too long")
            }
            // Data with an abort is ignored; elsewhere it is an error.
            option::ABORT => ACK,
            option::LIST | option::STRUCTURED_REPLY | option::EXTENDED_HEADERS if length == 0 => {
                return Ok(State::OptionData { option, length });
            }
            option::STARTTLS if self.is_secured => {
                FinalReply(option_reply::ERR_INVALID, "TLS is already in use")
            }
            option::STARTTLS if length == 0 => {
                FinalReply(option_reply::ERR_POLICY, "TLS is not offered here")
            }
            option::LIST
            | option::STRUCTURED_REPLY
            | option::EXTENDED_HEADERS
            | option::STARTTLS => FinalReply(option_reply::ERR_INVALID, "the option takes no data"),
            _ => FinalReply(option_reply::ERR_UNSUP, "the option is not known here"),
        };
        within(OPTION_SKIP_BYTES_MAX)?;
        Ok(State::Skip { option, remaining: length, final_reply })
    }

    /// Handles a fully received option. `data` is exactly the option's data.
    fn receive_option_data(&mut self, option: u32, data: &[u8]) -> Result<Step, HandshakeError> {
        match option {
            option::EXPORT_NAME => {
                let name =
                    ExportName::from_bytes(data).map_err(HandshakeError::InvalidExportName)?;
                self.state = State::AwaitingAnswer(PendingOption::ExportName);
                self.drop_selection_for_other(&name);
                Ok(resolve(name, ResolvePurpose::Attach))
            }
            option::INFO | option::GO => match InfoOption::decode(data) {
                Ok(InfoOption { name, requests }) => {
                    let pending = PendingOption::Info { option, name: name.clone(), requests };
                    self.state = State::AwaitingAnswer(pending);
                    let attach = option == option::GO;
                    Ok(resolve(
                        name,
                        if attach { ResolvePurpose::Attach } else { ResolvePurpose::Describe },
                    ))
                }
                Err(error) => Ok(self.finish_option(option, error.into())),
            },
            option::LIST_META_CONTEXT | option::SET_META_CONTEXT => {
                Ok(self.receive_meta_context(option, data))
            }
            option::LIST => {
                self.state = State::AwaitingAnswer(PendingOption::List);
                Ok(Step::Event(HandshakeEvent::List))
            }
            option::STRUCTURED_REPLY if self.replies == ReplyStyle::Extended => {
                let text = "extended headers are already agreed on";
                Ok(self.finish_option(option, FinalReply(option_reply::ERR_EXT_HEADER_REQD, text)))
            }
            option::STRUCTURED_REPLY => {
                self.replies = ReplyStyle::Structured;
                Ok(self.finish_option(option, ACK))
            }
            option::EXTENDED_HEADERS => {
                self.replies = ReplyStyle::Extended;
                Ok(self.finish_option(option, ACK))
            }
            _ => unreachable!("option {option} is skipped, not read"),
        }
    }

    fn receive_meta_context(&mut self, option: u32, data: &[u8]) -> Step {
        let (name, queries) = match MetaContextOption::decode(data) {
            Ok(MetaContextOption { name, queries }) => (name, queries),
            Err(error) => return self.finish_option(option, error.into()),
        };
        if self.replies == ReplyStyle::Simple {
            let text = "structured replies must be agreed on first";
            return self.finish_option(option, FinalReply(option_reply::ERR_INVALID, text));
        }
        // A query matches `base:allocation` by its full name. In a listing, the namespace wildcard
        // and an empty query list match too. Several matches yield one reply.
        let listing = option == option::LIST_META_CONTEXT;
        let matched = (listing && queries.is_empty())
            || queries.iter().any(|query| {
                *query == ALLOCATION_CONTEXT.as_bytes()
                    || (listing && *query == BASE_WILDCARD.as_bytes())
            });
        let pending = PendingOption::MetaContext { option, name: name.clone(), matched };
        self.state = State::AwaitingAnswer(pending);
        resolve(name, ResolvePurpose::Describe)
    }

    fn transmission_flags(&self, export: &ExportInfo) -> TransmissionFlags {
        let flags = export.transmission_flags(self.replies);
        if self.multi_conn { flags } else { flags.without(TransmissionFlags::CAN_MULTI_CONN) }
    }

    fn answer_export_name(
        &mut self,
        answer: Result<ExportInfo, ExportRefusal>,
    ) -> Option<Negotiated> {
        let Ok(export) = answer else {
            self.state = State::Ended(HandshakeError::ExportRefused);
            return None;
        };
        self.output.put_u64(export.size);
        self.output.put_u16(self.transmission_flags(&export).bits());
        if !self.no_zeroes {
            self.output.put_bytes(0, EXPORT_NAME_PADDING_BYTES);
        }
        Some(self.attach(export))
    }

    fn answer_info(
        &mut self,
        option: u32,
        name: ExportName,
        requests: InfoRequests,
        answer: Result<ExportInfo, ExportRefusal>,
    ) -> Option<Negotiated> {
        let export = match answer {
            Ok(export) => export,
            Err(refusal) => {
                self.reply(option, FinalReply::from(&refusal));
                return None;
            }
        };
        let flags = self.transmission_flags(&export).bits();
        self.info(option, info::EXPORT, &[&export.size.to_be_bytes(), &flags.to_be_bytes()]);
        if requests.name {
            self.info(option, info::NAME, &[export.name.as_bytes()]);
        }
        if requests.description {
            let text = clip(&export.description, DESCRIPTION_BYTES_MAX);
            self.info(option, info::DESCRIPTION, &[text.as_bytes()]);
        }
        if requests.block_size {
            let payload = u32::try_from(REQUEST_PAYLOAD_BYTES_MAX).unwrap_or(u32::MAX);
            let sizes = [BLOCK_BYTES_MIN, BLOCK_BYTES_PREFERRED, payload].map(u32::to_be_bytes);
            self.info(option, info::BLOCK_SIZE, &[sizes.as_flattened()]);
        }
        self.has_asked_for_locality |= requests.locality;
        if let Some(locality) = self.locality.filter(|_| requests.locality) {
            self.info(option, info::LOCALITY, &[locality.encode().as_slice()]);
        }
        self.reply(option, ACK);
        if option != option::GO {
            return None;
        }
        self.drop_selection_for_other(&name);
        Some(self.attach(export))
    }

    fn answer_meta_context(
        &mut self,
        option: u32,
        name: ExportName,
        matched: bool,
        answer: Result<ExportInfo, ExportRefusal>,
    ) {
        if let Err(refusal) = answer {
            self.reply(option, FinalReply::from(&refusal));
            return;
        }
        if matched {
            let selecting = option == option::SET_META_CONTEXT;
            // "The metadata context ID in these replies is reserved and SHOULD be set to zero" when
            // listing.
            let id = if selecting { ALLOCATION_CONTEXT_ID } else { 0 };
            let pieces: [&[u8]; 2] = [&id.to_be_bytes(), ALLOCATION_CONTEXT.as_bytes()];
            encode_option_reply(&mut self.output, option, option_reply::META_CONTEXT, &pieces);
            if selecting {
                self.selection = Some(name);
            }
        }
        self.reply(option, ACK);
    }

    /// Drops a context that was selected under another export name. The specification requires that
    /// the selection "referred to the same export name that was ultimately selected".
    fn drop_selection_for_other(&mut self, attached: &ExportName) {
        self.selection = self.selection.take().filter(|selected| selected == attached);
    }

    fn attach(&mut self, export: ExportInfo) -> Negotiated {
        self.state = State::Ended(HandshakeError::Ended);
        let allocation_context = self.selection.take().map(|_| ALLOCATION_CONTEXT_ID);
        assert!(
            allocation_context.is_none() || self.replies != ReplyStyle::Simple,
            "a context was selected with simple replies"
        );
        Negotiated { export, replies: self.replies, allocation_context }
    }

    fn take_pending_list(&mut self) {
        let state = std::mem::replace(&mut self.state, State::OptionHeader);
        assert!(
            matches!(state, State::AwaitingAnswer(PendingOption::List)),
            "a list was answered without a pending list request"
        );
    }

    /// Sends the final reply, then expects the next option or ends an aborted handshake.
    fn finish_option(&mut self, option: u32, final_reply: FinalReply<'_>) -> Step {
        self.reply(option, final_reply);
        if option == option::ABORT {
            self.state = State::Ended(HandshakeError::Ended);
            return Step::Event(HandshakeEvent::Aborted);
        }
        self.state = State::OptionHeader;
        Step::Again
    }

    fn reply(&mut self, option: u32, FinalReply(reply, text): FinalReply<'_>) {
        let text = clip(text, ERROR_TEXT_BYTES_MAX);
        encode_option_reply(&mut self.output, option, reply, &[text.as_bytes()]);
    }

    fn info(&mut self, option: u32, kind: u16, pieces: &[&[u8]]) {
        let data = pieces.concat();
        let pieces: [&[u8]; 2] = [&kind.to_be_bytes(), &data];
        encode_option_reply(&mut self.output, option, option_reply::INFO, &pieces);
    }
}

fn resolve(name: ExportName, purpose: ResolvePurpose) -> Step {
    Step::Event(HandshakeEvent::Resolve { name, purpose })
}

impl<'a> From<&'a ExportRefusal> for FinalReply<'a> {
    fn from(refusal: &'a ExportRefusal) -> Self {
        match refusal {
            ExportRefusal::Unknown => Self(option_reply::ERR_UNKNOWN, "no such export"),
            ExportRefusal::Missing(text) => Self(option_reply::ERR_UNKNOWN, text),
            ExportRefusal::Policy => Self(option_reply::ERR_POLICY, "not allowed here"),
            ExportRefusal::Forbidden(text) => Self(option_reply::ERR_POLICY, text),
            ExportRefusal::Held(text) => Self(option_reply::ERR_POLICY, text),
            ExportRefusal::Unsupported(text) => Self(option_reply::ERR_UNSUP, text),
            ExportRefusal::Invalid(text) => Self(option_reply::ERR_INVALID, text),
            ExportRefusal::Shutdown => {
                Self(option_reply::ERR_SHUTDOWN, "the server is being shut down")
            }
            ExportRefusal::Platform(text) => Self(option_reply::ERR_PLATFORM, text),
            ExportRefusal::Forwarded(error, text) => {
                Self(error | option_reply::ERROR_BIT, clip(text, ERROR_TEXT_BYTES_MAX))
            }
        }
    }
}

impl From<OptionDataError> for FinalReply<'_> {
    fn from(error: OptionDataError) -> Self {
        match error {
            OptionDataError::Truncated => {
                Self(option_reply::ERR_INVALID, "the option's data ends too early")
            }
            OptionDataError::TrailingBytes => {
                Self(option_reply::ERR_INVALID, "the option's data has bytes left over")
            }
            OptionDataError::Name(_) => {
                Self(option_reply::ERR_INVALID, "the export name is not valid")
            }
            OptionDataError::TooManyQueries => {
                Self(option_reply::ERR_TOO_BIG, "the option has too many queries")
            }
            OptionDataError::QueryTooLong => Self(option_reply::ERR_INVALID, "a query is too long"),
        }
    }
}
