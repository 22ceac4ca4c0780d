//! The client of the control API.
//!
//! - `settings`: server, token and output format, from flags, environment and file.
//! - `client`: sends requests with `nbd-api-client`.
//! - `explain`: turns errors into messages, hints and exit codes.
//! - `copy`: gives the client to a copy.
//! - `enrolled`: keeps a TLS directory from `nbdctl join` current.
//! - `events`: watches an operation.
//! - `wait`: repeats a check.

mod client;
mod copy;
mod enrolled;
mod events;
mod explain;
mod settings;
mod wait;

pub(crate) use nbd_api_client::requests::{self, List};
pub(crate) use nbd_api_client::{ApiResponse, ListScope, Reply, Request, Url};

pub(crate) use self::client::Client;
pub(crate) use self::enrolled::{is_enrolled, open_tls};
pub(crate) use self::events::WatchEvent;
pub(crate) use self::settings::{ApiFlags, Format, MACHINE_FILE, Settings, user_file};
pub(crate) use self::wait::WaitFlags;
use crate::labels::Label;

/// Restricts a list to the items that have all of `labels`.
pub(crate) fn with_labels<T>(list: List<T>, labels: &[Label]) -> List<T> {
    labels.iter().fold(list, |list, Label { key, value }| list.labelled(key, value))
}
