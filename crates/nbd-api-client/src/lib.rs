//! A blocking client of the control API, for `nbdctl` and the volume drivers.
//!
//! - [`requests`], `request`: the operations of the API, with the types of their replies.
//! - `outage`: the loop that repeats a request.
//! - `client`, `list`: requests and responses; lists of several pages.
//! - `choice`: which of several control APIs gets a request.
//! - `enrolment`: finds and verifies the cluster of a join token, and joins it.
//! - `error`: why a request failed.
//! - `server`, `url`: the validated address of the server; paths and query parameters.
//! - `token`: bearer tokens and their files.
//! - `refresh`: keeps the TLS directory of an enrolled client current.
//! - `flags`: the flags that the drivers share with `nbdctl`.
//! - `options`: the settings of a volume as text.

mod choice;
mod client;
mod enrolment;
mod error;
mod flags;
mod list;
mod options;
mod outage;
mod refresh;
mod request;
pub mod requests;
mod resize;
mod server;
#[cfg(test)]
mod tests;
mod token;
mod url;

pub use client::{ApiResponse, Client, RESPONSE_TIMEOUT, new_agent};
pub use enrolment::{EnrolError, enrol};
pub use error::{Error, ErrorResponse, TransportError, Unreadable, invalid_fields};
pub use flags::{Flags, SERVER_ENV, TLS_ENV, TOKEN_ENV};
pub use list::{ListScope, Pager};
pub use options::{SETTING_OPTIONS, parse_bandwidth, set_option};
pub use outage::{RETRY_DELAY, repeat_in_outage, wait_out};
pub use refresh::{RefreshError, RefreshPace, refresh, refresh_at};
pub use request::{Reply, Request};
pub use resize::ResizeStep;
pub use server::{AddressList, Server};
pub use token::{Token, TokenError, read_small_file};
pub use url::Url;
