//! One function for each operation of the control API. [`Client::send`](crate::Client::send) sends
//! the result.
//!
//! Reads and merge patches may be repeated, and so may requests with an idempotency `key`. Other
//! changes may not, unless their description says so.

mod access;
mod backups;
mod cluster;
mod nodes;
mod projects;
mod receivers;
mod shards;
mod snapshots;
#[cfg(test)]
mod tests;
mod volumes;

use nbd_api::Page;

pub use self::access::*;
pub use self::backups::*;
pub use self::cluster::*;
pub use self::nodes::*;
pub use self::projects::*;
pub use self::receivers::*;
pub use self::shards::*;
pub use self::snapshots::*;
pub use self::volumes::*;
use crate::Request;

/// The request for a list, or for one of its pages.
pub type List<T> = Request<Page<T>>;

/// The reply to a deletion, which has nothing to parse.
#[derive(Debug, Clone, Copy)]
pub enum Deleted {}

impl<T> List<T> {
    /// Only the volumes or snapshots that have this label.
    pub fn labelled(self, name: &str, value: &str) -> Self {
        self.with("label", Some(format!("{name}={value}")))
    }

    /// Only the volumes whose name begins with `prefix`.
    pub fn with_prefix(self, prefix: Option<&str>) -> Self {
        self.with("prefix", prefix)
    }

    /// One page, for a caller that follows the cursors itself.
    pub fn page(self, limit: Option<u64>, cursor: Option<&str>) -> Self {
        self.with("limit", limit).with("cursor", cursor)
    }
}

/// An unset flag is left out, because older servers refuse unknown names.
impl Request<Deleted> {
    /// Disconnects the clients of the volume or snapshot.
    pub fn force(self, is_set: bool) -> Self {
        self.with("force", is_set.then_some(true))
    }

    /// Also deletes the snapshots of the volume.
    pub fn with_snapshots(self, is_set: bool) -> Self {
        self.with("with_snapshots", is_set.then_some(true))
    }

    /// Hides a snapshot that clones need, and frees it with the last of them.
    pub fn when_unused(self, is_set: bool) -> Self {
        self.with("when_unused", is_set.then_some(true))
    }
}
