//! An NBD client: one connection to one export, many requests in flight.
//!
//! [`nbd_proto::Exchange`] validates the server's replies. This crate adds the socket, timeouts and
//! waiting callers. The client never reconnects, because only the caller knows which requests are
//! safe to repeat. With [`Options::tls`], it never uses a plain connection.
//!
//! ```text
//!  Connection (cloned at will) ─▶ requests ─▶ task of the connection ─▶ socket
//!          ▲                                     │ Exchange  ▲
//!          └──────────── one answer each ────────┘           └── socket
//! ```
//!
//! A connection holds an input buffer, plus the payloads and buffers of its callers. While the
//! socket is congested, at most [`limits::REQUESTS_WAITING_MAX`] further requests are queued.

mod address;
mod choice;
mod connection;
pub mod content;
mod error;
pub mod limits;
mod listing;
mod negotiation;
mod start_tls;

pub use address::Address;
pub use choice::{Answer, Candidate, InvalidPreference, Preference, Turn};
pub use connection::{Connection, Options};
pub use error::{ConnectError, ConnectionLost, Error};
pub use listing::{canonical_name, describe, lacks_export, locate};
pub use negotiation::{Features, Negotiation};
pub use start_tls::begin_handshake;
