//! Why an operation on a repository failed.

use std::sync::Arc;

use jiff::Timestamp;
use serde::Serialize;

use crate::limits::format::VERSION;
use crate::repository::HEADER_PATH;
use crate::store::StoreError;
use crate::{Id, SourceError};

/// The result of an operation on a repository.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A failure. The caller adds the repository's location and the volume's name to the message.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// The store failed. That says nothing about the objects in it.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The [`Source`](crate::Source) failed.
    #[error(transparent)]
    Source(Arc<dyn std::error::Error + Send + Sync>),
    #[error("no repository is there; check the location, or create one with `nbdctl repo init`")]
    NoRepository,
    #[error("a repository is already there; use it, or choose another location")]
    AlreadyExists,
    #[error("wrong key: the repository was created with another one; use that key file")]
    WrongKey,
    #[error("this is no key; use the file of `nbdctl repo init`, which has 64 hexadecimal digits")]
    InvalidKey,
    #[error("{path} has format version {version}, and this nbdctl reads {VERSION}; upgrade nbdctl")]
    UnsupportedVersion { path: String, version: u64 },
    #[error("{0}; {advice}", advice = .0.advice())]
    Damaged(Damage),
    #[error(
        "another backup or prune has locked the volume, and was last active at {renewed:.0}; \
         if it was killed, wait until {expires:.0} or run `nbdctl repo unlock`"
    )]
    Locked { renewed: Timestamp, expires: Timestamp },
    #[error("the lock in the repository was removed, or could not be renewed; run this again")]
    LockLost,
    #[error("a prune deleted this backup while it was being read; use another backup")]
    Pruned,
    #[error("backup {0} is marked to be kept; `nbdctl repo keep --undo` removes the mark")]
    Kept(Id),
    #[error(
        "backup {0} is being read; wait for that, or run `nbdctl repo unlock` if the reader was \
         killed"
    )]
    Leased(Id),
    /// The caller used [`Progress::stop`](crate::Progress::stop).
    #[error("interrupted; run this again to continue")]
    Stopped,
    /// The request cannot be met, for example a read past the end.
    #[error("{0}")]
    Invalid(String),
}

/// An object that is missing, or does not have the bytes that were written.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, thiserror::Error)]
#[error("object {path} is {}: {reason}", if self.is_archived() { "archived" } else { "damaged" })]
pub struct Damage {
    /// The path within the repository.
    pub path: String,
    /// A clause such as "it is missing".
    pub reason: &'static str,
}

impl Damage {
    pub(crate) const MISSING: &str = "it is missing";
    pub(crate) const WRONG_SIZE: &str = "it has the wrong size";
    pub(crate) const ALTERED: &str = "its content fails authentication";
    pub(crate) const MALFORMED: &str = "its content does not follow the format";
    pub(crate) const MARKED: &str = "a reader has marked it as unusable";
    pub(crate) const ORPHANED: &str = "a prune has begun to delete it";
    pub(crate) const UNREADABLE: &str = "the store cannot read it";
    pub(crate) const ARCHIVED: &str = "its storage class allows no immediate read";

    /// Whether the object is intact, but must first return from an archive such as Glacier.
    #[must_use]
    pub fn is_archived(&self) -> bool {
        self.reason == Self::ARCHIVED
    }

    fn advice(&self) -> &'static str {
        if self.is_archived() {
            "restore the archived objects in the bucket, and remove the lifecycle rule"
        } else if self.path == HEADER_PATH {
            "remove it, and run `nbdctl repo init` with the same key file, which keeps all backups"
        } else {
            "`nbdctl repo check` names the backups that need it"
        }
    }
}

impl From<Damage> for Error {
    fn from(damage: Damage) -> Self {
        Self::Damaged(damage)
    }
}

impl From<SourceError> for Error {
    fn from(error: SourceError) -> Self {
        Self::Source(error.into())
    }
}

/// Separates damage, which some callers work around, from the errors that must stop them.
pub(crate) fn catch_damage<T>(result: Result<T>) -> Result<Result<T, Damage>> {
    match result {
        Err(Error::Damaged(damage)) => Ok(Err(damage)),
        other => other.map(Ok),
    }
}
