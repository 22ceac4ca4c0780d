//! The place that holds the objects of a repository: an S3 bucket or a directory.

mod directory;
mod limits;
mod location;
mod remote;
mod s3;

use std::error::Error;
use std::fmt::Debug;
use std::ops::Range;

use async_trait::async_trait;
use bytes::Bytes;
use jiff::Timestamp;

pub use directory::is_unused;
pub use location::Location;
pub use remote::{looks_remote, refuse_remote};
pub use s3::web_proxy;
pub use s3::{PortableSettings, portable_settings};

/// Objects by path. A path is relative to the repository, and `/` separates its parts.
///
/// A prefix is a whole directory, with or without a last `/`. The empty prefix is the repository.
/// A store repeats failed requests itself, so each error is final.
#[async_trait]
pub trait Store: Debug + Send + Sync {
    /// Stores the whole object or nothing. The object is durable when this returns.
    async fn put(&self, path: &str, content: Bytes) -> Result<(), StoreError>;

    /// Reads the part of `range` that the object has. Past its end, that is fewer bytes or none.
    async fn get_range(&self, path: &str, range: Range<u64>) -> Result<Bytes, StoreError>;

    /// All objects at any depth below `prefix`, in any order.
    async fn list(&self, prefix: &str) -> Result<Vec<Object>, StoreError>;

    /// The names of the directories directly in `prefix`, in any order. Some may be empty.
    async fn list_directories(&self, prefix: &str) -> Result<Vec<String>, StoreError>;

    /// Deletes an object durably. A missing object is no error.
    async fn delete(&self, path: &str) -> Result<(), StoreError>;

    /// Deletes what killed writers left below `prefix`. No `put` may be running there.
    async fn delete_unfinished(&self, _prefix: &str) -> Result<(), StoreError> {
        Ok(())
    }

    /// Whether an earlier listing or read has found the object in an archive, such as Glacier.
    fn is_archived(&self, _path: &str) -> bool {
        false
    }
}

/// One entry of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// The whole path within the repository.
    pub path: String,
    /// The length in bytes.
    pub size: u64,
    /// When the object was written, by the store's clock.
    pub modified: Timestamp,
}

/// Why a store failed. The message names the object, the cause and the remedy.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct StoreError {
    kind: StoreErrorKind,
    message: String,
}

/// The causes of a [`StoreError`] that callers tell apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreErrorKind {
    /// The store works, and does not have the object.
    NotFound,
    /// The store works, but cannot deliver these bytes of the object.
    Unreadable,
    /// The bucket or the repository's directory does not exist.
    NoStore,
    /// The address, the region, the CA file or a variable is wrong.
    Settings,
    /// The credentials are wrong, or lack a permission. In a directory, this concerns all volumes.
    Denied,
    /// The disk or the quota is full.
    Full,
    /// No secure connection came about.
    Tls,
    /// The server did not answer, or was overloaded.
    Unavailable,
    /// Any other failure.
    Other,
}

impl StoreError {
    /// An error that displays as `message`.
    #[must_use]
    pub fn new(kind: StoreErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }

    fn settings(message: impl Into<String>) -> Self {
        Self::new(StoreErrorKind::Settings, message)
    }

    /// The cause.
    #[must_use]
    pub fn kind(&self) -> StoreErrorKind {
        self.kind
    }

    /// Whether the store works, and does not have the object.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        self.kind == StoreErrorKind::NotFound
    }
}

/// `error` and its sources, the outermost first.
fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| match error.downcast_ref::<std::io::Error>() {
        // The `source` of an I/O error skips the error that it wraps.
        Some(error) => error.get_ref().map(|inner| inner as _),
        None => error.source(),
    })
}

fn find_cause<'a, T: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a T> {
    causes(error).find_map(|cause| cause.downcast_ref())
}

/// The text of the innermost cause. Outer ones often say only "error sending request".
fn root_cause(error: &(dyn Error + 'static)) -> String {
    causes(error).last().unwrap_or(error).to_string()
}
