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

pub(crate) use self::client::{ApiResponse, Client, ListScope, VolumeLookup};
pub(crate) use self::events::WatchEvent;
pub(crate) use self::settings::{ApiFlags, Format, Settings};
pub(crate) use self::url::Url;
