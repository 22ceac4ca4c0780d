//! The client of the control API.
//!
//! - `settings`: server, token and output format, from flags, environment and file.
//! - `server`: the validated address of the server.
//! - `url`: paths and query parameters.
//! - `client`: requests and responses.
//! - `explain`: turns errors into messages, hints and exit codes.
//! - `events`: watches an operation.

mod client;
mod events;
mod explain;
mod server;
mod settings;
mod url;

pub(crate) use self::client::{Answer, Client, Extent, Lookup};
pub(crate) use self::events::News;
pub(crate) use self::settings::{Connection, Format, Settings};
pub(crate) use self::url::Url;
