//! A blocking client of the control API, for `nbdctl` and the volume drivers.
//!
//! - `client`, `list`: requests and responses; lists of several pages.
//! - `error`: why a request failed.
//! - `server`, `url`: the validated address of the server; paths and query parameters.
//! - `token`: bearer tokens and their files.
//! - `flags`: the flags and values that the drivers share with `nbdctl`.

mod client;
mod error;
mod flags;
mod list;
mod server;
#[cfg(test)]
mod tests;
mod token;
mod url;

pub use client::{ApiResponse, Client, RESPONSE_TIMEOUT};
pub use error::{Error, ErrorResponse, TransportError, Unreadable, invalid_fields};
pub use flags::{Flags, SERVER_ENV, TLS_ENV, TOKEN_ENV, parse_bandwidth};
pub use list::ListScope;
pub use server::Server;
pub use token::{Token, TokenError, read_small_file};
pub use url::Url;
