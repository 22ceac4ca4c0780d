//! The NBD wire protocol, both directions, sans-IO.
//!
//! This crate uses no socket, file or clock, and never blocks. It consumes bytes and produces
//! events and bytes.
//!
//! Peers are untrusted. Any input yields an event, a refusal or an error that ends the connection.
//! Input never causes a panic or an allocation sized by an announced length. Panics are reserved
//! for callers that violate the documented call order.
//!
//! ```text
//!  server                                                          client
//!  socket ─▶ ServerHandshake ─▶ Resolve, List, Aborted             ClientHandshake ─▶ Attached
//!                  │ answer_export                                        │
//!                  ▼                                                      ▼
//!              Negotiated                                              Attached
//!                  │                                                      │
//!  socket ─▶ RequestDecoder ─▶ Request, Refused      encode_request ─▶ socket
//!  socket ◀─ ReplyEncoder   ◀─ done, error, data      ReplyDecoder   ◀─ socket
//! ```
//!
//! Supported: fixed newstyle, `NBD_OPT_EXPORT_NAME` for old clients, structured replies, the
//! metadata context `base:allocation`, extended headers, and STARTTLS, whose TLS handshake the
//! caller performs. Not supported: oldstyle and the experimental resize.
//!
//! - [`constants`]: magic numbers, flags and codes, with their sections in the specification.
//! - [`limits`]: the limits enforced on peers.
//! - [`option`]: options and their replies as bytes.
//! - [`ServerHandshake`], [`ClientHandshake`]: from the greeting to an attached export.
//! - [`RequestDecoder`], [`ReplyEncoder`]: the server's transmission phase.
//! - [`encode_request`], [`ReplyDecoder`]: the client's transmission phase.
//! - [`Exchange`]: tracks a client's in-flight requests and assembles complete replies.
//! - [`NbdError`]: the error codes of replies. Protocol violations end the connection.

#![warn(missing_docs)]

mod decoder;
mod error;
mod exchange;
mod export;
mod handshake;
mod locality;
mod reply;
mod reply_decoder;
mod request;
mod validate;
mod wire;

pub mod constants;
#[doc(hidden)]
pub mod fuzzing;
pub mod limits;
pub mod option;

pub use decoder::{Decoded, RequestDecoder};
pub use error::{
    ClientHandshakeError, ExchangeError, HandshakeError, NbdError, ReplyError, TransmissionError,
};
pub use exchange::{ErrorReply, Exchange, ExchangeEvent, SuccessReply};
pub use export::{ExportInfo, ExportName, ExportNameError, ExportRefusal, Negotiated, ReplyStyle};
pub use handshake::client::{
    Attached, BlockSize, ClientEvent, ClientGoal, ClientHandshake, ClientOptions, RemoteExport,
};
pub use handshake::server::{HandshakeEvent, ResolvePurpose, ServerHandshake, TlsOffer};
pub use locality::{Distance, Locality};
pub use reply::{Extent, ReplyEncoder};
pub use reply_decoder::{PendingRead, ReplyDecoder, ReplyEvent};
pub use request::{
    Command, CommandKind, RefusedRequest, ReplyTo, Request, RequestHeader, RequestTooLong,
    encode_disconnect, encode_request,
};
