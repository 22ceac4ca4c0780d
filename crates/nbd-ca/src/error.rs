//! Why a call of the CA failed. No message contains a key.

use std::io;
use std::path::{Path, PathBuf};

use crate::Role;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{} contains a CA or its certificates, and a CA is never replaced", .0.display())]
    Exists(PathBuf),
    #[error("{} contains no CA", .0.display())]
    Missing(PathBuf),
    #[error("invalid {what} {name:?}: {reason}")]
    InvalidName { what: &'static str, name: String, reason: &'static str },
    #[error("the name {name:?} differs from {existing:?} only in case; choose another name")]
    SimilarName { name: String, existing: String },
    #[error("the name {name:?} already belongs to a certificate with the role {role}")]
    NameTaken { name: String, role: Role },
    #[error(
        "the name {0:?} belongs to a client of another project, or of none; choose another name"
    )]
    OtherProject(String),
    #[error("the CA has issued no certificate with the name or serial number {0:?}")]
    Unknown(String),
    #[error("no valid client has this key: join again, with `nbdctl invite --replace`")]
    UnknownKey,
    #[error("the certificate of {0:?} is revoked, so it cannot be renewed")]
    Revoked(String),
    #[error("the certificate of {name:?} cannot renew itself: {reason}")]
    NotRenewable { name: String, reason: &'static str },
    #[error("invalid renewal request: {0}")]
    InvalidRequest(String),
    #[error("a change of the CA is already in progress")]
    ChangeInProgress,
    #[error("no change of the CA is in progress")]
    NoChange,
    #[error("the old CA is still needed for the certificates of {}", .0.join(", "))]
    OldCaInUse(Vec<String>),
    #[error("the cluster holds the record of this CA, so the change needs a control API")]
    Shared,
    #[error("the invitation {0}: get a new one with `nbdctl invite`")]
    Uninvited(&'static str),
    /// `way` says how to choose another name, and `kind` is that of the invitation.
    #[error(
        "the name {name:?} is taken: choose another one{way}, or replace its holder with \
         `nbdctl invite {kind} {name} --replace`"
    )]
    NotReplaced { name: String, way: &'static str, kind: &'static str },
    /// The state of a shared record forbids the change. The text ends with the remedy.
    #[error("{0}")]
    Refused(String),
    #[error("the CA has expired")]
    CaExpired,
    #[error("{} is damaged: {reason}; restore it from a backup", .path.display())]
    Damaged { path: PathBuf, reason: String },
    #[error("cannot {action} {}: {cause}", .path.display())]
    Io { action: &'static str, path: PathBuf, cause: io::Error },
    #[error("cannot create a certificate: {0}")]
    Signing(String),
}

impl Error {
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |cause| Self::Io { action, path: path.to_owned(), cause }
    }

    pub(crate) fn signing(cause: impl ToString) -> Self {
        Self::Signing(cause.to_string())
    }
}
